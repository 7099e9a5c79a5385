//! Sends single HTTP requests to JWKS servers and OpenID providers. Redirects are not followed.

use std::{fmt, path::Path, sync::Arc};

use bytes::Bytes;
use flotilla_net::config_files::trust::Entries;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::Full;
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tokio_rustls::TlsConnector;

use super::state::{AuthState, Watched};
use crate::{
    app_group::Membership,
    tls::upstream::{client_config_for, server_cas, watched_ca_path},
    upstream::{connect_within, one_shot},
};

/// Maximum size of a response from a JWKS server or an OpenID provider, in bytes. A hundred keys take about 100 KiB.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// The CA certificates against which the certificate of a JWKS server or an OpenID provider is verified.
pub(super) type RootCerts = Watched<ClientConfig>;

/// Loads a CA bundle, or the system's root certificates if there is none.
pub(super) fn root_certs(ca: Option<&Path>, state: &AuthState) -> Result<Arc<RootCerts>, String> {
    let ca = ca.map(Path::to_owned).unwrap_or_default();
    let path = watched_ca_path(&ca);
    state.watch_trusted("CAs of a server", &path, client_config_for(RootCertStore::empty())?, move |_| {
        let Entries { usable, unusable } = server_cas(&ca)?;
        Ok(Entries { usable: client_config_for(usable)?, unusable })
    })
}

/// Sends a request with an absolute URL on a new connection, with TLS if `roots` is given, and reads the whole response.
/// It connects only to the networks that are granted to the app. The caller must apply a timeout.
pub(super) async fn send(
    request: Request<Vec<u8>>,
    roots: Option<&RootCerts>,
    membership: &Membership,
) -> Result<Response<Bytes>, String> {
    let uri = request.uri().clone();
    let exchange = async {
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        let port = uri.port_u16().unwrap_or(if roots.is_some() { 443 } else { 80 });
        let stream = connect_within(membership, host, port).await?;
        let mut request = request.map(|body| Full::new(Bytes::from(body)));
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        request.headers_mut().insert(header::HOST, host_of(&uri).parse()?);
        request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        // Firewalls in front of hosted providers reject requests without one.
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static("flotilla"));
        let response = match roots {
            None => one_shot::send(stream, request).await?,
            Some(roots) => {
                let name = ServerName::try_from(host.to_owned())
                    .map_err(|_| format!("`{host}` is not a valid server name"))?;
                let stream = TlsConnector::from(roots.value.load_full()).connect(name, stream).await?;
                one_shot::send(stream, request).await?
            }
        };
        let (head, body) = response.into_parts();
        body.read_to_end(RESPONSE_BYTES_MAX).await.map(|body| Response::from_parts(head, body))
    };
    exchange.await.map_err(|error| format!("{}: {error}", RedactedUri(&uri)))
}

/// Displays a URL without its userinfo and query, which may contain secrets.
pub(super) struct RedactedUri<'a>(pub(super) &'a Uri);

impl fmt::Display for RedactedUri<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", self.0.scheme_str().unwrap_or_default(), host_of(self.0), self.0.path())
    }
}

/// Returns the host of a URL, with its port if it has one.
fn host_of(uri: &Uri) -> &str {
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    authority.rsplit_once('@').map_or(authority, |(_, host)| host)
}
