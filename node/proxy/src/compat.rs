//! Hidden, deprecated aliases for items that released versions of this crate exported. Nothing in this workspace uses
//! them.
//!
//! Each submodule holds the aliases for the public module of the same name, which re-exports them. The submodule `root`
//! holds those of the crate root.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use crate::{
    AcmeChallenges, Endpoints, GenerationStats, InheritedPort, ProbeListener, ProbeListenerError, Weights,
    config::{Protocol, TransportProtocol},
    proxy::Proxy,
    upstream::{EndpointSet, balance::Layout},
};

pub(crate) mod certificate {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `CertifiedPem`")]
    pub type Checked = crate::certificate::CertifiedPem;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `CertificateInfo`")]
    pub type Facts = crate::certificate::CertificateInfo;
}

pub(crate) mod config {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `TransportProtocol`")]
    pub use crate::config::TransportProtocol as Carrier;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `StringMatch`")]
    pub use crate::config::StringMatch as Wanted;
}

pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `access_log`")]
    pub use crate::access_log as log;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `ProbeListenerError`")]
    pub use crate::ProbeListenerError as DoorError;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `UnsignedRequest`")]
    pub type Unsigned<'a> = crate::UnsignedRequest<'a>;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `bench_support`")]
    pub use crate::bench_support as micro;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `AcmeChallenges`")]
    pub type Proofs = crate::AcmeChallenges;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `ProbeListener`")]
    pub type Door = crate::ProbeListener;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `GenerationStats`")]
    pub type Tally = crate::GenerationStats;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `InheritedPort`")]
    pub type PassedPort = crate::InheritedPort;
}

pub(crate) mod layers {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `LayerBody`")]
    pub use crate::layers::LayerBody as Content;
}

pub(crate) mod upstream {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `PoolContext`")]
    pub type Place<'a> = crate::upstream::PoolContext<'a>;
}

impl Protocol {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `transport`")]
    pub fn carrier(self) -> TransportProtocol {
        self.transport()
    }
}

impl Proxy {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set_balancer_addresses`")]
    pub fn know_balancers(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.set_balancer_addresses(addresses)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `drain_connections`")]
    pub fn leave(&self, period: Option<Duration>) {
        self.drain_connections(period)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `open_probe_listener`")]
    pub fn open_door(
        &self,
        app: &str,
        generation: u64,
        port: Option<u16>,
        protocol: Option<Protocol>,
    ) -> Result<ProbeListener, ProbeListenerError> {
        self.open_probe_listener(app, generation, port, protocol)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set_acme_challenges`")]
    pub fn prove(&self, challenges: AcmeChallenges) -> Result<(), rustls::Error> {
        self.set_acme_challenges(challenges)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `all_generation_stats`")]
    pub fn tallies(&self) -> Vec<(Arc<str>, u64, GenerationStats)> {
        self.all_generation_stats()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `generation_stats`")]
    pub fn tally(&self, app: &str, generation: u64) -> Option<GenerationStats> {
        self.generation_stats(app, generation)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set_weights`")]
    pub fn weigh(&self, app: &str, weights: &Weights) {
        self.set_weights(app, weights)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `close_unused_inherited_sockets`")]
    pub fn disinherit(&self) {
        self.close_unused_inherited_sockets()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `cancel_handoff`")]
    pub fn keep(&self) {
        self.cancel_handoff()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `hand_off_sockets`")]
    pub fn pass_on(&self) -> io::Result<Vec<InheritedPort>> {
        self.hand_off_sockets()
    }
}

impl EndpointSet {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_layout`")]
    pub fn laid_out(self, layout: &Layout) -> Self {
        self.with_layout(layout)
    }
}

impl Endpoints {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set`")]
    pub fn are(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.set(addresses)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set_error`")]
    pub fn are_unknown(&self, reason: impl Into<String>) {
        self.set_error(reason)
    }
}

pub(crate) mod http {
    /// Has no public items.
    pub mod route {}
}

pub(crate) mod shared_limits;
