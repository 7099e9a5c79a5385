//! Replaces CEL's `matches`, which compiles its pattern at every call.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use cel::{
    Context, ExecutionError, IdedExpr,
    common::ast::{EntryExpr, Expr, LiteralValue, operators},
};
use regex::{Regex, bytes};

use crate::route::matcher::compile_pattern;

/// The name of the replacement. A standard function cannot be overridden.
const FUNCTION: &str = "matchesCompiled";

/// The constant strings of an expression. Any of them can reach `matches`, for example through a list.
#[derive(Debug)]
pub(super) struct Patterns(HashMap<String, Pattern>);

/// Both forms agree on ASCII text. The second can take megabytes, so it is compiled when it is first needed.
#[derive(Debug)]
struct Pattern {
    ascii: Option<bytes::Regex>,
    unicode: OnceLock<Result<Regex, regex::Error>>,
}

impl Patterns {
    /// Redirects the calls of `matches` in `program`; `None` if there is none.
    pub(super) fn extract(program: &mut IdedExpr) -> Option<Self> {
        let (mut pending, mut constants, mut has_call) = (vec![program], Vec::new(), false);
        while let Some(next) = pending.pop() {
            if let Some(text) = constant(next) {
                constants.push(text);
                continue;
            }
            match &mut next.expr {
                Expr::Call(call) => {
                    if call.func_name == "matches" && call.target.iter().len() + call.args.len() == 2 {
                        (call.func_name, has_call) = (FUNCTION.to_owned(), true);
                        call.args.splice(..0, call.target.take().map(|target| *target));
                    }
                    pending.extend(call.args.iter_mut().chain(call.target.as_deref_mut()));
                }
                // Macros generate the other parts.
                Expr::Comprehension(it) => pending.extend([&mut it.iter_range, &mut it.loop_step]),
                Expr::List(list) => pending.extend(&mut list.elements),
                Expr::Map(map) => {
                    for entry in &mut map.entries {
                        if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                            pending.extend([&mut entry.key, &mut entry.value]);
                        }
                    }
                }
                Expr::Select(select) => pending.push(&mut *select.operand),
                Expr::Ident(_) | Expr::Literal(_) | Expr::Struct(_) | Expr::Unspecified => {}
            }
        }
        has_call.then(|| Self(constants.iter().map(|text| (text.clone(), Pattern::new(text))).collect()))
    }

    pub(super) fn add_to(self: Arc<Self>, context: &mut Context<'_, '_>) {
        let matches = move |text: Arc<String>, source: Arc<String>| match self.0.get(source.as_str()) {
            Some(pattern) => pattern.is_match(&source, &text),
            None => Pattern::new(&source).is_match(&source, &text),
        };
        context.add_function(FUNCTION, matches).expect("no standard function has the name");
    }
}

impl Pattern {
    fn new(source: &str) -> Self {
        Self { ascii: compile_pattern(source).ok().filter(|_| source.is_ascii()), unicode: OnceLock::new() }
    }

    fn is_match(&self, source: &str, text: &str) -> Result<bool, ExecutionError> {
        if let Some(ascii) = self.ascii.as_ref().filter(|_| text.is_ascii()) {
            return Ok(ascii.is_match(text.as_bytes()));
        }
        let unicode = self.unicode.get_or_init(|| Regex::new(source)).as_ref();
        Ok(unicode.map_err(|error| ExecutionError::function_error("matches", error))?.is_match(text))
    }
}

/// Returns the value of an operand that consists only of string literals and `+`.
fn constant(expr: &IdedExpr) -> Option<String> {
    match &expr.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner().to_owned()),
        Expr::Call(call) if call.func_name == operators::ADD => call.args.iter().map(constant).collect(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_constant_pattern_is_compiled_once_wherever_it_is_and_matches_as_in_cel() {
        for form in [
            "text.matches(P)",
            "!matches(text, '' + P)",
            "[P].exists(p, text.matches(p))",
            "[text].filter(t, t.matches(true ? P : 'x')).size() == 1",
            "text.matches({'a': P}.a)",
        ] {
            for source in [r"^\w+$", "^.$", r"\pL", "(?i)É", r"\bb", "("] {
                let standard =
                    cel::Env::stdlib().compile(&form.replace('P', &format!("r'{source}'"))).unwrap();
                let mut program = standard.expression().clone();
                let patterns = Arc::new(Patterns::extract(&mut program).unwrap());
                for text in ["", "a", "a b", "é", "éb"] {
                    let mut context = Context::with_env(Arc::new(cel::Env::stdlib()));
                    context.add_variable_from_value("text", text);
                    Arc::clone(&patterns).add_to(&mut context);
                    assert_eq!(
                        context.resolve(&program).ok(),
                        standard.execute(&context).ok(),
                        "{form} {source} {text}"
                    );
                }
                assert!(patterns.0[source].unicode.get().is_some(), "{form} {source}");
            }
        }
    }
}
