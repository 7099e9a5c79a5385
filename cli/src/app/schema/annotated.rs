//! Parses annotated TOML such as [`flotilla_spec::REFERENCE`], whose first lines describe the notation. The JSON Schema
//! and the reference pages of the manual are generated from the result.

/// A TOML table of the annotated reference spec, with its fields. Its subtables are separate `Table` values that follow
/// it in the list of tables.
#[derive(Debug, Default)]
pub(crate) struct Table<'a> {
    /// The dotted path of the TOML table, such as `app.listen.tls`; empty for the fields before the first table header.
    pub(crate) path: &'a str,
    /// Whether the TOML table's header has double brackets, which makes it an array of tables.
    pub(crate) is_list: bool,
    pub(crate) comment: &'a str,
    /// A one-line TOML assignment that an app spec may use instead of this table, if the table has such a short form.
    pub(crate) short_form: Option<&'a str>,
    pub(crate) fields: Vec<Field<'a>>,
}

#[derive(Debug)]
pub(crate) struct Field<'a> {
    pub(crate) name: &'a str,
    /// The field's value as TOML text, as it appears in the annotated reference file that documents every app spec
    /// field.
    pub(crate) value: &'a str,
    pub(crate) kind: Kind,
    /// The comment on a field in the annotated reference spec, without the `e.g.` or `required` marker that flags the
    /// field's value as an example or the field as mandatory.
    pub(crate) comment: &'a str,
}

/// Whether the value shown for a field in the annotated reference app spec is the field's default or only an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The field is required, and the value shown for it in the annotated reference app spec is only an example.
    Required,
    Default,
    /// The field is unset by default, and the value shown for it in the annotated reference app spec is only an
    /// example.
    Example,
}

pub(crate) fn parse(text: &str) -> Vec<Table<'_>> {
    let (mut tables, mut table, mut short_form) = (Vec::new(), Table::default(), None);
    for line in text.lines() {
        if let Some(short) = line.strip_prefix("# Shorter: ") {
            short_form = Some(short);
        }
        let uncommented = line.strip_prefix('#').unwrap_or(line);
        let (code, comment) = uncommented.split_once(" # ").unwrap_or((uncommented, ""));
        let code = code.trim_end();
        if code.starts_with('[') {
            let path = code.trim_matches(['[', ']']);
            let is_list = code.starts_with("[[");
            let next = Table { path, is_list, comment, short_form: short_form.take(), fields: Vec::new() };
            tables.push(std::mem::replace(&mut table, next));
        } else if let Some((name, value)) = code.split_once(" = ").filter(|_| !code.starts_with(' ')) {
            let (kind, comment) = match (comment.strip_prefix("e.g."), comment.strip_prefix("required")) {
                (Some(rest), _) => (Kind::Example, rest),
                (_, Some(rest)) => (Kind::Required, rest),
                _ if line.starts_with('#') => (Kind::Default, comment),
                _ => (Kind::Required, comment),
            };
            table.fields.push(Field {
                name,
                value,
                kind,
                comment: comment.trim_start_matches([':', ';', ' ']),
            });
        }
    }
    tables.push(table);
    tables
}

impl<'a> Table<'a> {
    /// Returns the dotted path of another TOML table that has the same fields as this one, parsed from a TOML comment
    /// such as `as upstream.tls`.
    pub(crate) fn same_as(&self) -> Option<String> {
        let path = self.comment.strip_prefix("as ")?.split(':').next()?;
        Some(format!("app.{}", path.trim_start_matches("app.")))
    }

    /// Returns the dotted path of this TOML table's parent if the table has a user-defined name, such as the name of a
    /// target pool.
    pub(crate) fn map_parent(&self) -> Option<&'a str> {
        let (parent, _) = self.path.rsplit_once('.')?;
        matches!(parent, "app.pool" | "regions").then_some(parent)
    }

    /// Whether the keys of this TOML table in the app spec reference are user-defined, as for labels, so that the
    /// listed fields are only examples.
    pub(crate) fn is_map(&self) -> bool {
        matches!(self.path, "app.labels" | "app.placement.require")
    }
}

impl<'a> Field<'a> {
    /// Returns the alternative values of an app spec field, as TOML text. They are parsed from the field's comment in
    /// the annotated reference spec. For example, the comment `or "v1", "v2": explanation` gives `"v1"` and `"v2"`.
    pub(crate) fn alternatives(&self) -> Vec<&'a str> {
        let list = self.comment.strip_prefix("or ").or_else(|| Some(self.comment.split_once("; or ")?.1));
        let (mut rest, mut values) = (list, Vec::new());
        while let Some(text) = rest {
            let end = match text.strip_prefix('"') {
                Some(inner) => inner.find('"').map(|quote| quote + 2),
                None => text.find(|letter: char| !letter.is_ascii_alphanumeric()),
            };
            let (value, after) = text.split_at(end.unwrap_or(text.len()));
            values.push(value);
            rest = after.strip_prefix(", ");
        }
        values
    }
}
