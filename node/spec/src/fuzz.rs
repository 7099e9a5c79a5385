//! The fuzz target for app spec files. `chaos-tests/fuzz` runs it for minutes, and the test here replays its corpus.
//! Compiled only for tests and fuzzing.

use crate::{AppSpec, Diagnostic, Format, explain, file_to_toml, parse, validate};

/// Fuzz target: checks that an app spec file is either rejected with diagnostics that have valid locations, or
/// round-trips through every file format. The first byte of the input selects the format.
pub fn app_spec(data: &[u8]) {
    let Some((format, text)) = data.split_first() else { return };
    let Ok(text) = std::str::from_utf8(text) else { return };
    let format = [Format::Toml, Format::Yaml, Format::Json][usize::from(format % 3)];
    match parse(text, format) {
        Ok(apps) => assert_round_trips(&apps),
        Err(diagnostics) => {
            assert!(!diagnostics.is_empty(), "rejected without a diagnostic");
            diagnostics.iter().for_each(|diagnostic| assert_valid_location(text, diagnostic));
        }
    }
}

fn assert_round_trips(apps: &[AppSpec]) {
    for app in apps {
        assert_eq!(validate(app), []);
        let json = app.to_json();
        let reparsed = AppSpec::from_json(&json).expect("canonical JSON parses");
        assert_eq!(&reparsed, app);
        assert_eq!(reparsed.to_json(), json, "equal specs serialize to identical bytes");
    }
    let json: Vec<String> =
        apps.iter().map(|app| String::from_utf8(app.to_json()).expect("JSON is UTF-8")).collect();
    let json = format!("{{\"app\":[{}]}}", json.join(","));
    let toml = file_to_toml(apps);
    for (text, format) in [(&toml, Format::Toml), (&json, Format::Json), (&json, Format::Yaml)] {
        assert_eq!(parse(text, format).as_deref(), Ok(apps), "{text}");
    }
}

fn assert_valid_location(text: &str, diagnostic: &Diagnostic) {
    let Diagnostic { code, message, help: _, span, line, column } = diagnostic;
    assert!(explain(code).is_some() && !message.is_empty());
    assert!(*line >= 1 && *line <= text.matches('\n').count() + 1 && *column >= 1);
    if let Some(span) = span {
        assert!(text.get(span.clone()).is_some(), "{diagnostic:?}");
    }
}

#[cfg(test)]
#[path = "../../../chaos-tests/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;

    #[test]
    fn a_file_is_rejected_with_diagnostics_or_round_trips() {
        replay("app_spec", 3_000, super::app_spec);
    }
}
