//! The ports of an app, and the TLS that they terminate.

use std::{
    mem::take,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_net::{
    certificate::{select::Request, store::Store},
    port_key::PortKey,
};
use flotilla_spec::{self as spec, AppSpec, Listen, ProxyMode, RedirectHttps, TlsVersion};

use super::{NodeSettings, Protocol};
use crate::domains::{AppDomains, FirstVisit};

/// A port that an app listens on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PortSettings {
    /// With the address and the number that are bound, and host names in lower case.
    pub listen: Listen,
    pub protocol: Protocol,
    pub tls: Option<TlsSettings>,
    pub domains: Option<AppDomains>,
}

/// The TLS that a port terminates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TlsSettings {
    pub spec: spec::Tls,
    /// Selected by SNI. The first is the default.
    pub certificates: Vec<CertificateSource>,
    pub client_ca: Option<PathBuf>,
    pub client_crl: Option<PathBuf>,
    /// Set if the fleet obtains certificates for them.
    pub domains: Option<AppDomains>,
}

/// Location of certificates and their keys. Files are reloaded when they change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertificateSource {
    /// Two PEM files: the certificate with its chain, and its key.
    Files { chain: PathBuf, key: PathBuf },
    /// A certificate in the file `NAME.pem` or `NAME.crt` of a directory. Its key is in `NAME.key`, unless the
    /// certificate file contains it.
    Named { directory: PathBuf, name: String },
    /// All certificates in a directory, ordered by file name. The directory need not exist if other certificate sources
    /// are configured.
    Directory(PathBuf),
    /// Uses the first of the listed TLS certificate sources that provides a certificate.
    FirstOf(Vec<CertificateSource>),
    /// The certificate with the given name in a certificate store.
    Stored { store: Store, name: String },
    /// A certificate that is selected from `store` by server name during the TLS handshake. `request` is the required
    /// kind of certificate: ACME, internal CA or any. `hosts` are the server names to look up, in lower case and
    /// possibly wildcards; with [`Request::Any`], other server names are looked up as well.
    ByHost { store: Store, request: Request, hosts: Arc<[String]> },
}

impl PortSettings {
    #[inline]
    pub fn key(&self) -> PortKey {
        PortKey { address: self.listen.address, port: self.listen.port, transport: self.protocol.transport() }
    }

    /// Returns a port without TLS, with the defaults of a spec.
    pub fn new(address: SocketAddr, protocol: Protocol) -> Self {
        let listen = Listen {
            address: address.ip(),
            port: address.port(),
            protocol: match protocol {
                Protocol::Tcp => spec::Protocol::Tcp,
                Protocol::Http | Protocol::Http3 => spec::Protocol::Http,
                Protocol::Udp => spec::Protocol::Udp,
            },
            ..Listen::default()
        };
        Self { listen, protocol, tls: None, domains: None }
    }

    /// `numbers` has the port of each listener. One with HTTP/3 becomes two ports.
    pub(super) fn of_app(app: &AppSpec, numbers: &[u16], node: &NodeSettings) -> Vec<Self> {
        let listeners = || app.listen.iter().zip(numbers.iter().copied());
        let https =
            listeners().find(|(listen, _)| listen.protocol == spec::Protocol::Http && listen.tls.is_some());
        let mut ports = Vec::new();
        for (written, number) in listeners() {
            let tls = written.tls.clone().map(|tls| TlsSettings::new(app, written, tls, node));
            let claims = written.hosts.iter().map(|claim| spec::split_claim(claim));
            let listen = Listen {
                port: number,
                address: node.listen_address(written.address),
                tls: None,
                hosts: claims.map(|(host, prefix)| host.to_ascii_lowercase() + prefix).collect(),
                redirect_https: match (written.redirect_https, https) {
                    (RedirectHttps::On, Some((_, number))) => RedirectHttps::Port(number),
                    (redirect, _) => redirect,
                },
                ..written.clone()
            };
            let protocol = match listen.protocol {
                spec::Protocol::Tcp => Protocol::Tcp,
                spec::Protocol::Http => Protocol::Http,
                spec::Protocol::Udp => Protocol::Udp,
            };
            let port = Self { listen, protocol, tls, domains: domains_of(app, written, node) };
            let http3 = written.has_http3().then(|| port.http3());
            ports.extend([port].into_iter().chain(http3));
        }
        ports
    }

    /// Returns the HTTP/3 port with the number and settings of this one, which must terminate TLS.
    #[must_use]
    pub fn http3(&self) -> Self {
        let mut port = Self { protocol: Protocol::Http3, ..self.clone() };
        // The senders of PROXY headers on TCP must not become trusted with request headers here.
        if self.listen.proxy_protocol != ProxyMode::Off && self.listen.forwarders().is_empty() {
            port.listen.client_ip_header = Some(Listen::PROXY_HEADER.to_owned());
        }
        (port.listen.proxy_protocol, port.listen.redirect_https) = (ProxyMode::Off, RedirectHttps::Off);
        if let Some(tls) = &mut port.tls {
            (tls.spec.min_version, tls.spec.alpn) = (TlsVersion::V13, vec!["h3".to_owned()]);
        }
        port
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.listen.address, self.listen.port)
    }

    /// Returns the CA file and the CRL file against which every client must authenticate, if any.
    pub fn required_client_ca(&self) -> Option<(&Path, Option<&Path>)> {
        let tls = self.tls.as_ref().filter(|tls| tls.spec.client_auth == spec::ClientAuth::Require)?;
        Some((tls.client_ca.as_deref()?, tls.client_crl.as_deref()))
    }

    /// The HTTPS port to which every request is redirected.
    pub fn redirect_https(&self) -> Option<u16> {
        match self.listen.redirect_https {
            RedirectHttps::Off => None,
            RedirectHttps::On => Some(443),
            RedirectHttps::Port(port) => Some(port),
        }
    }
}

impl TlsSettings {
    fn new(app: &AppSpec, listen: &Listen, mut tls: spec::Tls, node: &NodeSettings) -> Self {
        let mut certificates =
            Vec::from_iter(take(&mut tls.certificate).iter().map(|it| node.certificate(it)));
        let request = match (take(&mut tls.acme), take(&mut tls.internal)) {
            (true, _) => Request::Acme,
            (false, true) => Request::Internal,
            (false, false) => Request::Any,
        };
        if certificates.is_empty() {
            let (store, hosts) = (node.store.for_app(app.name.as_str()), app.served_hosts(listen).into());
            certificates.push(CertificateSource::ByHost { store, request, hosts });
            certificates.extend(
                (request == Request::Any).then(|| CertificateSource::Directory(node.certificates.clone())),
            );
        }
        // The default ALPN list is for HTTP.
        if listen.protocol == spec::Protocol::Tcp && tls.alpn == spec::Tls::default().alpn {
            tls.alpn.clear();
        }
        let [client_ca, client_crl] =
            [tls.client_ca.take(), tls.client_crl.take()].map(|name| Some(node.pem_file(&name?)));
        let domains = domains_of(app, listen, node);
        Self { spec: spec::Tls { http3: false, ..tls }, certificates, client_ca, client_crl, domains }
    }
}

fn domains_of(app: &AppSpec, listen: &Listen, node: &NodeSettings) -> Option<AppDomains> {
    let table = app.domains.as_ref().filter(|_| !listen.hosts.is_empty())?;
    let gets_certificates = app.listen.iter().flat_map(|one| &one.tls).any(|tls| tls.acme || tls.internal);
    let first_visit =
        gets_certificates.then(|| FirstVisit { wait: table.wait, adds_domain: table.ask.is_some() });
    Some(AppDomains { all: node.domains.clone(), app: app.name.clone(), first_visit })
}
