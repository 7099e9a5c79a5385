//! The settings for the steps between accept and the application protocol: the PROXY header and TLS.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use flotilla_net::ip_rules::Networks;
use flotilla_rules::model::PortSettings;
use flotilla_spec::ProxyMode;
use tokio::time::Instant;

use crate::tls::{Tls, tickets::TicketScope};

/// For how long a PROXY header shows that a load balancer sends them.
const HEADER_RECENT_SECONDS: u64 = 5;

/// The steps, such as PROXY protocol parsing and TLS, that a port runs on a new connection before the application
/// protocol starts. A port that needs none has no `ListenerFilters`.
pub(crate) struct ListenerFilters {
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) proxy_protocol: ProxyMode,
    /// The peers whose PROXY header is accepted.
    pub(crate) proxy_header_senders: Networks,
    /// The peers that are proxies and not clients, also if a PROXY header names them. Their request headers are trusted.
    pub(crate) trusted_proxies: Networks,
    pub(crate) client_ip_header: Option<String>,
    /// Whether routes match on SNI, so that the ClientHello must be read even if the proxy does not terminate TLS.
    pub(crate) routes_by_sni: bool,
    created_at: Instant,
    /// Until when the last PROXY header is recent, in seconds since `created_at`.
    header_recent_until: AtomicU64,
}

impl ListenerFilters {
    /// Compiles a port's listener filters: its PROXY protocol and TLS settings. Returns `None` if the port needs
    /// neither. `previous` holds the same port's filters in another config generation of the app; their TLS state is
    /// reused if the settings are equal.
    pub(crate) fn compile(
        port: &PortSettings,
        routes_by_sni: bool,
        tickets: &TicketScope,
        previous: Option<&Arc<ListenerFilters>>,
    ) -> Result<Option<Arc<ListenerFilters>>, String> {
        let previous_tls = previous.and_then(|filters| filters.tls.as_ref());
        let tls = match (&port.tls, previous_tls) {
            (None, _) => None,
            (Some(config), Some(existing)) if existing.config == *config => Some(Arc::clone(existing)),
            (Some(config), existing) => {
                let tls = Tls::load(config, tickets, existing.map(|existing| &**existing));
                Some(Arc::new(tls.map_err(|error| format!("port {}: {error}", port.listen.port))?))
            }
        };
        let has_work = tls.is_some() || !port.listen.trust().is_empty() || routes_by_sni;
        Ok(has_work.then(|| {
            Arc::new(ListenerFilters {
                tls,
                proxy_protocol: port.listen.proxy_protocol,
                proxy_header_senders: Networks::new(&port.listen.trusted_proxies),
                trusted_proxies: Networks::new(port.listen.forwarders()),
                client_ip_header: port.listen.client_ip_header.clone(),
                routes_by_sni,
                created_at: Instant::now(),
                header_recent_until: AtomicU64::new(0),
            })
        }))
    }

    pub(crate) fn record_header(&self) {
        let until = self.created_at.elapsed().as_secs() + HEADER_RECENT_SECONDS;
        // All workers share the value, so it is written only once per second.
        if self.header_recent_until.load(Relaxed) < until {
            self.header_recent_until.store(until, Relaxed);
        }
    }

    pub(crate) fn has_recent_header(&self) -> bool {
        self.created_at.elapsed().as_secs() < self.header_recent_until.load(Relaxed)
    }
}
