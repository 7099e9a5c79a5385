//! Parses a struct with its `#[table]` and `#[setting]` attributes.

use proc_macro2::TokenStream;
use quote::{ToTokens as _, quote};
use syn::{Attribute, Data, DeriveInput, Error, Expr, ExprLit, Ident, Lit, Result, Token, Type};

pub(crate) struct Table {
    pub name: Ident,
    pub has_short_form: bool,
    /// `route` or `pool`, and the name of the struct that overrides this one there.
    pub overrides: Vec<(Ident, Ident)>,
    pub settings: Vec<Setting>,
}

/// One key of a table.
pub(crate) struct Setting {
    pub name: Ident,
    pub ty: Type,
    pub key: TokenStream,
    pub alias: Option<TokenStream>,
    /// The first paragraph of the doc comment.
    pub doc: String,
    pub default: Option<TokenStream>,
    pub is_always_written: bool,
    pub read: Option<TokenStream>,
    pub write: TokenStream,
    pub range: Option<TokenStream>,
    /// The type of the nested table.
    pub table: Option<Ident>,
    /// `route` or `pool`, if the key may also stand there.
    pub levels: Vec<Ident>,
    pub options: Vec<Entry>,
}

/// `name` or `name = value`.
type Entry = (Ident, Option<TokenStream>);

impl Table {
    pub(crate) fn parse(input: DeriveInput) -> Result<Self> {
        let Data::Struct(data) = input.data else {
            return Err(Error::new_spanned(input.ident, "expected a struct"));
        };
        let mut table =
            Self { name: input.ident, has_short_form: false, overrides: vec![], settings: vec![] };
        for (option, value) in entries(&input.attrs, "table")? {
            match (option.to_string().as_str(), value) {
                ("short_form", None) => table.has_short_form = true,
                ("route" | "pool", Some(name)) => table.overrides.push((option, syn::parse2(name)?)),
                _ => return Err(Error::new_spanned(option, "unknown option")),
            }
        }
        for field in data.fields {
            let name = field.ident.ok_or_else(|| Error::new_spanned(&field.ty, "expected a name"))?;
            let options = entries(&field.attrs, "setting")?;
            table.settings.push(Setting::new(name, field.ty, summary(&field.attrs), options));
        }
        Ok(table)
    }
}

impl Setting {
    fn new(name: Ident, ty: Type, doc: String, options: Vec<Entry>) -> Self {
        let (read, write) = text_form(&ty);
        let mut setting = Self {
            key: name.to_string().to_token_stream(),
            name,
            ty,
            alias: None,
            doc,
            default: Some(quote!(Default::default())),
            is_always_written: false,
            read,
            write,
            range: None,
            table: None,
            levels: Vec::new(),
            options: Vec::new(),
        };
        for (option, value) in options {
            match (option.to_string().as_str(), value) {
                ("key", Some(key)) => setting.key = key,
                ("alias", alias) => setting.alias = alias,
                ("default", Some(value)) => setting.default = Some(value),
                ("no_default", None) => (setting.default, setting.is_always_written) = (None, true),
                ("always_written", None) => setting.is_always_written = true,
                ("read", read) => setting.read = read,
                ("write", Some(write)) => setting.write = write,
                ("range", range) => setting.range = range,
                ("table", None) => setting.table = innermost_type(&setting.ty),
                ("one_or_more", None) => {
                    setting.read = Some(quote!(crate::serde_impls::one_or_more));
                    setting.write = quote!(crate::serde_impls::one_or_list);
                    setting.options.push((option, None));
                }
                ("route" | "pool", None) => setting.levels.push(option),
                (_, value) => setting.options.push((option, value)),
            }
        }
        setting
    }

    pub(crate) fn is_optional(&self) -> bool {
        self.ty.to_token_stream().to_string().starts_with("Option")
    }

    pub(crate) fn is_one_or_more(&self) -> bool {
        self.options.iter().any(|(option, _)| option == "one_or_more")
    }
}

/// Returns the functions that read and write a type, if serde's own do not. Every `u64` of a spec is a size.
fn text_form(ty: &Type) -> (Option<TokenStream>, TokenStream) {
    let as_is = quote!(std::convert::identity);
    let (read, write) = match ty.to_token_stream().to_string().replace(' ', "").as_str() {
        "Duration" => (quote!(duration), quote!(crate::units::duration_text)),
        "Option<Duration>" => (quote!(some_duration), quote!(crate::units::some_duration_text)),
        "u64" => (quote!(size), quote!(crate::units::size_text)),
        "Option<u64>" => (quote!(some_size), quote!(crate::units::some_size_text)),
        "Vec<(u16,u16)>" => (quote!(statuses), quote!(crate::units::StatusesText)),
        "Vec<IpNet>" => (quote!(networks), as_is),
        "IpAddr" => (quote!(address), as_is),
        _ => return (None, as_is),
    };
    (Some(quote!(crate::units::#read)), write)
}

/// Returns `Pool` for `BTreeMap<String, Pool>`.
fn innermost_type(ty: &Type) -> Option<Ident> {
    ty.to_token_stream().into_iter().filter_map(|token| syn::parse2(token.into()).ok()).last()
}

fn entries(attributes: &[Attribute], name: &str) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident(name)) {
        attribute.parse_nested_meta(|entry| {
            let value = entry.input.peek(Token![=]).then(|| entry.value()?.parse::<Expr>()).transpose()?;
            entries.push((entry.path.require_ident()?.clone(), value.map(|value| quote!(#value))));
            Ok(())
        })?;
    }
    Ok(entries)
}

fn summary(attributes: &[Attribute]) -> String {
    let docs = attributes.iter().filter(|attribute| attribute.path().is_ident("doc"));
    let lines = docs.filter_map(|doc| match &doc.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(line), .. }) => Some(line.value().trim().to_owned()),
        _ => None,
    });
    Vec::from_iter(lines.take_while(|line| !line.is_empty())).join(" ")
}
