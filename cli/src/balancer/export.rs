//! `flotilla balancer export`: exports the endpoints of apps as configuration for a load balancer that the fleet cannot
//! update directly.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use flotilla_api::v1::{
    Balancer, ExportRequest, PutBalancerRequest,
    balancer::{Exported, Kind},
    export_request,
};
use tokio::{process::Command, time::sleep};

use super::list::fetch_balancer;
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Delay before a broken watch stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Export the ports of the fleet as load balancer configuration
///
/// Prints a complete file, which lists the nodes for each port and has the load balancer check them. With
/// --servers-only, prints only the servers in their current state, to be included in your own file (haproxy, nginx) or
/// loaded next to it (envoy). With --watch, run on the load balancer's machine, keeps a file up to date and runs a
/// command after each change.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer export haproxy --register edge > haproxy.cfg
  flotilla balancer export nginx --register front --servers-only --file /etc/nginx/flotilla.conf --watch --exec 'nginx -t && nginx -s reload'
  flotilla balancer export prometheus-sd --file nodes.json")]
pub(crate) struct Args {
    /// Configuration format
    format: ExportFormat,
    /// Export only this app; may be repeated
    #[arg(long = "app", value_name = "APP")]
    apps: Vec<String>,
    #[command(flatten)]
    front: super::FrontArgs,
    /// Record the load balancer under this name, so that the fleet checks later changes against it
    #[arg(long, value_name = "NAME")]
    register: Option<String>,
    /// Print only the backends, upstreams or load assignments
    #[arg(long)]
    servers_only: bool,
    /// Write to this file instead of stdout
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
    /// Keep running and write again after every change
    #[arg(short, long)]
    watch: bool,
    /// Command to run with sh -c after the file is written
    #[arg(long, value_name = "COMMAND", requires = "file")]
    exec: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ExportFormat {
    /// A haproxy.cfg file for HAProxy
    Haproxy,
    /// nginx.conf, with the stream module
    Nginx,
    /// An Envoy bootstrap config, or load assignments for a path_config_source
    Envoy,
    /// JSON with the services, their endpoints and the endpoints' states
    Json,
    /// The nodes' metrics ports, for `file_sd_configs` in Prometheus
    PrometheusSd,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let format = match args.format {
        ExportFormat::Haproxy => export_request::Format::Haproxy,
        ExportFormat::Nginx => export_request::Format::Nginx,
        ExportFormat::Envoy => export_request::Format::Envoy,
        ExportFormat::Json => export_request::Format::Json,
        ExportFormat::PrometheusSd => export_request::Format::PrometheusSd,
    };
    let request = ExportRequest {
        format: format.into(),
        apps: args.apps.clone(),
        servers_only: args.servers_only,
        watch: args.watch,
        labels: args.front.labels.iter().cloned().collect(),
        hide_clients: args.front.hide_clients,
    };
    let client = globals.client();
    if let Some(name) = &args.register {
        register(&client, name, &request, globals).await?;
    }
    if !args.watch {
        let mut stream = client.read(async |channel| fleet(channel).export(request.clone()).await).await?;
        if let Some(export) = stream.message().await? {
            export.notes.iter().for_each(|note| globals.output.note(note));
            write_export(&args, globals, &export.text).await?;
        }
        return Ok(Exit::Done);
    }
    let mut last = None;
    let mut notes = Vec::new();
    loop {
        let opened = client.open_stream(async |channel| fleet(channel).export(request.clone()).await).await;
        let error = match opened {
            Ok(mut opened) => loop {
                match opened.stream.message().await {
                    Ok(Some(export)) => {
                        if notes != export.notes {
                            export.notes.iter().for_each(|note| globals.output.note(note));
                            notes = export.notes;
                        }
                        if last.as_ref() != Some(&export.text) {
                            write_export(&args, globals, &export.text).await?;
                            last = Some(export.text);
                        }
                    }
                    Ok(None) => break None,
                    Err(status) => {
                        client.fail_over_from(opened.node);
                        break Some(status);
                    }
                }
            },
            Err(status) => Some(status),
        };
        match error {
            // The file stays as it is, and is kept up to date again once the operator has removed the cause.
            Some(status) if last.is_some() && status.code() == tonic::Code::FailedPrecondition => {
                let refusal = vec![status.message().to_owned()];
                if notes != refusal {
                    globals.output.eprint(&format!("failed to update the export: {}", status.message()));
                    notes = refusal;
                }
                sleep(RECONNECT_DELAY).await;
            }
            Some(status) if !crate::exit::is_transient(&status) => return Err(status.into()),
            Some(_) | None => sleep(RECONNECT_DELAY).await,
        }
    }
}

async fn register(
    client: &Client,
    name: &str,
    export: &ExportRequest,
    globals: &GlobalArgs,
) -> Result<(), Failure> {
    use export_request::Format;
    let udp = match export.format() {
        Format::Haproxy => false,
        Format::Nginx | Format::Envoy => true,
        Format::Unspecified | Format::Json | Format::PrometheusSd => {
            return Err(Failure::usage("--register needs the format haproxy, nginx or envoy"));
        }
    };
    let existing = fetch_balancer(client, name).await.ok().and_then(|status| status.balancer?.kind);
    if existing.is_some_and(|kind| !matches!(kind, Kind::Exported(_))) {
        return Err(Failure::new(Exit::Failed, format!("balancer `{name}` exists, and runs no export"))
            .code("E0321")
            .help(format!("use a different name, or run `flotilla balancer remove {name}`")));
    }
    // Only HAProxy has the setting for PROXY headers in its servers.
    let own_headers = export.servers_only && export.format() != Format::Haproxy;
    let balancer = Balancer {
        name: name.to_owned(),
        apps: export.apps.clone(),
        min_interval_ms: 0,
        kind: Some(Kind::Exported(Exported { udp, watched: export.watch, own_headers })),
        labels: export.labels.clone(),
        hide_clients: export.hide_clients,
    };
    let request =
        PutBalancerRequest { request: Some(client.request_id()), balancer: Some(balancer), replace: true };
    let put = async |channel| fleet(channel).put_balancer(request.clone()).await;
    client.write(globals.request_timeout(), put).await.map(drop)
}

async fn write_export(args: &Args, globals: &GlobalArgs, text: &str) -> Result<(), Failure> {
    let Some(file) = &args.file else { return globals.output.print_file(text) };
    let mut text = text.to_owned();
    if args.watch && args.servers_only && matches!(args.format, ExportFormat::Nginx) {
        text = with_earlier_upstreams(text, &std::fs::read_to_string(file).unwrap_or_default());
    }
    write_atomically(file, &text)
        .map_err(|err| Failure::new(Exit::Failed, format!("failed to write {}: {err}", file.display())))?;
    globals.output.note(format!("wrote {}", file.display()));
    if let Some(command) = &args.exec {
        let status = Command::new("sh").arg("-c").arg(command).status().await?;
        if !status.success() {
            let failure = format!("`{command}` failed with {status}");
            if !args.watch {
                return Err(Failure::new(Exit::Failed, failure));
            }
            globals.output.eprint(&failure);
        }
    }
    Ok(())
}

/// Adds to `text` the upstreams that only the `earlier` file has. The user's configuration may still refer to them, and
/// nginx would then neither reload nor start.
fn with_earlier_upstreams(mut text: String, earlier: &str) -> String {
    for name in upstream_names(earlier) {
        if !upstream_names(&text).any(|other| other == name) {
            // nginx rejects an upstream without servers.
            text.extend(["upstream ", name, " {\n    server 127.0.0.1:1 down;\n}\n"]);
        }
    }
    text
}

fn upstream_names(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.strip_prefix("upstream ")?.split([' ', '{']).next())
}

/// Replaces the file atomically, so that readers never see a partial file.
fn write_atomically(file: &Path, text: &str) -> std::io::Result<()> {
    let mut temporary = file.as_os_str().to_owned();
    temporary.push(".new");
    std::fs::write(&temporary, text)?;
    std::fs::rename(&temporary, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watched_nginx_file_keeps_the_upstream_of_a_deleted_app() {
        let [web, db] =
            [80, 8080].map(|port| format!("upstream tcp_{port} {{\n    server 10.0.0.1:{port};\n}}\n"));
        let kept = with_earlier_upstreams(db.clone(), &format!("{web}{db}"));
        assert_eq!(kept, format!("{db}upstream tcp_80 {{\n    server 127.0.0.1:1 down;\n}}\n"));
        assert_eq!(with_earlier_upstreams(db, &kept), kept);
    }
}
