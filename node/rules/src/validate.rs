//! Checks all that can be known of an app's configuration without its files and the extensions of a proxy.

use std::collections::BTreeSet;

use flotilla_net::{address::is_unix_socket, port_key::PortKey};
use flotilla_spec::{OidcHeaderPart, Override, ProxyMode, UpstreamProtocol};

use crate::{
    cors::Cors,
    error_page,
    headers::may_be_copied,
    model::{App, AppSettings, OidcSettings, PortSettings, Protocol},
    rewrite::validate_header,
    route::{DEFAULT_POOL, Router, is_host_pattern},
};

impl App {
    /// Runs those checks of `Proxy::prepare` that need no proxy and read no file.
    ///
    /// # Errors
    ///
    /// The error names the first setting that a proxy would reject.
    pub fn validate(&self) -> Result<(), String> {
        let config = AppSettings::new(self.clone());
        compile(&config)?;
        config.cors.as_ref().map(Cors::compile).transpose()?;
        for route in config.policies() {
            if let Override::Set(cors) = &route.spec.cors {
                Cors::compile(cors).map_err(|error| format!("route `{}`: {error}", route.spec.name))?;
            }
        }
        Ok(())
    }
}

/// Checks the settings, and compiles the routes.
pub fn compile(app: &AppSettings) -> Result<Router, String> {
    for (name, value) in &app.host_headers {
        validate_header(name, value).map_err(|error| error.to_string())?;
    }
    check_settings(app)?;
    Router::for_app(app).map_err(|error| error.to_string())
}

fn check_settings(config: &AppSettings) -> Result<(), String> {
    let routes = &config.routes;
    let mut seen = BTreeSet::new();
    if let Some(PortKey { port, .. }) =
        config.ports.iter().map(PortSettings::key).find(|key| !seen.insert(*key))
    {
        return Err(format!("port {port} is listed twice"));
    }
    if let Some(port) = config.ports.iter().find(|port| port.listen.port == 0) {
        return Err(format!("cannot listen on port 0 of {}", port.listen.address));
    }
    let has_http = config.ports.iter().any(|port| port.protocol.is_http());
    let has_udp = config.ports.iter().any(|port| port.protocol == Protocol::Udp);
    let has_tcp = has_udp || config.ports.iter().any(|port| port.protocol == Protocol::Tcp);
    if has_udp {
        check_udp(config)?;
    }
    let routes_by_sni = !has_http && !has_udp && !routes.is_empty();
    for port in &config.ports {
        let pool = port.listen.pool.as_deref().unwrap_or(DEFAULT_POOL);
        if !port.protocol.is_http() && !routes_by_sni && !config.pools.contains_key(pool) {
            return Err(format!("a port that is not HTTP needs the pool `{pool}`"));
        }
        let speaks_http3 = port.tls.as_ref().is_some_and(|tls| tls.spec.alpn == ["h3"]);
        if port.protocol == Protocol::Http3 && !speaks_http3 {
            return Err(format!("port {}: HTTP/3 needs TLS with the protocol `h3`", port.listen.port));
        }
        if port.listen.proxy_protocol != ProxyMode::Off && port.listen.trusted_proxies.is_empty() {
            return Err(format!(
                "port {} accepts PROXY headers but has no trusted proxies",
                port.listen.port
            ));
        }
        if let Some(host) = port.listen.hosts.iter().find(|claim| !is_valid_claim(claim, port.protocol)) {
            return Err(format!(
                "port {}: `{host}` is not a host name or a wildcard such as `*.example.com` or `api.*`",
                port.listen.port
            ));
        }
    }
    for (name, pool) in &config.pools {
        if pool.send_proxy().is_some() && (has_http || pool.tls.is_some()) {
            return Err(format!("pool `{name}`: PROXY headers require TCP ports and no upstream TLS"));
        }
        let is_auth_pool = config.access.ext_authz_pool.as_ref() == Some(name);
        if pool.upstream.warm > 0 && !has_http {
            return Err(format!("pool `{name}`: warm connections require an HTTP port"));
        }
        if pool.upstream.protocol == UpstreamProtocol::Http2 && has_tcp && !is_auth_pool {
            return Err(format!("pool `{name}`: HTTP/2 requires all ports to be HTTP"));
        }
        if let Some(host) = pool.host().filter(|host| !flotilla_http::head::is_host(host.as_bytes())) {
            return Err(format!("pool `{name}`: `{host}` is not a valid `Host` header"));
        }
    }
    if !config.filters.is_empty() && has_tcp {
        return Err("filters require all ports to be HTTP".to_owned());
    }
    for page in
        config.policies().flat_map(|route| route.spec.error_page.iter().flatten()).chain(&config.error_pages)
    {
        error_page::validate(page)?;
    }
    for access in config.access_configs() {
        if let Some(name) = access.pools().find(|name| !config.pools.contains_key(*name)) {
            return Err(format!("access: the auth service's pool `{name}` does not exist"));
        }
        let mut copied = access.spec.forward.iter().flat_map(|forward| &forward.copy);
        if let Some(name) = copied.find(|name| !may_be_copied(name)) {
            return Err(format!("access: an authorization service cannot set the header `{name}`"));
        }
        access.oidc.as_ref().map(login_headers).transpose()?;
        if access.has_auth() && has_tcp {
            return Err("access: authentication and signing require all ports to be HTTP".to_owned());
        }
    }
    if has_tcp && routes.iter().any(|route| route.skips_app_access() || route.access.is_some()) {
        return Err("access control on a route requires all ports to be HTTP".to_owned());
    }
    Ok(())
}

/// Parses the request headers with which a login identifies the user to a target.
pub fn login_headers(oidc: &OidcSettings) -> Result<Vec<(String, Vec<OidcHeaderPart>)>, String> {
    let header = |(name, value): (&String, &String)| match OidcHeaderPart::parse(value) {
        Ok(parts) if may_be_copied(name) && !value.contains(char::is_control) => Ok((name.clone(), parts)),
        Ok(_) => Err(format!("access: an OIDC login cannot set the header `{name}`")),
        Err(placeholder) => {
            Err(format!("access: unknown placeholder `{placeholder}` in the header `{name}`"))
        }
    };
    oidc.headers.iter().map(header).collect()
}

fn is_valid_claim(claim: &str, protocol: Protocol) -> bool {
    let (host, prefix) = flotilla_spec::split_claim(claim);
    let may_have_prefix = protocol.is_http() && !host.contains('*');
    is_host_pattern(host) && (prefix.is_empty() || may_have_prefix && flotilla_spec::is_claim_prefix(prefix))
}

/// Rejects settings that UDP ports do not support.
fn check_udp(config: &AppSettings) -> Result<(), String> {
    if cfg!(not(target_os = "linux")) {
        return Err("UDP ports are supported only on Linux".to_owned());
    }
    for port in config.ports.iter().filter(|port| port.protocol == Protocol::Udp) {
        let number = port.listen.port;
        if port.tls.is_some() || port.redirect_https().is_some() || !port.listen.hosts.is_empty() {
            return Err(format!("port {number} is UDP, which does not support TLS, hosts or redirects"));
        }
        if port.listen.proxy_protocol != ProxyMode::Off || !port.listen.trusted_proxies.is_empty() {
            return Err(format!(
                "port {number} is UDP, which does not support PROXY headers or trusted proxies"
            ));
        }
    }
    for (name, pool) in &config.pools {
        if pool.tls.is_some() || pool.send_proxy().is_some() {
            return Err(format!("pool `{name}`: TLS and PROXY headers are not supported over UDP"));
        }
        if let Some(file) = pool.targets.iter().find(|target| is_unix_socket(&target.address)) {
            return Err(format!(
                "pool `{name}`: {} is a Unix socket, which is not supported for UDP",
                file.address
            ));
        }
    }
    Ok(())
}
