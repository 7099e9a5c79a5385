//! `flotilla cert …`: manages the TLS certificates that all nodes serve.

use clap::Subcommand;
use flotilla_api::v1::{
    Certificate, HostCertificate, ImportCertificateRequest, ListCertificatesReply, ListCertificatesRequest,
    NameIssuerRequest, RemoveCertificateRequest, RenewCertificateRequest, RootRequest,
};
use flotilla_spec::Acme;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::{
    client::{Client, certificates},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{local_time, printable, rfc3339},
    json,
    style::Style,
    table,
};

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    Import(ImportArgs),
    /// List the certificates, and for each host which one is served and why
    #[command(after_help = "Examples:
  flotilla cert list
  flotilla cert list -o json")]
    List,
    /// Show one certificate in detail
    #[command(after_help = "Examples:
  flotilla cert inspect shop.example
  flotilla cert inspect shop.example --pem | openssl x509 -text")]
    Inspect {
        /// Name of the certificate, as `cert list` shows it
        name: String,
        /// Print the certificate and its chain in PEM, and nothing else
        #[arg(long)]
        pem: bool,
    },
    /// Print the certificate of the fleet's internal CA, for clients of internal hosts
    #[command(after_help = "Examples:
  flotilla cert ca > ca.pem
  curl --cacert ca.pem https://shop.internal/")]
    Ca,
    /// Renew an automatically issued certificate even if it is still valid, or retry a failed order immediately
    #[command(after_help = "Examples:
  flotilla cert renew shop.example")]
    Renew {
        /// Name of the certificate, as `cert list` shows it
        name: String,
    },
    /// Remove a certificate that no app uses
    #[command(after_help = "Examples:
  flotilla cert remove shop.example")]
    Remove {
        /// Name of the certificate, as `cert list` shows it
        name: String,
        /// Remove the certificate even if apps use it; they keep it until they get another one or their node restarts
        #[arg(long)]
        force: bool,
    },
}

/// Upload a certificate to all nodes, or replace an existing one
///
/// Apps that use the certificate pick up the new one automatically, without a rollout. Its private key is stored
/// encrypted, and only nodes can read it. A fleet certificate takes precedence over a file on a node that has the same
/// name or covers the same host.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cert import shop.example --cert shop.pem --key shop.key
  flotilla cert import shop.example --cert both.pem")]
pub(crate) struct ImportArgs {
    /// Name of the certificate; specs may use it as `certificate = "NAME"`. TEAM/NAME replaces one that belongs to a team
    name: String,
    /// File with the certificate and its chain, or - for stdin
    #[arg(long, value_name = "FILE")]
    cert: String,
    /// File with the private key, if it is not in the --cert file
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
}

pub(crate) async fn run(command: CertCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        CertCommand::Import(args) => import(args, globals).await?,
        CertCommand::List => {
            let ListCertificatesReply { certificates, hosts } =
                list(globals, ListCertificatesRequest::default()).await?;
            globals.output.emit(
                "CertificateList",
                || json!({ "items": json::list(&certificates, certificate_json), "hosts": json::list(&hosts, host_json) }),
                |style| {
                    let table = render(style, globals.output.headers, &certificates);
                    // Without headers, scripts expect the rows of a single table.
                    match globals.output.headers && !hosts.is_empty() {
                        true => format!("{table}\n\n{}", render_hosts(style, &hosts).trim_end()),
                        false => table,
                    }
                },
            )?;
        }
        CertCommand::Inspect { name, pem } => {
            let request = ListCertificatesRequest { name, ..Default::default() };
            let certificate = list(globals, request).await?.certificates.pop().unwrap_or_default();
            if pem {
                globals.output.print_file(&certificate.chain)?;
            } else {
                globals.output.emit(
                    "Certificate",
                    || certificate_json(&certificate),
                    |_| describe(&certificate),
                )?;
            }
        }
        CertCommand::Ca => {
            let call = async |channel| certificates(channel).show_root(RootRequest {}).await;
            let root = globals.client().read(call).await?.certificate;
            globals.output.emit("Authority", || json!({ "certificate": root }), |_| root.clone())?;
        }
        CertCommand::Renew { name } => {
            let client = globals.client();
            let request = RenewCertificateRequest { request: Some(client.request_id()), name: name.clone() };
            let call = async |channel| certificates(channel).renew_certificate(request.clone()).await;
            client.write(globals.request_timeout(), call).await?;
            globals.output.emit_change(
                client.has_changed(),
                "CertificateOrdered",
                || json!({ "name": name }),
                |_| format!("ordered a certificate for {name}; `flotilla cert list` shows the progress"),
            )?;
        }
        CertCommand::Remove { name, force } => {
            let client = globals.client();
            let request =
                RemoveCertificateRequest { request: Some(client.request_id()), name: name.clone(), force };
            let call = async |channel| certificates(channel).remove_certificate(request.clone()).await;
            client.write(globals.request_timeout(), call).await?;
            globals.output.emit_change(
                client.has_changed(),
                "CertificateRemoved",
                || json!({ "name": name }),
                |style| format!("{} certificate {name} was removed", style.green("✓")),
            )?;
        }
    }
    Ok(Exit::Done)
}

async fn import(args: ImportArgs, globals: &GlobalArgs) -> Result<(), Failure> {
    let ImportArgs { name, cert, key } = args;
    let client = globals.client();
    let chain = crate::secret::read(&cert)?;
    let key = key.as_deref().map(crate::secret::read).transpose()?.unwrap_or_default();
    let request = ImportCertificateRequest { request: Some(client.request_id()), name, chain, key };
    let call = async |channel| certificates(channel).import_certificate(request.clone()).await;
    let reply = client.write(globals.request_timeout(), call).await?;
    reply
        .warnings
        .iter()
        .for_each(|warning| globals.output.eprint(&format!("warning: {}", printable(warning))));
    let certificate = reply.certificate.unwrap_or_default();
    globals.output.emit_change(
        client.has_changed(),
        "Certificate",
        || certificate_json(&certificate),
        |style| {
            let until = local_time(certificate.not_after_ms, &TimeZone::system());
            let hosts = certificate.hosts.join(", ");
            format!("{} imported {}, valid for {hosts} until {until}", style.green("✓"), certificate.name)
        },
    )
}

pub(crate) async fn list(
    globals: &GlobalArgs,
    request: ListCertificatesRequest,
) -> Result<ListCertificatesReply, Failure> {
    let call = async |channel| certificates(channel).list_certificates(request.clone()).await;
    globals.client().read(call).await
}

pub(crate) fn host_json(host: &HostCertificate) -> Value {
    json!({
        "app": host.app,
        "host": host.host,
        "certificate": (!host.certificate.is_empty()).then_some(&host.certificate),
        "reason": host.reason,
        "problem": host.has_problem,
    })
}

/// Renders a table of hosts and their certificates. Hosts with a problem come first.
pub(crate) fn render_hosts(style: Style, hosts: &[HostCertificate]) -> String {
    let (bad, good): (Vec<_>, Vec<_>) = hosts.iter().partition(|host| host.has_problem);
    let rows = bad.into_iter().chain(good).map(|host| {
        let mark = if host.has_problem { "! " } else { "" };
        vec![
            table::text(&host.host),
            table::text(&host.app),
            table::text(table::or_dash(&host.certificate)),
            table::text(format!("{mark}{}", printable(&host.reason))),
        ]
    });
    table::render(style, Some(&["HOST", "APP", "CERTIFICATE", "REASON"]), rows.collect())
}

fn certificate_json(certificate: &Certificate) -> Value {
    json!({
        "name": certificate.name,
        "hosts": certificate.hosts,
        "issuer": certificate.issuer,
        "serial": certificate.serial,
        "notBefore": (certificate.not_after_ms != 0).then(|| rfc3339(certificate.not_before_ms)),
        "notAfter": (certificate.not_after_ms != 0).then(|| rfc3339(certificate.not_after_ms)),
        "origin": certificate.origin,
        "apps": certificate.apps,
        "problem": certificate.problem,
    })
}

fn render(style: Style, headers: bool, listed: &[Certificate]) -> String {
    let zone = TimeZone::system();
    let rows = listed.iter().map(|listed| {
        vec![
            table::text(&listed.name),
            table::text(table::or_dash(&listed.hosts.join(", "))),
            table::text(table::or_dash(&listed.issuer)),
            table::text(format_expiry(listed, &zone)),
            table::text(&listed.origin),
            table::text(table::or_dash(&listed.apps.join(", "))),
            table::text(table::or_dash(&listed.problem)),
        ]
    });
    let head = ["NAME", "HOSTS", "ISSUER", "EXPIRES", "ORIGIN", "APPS", "LAST ERROR"];
    table::render(style, headers.then_some(&head[..]), rows.collect()).trim_end().to_owned()
}

/// Formats a certificate's expiry time, or returns "pending" if the certificate has not been issued yet.
fn format_expiry(certificate: &Certificate, zone: &TimeZone) -> String {
    if certificate.not_after_ms == 0 {
        "pending".to_owned()
    } else {
        local_time(certificate.not_after_ms, zone)
    }
}

/// Sets the ACME issuer that certificates are ordered from, according to a spec's `[acme]` section.
pub(crate) async fn set_issuer(globals: &GlobalArgs, client: &Client, acme: &Acme) -> Result<(), Failure> {
    let settings = serde_json::to_vec(acme).map_err(|error| Failure::usage(error.to_string()))?;
    let request = NameIssuerRequest { request: Some(client.request_id()), settings };
    let call = async |channel| certificates(channel).name_issuer(request.clone()).await;
    client.write(globals.request_timeout(), call).await.map(drop)
}

fn describe(certificate: &Certificate) -> String {
    let zone = TimeZone::system();
    let lines = [
        ("name", certificate.name.clone()),
        ("hosts", certificate.hosts.join(", ")),
        ("issuer", certificate.issuer.clone()),
        ("serial", certificate.serial.clone()),
        ("valid from", local_time(certificate.not_before_ms, &zone)),
        ("valid until", format_expiry(certificate, &zone)),
        ("origin", certificate.origin.clone()),
        ("apps", table::or_dash(&certificate.apps.join(", "))),
        ("last error", table::or_dash(&certificate.problem)),
    ];
    lines.map(|(label, value)| format!("{label:<12} {value}")).join("\n")
}
