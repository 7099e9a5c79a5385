//! `flotilla debug dump`: writes one archive with diagnostics from all nodes, with secrets redacted.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    path::{Path, PathBuf},
};

use flate2::{Compression, write::GzEncoder};
use flotilla_api::v1::{
    ClusterStatusRequest, DescribeAppRequest, DumpRequest, ListAppsRequest, ListBalancersRequest,
    ListPortsRequest, ListRolloutsRequest, ListTargetsRequest, WatchEventsRequest, WatchLogsRequest,
};
use flotilla_spec::{redact, scrub};
use serde_json::{Value, json};

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{bytes, plural},
    json, logs,
};

/// Maximum number of apps that a debug dump describes in detail. The dump's app list always includes all apps.
const DESCRIBED_APPS_MAX: usize = 200;
/// Minimum length of a value that was redacted from an app spec, in bytes, for its other occurrences in a debug dump to
/// be redacted too. Shorter values are often common words.
const REDACTED_BYTES_MIN: usize = 6;
/// Maximum age of the access log records included in a debug dump, in milliseconds.
const LOGS_SINCE_MS: u64 = 15 * 60 * 1000;

/// Collect diagnostics for a bug report
///
/// Writes one archive (tar.gz) with data from all reachable nodes: status, apps, rollouts, events, reports, metrics,
/// logs, versions and settings. Keys, passwords, query strings, header values and filter settings are removed; names,
/// addresses and paths are included.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla debug dump -o report.tar.gz
  flotilla debug dump -o - | ssh desk 'cat > report.tar.gz'")]
pub(crate) struct Args {}

pub(crate) async fn run(_: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let mut archive = DumpArchive::default();
    let status = client
        .read(async |channel| fleet(channel).cluster_status(ClusterStatusRequest::default()).await)
        .await?;
    archive.add_json("cluster", Ok(json::cluster(&status)));
    collect_fleet_state(&client, &mut archive).await;
    let result = collect_node_files(&client, &mut archive).await;
    let unavailable = result.unwrap_or_else(|failure| vec![format!("the nodes: {}", failure.message)]);
    let path = globals.output_file.clone().unwrap_or_else(|| {
        PathBuf::from(jiff::Timestamp::now().strftime("flotilla-%Y%m%dT%H%M%SZ.tar.gz").to_string())
    });
    let size = archive
        .write(&path)
        .map_err(|err| Failure::new(Exit::Failed, format!("failed to write {}: {err}", path.display())))?;
    for node in &unavailable {
        globals.output.note(format!("no data from {node}"));
    }
    if path != Path::new("-") {
        globals.output.emit(
            "Dump",
            || json!({ "file": path, "files": archive.files.len(), "silent": unavailable }),
            |style| {
                let summary = format!("{}, {}", plural(archive.files.len(), "file"), bytes(size));
                format!("{} wrote {} ({summary}); review it before sharing", style.green("✓"), path.display())
            },
        )?;
    }
    Ok(Exit::Done)
}

/// The files of a debug dump, held in memory until the archive is written.
#[derive(Default)]
struct DumpArchive {
    files: Vec<(String, FileContent)>,
    /// The values that were redacted from app specs, kept so that they can also be removed from events and logs that
    /// quote them.
    redacted: BTreeSet<String>,
}

enum FileContent {
    Text(String),
    Json(Value),
}

impl DumpArchive {
    fn add(&mut self, name: &str, text: &str) {
        self.files.push((name.to_owned(), FileContent::Text(text.to_owned())));
    }

    /// Adds a JSON file to the debug dump with the response to an API request, or with the error if the request failed.
    fn add_json(&mut self, name: &str, result: Result<Value, Failure>) {
        let mut value = result.unwrap_or_else(|failure| json!({ "error": failure.json() }));
        self.redact_specs(&mut value);
        self.files.push((format!("{name}.json"), FileContent::Json(value)));
    }

    /// Redacts sensitive values in every app spec (`spec` field) of a JSON document, for the debug dump.
    fn redact_specs(&mut self, value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    if name == "spec" { redact(field, &mut self.redacted) } else { self.redact_specs(field) }
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_specs(item)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    /// Renders a file of the debug dump as text, with secrets removed: every occurrence of a value that was redacted
    /// from the app specs, and anything that looks like a credential.
    fn render(&self, content: &FileContent) -> String {
        match content {
            FileContent::Text(text) => scrub(&self.redact_text(text)).into_owned(),
            FileContent::Json(value) => {
                let mut value = value.clone();
                self.redact_strings(&mut value);
                scrub(&format!("{value:#}\n")).into_owned()
            }
        }
    }

    fn redact_strings(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.redact_text(text),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.redact_strings(field)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_strings(item)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn redact_text(&self, text: &str) -> String {
        // Reverse order replaces a value before any of its prefixes.
        let values = self
            .redacted
            .iter()
            .rev()
            .filter(|value| (REDACTED_BYTES_MIN..=text.len()).contains(&value.len()));
        values.fold(text.to_owned(), |text, value| match text.contains(value) {
            true => text.replace(value, "***"),
            false => text,
        })
    }

    /// Writes the debug dump archive to `path`, or to stdout for `-`. Returns its compressed size in bytes.
    fn write(&self, path: &Path) -> io::Result<u64> {
        let out: Box<dyn Write> = match path == Path::new("-") {
            true => Box::new(io::stdout().lock()),
            false => Box::new(std::fs::File::create(path)?),
        };
        let mut archive =
            tar::Builder::new(GzEncoder::new(CountingWriter { out, bytes: 0 }, Compression::default()));
        let now = u64::try_from(jiff::Timestamp::now().as_second()).unwrap_or(0);
        for (name, content) in &self.files {
            let content = self.render(content);
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            archive.append_data(&mut header, format!("flotilla/{name}"), content.as_bytes())?;
        }
        let mut written = archive.into_inner()?.finish()?;
        written.flush()?;
        Ok(written.bytes)
    }
}

/// A writer that counts the bytes written.
struct CountingWriter {
    out: Box<dyn Write>,
    bytes: u64,
}

impl Write for CountingWriter {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.out.write(buffer)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Adds the cluster-wide state, which any node can provide, to the debug dump. If a request fails, its error is
/// recorded in the dump and the other requests continue.
async fn collect_fleet_state(client: &Client, archive: &mut DumpArchive) {
    archive.add("version.txt", &format!("flotilla {}\n", env!("CARGO_PKG_VERSION")));
    let apps = client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await;
    let names: Vec<String> = apps
        .iter()
        .flat_map(|reply| &reply.apps)
        .map(|app| app.name.clone())
        .take(DESCRIBED_APPS_MAX)
        .collect();
    archive.add_json("apps", apps.map(|reply| json::list(&reply.apps, json::app)));
    for name in names {
        let request = DescribeAppRequest { app: name.clone() };
        let result = client.read(async |channel| fleet(channel).describe_app(request.clone()).await).await;
        archive.add_json(&format!("apps/{name}"), result.map(|reply| json::description(&reply)));
    }
    let request = ListRolloutsRequest::default();
    let rollouts = client.read(async |channel| fleet(channel).list_rollouts(request.clone()).await).await;
    archive.add_json("rollouts", rollouts.map(|reply| json::list(&reply.rollouts, json::rollout)));
    let request = ListTargetsRequest::default();
    let targets = client.read(async |channel| fleet(channel).list_targets(request.clone()).await).await;
    archive.add_json("targets", targets.map(|reply| json::list(&reply.targets, json::target)));
    let request = ListPortsRequest::default();
    let ports = client.read(async |channel| fleet(channel).list_ports(request.clone()).await).await;
    archive.add_json("ports", ports.map(|reply| json::list(&reply.ports, json::port)));
    let balancers =
        client.read(async |channel| fleet(channel).list_balancers(ListBalancersRequest {}).await).await;
    archive.add_json("balancers", balancers.map(|reply| json::list(&reply.balancers, json::balancer_status)));
    archive.add_json("events", fetch_events(client).await);
    archive.add_json("requests", fetch_requests(client).await);
}

async fn fetch_events(client: &Client) -> Result<Value, Failure> {
    let request = WatchEventsRequest::default();
    let mut stream = client.read(async |channel| fleet(channel).watch_events(request.clone()).await).await?;
    let mut events = Vec::new();
    while let Some(reply) = stream.message().await? {
        events.extend(reply.events);
    }
    Ok(json::list(&events, json::event))
}

/// Fetches recent access log records of apps that have a log, with query strings and headers removed.
async fn fetch_requests(client: &Client) -> Result<Value, Failure> {
    let request = WatchLogsRequest { since_ms: Some(LOGS_SINCE_MS), ..WatchLogsRequest::default() };
    let mut stream = client.read(async |channel| fleet(channel).watch_logs(request.clone()).await).await?;
    let mut records = Vec::new();
    while let Some(reply) = stream.message().await? {
        records.extend(reply.records);
    }
    for record in &mut records {
        record.headers.clear();
        if let Some(query) = record.path.find('?') {
            record.path.truncate(query);
        }
    }
    Ok(json::list(&records, logs::json))
}

/// Adds each node's own diagnostic files to the debug dump. Returns the nodes that did not respond, each with the
/// reason.
async fn collect_node_files(client: &Client, archive: &mut DumpArchive) -> Result<Vec<String>, Failure> {
    let mut stream = client.read(async |channel| fleet(channel).dump(DumpRequest {}).await).await?;
    let mut unavailable = Vec::new();
    while let Some(node) = stream.message().await? {
        if !node.silent.is_empty() {
            unavailable.push(format!("{}: {}", node.node, node.silent));
        }
        for file in node.files {
            let name = format!("nodes/{}/{}", node.node, file.name);
            archive.add(&name, &String::from_utf8_lossy(&file.content));
        }
    }
    Ok(unavailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spec_values_are_redacted_from_history_and_messages() {
        let spec = |value| json!({ "route": [{ "request_headers": { "set": { "x-upstream": value } } }] });
        let mut archive = DumpArchive::default();
        archive.add("log.txt", "failed to compile `MARKER-1`");
        archive.add_json("events", Ok(json!([{ "message": "expected MARKER-2" }])));
        archive.add_json(
            "web",
            Ok(json!({ "spec": spec("MARKER-1"), "history": [{ "spec": spec("MARKER-2") }] })),
        );
        let all: String = archive.files.iter().map(|(_, content)| archive.render(content)).collect();
        assert!(!all.contains("MARKER") && all.contains("x-upstream") && all.contains("failed to"), "{all}");
    }
}
