//! The state of one xDS stream: what was requested, sent and acknowledged. PURE.
//!
//! The protocol: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>. Every answer has a nonce, and a
//! request that names it accepts the answer, or refuses it with an error. A client that is busy or far away may do so
//! late, when other answers are already on their way: each request counts for what its own answer held.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use flotilla_api::envoy::{
    config::{
        core::v3::{Address, Any, HealthStatus, SocketAddress, UInt32Value, address, socket_address},
        endpoint::v3::{ClusterLoadAssignment, Endpoint, LbEndpoint, LocalityLbEndpoints, lb_endpoint},
    },
    service::discovery::v3::{
        DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse, Resource,
    },
};
use prost::Message as _;

use crate::balancer::desired::{EndpointState, Service};

pub(super) const EDS_TYPE_URL: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
/// Most names that one stream may subscribe to: an Envoy has a cluster for each.
const NAMES_MAX: usize = 20_000;
/// Most answers that a client has neither accepted nor refused. Beyond that the oldest are merged into one.
const UNACKED_MAX: usize = 64;

/// State that both protocols need.
#[derive(Default)]
pub(super) struct StreamState {
    /// Term of the leader, which makes versions of two leaders differ.
    term: u64,
    /// Number of the last answer that was sent; 0 if none was.
    sent: u64,
    names: BTreeSet<String>,
    /// The services as the last answers had them.
    sent_services: BTreeMap<String, Arc<Service>>,
    /// Answers that the client has neither accepted nor refused yet, oldest first.
    unacked: VecDeque<SentResponse>,
    /// The last accepted version of each service; `None` if there is none yet.
    pub(super) acked: BTreeMap<String, Option<Arc<Service>>>,
    /// Number of the last answer that was accepted.
    last_acked: u64,
    /// Services whose last version the client has refused, with its reasons.
    nacked: BTreeMap<String, String>,
    pub(super) node: String,
}

/// An answer that was sent.
struct SentResponse {
    number: u64,
    services: Vec<Arc<Service>>,
}

/// A stream of either protocol.
pub(super) trait Session: Send + 'static {
    type Request: Send + 'static;
    type Response: Send + 'static;

    fn new(term: u64) -> Self;
    fn handle_request(&mut self, request: Self::Request);
    /// The answer with everything that has changed since the last one; `None` if nothing has.
    fn next_response(&mut self, services: &BTreeMap<String, Arc<Service>>) -> Option<Self::Response>;
    fn stream(&self) -> &StreamState;
}

impl StreamState {
    /// Version of the last answer, which is its nonce too.
    pub(super) fn version(&self) -> String {
        self.version_of(self.sent)
    }

    pub(super) fn acknowledged(&self) -> String {
        self.version_of(self.last_acked)
    }

    /// Why the client has refused something; empty if it has taken everything.
    pub(super) fn error(&self) -> String {
        self.nacked.values().next().cloned().unwrap_or_default()
    }

    fn version_of(&self, number: u64) -> String {
        match number {
            0 => String::new(),
            number => format!("{}.{number}", self.term),
        }
    }

    /// Notes what the client says about the answer with this nonce. Returns false if the request was written before
    /// the last answer arrived. A nonce counts once: a request that only changes what is subscribed to names the last
    /// nonce again, even after the client has refused that answer.
    fn handle_ack(&mut self, nonce: &str, error: Option<&str>) -> bool {
        if nonce.is_empty() {
            return true;
        }
        let number = nonce.split_once('.').and_then(|(_, number)| number.parse().ok()).unwrap_or(0);
        if number == 0 || number > self.sent || self.version_of(number) != nonce {
            return false;
        }
        // Answers arrive in order, so a client that speaks of this one has had those before it.
        while self.unacked.front().is_some_and(|response| response.number <= number)
            && let Some(response) = self.unacked.pop_front()
        {
            let error = error.filter(|_| response.number == number);
            if error.is_none() {
                self.last_acked = response.number;
            }
            for service in response.services {
                let Some(acked) = self.acked.get_mut(&service.name) else { continue };
                match error {
                    Some(reason) => drop(self.nacked.insert(service.name.clone(), reason.to_owned())),
                    None => {
                        self.nacked.remove(&service.name);
                        *acked = Some(service);
                    }
                }
            }
        }
        number == self.sent
    }

    fn subscribe(&mut self, name: String) {
        if self.names.len() < NAMES_MAX && self.names.insert(name.clone()) {
            self.acked.insert(name, None);
        }
    }

    fn unsubscribe(&mut self, name: &str) {
        self.names.remove(name);
        self.sent_services.remove(name);
        self.acked.remove(name);
        self.nacked.remove(name);
    }

    /// The services that differ from what the client was told. They count as told from now on.
    fn take_updates(&mut self, services: &BTreeMap<String, Arc<Service>>) -> Vec<Arc<Service>> {
        let mut updates = Vec::new();
        for name in &self.names {
            let service = match services.get(name) {
                // This leader has not heard from all nodes of the service, so Envoy keeps what it has.
                Some(service) if service.endpoints.iter().any(|one| one.state == EndpointState::Unknown) => {
                    continue;
                }
                Some(service) => service.clone(),
                // The service is gone, or never was: without an answer Envoy would wait for it.
                None => Arc::new(empty_service(name)),
            };
            if self.sent_services.get(name) != Some(&service) {
                self.sent_services.insert(name.clone(), service.clone());
                updates.push(service);
            }
        }
        updates
    }

    /// Notes that an answer with these services is sent. Its version and nonce are the stream's from now on.
    fn record_sent(&mut self, services: Vec<Arc<Service>>) {
        self.sent += 1;
        self.unacked.push_back(SentResponse { number: self.sent, services });
        if self.unacked.len() > UNACKED_MAX
            && let Some(oldest) = self.unacked.pop_front()
            && let Some(next) = self.unacked.front_mut()
        {
            let newer: BTreeSet<String> = next.services.iter().map(|service| service.name.clone()).collect();
            next.services
                .extend(oldest.services.into_iter().filter(|service| !newer.contains(&service.name)));
        }
    }
}

/// A service without endpoints.
fn empty_service(name: &str) -> Service {
    Service {
        name: name.to_owned(),
        app: flotilla_spec::AppName::parse("none").expect("a name"),
        port: 0,
        protocol: flotilla_spec::Protocol::Tcp,
        proxy_protocol: flotilla_spec::ProxyMode::Off,
        endpoints: Vec::new(),
    }
}

#[derive(Default)]
pub(super) struct StateOfTheWorld {
    stream: StreamState,
}

impl Session for StateOfTheWorld {
    type Request = DiscoveryRequest;
    type Response = DiscoveryResponse;

    fn new(term: u64) -> Self {
        Self { stream: StreamState { term, ..StreamState::default() } }
    }

    fn handle_request(&mut self, request: DiscoveryRequest) {
        if let Some(node) = request.node {
            self.stream.node = node.id;
        }
        let is_eds = request.type_url.is_empty() || request.type_url == EDS_TYPE_URL;
        let nack_error = request.error_detail.as_ref().map(|status| status.message.as_str());
        if !is_eds || !self.stream.handle_ack(&request.response_nonce, nack_error) {
            return;
        }
        let names: BTreeSet<String> = request.resource_names.into_iter().collect();
        let gone: Vec<String> = self.stream.names.difference(&names).cloned().collect();
        for name in gone {
            self.stream.unsubscribe(&name);
        }
        for name in names {
            self.stream.subscribe(name);
        }
    }

    /// An answer about endpoints may hold only those that have changed.
    fn next_response(&mut self, services: &BTreeMap<String, Arc<Service>>) -> Option<DiscoveryResponse> {
        let updates = self.stream.take_updates(services);
        if updates.is_empty() {
            return None;
        }
        let resources = updates.iter().map(|service| assignment(service)).collect();
        self.stream.record_sent(updates);
        Some(DiscoveryResponse {
            version_info: self.stream.version(),
            resources,
            type_url: EDS_TYPE_URL.to_owned(),
            nonce: self.stream.version(),
        })
    }

    fn stream(&self) -> &StreamState {
        &self.stream
    }
}

#[derive(Default)]
pub(super) struct Incremental {
    stream: StreamState,
    /// Versions that a client which connects again says it has from before.
    initial_versions: BTreeMap<String, String>,
}

impl Session for Incremental {
    type Request = DeltaDiscoveryRequest;
    type Response = DeltaDiscoveryResponse;

    fn new(term: u64) -> Self {
        Self { stream: StreamState { term, ..StreamState::default() }, initial_versions: BTreeMap::new() }
    }

    fn handle_request(&mut self, request: DeltaDiscoveryRequest) {
        if let Some(node) = request.node {
            self.stream.node = node.id;
        }
        if !request.type_url.is_empty() && request.type_url != EDS_TYPE_URL {
            return;
        }
        let nack_error = request.error_detail.as_ref().map(|status| status.message.as_str());
        // A request with an older nonce acknowledges nothing, but its subscriptions count all the same.
        let _is_last = self.stream.handle_ack(&request.response_nonce, nack_error);
        for name in request.resource_names_unsubscribe {
            self.stream.unsubscribe(&name);
        }
        for name in request.resource_names_subscribe {
            // A service that is subscribed to again is sent again.
            self.stream.sent_services.remove(&name);
            self.stream.subscribe(name);
        }
        if self.stream.sent == 0 {
            self.initial_versions.extend(request.initial_resource_versions);
        }
    }

    fn next_response(&mut self, services: &BTreeMap<String, Arc<Service>>) -> Option<DeltaDiscoveryResponse> {
        let (mut resources, mut sent) = (Vec::new(), Vec::new());
        for service in self.stream.take_updates(services) {
            let resource = assignment(&service);
            let version = digest(&resource.value);
            if self.initial_versions.remove(&service.name).is_some_and(|initial| initial == version) {
                self.stream.acked.insert(service.name.clone(), Some(service));
                continue;
            }
            resources.push(Resource { version, name: service.name.clone(), resource: Some(resource) });
            sent.push(service);
        }
        if sent.is_empty() {
            return None;
        }
        self.stream.record_sent(sent);
        Some(DeltaDiscoveryResponse {
            system_version_info: self.stream.version(),
            resources,
            type_url: EDS_TYPE_URL.to_owned(),
            nonce: self.stream.version(),
            removed_resources: Vec::new(),
        })
    }

    fn stream(&self) -> &StreamState {
        &self.stream
    }
}

/// Digest of a resource, which is only compared with digests of this function. A node of another version may compute
/// another one, and the resource is then sent again.
fn digest(bytes: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

fn assignment(service: &Service) -> Any {
    let endpoints = service.endpoints.iter().map(|endpoint| {
        let status = match endpoint.state {
            EndpointState::Ready => HealthStatus::Healthy,
            EndpointState::Drain => HealthStatus::Draining,
            EndpointState::Down => HealthStatus::Unhealthy,
            EndpointState::Unknown => HealthStatus::Unknown,
        };
        let socket = SocketAddress {
            address: endpoint.address.ip().to_string(),
            port_specifier: Some(socket_address::PortSpecifier::PortValue(endpoint.address.port().into())),
        };
        let address = Address { address: Some(address::Address::SocketAddress(socket)) };
        LbEndpoint {
            host_identifier: Some(lb_endpoint::HostIdentifier::Endpoint(Endpoint { address: Some(address) })),
            health_status: status.into(),
            load_balancing_weight: Some(UInt32Value { value: endpoint.weight }),
        }
    });
    let group = LocalityLbEndpoints { lb_endpoints: endpoints.collect(), ..LocalityLbEndpoints::default() };
    let assignment = ClusterLoadAssignment {
        cluster_name: service.name.clone(),
        endpoints: if group.lb_endpoints.is_empty() { Vec::new() } else { vec![group] },
    };
    Any { type_url: EDS_TYPE_URL.to_owned(), value: assignment.encode_to_vec() }
}

#[cfg(test)]
mod tests;
