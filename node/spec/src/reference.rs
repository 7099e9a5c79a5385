//! The spec reference for users: all fields with their defaults.

/// The reference app spec in TOML, which lists every field. Optional fields are commented out.
// `UPDATE=1 cargo test` writes it from the declarations.
pub const REFERENCE: &str = include_str!("reference.toml");

#[cfg(test)]
mod render;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde::Deserialize;

    use super::*;
    use crate::{
        Acme, AppSpec, Format, Port,
        decode::{DecodeError, decode},
        diagnostic::{MISSING, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
        document::Node,
        parse, validate,
    };

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        app: Vec<AppSpec>,
        port: Vec<Port>,
        acme: Acme,
    }

    /// Returns the lines of the reference spec with its optional fields uncommented. Explanatory text stays commented
    /// out.
    fn uncommented_lines() -> Vec<&'static str> {
        let uncomment = |line: &'static str| match line.strip_prefix('#') {
            Some(field) if !field.is_empty() && !field.starts_with(' ') => field,
            Some(_) | None => line,
        };
        REFERENCE.lines().map(uncomment).collect()
    }

    fn read(lines: &[&str]) -> Result<File, Vec<DecodeError>> {
        let mut file: File = decode(&Node::parse(&lines.join("\n"), Format::Toml).unwrap())?;
        // These are stored even with their default.
        for app in &mut file.app {
            app.timeouts.response_header.take_if(|timeout| *timeout == Duration::from_secs(3600));
            app.balance.panic_threshold.take_if(|percent| *percent == 0);
            app.rollout.min_healthy.take_if(|bake| *bake == Duration::from_secs(10));
            app.rollout.healthy_deadline.take_if(|deadline| *deadline == Duration::from_secs(300));
        }
        Ok(file)
    }

    fn key(line: &str) -> Option<&str> {
        let is_field = line.starts_with(|first: char| first.is_ascii_lowercase());
        is_field.then(|| line.split(' ').next().unwrap())
    }

    fn is_required(index: usize) -> bool {
        let line = REFERENCE.lines().nth(index).unwrap();
        !line.starts_with('#') || line.contains("# required")
    }

    #[test]
    fn exactly_the_fields_that_are_shown_as_required_are_required() {
        let missing = |lines: &[&str]| match read(lines) {
            Ok(file) => {
                let violations =
                    validate(&file.app[0]).into_iter().filter(|violation| violation.code == MISSING);
                let settings = [file.acme.find_error().is_some(), file.port[0].port.is_empty()];
                violations.count() + settings.into_iter().filter(|is_missing| *is_missing).count()
            }
            Err(_) => usize::MAX,
        };
        let lines = uncommented_lines();
        let before = missing(&lines);
        let is_wrong = |(index, _): &(usize, &&str)| {
            let mut without = lines.clone();
            without.remove(*index);
            (missing(&without) > before) != is_required(*index)
        };
        // Only other optional fields need these: `client_crl`, `replace` and `domains`.
        let is_independent =
            |line: &str| key(line).is_some_and(|key| !["client_ca", "regex", "hosts"].contains(&key));
        let wrong: Vec<_> =
            lines.iter().enumerate().filter(|(_, line)| is_independent(line)).filter(is_wrong).collect();
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    #[test]
    fn the_reference_parses_as_a_minimal_spec() {
        let apps = parse(REFERENCE, Format::Toml).unwrap();
        let json = String::from_utf8(apps[0].to_json()).unwrap();
        assert_eq!(json, r#"{"name":"web","listen":[8080],"targets":["10.0.0.11:3000"]}"#);
    }

    #[test]
    fn documented_defaults_match_the_actual_defaults() {
        let lines = uncommented_lines();
        let all = read(&lines).unwrap();
        let mut checked = 0;
        for (index, line) in lines.iter().enumerate() {
            let is_default = !is_required(index) && !line.contains("# e.g.");
            if key(line).is_none() || !is_default {
                continue;
            }
            let mut without = lines.clone();
            without.remove(index);
            assert_eq!(read(&without).unwrap(), all, "`{line}` is not the default");
            checked += 1;
        }
        assert!(checked > 100, "{checked} defaults");
    }

    /// Returns the alternative values that a comment in the reference spec lists for a field, as in `or "v1", "v2":
    /// reason`.
    fn alternative_values(comment: &str) -> Vec<&str> {
        let list = comment.strip_prefix("or ").or_else(|| Some(comment.split_once("; or ")?.1));
        let Some(mut rest) = list else { return Vec::new() };
        let mut found = Vec::new();
        loop {
            let end = match rest.strip_prefix('"') {
                Some(inner) => inner.find('"').unwrap() + 2,
                None => rest.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(rest.len()),
            };
            found.push(&rest[..end]);
            match rest[end..].strip_prefix(", ") {
                Some(next) => rest = next,
                None => return found,
            }
        }
    }

    /// Asserts that the spec parser and validator accept each value in the given TOML lines, ignoring conflicts between
    /// the values.
    #[track_caller]
    fn assert_accepted(lines: &[&str], what: &str) {
        let file = read(lines).unwrap_or_else(|errors| panic!("{what}: {errors:?}"));
        let wrong = validate(&file.app[0]).into_iter();
        let wrong: Vec<_> =
            wrong.filter(|one| [WRONG_VALUE, OUT_OF_RANGE, TOO_LARGE].contains(&one.code)).collect();
        assert!(wrong.is_empty(), "{what}: {wrong:?}");
    }

    #[test]
    fn documented_values_are_accepted() {
        let lines = uncommented_lines();
        assert_accepted(&lines, "the unmodified reference");
        let mut checked = 0;
        for (index, line) in lines.iter().enumerate().filter(|(_, line)| key(line).is_some()) {
            let (field, comment) = line.split_once(" # ").unwrap_or((line, ""));
            let (name, shown) = field.split_once(" = ").unwrap();
            for other in alternative_values(comment) {
                let other = if shown.starts_with('[') { format!("[{other}]") } else { other.to_owned() };
                let replacement = format!("{name} = {other}");
                let mut with = lines.clone();
                with[index] = &replacement;
                assert_accepted(&with, &replacement);
                checked += 1;
            }
        }
        assert!(checked > 40, "{checked} values");
    }

    #[test]
    fn documented_short_forms_are_accepted() {
        let shorter = REFERENCE.lines().filter_map(|line| line.strip_prefix("# Shorter: "));
        let mut checked = 0;
        for (name, shown) in shorter.map(|line| line.split_once(" = ").unwrap()) {
            let (first, comment) = shown
                .split_once(", or ")
                .map_or((shown, ""), |(first, _)| (first, &shown[first.len() + 2..]));
            for value in [first].into_iter().chain(alternative_values(comment)) {
                let mut fields =
                    std::collections::BTreeMap::from([("listen", "[1]"), ("targets", "[\"a:1\"]")]);
                fields.insert(name, value);
                let fields =
                    fields.iter().map(|(name, value)| format!("{name} = {value}\n")).collect::<String>();
                let text = format!("[[app]]\nname = \"web\"\n{fields}");
                assert!(parse(&text, Format::Toml).is_ok(), "{text}: {:?}", parse(&text, Format::Toml));
                checked += 1;
            }
        }
        assert!(checked >= 7, "{checked} forms");
    }

    #[test]
    fn the_reference_matches_the_declarations() {
        let text = render::reference();
        if std::env::var_os("UPDATE").is_some() {
            return std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/src/reference.toml"), &text)
                .unwrap();
        }
        assert!(text == REFERENCE, "reference.toml is outdated: run this test with UPDATE=1");
    }
}
