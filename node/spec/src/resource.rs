//! Lists all external resources that a spec refers to, so that access to them can be authorized. Performs no I/O.
//!
//! A test fails for a new field that can hold a name, until it has been classified here.

use std::{collections::BTreeMap, fmt};

use crate::{
    ANY_HOST, Access, ApiKey, AppSpec, Basic, Certificate, CertificateFiles, Check, ConsulService, ErrorPage,
    ExtAuthz, Filter, ForwardAuth, HeaderEdits, Jwt, Listen, Log, LogOutput, Match, ModuleDigest, Oidc,
    Placement, Pool, PoolUpstream, Probe, Respond, ResponseHeaders, ResponseRule, Route, Target, Tls,
    UpstreamOptions, UpstreamTls, ValueMatch, Wasm, claims,
};

/// Starts the name of a secret wherever a spec takes a file or a header value.
pub const SECRET_PREFIX: &str = "secret:";

/// A resource that an app uses, such as a port or certificate, with the spec field that refers to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference<'a> {
    pub field: &'static str,
    pub resource: Resource<'a>,
}

/// An external resource that an app spec refers to, such as a port, host name or certificate. It belongs to the
/// cluster, its nodes or their network rather than to the app.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource<'a> {
    /// A fixed listener port that an app uses. Ports that the fleet assigns are not listed as resources.
    Port(u16),
    /// A host name or wildcard that an app uses, in lower case, with its path prefix if it has one.
    Host(String),
    /// The app is the catch-all on this fixed port: it serves all host names that no other app on the port serves.
    DefaultHost(u16),
    /// The app may serve any certificate stored in the cluster or on the node, selected by the client's SNI.
    AnyCertificate,
    /// The app may serve the certificates, stored in the cluster or on the node, that cover the given host names, with
    /// any other certificate as the fallback.
    CertificateOfHosts(Vec<String>),
    /// A named certificate that an app uses, taken from the cluster's store, or else from the node's certificate
    /// directory.
    Certificate(&'a str, Usage),
    /// A CA bundle or CRL in the node's certificate directory.
    CaBundle(&'a str),
    Secret(&'a str, Usage),
    File(&'a str, Usage),
    /// The IP address or DNS name of a server that an app spec makes the nodes connect to, such as an upstream target.
    Address(&'a str),
    UnixSocket(&'a str),
    /// The containers that are selected as targets by having all of the given labels.
    Containers(Vec<&'a str>),
    /// A Kubernetes Service whose endpoints are targets, as `NAMESPACE/SERVICE`.
    KubernetesService(&'a str),
    /// A Consul service whose instances are targets, as `SERVICE`, or `SERVICE@DATACENTER` if the target names one.
    ConsulService(String),
    /// A program that an app's readiness or liveness probe runs, from the node's directory of probe commands.
    Command(&'a str),
    /// The log file or syslog server that an app's access log is written to, as given in the spec.
    LogOutput(String),
    Module(ModuleDigest),
    /// An extension that is compiled into the nodes: a middleware layer, request signer or target discovery source.
    Extension(&'a str),
    /// The nodes that have all of the labels that an app's placement requires.
    Nodes(&'a BTreeMap<String, String>),
}

/// The purpose for which an app uses a certificate, secret or file, such as verifying peers or checking passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Usage {
    /// The app uses the file or secret as a CA bundle or CRL to verify peers.
    TrustAnchor,
    /// The app uses the file or secret to verify passwords or tokens.
    Credentials,
    /// The app presents the certificate to TLS clients only for the host names that its listener lists.
    ServeHosts,
    /// The app presents the certificate to TLS clients regardless of the host name that they request.
    ServeAnyHost,
    /// The app presents the certificate to its upstream targets as a TLS client certificate.
    ClientIdentity,
    /// The app uses the content of a file or secret that its spec refers to: it sends the content to clients or
    /// upstream targets, or matches requests against it.
    Content,
}

impl Usage {
    pub const ALL: [Self; 6] = [
        Self::TrustAnchor,
        Self::Credentials,
        Self::ServeHosts,
        Self::ServeAnyHost,
        Self::ClientIdentity,
        Self::Content,
    ];
}

/// Returns all resources, such as ports, certificates and secrets, that an app spec refers to. A resource that several
/// fields name is listed once per field.
pub fn resources(spec: &AppSpec) -> Vec<Reference<'_>> {
    // Parsing has moved `hosts` and `tls` into `listen`, and nodes read them only there.
    let AppSpec {
        listen,
        targets,
        pool,
        check,
        probe,
        upstream,
        route,
        request_headers,
        response_headers,
        access,
        error_page,
        filter,
        log,
        layers,
        placement,
        ..
    } = spec;
    let mut list = Collector::default();
    listen.iter().for_each(|listen| list.listen(spec, listen));
    list.targets("targets", targets);
    pool.values().for_each(|pool| list.pool(pool));
    list.upstream(upstream);
    list.access(access);
    route.iter().for_each(|route| list.route(route));
    probe.iter().for_each(|probe| list.probe(probe));
    error_page.iter().for_each(|page| list.error_page(page));
    filter.iter().for_each(|filter| list.filter(filter));
    log.iter().for_each(|log| list.log(log));
    layers.iter().for_each(|layer| list.add("layers", Resource::Extension(layer)));
    list.placement(placement);
    if let Some(url) = spec.domains.as_ref().and_then(|domains| domains.ask.as_ref()) {
        list.add("domains.ask", Resource::Address(host_of_url(url).unwrap_or(url)));
    }
    let ResponseHeaders { set, add, .. } = response_headers;
    list.header_values("response_headers", set.values().chain(add.values()));
    list.header_edits("request_headers", request_headers);
    list.response_rules("response_rule", &spec.response_rule);
    list.check(["check.headers", "check", "check.tls"], check);
    list.0
}

#[derive(Default)]
struct Collector<'a>(Vec<Reference<'a>>);

impl<'a> Collector<'a> {
    fn add(&mut self, field: &'static str, resource: Resource<'a>) {
        self.0.push(Reference { field, resource });
    }

    fn listen(&mut self, spec: &'a AppSpec, listen: &'a Listen) {
        let Listen { port, tls, .. } = listen;
        let mut hosts = claims(spec, listen);
        let is_default_host = hosts.remove(ANY_HOST);
        if *port != 0 {
            self.add("listen.port", Resource::Port(*port));
            if is_default_host {
                self.add("listen.hosts", Resource::DefaultHost(*port));
            }
        }
        hosts.iter().for_each(|host| self.add("listen.hosts", Resource::Host(host.clone())));

        let Some(tls) = tls else { return };
        // `acme` and `internal` get certificates for the hosts that are listed above.
        let Tls { certificate, client_ca, client_crl, acme, internal, .. } = tls;
        let usage = if is_default_host { Usage::ServeAnyHost } else { Usage::ServeHosts };
        certificate.iter().for_each(|one| self.certificate("listen.tls.certificate", one, usage));
        if certificate.is_empty() && !acme && !internal {
            let chosen = match is_default_host {
                true => Resource::AnyCertificate,
                false => Resource::CertificateOfHosts(
                    hosts.iter().map(|claim| crate::split_claim(claim).0.to_owned()).collect(),
                ),
            };
            self.add("listen.tls", chosen);
        }
        self.trust_anchor("listen.tls.client_ca", client_ca.as_deref());
        self.trust_anchor("listen.tls.client_crl", client_crl.as_deref());
    }

    fn targets(&mut self, field: &'static str, targets: &'a [Target]) {
        for target in targets {
            let Target { address, .. } = target;
            let resource = match (target.source(), address.split_once(':')) {
                (Some(_), Some(("docker", selector))) => {
                    Resource::Containers(without_port(selector).split(',').map(str::trim).collect())
                }
                (Some(_), Some(("k8s", query))) => {
                    Resource::KubernetesService(query.split_once(':').map_or(query, |(service, _)| service))
                }
                (Some(_), Some(("consul", query))) => {
                    Resource::ConsulService(match ConsulService::parse(query) {
                        Ok(ConsulService { name, datacenter: Some(datacenter), .. }) => {
                            format!("{name}@{datacenter}")
                        }
                        Ok(ConsulService { name, datacenter: None, .. }) => name,
                        Err(_) => query.to_owned(),
                    })
                }
                (Some(source), _) => Resource::Extension(source),
                (None, Some(("unix", path))) => Resource::UnixSocket(path),
                (None, Some(("srv", name))) => Resource::Address(name),
                (None, _) => Resource::Address(host_of(address)),
            };
            self.add(field, resource);
        }
    }

    fn pool(&mut self, pool: &'a Pool) {
        // `resolve`, `balance`, `outlier` and `breaker` have the app's types, which refer to no resource.
        let Pool { targets, check, upstream, .. } = pool;
        self.targets("pool.targets", targets);
        check
            .iter()
            .for_each(|check| self.check(["pool.check.headers", "pool.check", "pool.check.tls"], check));
        let PoolUpstream { tls, .. } = upstream;
        self.upstream_tls("pool.upstream.tls", tls.as_ref());
    }

    fn check(&mut self, [headers, values, tls]: [&'static str; 3], check: &'a Check) {
        // Checks connect to the addresses of the targets.
        self.header_values(headers, check.headers.values());
        self.header_values(values, check.secret_values());
        self.upstream_tls(tls, check.tls.resolve(None));
    }

    fn upstream(&mut self, upstream: &'a UpstreamOptions) {
        let UpstreamOptions { tls, .. } = upstream;
        self.upstream_tls("upstream.tls", tls.as_ref());
    }

    fn upstream_tls(&mut self, field: &'static str, tls: Option<&'a UpstreamTls>) {
        let Some(tls) = tls else { return };
        // `internal` presents the app's own name.
        let UpstreamTls { ca, certificate, .. } = tls;
        self.trust_anchor(field, ca.as_deref());
        certificate.iter().for_each(|one| self.certificate(field, one, Usage::ClientIdentity));
    }

    fn access(&mut self, access: &'a Access) {
        let Access { basic, jwt, forward, ext_authz, signer, api_key, oidc, .. } = access;
        if let Some(ApiKey { keys, .. }) = api_key {
            self.file("access.api_key.keys", keys, Usage::Credentials);
        }
        if let Some(Basic { file, .. }) = basic {
            file.iter().for_each(|file| self.file("access.basic.file", file, Usage::Credentials));
        }
        jwt.iter().for_each(|jwt| self.jwt(jwt));
        oidc.iter().filter(|oidc| !oidc.issuer.is_empty()).for_each(|oidc| self.oidc(oidc));
        if let Some(ForwardAuth { targets, tls, request_headers, .. }) = forward {
            self.header_edits("access.forward.request_headers", request_headers);
            self.targets("access.forward.targets", targets);
            self.upstream_tls("access.forward.tls", tls.as_ref());
        }
        if let Some(ExtAuthz { targets, tls, .. }) = ext_authz {
            self.targets("access.ext_authz.targets", targets);
            self.upstream_tls("access.ext_authz.tls", tls.as_ref());
        }
        signer.iter().for_each(|signer| self.add("access.signer", Resource::Extension(signer)));
    }

    fn jwt(&mut self, jwt: &'a Jwt) {
        let Jwt { jwks, ca, .. } = jwt;
        match host_of_url(jwks) {
            Some(host) => self.add("access.jwt.jwks", Resource::Address(host)),
            None => self.file("access.jwt.jwks", jwks, Usage::Credentials),
        }
        self.trust_anchor("access.jwt.ca", ca.as_deref());
    }

    fn oidc(&mut self, oidc: &'a Oidc) {
        let Oidc { issuer, client_secret, ca, .. } = oidc;
        self.add("access.oidc.issuer", Resource::Address(host_of_url(issuer).unwrap_or(issuer)));
        // The secret is sent to a server that the app's owner chooses, who can therefore read it.
        self.file("access.oidc.client_secret", client_secret, Usage::Content);
        self.trust_anchor("access.oidc.ca", ca.as_deref());
    }

    fn route(&mut self, route: &'a Route) {
        // Splits, mirrors and tunnels lead to the app's own pools.
        let Route { matches, respond, request_headers, response_headers, access, .. } = route;
        self.access(access);
        // A route sees only the requests for the hosts that its listener claims.
        let Match { headers, query, .. } = matches;
        let exact = headers.values().chain(query.values()).filter_map(|condition| match condition {
            ValueMatch::Exact(value) => Some(value),
            ValueMatch::Present(_) | ValueMatch::Regex(_) => None,
        });
        self.header_values("route.match", exact);
        self.header_edits("route.request_headers", request_headers);
        self.header_edits("route.response_headers", response_headers);
        self.response_rules("route.response_rule", &route.response_rule);
        route.error_page.iter().flatten().for_each(|page| self.error_page(page));
        if let Some(root) = route.files.as_ref().and_then(|files| files.root.as_ref()) {
            // Its other paths are below the root.
            self.add("route.files.root", Resource::File(root.trim_end_matches('/'), Usage::Content));
        }
        if let Some(Respond { headers, .. }) = respond {
            self.header_values("route.respond.headers", headers.values());
        }
    }

    fn probe(&mut self, probe: &'a Probe) {
        // Probes other than commands connect to the app's own ports.
        let Probe { command, .. } = probe;
        command.first().into_iter().for_each(|program| self.add("probe.command", Resource::Command(program)));
    }

    fn error_page(&mut self, page: &'a ErrorPage) {
        let ErrorPage { file, .. } = page;
        file.iter().for_each(|file| self.add("error_page.file", Resource::File(file, Usage::Content)));
    }

    fn filter(&mut self, filter: &'a Filter) {
        // A filter calls only the app's own pools.
        let Filter { wasm, .. } = filter;
        let resource = match wasm {
            Wasm::Module(digest) => Resource::Module(*digest),
            Wasm::File(path) => Resource::File(path, Usage::Content),
        };
        self.add("filter.wasm", resource);
    }

    fn log(&mut self, log: &'a Log) {
        let Log { output, .. } = log;
        let output = match output {
            LogOutput::Stdout | LogOutput::Journal | LogOutput::Nowhere => return,
            LogOutput::File(name) => format!("file:{name}"),
            LogOutput::SyslogUdp(address) => format!("syslog:udp:{address}"),
            LogOutput::SyslogTcp(address) => format!("syslog:tcp:{address}"),
            LogOutput::SyslogUnix(path) => format!("syslog:unix:{path}"),
        };
        self.add("log.output", Resource::LogOutput(output));
    }

    fn placement(&mut self, placement: &'a Placement) {
        let Placement { require, .. } = placement;
        self.add("placement.require", Resource::Nodes(require));
    }

    fn header_edits(&mut self, field: &'static str, edits: &'a HeaderEdits) {
        let HeaderEdits { set, add, .. } = edits;
        self.header_values(field, set.values().chain(add.values()));
    }

    fn response_rules(&mut self, field: &'static str, rules: &'a [ResponseRule]) {
        self.header_values(field, rules.iter().flat_map(|rule| rule.set.values().chain(rule.add.values())));
    }

    fn header_values(&mut self, field: &'static str, values: impl Iterator<Item = &'a String>) {
        for name in values.filter_map(|value| value.strip_prefix(SECRET_PREFIX)) {
            self.add(field, Resource::Secret(name, Usage::Content));
        }
    }

    fn certificate(&mut self, field: &'static str, certificate: &'a Certificate, usage: Usage) {
        match certificate {
            Certificate::Named(name) if is_plain_name(name) => {
                certificate_names(name).for_each(|name| self.add(field, Resource::Certificate(name, usage)))
            }
            Certificate::Named(path) => self.file(field, path, usage),
            Certificate::Files(CertificateFiles { cert, key }) => {
                self.file(field, cert, usage);
                self.file(field, key, usage);
            }
        }
    }

    fn trust_anchor(&mut self, field: &'static str, name: Option<&'a str>) {
        match name {
            Some(name) if is_plain_name(name) => self.add(field, Resource::CaBundle(name)),
            Some(path) => self.file(field, path, Usage::TrustAnchor),
            None => {}
        }
    }

    /// Adds a file path or secret to the list of resources that a spec refers to.
    fn file(&mut self, field: &'static str, path: &'a str, usage: Usage) {
        let secret = path.strip_prefix(SECRET_PREFIX);
        self.add(field, secret.map_or(Resource::File(path, usage), |name| Resource::Secret(name, usage)));
    }
}

/// Returns the names under which `certificate = "NAME"` is looked up, in order: as written, and without a file extension.
pub fn certificate_names(written: &str) -> impl Iterator<Item = &str> {
    let stem = [".pem", ".crt", ".cer"].iter().find_map(|extension| written.strip_suffix(extension));
    [written].into_iter().chain(stem)
}

/// Whether a value in an app spec is a plain name in the node's certificate directory, rather than a path or a
/// reference to a secret.
fn is_plain_name(value: &str) -> bool {
    !value.contains('/') && !value.starts_with(SECRET_PREFIX)
}

fn without_port(text: &str) -> &str {
    text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(text, |(rest, _)| rest)
}

/// Returns the host part of a server address of the form `host`, `host:port` or `[address]:port`.
fn host_of(server: &str) -> &str {
    without_port(server).trim_matches(['[', ']'])
}

/// Returns the host of an `http` or `https` URL; `None` for any other text.
fn host_of_url(url: &str) -> Option<&str> {
    let rest = ["http://", "https://"].iter().find_map(|scheme| url.strip_prefix(scheme))?;
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    Some(host_of(authority.rsplit_once('@').map_or(authority, |(_, server)| server)))
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(port) => write!(f, "port {port}"),
            Self::Host(host) => write!(f, "host {host}"),
            Self::DefaultHost(port) => write!(f, "every host on port {port}"),
            Self::AnyCertificate => f.write_str("the certificates of all hosts"),
            Self::CertificateOfHosts(_) => f.write_str("the default certificates"),
            Self::Certificate(name, _) => write!(f, "certificate {name}"),
            Self::CaBundle(name) => write!(f, "CA file {name}"),
            Self::Secret(name, _) => write!(f, "secret {name}"),
            Self::File(path, _) => write!(f, "file {path}"),
            Self::Address(host) => write!(f, "target {host}"),
            Self::UnixSocket(path) => write!(f, "Unix socket {path}"),
            Self::Containers(labels) => write!(f, "containers {}", labels.join(",")),
            Self::KubernetesService(service) => write!(f, "Kubernetes service {service}"),
            Self::ConsulService(service) => write!(f, "Consul service {service}"),
            Self::Command(program) => write!(f, "command {program}"),
            Self::LogOutput(output) => write!(f, "log output {output}"),
            Self::Module(digest) => write!(f, "module {digest}"),
            Self::Extension(name) => write!(f, "extension {name}"),
            Self::Nodes(_) => f.write_str("these nodes"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Format, parse,
        table::{Table as _, paths},
    };

    #[track_caller]
    fn check(rest: &str, expected: &[&str]) {
        let text = format!("[[app]]\nname = \"web\"\n{rest}");
        let spec = parse(&text, Format::Toml).unwrap_or_else(|error| panic!("{error:?}")).remove(0);
        let found = resources(&spec).into_iter().filter(|one| !matches!(one.resource, Resource::Nodes(_)));
        assert_eq!(found.map(|one| one.resource.to_string()).collect::<Vec<_>>(), expected, "{rest}");
    }

    #[test]
    fn every_field_that_can_hold_a_name_is_classified() {
        const INERT_TYPES: &str = "bool u8 u16 u32 u64 f64 Duration IpAddr IpNet AppName CheckKind ChallengeKind ClientAuth \
            ContentCoding Family FilterFailure HashOn JwtAlgorithm LimitScope LogField LogFormat MaxParallel MetricsDetail Policy ProbeKind \
            ProbeType Protocol ProxyMode RateKey RedirectHttps Replicas ResolveMode RetryMethods RetryOn RolloutStrategy \
            ReplicationRole SameSite Scheme SendProxy Spread TlsVersion UpstreamHost UpstreamProtocol Option Vec";
        let is_inert = |ty: &str| {
            let mut words = ty.split(|c: char| !c.is_alphanumeric());
            words.all(|word| word.is_empty() || INERT_TYPES.split(' ').any(|inert| inert == word))
        };
        let mut keys = BTreeMap::<_, Vec<_>>::new();
        for (path, field) in paths(AppSpec::FIELDS) {
            if field.fields.is_empty() && !is_inert(field.ty) {
                let (table, _) = path.rsplit_once('.').unwrap_or_default();
                keys.entry(table.to_owned()).or_default().push(field.key);
            }
        }
        let lines =
            String::from_iter(keys.iter().map(|(table, keys)| format!("[{table}] {}\n", keys.join(" "))));
        // Not written by `UPDATE=1`, because a missed name lets a team use what it has no grant for.
        let classified = include_str!("resource/classified.txt");
        let help =
            "collect the resource that a new field names, if any, and add it to resource/classified.txt";
        assert!(lines == classified, "{help}:\n{lines}");
    }

    #[test]
    fn every_kind_of_target_is_classified() {
        check(
            r#"listen = [0]
            targets = ["10.0.0.1:80", "[::1]:80", "docker:80", "srv:_a._tcp.b.test", "unix:/run/a", "docker:a=b, c:80", "custom:consul:web",
                "k8s:shop/web:http", "consul:web?tag=a", "consul:web?dc=ams", "consul:8500"]"#,
            &[
                "target 10.0.0.1",
                "target ::1",
                "target docker",
                "target _a._tcp.b.test",
                "Unix socket /run/a",
                "containers a=b,c",
                "extension consul",
                "Kubernetes service shop/web",
                "Consul service web",
                "Consul service web@ams",
                "target consul",
            ],
        );
    }

    #[test]
    fn a_listener_claims_its_hosts_or_those_of_its_routes_or_all() {
        let route =
            "[[app.route]]\nname = \"r\"\nmatch = { host = [\"A.test\"] }\nrespond = { status = 204 }";
        check(&format!("listen = [\"http:80\"]\n{route}"), &["port 80", "host a.test"]);
        check(
            &format!("listen = [\"https:443\"]\nhosts = [\"a.test.\"]\n{route}"),
            &["port 443", "host a.test", "the default certificates"],
        );
        check(
            &format!("listen = [\"https:443\"]\ntargets = [\"b:1\"]\n{route}"),
            &["port 443", "every host on port 443", "the certificates of all hosts", "target b"],
        );
    }

    #[test]
    fn the_host_of_a_jwks_url_is_the_one_that_nodes_connect_to() {
        for (url, host) in [
            ("http://10.0.0.1@127.0.0.1:7401/x", "target 127.0.0.1"),
            ("http://[::1]/keys?a=b@c", "target ::1"),
        ] {
            check(
                &format!(
                    "listen = [\"http:0\"]\ntargets = [\"b:1\"]\naccess.jwt = {{ jwks = \"{url}\", any_audience = true }}"
                ),
                &["target b", host],
            );
        }
    }
}
