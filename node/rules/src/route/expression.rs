//! CEL route conditions: an expression over the request that decides whether a route matches.
//!
//! An expression is compiled once. Its variables are built lazily, only when it refers to them.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet, hash_map::Entry},
    sync::{Arc, LazyLock},
};

use cel::{
    Context, Env, ExecutionError, IdedExpr, Value,
    common::{
        traits::{Container, Indexer, Iterable, Sizer},
        types::{CelMap, CelMapKey, CelString, Type},
        value::{CowVal, Val},
    },
    context::VariableResolver,
};
use flotilla_http::{head::Head, percent::form_decoded};
use http::Method;
use regex::Regex;

use super::{
    CompileError, PathForm, RouteRequest, Spellings,
    matcher::{Role, has_escapes, query_parameters},
};
use crate::model::RouteSettings;

mod patterns;

/// Maximum length of a route's CEL expression, in bytes. Together with the limit on request headers, this bounds the
/// cost of one evaluation.
const EXPRESSION_BYTES_MAX: usize = 1024;

thread_local! {
    /// The environment in which the CEL expressions of routes are evaluated. Each worker thread has its own, because
    /// with a shared one all workers would contend on one reference count for every request.
    static CEL_ENV: Arc<Env> = Arc::new(standard_env());
}

/// Returns the standard CEL environment for route conditions, with CEL's optional types disabled.
fn standard_env() -> Env {
    Env::default().with_optional_support(false).with_stdlib()
}

/// Replaces `has(request.headers.NAME)` by `"NAME" in request.headers`, and likewise for the query. The interpreter tests
/// for presence by reading the key, which never fails in [`Fields`].
fn without_has(text: &str) -> Cow<'_, str> {
    static HAS: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"(?-u)\bhas\s*\(\s*request\s*\.\s*(headers|query)\s*\.\s*`?([\w./ -]+?)`?\s*\)")
            .expect("the regex is valid")
    });
    HAS.replace_all(text, r#"("$2" in request.$1)"#)
}

/// Which value a repeated header or query parameter has. Servers disagree about that.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeats {
    /// Headers are joined, and a parameter has its first value.
    Joined,
    First,
    Last,
}

/// CGI and its descendants do not tell these characters of a header name from `-`.
fn reads_as_hyphen(character: char) -> bool {
    !character.is_ascii_alphanumeric() && character != '-'
}

fn has_other_readings(head: &Head) -> bool {
    let (mut headers, mut parameters) = (HashSet::new(), HashSet::new());
    has_escapes(head.query().as_bytes())
        || head.iter().any(|header| {
            header.name.iter().any(|&byte| reads_as_hyphen(byte.into()))
                || !headers.insert(header.name.to_ascii_lowercase())
        })
        || query_parameters(head.query()).any(|(name, _)| !parameters.insert(name))
}

/// A compiled CEL expression.
#[derive(Debug)]
pub(super) struct Expression {
    program: IdedExpr,
    patterns: Option<Arc<patterns::Patterns>>,
    spellings: Spellings,
    has_escapes: bool,
}

impl Expression {
    pub(super) fn compile(
        route: &RouteSettings,
        text: &str,
        form: PathForm,
    ) -> Result<Expression, CompileError> {
        let compile_error =
            |reason: String| CompileError::Expression { route: route.spec.name.clone(), reason };
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(compile_error(format!("longer than {EXPRESSION_BYTES_MAX} bytes")));
        }
        let program =
            Env::stdlib().with_optional_support(false).compile(&without_has(text)).map_err(|errors| {
                compile_error(errors.errors.first().map_or_else(String::new, |error| error.msg.clone()))
            })?;
        let mut program = program.expression().clone();
        let patterns = patterns::Patterns::extract(&mut program).map(Arc::new);
        let spellings = if text.contains("request.path") {
            Spellings::for_condition(text, form)
        } else {
            Spellings::None
        };
        Ok(Expression { program, patterns, spellings, has_escapes: text.contains('%') })
    }

    /// Whether the expression is true for the request, in the readings that `role` requires.
    ///
    /// # Errors
    ///
    /// Fails if the expression cannot be evaluated, or its value is not a boolean.
    pub(super) fn accepts(&self, request: &RouteRequest<'_>, role: Role) -> Result<bool, ExecutionError> {
        let matches_spelling =
            |path: &str| self.evaluate(request, path, Repeats::Joined, false).unwrap_or(false);
        let with = |repeats, decodes| self.evaluate(request, request.path, repeats, decodes);
        let is_match = with(Repeats::Joined, false)? || self.spellings.any(request, matches_spelling);
        let is_decided = role == Role::Neutral || is_match == (role == Role::Guard);
        if is_decided || !request.head.is_some_and(has_other_readings) {
            return Ok(is_match);
        }
        for repeats in [Repeats::First, Repeats::Last] {
            // An expression that spells out escapes matches no decoded value.
            if with(repeats, false)? != is_match
                || (role == Role::Guard || !self.has_escapes) && with(repeats, true)? != is_match
            {
                return Ok(!is_match);
            }
        }
        Ok(is_match)
    }

    fn evaluate(
        &self,
        request: &RouteRequest<'_>,
        path: &str,
        repeats: Repeats,
        decodes: bool,
    ) -> Result<bool, ExecutionError> {
        let RouteRequest { method, client, head, .. } = *request;
        let variables = Variables { host: request.host_name(), path, method, client, head, repeats, decodes };
        let mut context = Context::with_env(CEL_ENV.with(Arc::clone));
        context.set_variable_resolver(&variables);
        if let Some(patterns) = &self.patterns {
            Arc::clone(patterns).add_to(&mut context);
        }
        match context.resolve(&self.program)? {
            Value::Bool(is_match) => Ok(is_match),
            other => Err(ExecutionError::UnexpectedType {
                got: format!("{:?}", other.type_of()),
                want: "bool".to_owned(),
            }),
        }
    }
}

/// The variables of a route's CEL expression, resolved by their qualified names, such as `request.path`.
struct Variables<'a> {
    host: &'a str,
    path: &'a str,
    method: &'a Method,
    client: &'a [u8],
    head: Option<&'a Head>,
    repeats: Repeats,
    /// Whether query parameters are percent-decoded.
    decodes: bool,
}

impl VariableResolver for Variables<'_> {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        let text = |text: &'b str| Some(CowVal::owned(CelString::from(text)));
        match name {
            "request.method" => text(self.method.as_str()),
            "request.path" => text(self.path),
            "request.host" => Some(CowVal::owned(CelString::from(crate::ip_host::normalize(self.host)))),
            "request.headers" => {
                Some(CowVal::owned(Fields { map: headers(self.head, self.repeats), ignores_case: true }))
            }
            "request.query" => Some(CowVal::owned(Fields { map: query(self), ignores_case: false })),
            "source.ip" => text(std::str::from_utf8(self.client).ok()?),
            _ => None,
        }
    }
}

/// The headers or query parameters of a request as a CEL map. A missing key reads as empty, as in nginx and HAProxy, so
/// that omitting a header does not evade a comparison with it.
#[derive(Clone, Debug)]
struct Fields<'a> {
    map: CelMap<'a>,
    /// Header names are case-insensitive (RFC 9110 §5.1).
    ignores_case: bool,
}

impl Fields<'_> {
    /// Returns the key under which `name` is stored; `None` if that is `name` itself.
    fn stored_key(&self, name: &dyn Val) -> Option<CelString<'static>> {
        let name = name.downcast_ref::<CelString<'_>>().filter(|_| self.ignores_case)?.inner();
        name.bytes().any(|byte| byte.is_ascii_uppercase()).then(|| CelString::from(name.to_ascii_lowercase()))
    }
}

impl Val for Fields<'_> {
    fn get_type(&self) -> &Type {
        <CelMap<'_> as Val>::cel_type()
    }

    fn cel_type() -> &'static Type {
        <CelMap<'_> as Val>::cel_type()
    }

    fn as_container(&self) -> Option<&dyn Container> {
        Some(self)
    }

    fn as_indexer<'b, 'v>(&'b self) -> Option<&'b (dyn Indexer + 'v)>
    where
        Self: 'v,
    {
        Some(self)
    }

    fn as_iterable<'b, 'v>(&'b self) -> Option<&'b (dyn Iterable + 'v)>
    where
        Self: 'v,
    {
        self.map.as_iterable()
    }

    fn as_sizer(&self) -> Option<&dyn Sizer> {
        self.map.as_sizer()
    }

    fn equals(&self, other: &dyn Val) -> bool {
        self.map.equals(other)
    }

    fn clone_as_boxed<'v>(&self) -> Box<dyn Val + 'v>
    where
        Self: 'v,
    {
        Box::new(self.clone())
    }
}

impl Container for Fields<'_> {
    fn contains(&self, name: &dyn Val) -> Result<bool, ExecutionError> {
        match self.stored_key(name) {
            Some(lower) => self.map.contains(&lower),
            None => self.map.contains(name),
        }
    }
}

impl Indexer for Fields<'_> {
    fn get<'b, 'v>(&'b self, name: &dyn Val) -> Result<CowVal<'b, 'v>, ExecutionError>
    where
        Self: 'v,
    {
        let found = match self.stored_key(name) {
            Some(lower) => self.map.get(&lower),
            None => self.map.get(name),
        };
        match found {
            Err(ExecutionError::NoSuchKey(_)) => Ok(CowVal::owned(CelString::from(""))),
            found => found,
        }
    }

    fn steal<'v>(self: Box<Self>, name: &dyn Val) -> Result<Box<dyn Val + 'v>, ExecutionError>
    where
        Self: 'v,
    {
        self.get(name).map(CowVal::into_owned)
    }
}

/// Returns the request headers as a map for CEL expressions, keyed by lower-case name. Repeated headers are merged into
/// one value (RFC 9110 §5.3).
fn headers(head: Option<&Head>, repeats: Repeats) -> CelMap<'_> {
    let mut merged: HashMap<String, Cow<'_, str>> = HashMap::new();
    let fields = head.into_iter().flat_map(|head| head.iter()).flat_map(|header| {
        let name = String::from_utf8_lossy(header.name).to_ascii_lowercase();
        let has_alias = repeats != Repeats::Joined && name.contains(reads_as_hyphen);
        let alias = has_alias.then(|| name.replace(reads_as_hyphen, "-"));
        alias.into_iter().chain([name]).map(move |name| (name, String::from_utf8_lossy(header.value)))
    });
    for (name, value) in fields {
        // HTTP/2 splits the one cookie header into several.
        let (separator, repeats) = if name == "cookie" { ("; ", Repeats::Joined) } else { (", ", repeats) };
        match merged.entry(name) {
            Entry::Vacant(vacant) => {
                vacant.insert(value);
            }
            Entry::Occupied(mut occupied) => match repeats {
                Repeats::Joined => {
                    *occupied.get_mut() = Cow::Owned([occupied.get(), separator, &*value].concat())
                }
                Repeats::First => {}
                Repeats::Last => *occupied.get_mut() = value,
            },
        }
    }
    to_cel_map(merged)
}

/// Returns the request's query parameters as a map for CEL expressions.
fn query<'a>(&Variables { head, repeats, decodes, .. }: &Variables<'a>) -> CelMap<'a> {
    let text = |sent: &'a [u8]| match decodes {
        true => Cow::Owned(String::from_utf8_lossy(&Vec::from_iter(form_decoded(sent))).into_owned()),
        false => String::from_utf8_lossy(sent),
    };
    let mut values: HashMap<String, Cow<'_, str>> = HashMap::new();
    let query = head.map_or("", Head::query);
    for (name, value) in query_parameters(query) {
        let name = text(name).into_owned();
        if repeats == Repeats::Last || !values.contains_key(&name) {
            values.insert(name, text(value));
        }
    }
    to_cel_map(values)
}

fn to_cel_map(values: HashMap<String, Cow<'_, str>>) -> CelMap<'_> {
    let entries = values.into_iter().map(|(name, value)| {
        let value: Box<dyn Val + '_> = Box::new(CelString::from(value));
        (CelMapKey::from(name), value)
    });
    CelMap::from(entries.collect::<HashMap<_, _>>())
}
