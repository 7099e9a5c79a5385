//! Converts `access_log` and its `log_format`.

use std::path::Path;

use super::{
    notes::Notes,
    route::Route,
    router::Router,
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template, placeholder},
};
use crate::table::Table;

/// The variables that only a log has.
const VARIABLES: [(&str, &str); 16] = [
    ("request", "{method} {uri} {protocol}"),
    ("uri", "{path}"),
    ("status", "{status}"),
    ("body_bytes_sent", "{sent}"),
    ("bytes_sent", "{sent}"),
    ("request_length", "{received}"),
    ("remote_user", "{user}"),
    ("time_iso8601", "{time}"),
    ("time_local", "{time_local}"),
    ("request_time", "{duration_s}"),
    ("upstream_connect_time", "{upstream_connect_s}"),
    ("upstream_header_time", "{upstream_header_s}"),
    ("upstream_response_time", "{upstream_response_s}"),
    ("upstream_addr", "{target}"),
    ("connection", "{connection}"),
    ("connection_requests", "{connection_requests}"),
];

/// Returns the app's `log`, if the server has one.
pub(super) fn table(server: &Scope<'_>, notes: &Notes) -> Option<Table> {
    let logs = server.all(&["access_log"]);
    let (log, others) = logs.split_first().filter(|_| logs.iter().all(|log| log.arg(0) != "off"))?;
    for other in others {
        notes.unsupported(other, ONE_LOG);
    }
    if log.parameter("if").is_some() {
        notes.difference(log, "all requests are logged, except on routes with `log = false`");
    }
    let mut table = Table::new();
    let format =
        server.directives().find(|format| format.name == "log_format" && format.arg(0) == log.arg(1));
    match format {
        Some(format) => table.set("template", template(format, notes)),
        None => table.set("format", "combined"),
    }
    let name = Path::new(log.arg(0)).file_name().unwrap_or_default().to_string_lossy();
    let is_plain = name
        .split('.')
        .all(|part| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)));
    match log.arg(0) {
        "/dev/stdout" | "/dev/stderr" | "/proc/self/fd/1" => {}
        "/dev/null" => return None,
        path if is_plain && !path.starts_with("syslog:") => {
            table.set("output", format!("file:{name}"));
            notes.difference(log, "the file is in the node's `[log] directory`, and its times are in UTC");
        }
        _ => notes.difference(log, "the lines go to standard output. See `log.output` for files and syslog"),
    }
    Some(table)
}

const ONE_LOG: &str = "an app has one access log: the first of its `server`";

fn template(format: &Directive, notes: &Notes) -> String {
    let text: String =
        format.args.iter().skip(1).filter(|arg| !arg.starts_with("escape=")).map(String::as_str).collect();
    let mut missing = Vec::new();
    let mut template = String::new();
    for piece in Template::parse(&text).pieces() {
        match piece {
            Piece::Text(text) => template.extend(text.chars().map(|c| if c.is_control() { ' ' } else { c })),
            Piece::Variable(name) => {
                let own =
                    VARIABLES.iter().find(|(known, _)| known == name).map(|(_, ours)| (*ours).to_owned());
                template.push_str(&own.or_else(|| placeholder(name)).unwrap_or_else(|| {
                    missing.push(format!("`${name}`"));
                    "-".to_owned()
                }));
            }
            Piece::Path | Piece::Group(..) | Piece::Unknown(_) => {}
        }
    }
    if !missing.is_empty() {
        notes.difference(format, &format!("the log has `-` for {}", missing.join(", ")));
    }
    template
}

impl<'a> Router<'a> {
    pub(super) fn add_log(&self, route: &mut Route<'a>, scope: &Scope<'a>) {
        let of_server = self.server.scope.all(&["access_log"]);
        for log in scope
            .all(&["access_log"])
            .into_iter()
            .filter(|log| of_server.iter().all(|other| other.args != log.args))
        {
            match log.arg(0) {
                "off" if of_server.is_empty() => {}
                "off" => route.table.set("log", false),
                _ => self.notes.unsupported(log, ONE_LOG),
            }
        }
    }
}
