//! `flotilla app validate`: validates specs offline.

use flotilla_spec::{AppSpec, CheckKind, Listen};
use serde_json::{Value, json};

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    spec_file,
    style::Style,
    table::{self, number, text},
};

/// Validate specs without contacting the fleet
///
/// Reports all errors in the files themselves. Checking whether a port is free or a node is eligible requires the
/// fleet: use `flotilla app plan` for that.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app validate -f web.toml
  flotilla app validate -f apps/ -o json      errors as JSON on stderr, exit code 2")]
pub(crate) struct Args {
    /// Spec file (TOML, YAML or JSON), directory of spec files, or - for stdin; may be repeated
    #[arg(short, long, value_name = "FILE|DIR|-", required = true)]
    file: Vec<String>,
}

pub(crate) fn run(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let output = &globals.output;
    let specs = spec_file::read_all(&args.file, output)?;
    spec_file::warn(&specs, output);
    let apps = &specs.apps;
    output.emit(
        "Validation",
        || json!({ "apps": apps.iter().map(document).collect::<Value>() }),
        |style| render(apps, output.headers, style),
    )?;
    Ok(Exit::Done)
}

fn document(app: &AppSpec) -> Value {
    json!({
        "name": app.name.as_str(),
        "listen": app.listen.iter().map(Listen::short).collect::<Vec<_>>(),
        "targets": target_count(app),
        "check": health_check_label(app),
    })
}

fn render(apps: &[AppSpec], headers: bool, style: Style) -> String {
    let columns = ["APP", "LISTEN", "TARGETS", "CHECK"];
    let rows = apps.iter().map(|app| {
        let ports = app.listen.iter().map(Listen::short).collect::<Vec<_>>().join(" ");
        vec![
            text(app.name.as_str()),
            text(ports),
            number(target_count(app).to_string()),
            text(health_check_label(app)),
        ]
    });
    let table = table::render(style, headers.then_some(&columns), rows.collect());
    let (count, ports) = (apps.len(), apps.iter().map(|app| app.listen.len()).sum::<usize>());
    let summary = format!("✓ valid: {}, {}", pluralize(count, "app"), pluralize(ports, "port"));
    format!("{table}{}\n", style.green(&summary))
}

fn target_count(app: &AppSpec) -> usize {
    app.targets.len() + app.pool.values().map(|pool| pool.targets.len()).sum::<usize>()
}

fn health_check_label(app: &AppSpec) -> &str {
    match app.check.kind {
        CheckKind::Auto if app.is_udp() => "udp",
        CheckKind::Auto => "tcp",
        CheckKind::Http => &app.check.path,
        kind => kind.name(),
    }
}

fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Format, parse};

    use super::*;

    #[test]
    fn the_summary_lists_the_ports_targets_and_check_of_each_app() {
        let text = "
[[app]]
name = 'web'
listen = ['http:8080', { port = 9000, address = '127.0.0.1' }]
targets = ['a:1']
check = '/healthz'
[app.pool.canary]
targets = ['b:1', 'c:1']
[[app]]
name = 'mail'
listen = [25]
targets = ['d:25']
";
        let apps = parse(text, Format::Toml).unwrap();
        assert_eq!(
            render(&apps, true, Style::PLAIN),
            "APP   LISTEN                        TARGETS  CHECK
web   http:8080 tcp:127.0.0.1:9000        3  /healthz
mail  tcp:25                              1  tcp
✓ valid: 2 apps, 3 ports
"
        );
    }
}
