//! Converts the JSON file of fproxy.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_convert::app_name;
use flotilla_spec::{
    AppSpec, Diagnostic, Format, Listen, Target, conflicts, decode_text, file_to_toml, parse, validate,
};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, PartialEq)]
struct Conversion {
    apps: Vec<AppSpec>,
    /// Notes on how the converted app specs differ from the other proxy's original configuration, each with its reason.
    notes: Vec<String>,
    /// Validation errors in the app specs converted from another proxy's configuration, which the user must correct.
    errors: Vec<String>,
}

pub(super) fn run(name: &str, bytes: &[u8], globals: &GlobalArgs) -> Result<Exit, Failure> {
    let text = decode_text(bytes).map_err(|diagnostic| diagnostic_failure(name, diagnostic))?;
    let converted = convert_fproxy(&text).map_err(|error| match parse(&text, Format::Json) {
        // The spec parser gives a better error for a file that is not valid JSON.
        Err(mut errors) if error.is_syntax() => diagnostic_failure(name, errors.remove(0)),
        Ok(_) | Err(_) => Failure::usage(format!("{name} is not a valid fproxy configuration: {error}")),
    })?;
    globals.output.print_file(&file_to_toml(&converted.apps))?;
    for note in &converted.notes {
        globals.output.note(format!("note: {note}"));
    }
    match converted.errors.as_slice() {
        [] => Ok(Exit::Done),
        errors => Err(errors.iter().fold(
            Failure::new(Exit::Failed, "the specs must be corrected before they can be applied"),
            |failure, message| failure.help(message.clone()),
        )),
    }
}

fn diagnostic_failure(name: &str, diagnostic: Diagnostic) -> Failure {
    let Diagnostic { code, message, help, line, column, span: _ } = diagnostic;
    let failure = Failure::usage(format!("{name}:{line}:{column}: {message}")).code(code);
    help.into_iter().fold(failure, Failure::help)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Fproxy {
    apps: Vec<FproxyApp>,
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FproxyApp {
    name: String,
    ports: Vec<u16>,
    targets: Vec<String>,
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

fn convert_fproxy(text: &str) -> Result<Conversion, serde_json::Error> {
    let Fproxy { apps: old, rest } = serde_json::from_str(text)?;
    let mut apps = Vec::new();
    let mut notes: Vec<_> = rest.keys().map(|key| unsupported_key_note(key, "")).collect();
    let mut taken = BTreeSet::new();
    for FproxyApp { name: old_name, ports, targets, rest } in old {
        let name = app_name(&old_name, &taken);
        if name.as_str() != old_name {
            notes.push(format!(
                "app `{old_name}` was renamed to `{name}`: app names must be unique DNS labels"
            ));
        }
        notes.extend(rest.keys().map(|key| unsupported_key_note(key, &format!(" of app `{name}`"))));
        taken.insert(name.clone());
        apps.push(AppSpec {
            listen: ports.into_iter().map(Listen::with_defaults).collect(),
            targets: targets.into_iter().map(Target::with_defaults).collect(),
            ..AppSpec::with_defaults(name)
        });
    }
    let violations = apps
        .iter()
        .enumerate()
        .flat_map(|(index, app)| validate(app).into_iter().map(move |violation| (index, violation)));
    let errors = violations
        .chain(conflicts(&apps))
        .map(|(index, violation)| {
            format!("app `{}`, `{}`: {}", apps[index].name, violation.path, violation.message)
        })
        .collect();
    Ok(Conversion { apps, notes, errors })
}

fn unsupported_key_note(key: &str, location: &str) -> String {
    format!("`{key}`{location} has no equivalent and was dropped")
}

#[cfg(test)]
mod tests {
    use flotilla_spec::Protocol;

    use super::*;

    const SAMPLE_CONFIG: &str = include_str!("../../testdata/fproxy.json");

    #[test]
    fn the_fproxy_sample_config_becomes_three_apps_on_twelve_ports() {
        let Conversion { apps, notes, errors } = convert_fproxy(SAMPLE_CONFIG).unwrap();
        assert_eq!((notes, errors), (vec![], vec![]));
        assert_eq!(
            apps.iter().map(|app| app.name.as_str()).collect::<Vec<_>>(),
            ["five-thousand", "six-thousand", "seven-thousand"]
        );
        let listen: Vec<_> = apps.iter().flat_map(|app| &app.listen).collect();
        assert_eq!(listen.len(), 12);
        assert!(listen.iter().all(|listen| listen.protocol == Protocol::Tcp));
        assert_eq!(apps.iter().map(|app| app.targets.len()).sum::<usize>(), 7);
        assert_eq!(parse(&file_to_toml(&apps), Format::Toml).unwrap(), apps);
        // The unconverted file is also a valid spec.
        assert_eq!(parse(SAMPLE_CONFIG, Format::Json).unwrap(), apps);
    }

    #[test]
    fn unconvertible_settings_are_reported() {
        let text = r#"{ "Debug": true, "Apps": [
            { "Name": "a_b", "Ports": [80, 80], "Targets": ["nohost"], "Sticky": 1 },
            { "Name": "c", "Ports": [80], "Targets": [] }
        ] }"#;
        let Conversion { apps, notes, errors } = convert_fproxy(text).unwrap();
        assert_eq!(apps.len(), 2);
        assert_eq!(
            notes,
            [
                "`Debug` has no equivalent and was dropped",
                "app `a_b` was renamed to `a-b`: app names must be unique DNS labels",
                "`Sticky` of app `a-b` has no equivalent and was dropped",
            ]
        );
        assert_eq!(
            errors,
            [
                "app `a-b`, `listen[1].port`: port 80 is listed twice for the same address",
                "app `a-b`, `targets[0].address`: `nohost` is not a target: it has no port",
                "app `c`, `targets`: the app has no targets",
                "app `c`, `listen[0].port`: app `a-b` listens on port 80 too",
            ]
        );
    }
}
