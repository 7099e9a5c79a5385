//! Type-checks CEL match expressions: an expression must be able to evaluate to a boolean for a request.
//!
//! CEL itself detects type errors only at run time. This module infers a type for each subexpression, so that errors
//! are found before the route is deployed. A subexpression of unknown type, such as an element of a mixed list, is
//! compatible with every type.

use cel::{
    Env,
    common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, LiteralValue, operators as op},
};

const MAX_BYTES: usize = 1024;
/// Each nested or chained macro multiplies the cost of an evaluation, which blocks the other apps of a worker.
const MACRO_DEPTH_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    Any,
    Bool,
    Int,
    Uint,
    Double,
    Text,
    Bytes,
    Null,
    /// The CEL type of a map from strings to strings, such as the request variables `headers` and `query`.
    StringMap,
    Map,
    List,
}

impl Type {
    fn name(self) -> &'static str {
        match self {
            Type::Any => "any type",
            Type::Bool => "a boolean",
            Type::Int => "a number",
            Type::Uint => "an unsigned number",
            Type::Double => "a floating-point number",
            Type::Text => "a string",
            Type::Bytes => "bytes",
            Type::Null => "null",
            Type::StringMap | Type::Map => "a map",
            Type::List => "a list",
        }
    }

    fn is_compatible(self, other: Type) -> bool {
        let is_map = |kind| matches!(kind, Type::StringMap | Type::Map);
        self == other || self == Type::Any || other == Type::Any || is_map(self) && is_map(other)
    }
}

const VARIABLES: [(&str, &str, Type); 6] = [
    ("request", "method", Type::Text),
    ("request", "path", Type::Text),
    ("request", "host", Type::Text),
    ("request", "headers", Type::StringMap),
    ("request", "query", Type::StringMap),
    ("source", "ip", Type::Text),
];

/// Parses and type-checks a CEL expression. The error is a message for the user.
pub(super) fn check(text: &str) -> Result<(), String> {
    if text.len() > MAX_BYTES {
        return Err(format!("it is {} bytes long; the limit is {MAX_BYTES}", text.len()));
    }
    let parser = Env::stdlib().with_optional_support(false).parser();
    let parsed = parser.parse(text).map_err(|errors| match errors.errors.first() {
        Some(error) => format!("at character {}: {}", error.pos.1, error.msg),
        None => "failed to parse it".to_owned(),
    })?;
    match type_of(&parsed, &mut Vec::new())? {
        Type::Bool | Type::Any => Ok(()),
        other => Err(format!("it evaluates to {}, not a boolean", other.name())),
    }
}

/// Returns the type of a CEL expression. `scope` holds the variables bound by the enclosing macros.
fn type_of(expr: &IdedExpr, scope: &mut Vec<(String, Type)>) -> Result<Type, String> {
    match &expr.expr {
        Expr::Literal(literal) => Ok(match literal {
            LiteralValue::Boolean(_) => Type::Bool,
            LiteralValue::Bytes(_) => Type::Bytes,
            LiteralValue::Double(_) => Type::Double,
            LiteralValue::Int(_) => Type::Int,
            LiteralValue::Null => Type::Null,
            LiteralValue::String(_) => Type::Text,
            LiteralValue::UInt(_) => Type::Uint,
        }),
        Expr::Ident(name) => match scope.iter().rev().find(|(known, _)| known == name) {
            Some((_, kind)) => Ok(*kind),
            None => Err(unknown_variable_message(name)),
        },
        Expr::Select(select) => {
            let kind = match &select.operand.expr {
                Expr::Ident(name) if !scope.iter().any(|(known, _)| known == name) => {
                    let path = format!("{name}.{}", select.field);
                    let known = VARIABLES.iter().find(|(of, field, _)| of == name && *field == select.field);
                    known.map(|(_, _, kind)| *kind).ok_or_else(|| unknown_variable_message(&path))?
                }
                _ => match type_of(&select.operand, scope)? {
                    Type::StringMap => Type::Text,
                    Type::Map | Type::Any => Type::Any,
                    other => return Err(format!("{} has no field `{}`", other.name(), select.field)),
                },
            };
            Ok(if select.test { Type::Bool } else { kind })
        }
        Expr::Call(call) => type_of_call(call, scope),
        Expr::List(list) => {
            for element in &list.elements {
                type_of(element, scope)?;
            }
            Ok(Type::List)
        }
        Expr::Map(map) => {
            for entry in &map.entries {
                if let EntryExpr::MapEntry(entry) = &entry.expr {
                    type_of(&entry.key, scope)?;
                    type_of(&entry.value, scope)?;
                }
            }
            Ok(Type::Map)
        }
        Expr::Comprehension(comprehension) => type_of_comprehension(comprehension, scope),
        Expr::Struct(made) => Err(format!("unknown type `{}`", made.type_name)),
        Expr::Unspecified => Err("it is empty".to_owned()),
    }
}

fn unknown_variable_message(name: &str) -> String {
    let names: Vec<String> = VARIABLES.iter().map(|(of, field, _)| format!("`{of}.{field}`")).collect();
    format!("unknown variable `{name}`; expected one of {}", names.join(", "))
}

/// Returns the type of a CEL comprehension, the form to which the parser expands the macros `all`, `exists`, `filter`
/// and `map`.
fn type_of_comprehension(
    comprehension: &ComprehensionExpr,
    scope: &mut Vec<(String, Type)>,
) -> Result<Type, String> {
    let ComprehensionExpr {
        iter_range,
        iter_var,
        iter_var2,
        accu_var,
        accu_init,
        loop_cond,
        loop_step,
        result,
    } = comprehension;
    // Each enclosing macro has one entry without a name.
    if scope.iter().filter(|(name, _)| name.is_empty()).count() == MACRO_DEPTH_MAX {
        return Err(format!("more than {MACRO_DEPTH_MAX} macros are nested or chained"));
    }
    let outer_len = scope.len();
    scope.push((String::new(), Type::Any));
    let element_type = match type_of(iter_range, scope)? {
        Type::StringMap => Type::Text,
        Type::List | Type::Map | Type::Any => Type::Any,
        other => return Err(format!("cannot iterate over {}", other.name())),
    };
    if let Some(subject) = matched_against(loop_step, iter_var) {
        string_literals(iter_range).try_for_each(|text| check_search(is_path(subject), "matches", text))?;
    }
    let accumulator_type = type_of(accu_init, scope)?;
    scope.push((accu_var.clone(), accumulator_type));
    scope.push((iter_var.clone(), element_type));
    scope.extend(iter_var2.clone().map(|name| (name, Type::Any)));
    let inside = [loop_cond, loop_step, result].map(|part| type_of(part, scope));
    scope.truncate(outer_len);
    let [condition, step, result] = inside;
    expect(condition?, Type::Bool)?;
    expect(step?, accumulator_type)?;
    result
}

/// Returns what `expr` matches against the regular expression in `variable`.
fn matched_against<'a>(expr: &'a IdedExpr, variable: &str) -> Option<&'a IdedExpr> {
    let Expr::Call(call) = &expr.expr else { return None };
    match call.args.last().map(|pattern| &pattern.expr) {
        Some(Expr::Ident(name)) if call.func_name == "matches" && name == variable => {
            call.target.as_deref().or(call.args.first())
        }
        _ => call.args.iter().find_map(|argument| matched_against(argument, variable)),
    }
}

fn expect(found: Type, expected: Type) -> Result<(), String> {
    if found.is_compatible(expected) {
        Ok(())
    } else {
        Err(format!("found {} where {} is expected", found.name(), expected.name()))
    }
}

fn type_of_call(call: &CallExpr, scope: &mut Vec<(String, Type)>) -> Result<Type, String> {
    let name = call.func_name.as_str();
    let target = call.target.iter().map(|target| &**target);
    let types = target.chain(&call.args).map(|arg| type_of(arg, scope)).collect::<Result<Vec<_>, _>>()?;
    let all = |expected: Type| types.iter().try_for_each(|found| expect(*found, expected));
    let check_operands = |what: &str| match types.as_slice() {
        [left, right] if !left.is_compatible(*right) => {
            Err(format!("{} and {} cannot be {what}", left.name(), right.name()))
        }
        _ => Ok(()),
    };
    let is_member = name == op::IN && types.last() == Some(&Type::List);
    if (matches!(name, op::EQUALS | op::NOT_EQUALS) || is_member)
        && let [one, other] = call.args.as_slice()
    {
        string_literals(other).try_for_each(|text| check_possible_value(one, text))?;
        string_literals(one).try_for_each(|text| check_possible_value(other, text))?;
    }
    match (name, types.as_slice()) {
        (op::LOGICAL_AND | op::LOGICAL_OR | op::LOGICAL_NOT | op::NOT_STRICTLY_FALSE, _) => {
            all(Type::Bool).map(|()| Type::Bool)
        }
        (op::CONDITIONAL, [condition, yes, no]) => {
            expect(*condition, Type::Bool)?;
            Ok(if yes == no { *yes } else { Type::Any })
        }
        (op::EQUALS | op::NOT_EQUALS, _) => check_operands("compared").map(|()| Type::Bool),
        (op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS, [left, _]) => {
            check_operands("compared")?;
            let is_ordered = !matches!(left, Type::StringMap | Type::Map | Type::List | Type::Null);
            if is_ordered { Ok(Type::Bool) } else { Err(format!("{} cannot be ordered", left.name())) }
        }
        (op::ADD | op::SUBSTRACT | op::MULTIPLY | op::DIVIDE | op::MODULO, [left, right]) => {
            check_operands("combined in arithmetic")?;
            let result_type = if *left == Type::Any { *right } else { *left };
            let is_supported = match result_type {
                Type::Any | Type::Int | Type::Uint | Type::Double => true,
                Type::Text | Type::Bytes | Type::List => name == op::ADD,
                Type::Bool | Type::Null | Type::StringMap | Type::Map => false,
            };
            if is_supported {
                Ok(result_type)
            } else {
                Err(format!("{} does not support this arithmetic operator", result_type.name()))
            }
        }
        (op::NEGATE, [one]) if one.is_compatible(Type::Int) || one.is_compatible(Type::Double) => Ok(*one),
        (op::NEGATE, [one]) => Err(format!("{} cannot be negated", one.name())),
        (op::INDEX, [of, at]) => match of {
            Type::StringMap => expect(*at, Type::Text).map(|()| Type::Text),
            Type::List => expect(*at, Type::Int).map(|()| Type::Any),
            Type::Map | Type::Any => Ok(Type::Any),
            other => Err(format!("{} cannot be indexed", other.name())),
        },
        (op::IN, [one, of]) => match of {
            Type::StringMap => expect(*one, Type::Text).map(|()| Type::Bool),
            Type::List | Type::Map | Type::Any => Ok(Type::Bool),
            other => Err(format!("`in` needs a list or a map, not {}", other.name())),
        },
        ("startsWith" | "endsWith" | "contains" | "matches", [_, _]) => {
            let subject = call.target.as_deref().or(call.args.first());
            let joined = call.args.last().and_then(joined_literals);
            for text in call.args.last().into_iter().flat_map(string_literals).chain(joined.as_deref()) {
                check_search(subject.is_some_and(is_path), name, text)?;
            }
            all(Type::Text).map(|()| Type::Bool)
        }
        ("size", [one]) => match one {
            Type::Any | Type::Text | Type::Bytes | Type::StringMap | Type::Map | Type::List => Ok(Type::Int),
            other => Err(format!("{} has no size", other.name())),
        },
        ("string", [_]) => Ok(Type::Text),
        ("int", [_]) => Ok(Type::Int),
        ("uint", [_]) => Ok(Type::Uint),
        ("double", [_]) => Ok(Type::Double),
        ("bool", [_]) => Ok(Type::Bool),
        ("bytes", [_]) => Ok(Type::Bytes),
        ("dyn", [_]) => Ok(Type::Any),
        _ => Err(format!("no function `{name}` takes {}", format_argument_count(types.len()))),
    }
}

fn is_path(expr: &IdedExpr) -> bool {
    matches!(&expr.expr, Expr::Select(select) if select.field == "path" && matches!(&select.operand.expr, Expr::Ident(name) if name == "request"))
}

/// Checks that `function` can find `text`. An invalid regular expression would fail for every request.
fn check_search(is_path: bool, function: &str, text: &str) -> Result<(), String> {
    let pattern = match function {
        "matches" => regex::Regex::new(text).map_err(|error| super::invalid_regex(text, &error))?.to_string(),
        _ => regex::escape(text),
    };
    match super::unencoded_text(&pattern).filter(|_| is_path) {
        Some((text, encoded)) => {
            Err(format!("`request.path` is percent-encoded, so it never has `{text}`: write `{encoded}`"))
        }
        None => Ok(()),
    }
}

/// Returns the string literals in an operand of a CEL expression: the operand itself, or the elements of a list.
fn string_literals(expr: &IdedExpr) -> impl Iterator<Item = &str> {
    let elements = match &expr.expr {
        Expr::List(list) => list.elements.as_slice(),
        _ => std::slice::from_ref(expr),
    };
    elements.iter().filter_map(|element| match &element.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner()),
        _ => None,
    })
}

/// Returns the value of an operand that consists only of string literals and `+`.
fn joined_literals(expr: &IdedExpr) -> Option<String> {
    match &expr.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner().to_owned()),
        Expr::Call(call) if call.func_name == op::ADD => call.args.iter().map(joined_literals).collect(),
        _ => None,
    }
}

/// Checks that a request variable in a CEL expression can ever equal the string literal that it is compared with.
fn check_possible_value(variable: &IdedExpr, text: &str) -> Result<(), String> {
    let Expr::Select(select) = &variable.expr else { return Ok(()) };
    let Expr::Ident(name) = &select.operand.expr else { return Ok(()) };
    let (reason, suggestion) = match (name.as_str(), select.field.as_str()) {
        ("request", "method") if text.bytes().any(|byte| byte.is_ascii_lowercase()) => {
            ("methods are upper case", text.to_ascii_uppercase())
        }
        ("request", "host") if !text.starts_with('[') && text.contains(':') => {
            ("it has no port", text.split(':').next().unwrap_or_default().to_ascii_lowercase())
        }
        ("request", "host") if text.bytes().any(|byte| byte.is_ascii_uppercase()) => {
            ("it is lower case", text.to_ascii_lowercase())
        }
        ("request", "path") if !text.starts_with('/') => ("paths begin with `/`", format!("/{text}")),
        ("request", "path") if text.contains('?') => {
            ("it does not include the query", text.split('?').next().unwrap_or_default().to_owned())
        }
        ("request", "path") => return check_search(true, "==", text),
        ("source", "ip") if text.parse::<std::net::IpAddr>().is_err() => {
            return Err(format!(
                "`source.ip` is never `{text}`: write `source.ip.startsWith(\"10.\")`, or one address"
            ));
        }
        _ => return Ok(()),
    };
    Err(format!("`{name}.{}` is never `{text}`, because {reason}: write \"{suggestion}\"", select.field))
}

fn format_argument_count(values: usize) -> String {
    if values == 1 { "one argument".to_owned() } else { format!("{values} arguments") }
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn well_typed_boolean_expressions_are_accepted() {
        for rule in [
            "true",
            r#"request.headers["x-beta"] == "1" && source.ip.startsWith("10.")"#,
            r#"request.method in ["GET", "HEAD"] || !request.path.matches("^/v[0-9]+")"#,
            r#""x-beta" in request.headers"#,
            "has(request.query.v) && int(request.query.v) > 2",
            r#"request.headers.exists(name, name.startsWith("x-"))"#,
            r#"[1, 2].map(n, n * 2).exists(n, n == 4)"#,
            r#"size(request.path) > 3 && request.host.size() + 1 < 20"#,
            r#"(request.host == "a" ? 1 : 2) == 2"#,
            r#"request.headers.filter(n, n == "a").size() == 0"#,
            r#"bool(request.query["on"])"#,
            "request.query.v + request.query.w == 'ab'",
        ] {
            assert_eq!(check(rule), Ok(()), "{rule}");
        }
    }

    #[test]
    fn invalid_expressions_are_rejected_with_a_reason() {
        for (rule, reason) in [
            ("request.path", "it evaluates to a string, not a boolean"),
            ("1 + 1", "it evaluates to a number, not a boolean"),
            ("request.path == 1", "a string and a number cannot be compared"),
            ("request.path && true", "found a string where a boolean is expected"),
            ("true && request.path == 1", "a string and a number cannot be compared"),
            ("request.path - 'x' == ''", "a string does not support this arithmetic operator"),
            ("request.headers[1] == ''", "found a number where a string is expected"),
            ("request.path.foo == ''", "a string has no field `foo`"),
            ("request.path.startsWith(1)", "found a number where a string is expected"),
            ("request.path.lower() == ''", "no function `lower` takes one argument"),
            ("request.headers < request.query", "a map cannot be ordered"),
            ("'a' in request.path", "`in` needs a list or a map, not a string"),
            ("-request.path == ''", "a string cannot be negated"),
            (
                "request.method == 'get'",
                "`request.method` is never `get`, because methods are upper case: write \"GET\"",
            ),
            (
                "request.host in ['a.b', 'A.b']",
                "`request.host` is never `A.b`, because it is lower case: write \"a.b\"",
            ),
            ("'a:80' != request.host", "`request.host` is never `a:80`, because it has no port: write \"a\""),
            (
                "request.path == 'x'",
                "`request.path` is never `x`, because paths begin with `/`: write \"/x\"",
            ),
            (
                "source.ip == '10.0.0.0/8'",
                "`source.ip` is never `10.0.0.0/8`: write `source.ip.startsWith(\"10.\")`, or one address",
            ),
            ("request.host.matches('(')", "`(` is not a valid regular expression: unclosed group"),
            (
                "request.path.contains('a b')",
                "`request.path` is percent-encoded, so it never has ` `: write `%20`",
            ),
            (
                "['a', '('].exists(p, request.path.matches(p))",
                "`(` is not a valid regular expression: unclosed group",
            ),
            ("request.path.matches('^/a' + '(')", "`^/a(` is not a valid regular expression: unclosed group"),
            ("[1].all(a, [1].all(b, [1].all(c, true)))", "more than 2 macros are nested or chained"),
            ("['a'].map(a, a + a).map(a, a + a).all(a, true)", "more than 2 macros are nested or chained"),
            ("request.path.all(c, true)", "cannot iterate over a string"),
            ("[1].exists(n, request.path)", "found a string where a boolean is expected"),
        ] {
            assert_eq!(check(rule), Err(reason.to_owned()), "{rule}");
        }
        for (rule, reason) in [
            ("reqest.path == ''", "unknown variable `reqest.path`; expected one of `request.method`, "),
            ("request.body == ''", "unknown variable `request.body`; "),
            ("path == ''", "unknown variable `path`; "),
            ("request.path ==", "at character "),
            ("(", "at character "),
            ("", "at character "),
        ] {
            let found = check(rule).unwrap_err();
            assert!(found.starts_with(reason), "{rule}: {found}");
        }
        assert!(check(&format!("'{}' == ''", "x".repeat(2000))).unwrap_err().starts_with("it is 2008 bytes"));
    }
}
