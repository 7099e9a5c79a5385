//! CLI flags that set a team's permissions and quotas, and select the apps, secrets and certificates that it owns.

use flotilla_api::v1::{AssignToTeamRequest, Grant, Quotas};

/// The API has this quota among the grants.
pub(super) const BUNDLE_QUOTA: &str = "max-bundle-size";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Grants (each may be repeated)")]
pub(crate) struct GrantArgs {
    /// A host name, *.DOMAIN for all names below a domain, or * for all hosts
    #[arg(long)]
    host: Vec<String>,
    /// Customer domains that the team may add besides its hosts: a name, *.DOMAIN, or * for all that are not granted to others
    #[arg(long, value_name = "PATTERN")]
    domain: Vec<String>,
    /// A port to listen on, or a range such as 8000-8099
    #[arg(long)]
    port: Vec<String>,
    /// A network that targets may be in; loopback and link-local addresses need a separate grant
    #[arg(long, value_name = "CIDR")]
    target_net: Vec<String>,
    /// A secret that the team may use but does not own; * is a wildcard
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// A certificate of the fleet, or a certificate or CA in the nodes' certificate directory, that the team's apps may
    /// use
    #[arg(long, value_name = "NAME")]
    cert: Vec<String>,
    /// A file on the nodes that the team's apps may use, such as /etc/shop/users or /etc/shop/*
    #[arg(long, value_name = "PATH")]
    file: Vec<String>,
    /// A Unix socket on the nodes that the team's apps may use as an upstream target
    #[arg(long, value_name = "PATH")]
    unix: Vec<String>,
    /// A label of the containers that the team's apps may use as upstream targets
    #[arg(long, value_name = "KEY=VALUE")]
    docker: Vec<String>,
    /// A Kubernetes service that may be a target, such as shop/web or shop/*
    #[arg(long, value_name = "NAMESPACE/SERVICE")]
    k8s: Vec<String>,
    /// A Consul service that may be a target, such as web, shop-* or web@DATACENTER
    #[arg(long, value_name = "SERVICE")]
    consul: Vec<String>,
    /// A program that probes may run
    #[arg(long, value_name = "NAME")]
    command: Vec<String>,
    /// A file or syslog destination for access logs, such as file:shop-*
    #[arg(long, value_name = "OUTPUT")]
    log: Vec<String>,
    /// A middleware layer, request signer or service discovery source, compiled into the nodes, that the team's apps
    /// may use
    #[arg(long, value_name = "NAME")]
    extension: Vec<String>,
    /// Confine the team's apps to the nodes with this label
    #[arg(long, value_name = "KEY=VALUE")]
    node_label: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Quotas (0 removes the limit)")]
pub(crate) struct QuotaArgs {
    /// Maximum number of apps
    #[arg(long, value_name = "COUNT")]
    max_apps: Option<u64>,
    /// Maximum number of host names and domains across all apps
    #[arg(long, value_name = "COUNT")]
    max_hosts: Option<u64>,
    /// Maximum number of secrets and imported certificates
    #[arg(long, value_name = "COUNT")]
    max_secrets: Option<u64>,
    /// Maximum number of open client connections per node, across all apps
    #[arg(long, value_name = "COUNT")]
    max_connections: Option<u64>,
    /// Maximum sum of max_memory across all filters, such as 512MiB
    #[arg(long, value_name = "SIZE", value_parser = flotilla_spec::parse_size)]
    max_filter_memory: Option<u64>,
    /// Maximum memory of cached responses per node, across all apps, such as 64MiB
    #[arg(long, value_name = "SIZE", value_parser = flotilla_spec::parse_size)]
    max_cache_memory: Option<u64>,
    /// Maximum total size of the uploaded static files across all apps, such as 1GiB
    #[arg(long, value_name = "SIZE", value_parser = flotilla_spec::parse_size)]
    pub(super) max_bundle_size: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ObjectArgs {
    /// Name of the team
    name: String,
    /// An app to assign to the team or release from it; may be repeated
    #[arg(long, value_name = "NAME", required_unless_present_any = ["secret", "cert"])]
    app: Vec<String>,
    /// A secret to assign to the team or release from it; may be repeated
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// An imported certificate; may be repeated
    #[arg(long, value_name = "NAME")]
    cert: Vec<String>,
}

impl From<GrantArgs> for Vec<Grant> {
    fn from(args: GrantArgs) -> Self {
        let GrantArgs {
            host,
            domain,
            port,
            target_net,
            secret,
            cert,
            file,
            unix,
            docker,
            k8s,
            consul,
            command,
            log,
            extension,
            node_label,
        } = args;
        let by_kind = [
            ("host", host),
            ("domain", domain),
            ("port", port),
            ("target-net", target_net),
            ("secret", secret),
            ("cert", cert),
            ("file", file),
            ("unix", unix),
            ("docker", docker),
            ("k8s", k8s),
            ("consul", consul),
            ("command", command),
            ("log", log),
            ("extension", extension),
            ("node-label", node_label),
        ];
        let grants = |(kind, values): (&'static str, Vec<String>)| {
            values.into_iter().map(move |value| Grant { kind: kind.to_owned(), value })
        };
        by_kind.into_iter().flat_map(grants).collect()
    }
}

impl From<QuotaArgs> for Quotas {
    fn from(args: QuotaArgs) -> Self {
        Self {
            apps: args.max_apps,
            hosts: args.max_hosts,
            secrets: args.max_secrets,
            connections: args.max_connections,
            filter_memory: args.max_filter_memory,
            cache_memory: args.max_cache_memory,
        }
    }
}

impl From<ObjectArgs> for AssignToTeamRequest {
    fn from(ObjectArgs { name, app, secret, cert }: ObjectArgs) -> Self {
        Self { request: None, name, apps: app, secrets: secret, certificates: cert, release: false }
    }
}
