//! Shows certificate authorities that hosts are ours, while they ask.
//!
//! The proxy answers them on the ports of all apps. Where no app has the port that they ask at, this opens it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use flotilla_proxy::{Proofs as Shown, Proxy, config as proxy};
use flotilla_raft_store::{Desired, Fleet, NodeId, Order};
use flotilla_spec::ChallengeKind;
use imbl::OrdMap;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};

use super::translate::Here;
use crate::{certificates, trust};

/// What has the ports on the proxy. No app can have this name.
const NAME: &str = "@acme";
/// A host that nobody asks for, so that apps may have the same port with any others.
const HOST: &str = "acme.invalid";

type Certified = (CertificateDer<'static>, PrivateKeyDer<'static>);

/// What this node shows now.
#[derive(Default)]
pub(super) struct Proofs {
    /// The orders that the proofs are for.
    orders: OrdMap<String, Arc<Order>>,
    /// Certificates that are proofs, by what they prove.
    certificates: BTreeMap<String, Certified>,
    /// Ports that are open for authorities alone, and the generation that has them.
    open: BTreeMap<u16, Kind>,
    generation: Option<u64>,
    last_generation: u64,
    /// Why the ports are not open, if they are not.
    trouble: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Http,
    Tls,
}

impl Proofs {
    /// Serves the proofs of the fleet's certificate orders, and opens their ports. This comes before the node acts on
    /// anything else, because an authority may ask as soon as the node reports that it has acted.
    pub(super) async fn follow(&mut self, fleet: &Fleet, me: NodeId, proxy: &Proxy, here: &Here) {
        if !self.orders.ptr_eq(&fleet.orders) {
            self.orders = fleet.orders.clone();
            if let Err(error) = self.show(proxy) {
                warn!(error = format!("{error:#}"), "an authority will not find its proof here");
            }
        }
        let wanted = ports(fleet, me);
        if wanted == self.open {
            return;
        }
        let before = self.generation;
        match self.open(&wanted, proxy, here).await {
            Ok(()) => {
                info!(ports = ?wanted.keys(), "ports that authorities ask at");
                (self.open, self.trouble) = (wanted, String::new());
            }
            Err(error) => {
                let error = format!("{error:#}");
                if self.trouble != error {
                    warn!(error, "an authority cannot ask here");
                    self.trouble = error;
                }
            }
        }
        if let Some(before) = before.filter(|before| self.generation != Some(*before)) {
            let _gone = proxy.remove(NAME, before, Some(Duration::ZERO));
        }
    }

    fn show(&mut self, proxy: &Proxy) -> anyhow::Result<()> {
        let mut shown = Shown::default();
        let mut certificates = BTreeMap::new();
        for (host, order) in &self.orders {
            let Some(proof) = order.open.as_ref().and_then(|open| open.proof.as_ref()) else { continue };
            match proof.kind {
                ChallengeKind::Http => drop(shown.http.insert(proof.token.clone(), proof.answer.clone())),
                ChallengeKind::Tls => {
                    let certified = match self.certificates.remove(&proof.answer) {
                        Some(known) => known,
                        None => prove(host, &proof.answer)?,
                    };
                    let (certificate, key) = &certified;
                    shown.tls.insert(host.clone(), (certificate.clone(), key.clone_key()));
                    certificates.insert(proof.answer.clone(), certified);
                }
                ChallengeKind::Dns => {}
            }
        }
        self.certificates = certificates;
        Ok(proxy.prove(shown)?)
    }

    /// Opens exactly these ports. Those that an app takes over go on without a gap.
    async fn open(&mut self, ports: &BTreeMap<u16, Kind>, proxy: &Proxy, here: &Here) -> anyhow::Result<()> {
        if ports.is_empty() {
            self.generation = None;
            return Ok(());
        }
        let address = here.traffic_address.unwrap_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
        let mut configs = Vec::new();
        for (&port, kind) in ports {
            let tls = match kind {
                Kind::Http => None,
                Kind::Tls => Some(own_tls(here)?),
            };
            let address = SocketAddr::new(address, port);
            configs.push(proxy::PortConfig {
                tls,
                hosts: vec![HOST.to_owned()],
                ..proxy::PortConfig::new(address, proxy::Protocol::Http)
            });
        }
        let generation = self.last_generation + 1;
        let first = SocketAddr::new(address, 0);
        let app = proxy::AppConfig {
            generation,
            ports: configs,
            pools: BTreeMap::new(),
            ..proxy::AppConfig::http(NAME, first, Vec::<String>::new())
        };
        proxy.prepare(app).await?;
        self.last_generation = generation;
        proxy.serve(NAME, generation)?;
        self.generation = Some(generation);
        Ok(())
    }
}

/// Ports that authorities ask at now, and that no app has on this node. PURE.
fn ports(fleet: &Fleet, me: NodeId) -> BTreeMap<u16, Kind> {
    let Some(issuer) = &fleet.issuer else { return BTreeMap::new() };
    let proofs = fleet.orders.values().filter_map(|order| order.open.as_ref()?.proof.as_ref());
    let mut ports: BTreeMap<u16, Kind> = proofs
        .filter_map(|proof| match proof.kind {
            ChallengeKind::Http => Some((issuer.settings.http_port, Kind::Http)),
            ChallengeKind::Tls => Some((issuer.settings.tls_port, Kind::Tls)),
            ChallengeKind::Dns => None,
        })
        .collect();
    if !ports.is_empty() {
        let taken = taken(fleet, me);
        ports.retain(|port, _| !taken.contains(port));
    }
    ports
}

/// Ports that apps have on this node. One that waits for its certificates has none yet.
fn taken(fleet: &Fleet, me: NodeId) -> BTreeSet<u16> {
    let asked = fleet.assignments.get(&me).into_iter().flatten();
    let has_ports = asked.filter(|(key, asked)| match asked.desired {
        Desired::Prepare | Desired::Serve => fleet
            .generations
            .get(*key)
            .is_some_and(|generation| certificates::missing(fleet, &generation.spec).is_none()),
        Desired::Drain | Desired::Remove => false,
    });
    has_ports.flat_map(|(_, asked)| asked.ports.iter().copied()).collect()
}

/// TLS for a port where nobody but authorities is served.
fn own_tls(here: &Here) -> anyhow::Result<proxy::TlsConfig> {
    let key = KeyPair::generate()?;
    let certificate = CertificateParams::new([HOST.to_owned()])?.self_signed(&key)?;
    let both = certificate.pem() + &key.serialize_pem();
    let file = trust::keep_file(&here.secrets, NAME, both.as_bytes()).context("keep a certificate")?;
    Ok(proxy::TlsConfig {
        certificates: vec![proxy::CertificateSource::Files { chain: file.clone(), key: file }],
        alpn: vec!["h2".to_owned(), "http/1.1".to_owned()],
        ..proxy::TlsConfig::default()
    })
}

/// The certificate that an authority wants to see (RFC 8737 §3). `answer`: the key authorization.
fn prove(host: &str, answer: &str) -> anyhow::Result<Certified> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&Sha256::digest(answer))];
    let certificate = params.self_signed(&key)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    Ok((certificate.der().clone(), key))
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{
        Assignment, Blob, Generation, GenerationId, GenerationState, Issuer, OpenOrder, Proof, Timestamp,
        spec_digest,
    };
    use flotilla_spec::{Acme, Format, parse};

    use super::*;

    #[test]
    fn a_port_is_opened_for_authorities_where_no_app_has_it() {
        let me = NodeId(1);
        let order = |kind| {
            let proof = Proof { kind, token: "t".to_owned(), answer: "a".to_owned() };
            let open = OpenOrder { url: "u".to_owned(), key: Blob::default(), proof: Some(proof) };
            Arc::new(Order { open: Some(open), ..Order::default() })
        };
        let mut fleet = Fleet::default();
        fleet.orders.insert("a.example".to_owned(), order(ChallengeKind::Http));
        assert_eq!(ports(&fleet, me), BTreeMap::new(), "no authority is named");
        fleet.issuer = Some(Arc::new(Issuer { settings: Acme::default(), account: Blob::default() }));
        assert_eq!(ports(&fleet, me), BTreeMap::from([(80, Kind::Http)]));
        fleet.orders.insert("b.example".to_owned(), order(ChallengeKind::Tls));
        fleet.orders.insert("*.c.example".to_owned(), order(ChallengeKind::Dns));
        assert_eq!(ports(&fleet, me), BTreeMap::from([(80, Kind::Http), (443, Kind::Tls)]));
        let mut give = |name: &str, listen: &str, port: u16| {
            let text = format!("[[app]]\nname = \"{name}\"\nlisten = [{listen}]\ntargets = [\"a:1\"]");
            let spec = Arc::new(parse(&text, Format::Toml).unwrap().remove(0));
            let key = (spec.name.clone(), GenerationId(1));
            let digest = spec_digest(&spec);
            let generation = Generation { spec, digest, state: GenerationState::Staged };
            fleet.generations.insert(key.clone(), Arc::new(generation));
            let assignment = Assignment {
                desired: Desired::Prepare,
                percent: 0,
                ports: vec![port],
                index: 1,
                since: Timestamp(0),
            };
            fleet.assignments.entry(me).or_default().insert(key, Arc::new(assignment));
            ports(&fleet, me).into_keys().collect::<Vec<_>>()
        };
        assert_eq!(give("open", "\"http:80\"", 80), [443]);
        let waits = "{ port = 443, protocol = \"http\", hosts = [\"b.example\"], tls = { acme = true } }";
        assert_eq!(give("waits", waits, 443), [443]);
        assert!(give("serves", "\"https:443\"", 443).is_empty());
    }
}
