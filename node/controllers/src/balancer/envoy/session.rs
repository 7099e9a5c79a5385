//! The state of one xDS stream: what was requested, sent and acknowledged. Performs no I/O.
//!
//! The protocol: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>. Every response has a nonce. A
//! request with that nonce is an ACK, or a NACK if it carries an error. A slow or distant client may reply late, when
//! further responses are already in flight, so each ACK or NACK applies to the content of its own response.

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
/// Maximum number of resource names that one xDS stream may subscribe to. Each name corresponds to an Envoy cluster.
const NAMES_MAX: usize = 20_000;
/// Maximum number of sent xDS responses that are tracked while they await an ACK or NACK. Beyond this limit, the
/// records of the oldest responses are merged into one.
const UNACKED_MAX: usize = 64;

/// Stream state that is common to state-of-the-world and incremental xDS.
#[derive(Default)]
pub(super) struct StreamState {
    /// The leader's Raft term, which keeps the xDS versions issued by different leaders distinct; 0 without a leader.
    term: u64,
    /// Sequence number of the last response sent on the xDS stream; 0 if none has been sent.
    sent: u64,
    names: BTreeSet<String>,
    /// For each app listener, the version of its endpoint list that was last sent on the xDS stream.
    sent_services: BTreeMap<String, Arc<Service>>,
    /// The xDS responses that await an ACK or NACK, oldest first.
    unacked: VecDeque<SentResponse>,
    /// The last endpoint list that the xDS client acknowledged for each app listener; `None` if it has acknowledged
    /// none yet.
    pub(super) acked: BTreeMap<String, Option<Arc<Service>>>,
    /// Sequence number of the last xDS response that the client has acknowledged.
    last_acked: u64,
    /// The app listeners whose latest endpoint list the xDS client rejected with a NACK, each with the client's error
    /// message.
    nacked: BTreeMap<String, String>,
    pub(super) node: String,
}

/// An xDS response that has been sent and awaits an ACK or NACK.
struct SentResponse {
    number: u64,
    services: Vec<Arc<Service>>,
}

/// An xDS stream of either protocol variant: state of the world or incremental.
pub(super) trait Session: Send + 'static {
    type Request: Clone + Send + Sync + Unpin + 'static;
    type Response: Send + 'static;

    fn new(term: u64) -> Self;
    /// Whether the first request of a stream comes from a client that has no resources yet.
    fn is_starting(request: &Self::Request) -> bool;
    fn handle_request(&mut self, request: Self::Request);
    /// Returns an xDS response with the resources that have changed since the previous response; `None` if none has
    /// changed.
    fn next_response(&mut self, services: &BTreeMap<String, Arc<Service>>) -> Option<Self::Response>;
    fn stream(&self) -> &StreamState;
}

impl StreamState {
    /// Returns the version of the last xDS response, which is also its nonce.
    pub(super) fn version(&self) -> String {
        self.version_of(self.sent)
    }

    pub(super) fn acknowledged(&self) -> String {
        self.version_of(self.last_acked)
    }

    /// Returns the error message of the xDS client's outstanding NACK; empty if there is none.
    pub(super) fn error(&self) -> String {
        self.nacked.values().next().cloned().unwrap_or_default()
    }

    fn version_of(&self, number: u64) -> String {
        match number {
            0 => String::new(),
            number => format!("{}.{number}", self.term),
        }
    }

    /// Handles the ACK or NACK for the xDS response with this nonce. Returns false if the nonce is stale or unknown.
    ///
    /// Only the first request with a given nonce counts. A later request that just changes the subscriptions repeats
    /// the nonce, and must not be mistaken for an ACK of a response that was rejected.
    fn handle_ack(&mut self, nonce: &str, error: Option<&str>) -> bool {
        if nonce.is_empty() {
            return true;
        }
        let number = nonce.split_once('.').and_then(|(_, number)| number.parse().ok()).unwrap_or(0);
        if number == 0 || number > self.sent || self.version_of(number) != nonce {
            return false;
        }
        // Responses arrive in order, so a reply to this one implicitly acknowledges all earlier ones.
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

    /// Returns the app listeners that the xDS client subscribes to and whose endpoints differ from what it was last
    /// sent, and marks them as sent.
    fn take_updates(&mut self, services: &BTreeMap<String, Arc<Service>>) -> Vec<Arc<Service>> {
        let mut updates = Vec::new();
        for name in &self.names {
            let service = match services.get(name) {
                // This leader lacks reports from some of the service's nodes, so Envoy keeps its current endpoints.
                Some(service) if service.endpoints.iter().any(|one| one.state == EndpointState::Unknown) => {
                    continue;
                }
                Some(service) => service.clone(),
                // Only a leader knows that a service does not exist.
                None if self.term == 0 => continue,
                // Send it empty, or Envoy would keep waiting for it.
                None => Arc::new(empty_service(name)),
            };
            if self.sent_services.get(name) != Some(&service) {
                self.sent_services.insert(name.clone(), service.clone());
                updates.push(service);
            }
        }
        updates
    }

    /// Records that an xDS response with these services is being sent, and advances the stream's version and nonce.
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

/// Builds a load balancer service with this name and no endpoints.
pub(super) fn empty_service(name: &str) -> Service {
    Service {
        name: name.to_owned(),
        app: None,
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

    fn is_starting(request: &DiscoveryRequest) -> bool {
        request.version_info.is_empty()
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

    /// Builds the next Envoy endpoint discovery (EDS) response. It contains only the changed resources, which EDS
    /// allows even in state-of-the-world mode.
    fn next_response(&mut self, services: &BTreeMap<String, Arc<Service>>) -> Option<DiscoveryResponse> {
        let updates = self.stream.take_updates(services);
        if updates.is_empty() {
            return None;
        }
        let resources = updates
            .iter()
            .map(|service| super::quic::keep_flows(assignment(service), &service.name, services))
            .collect();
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
    /// Resource versions that a reconnecting incremental xDS client already has (`initial_resource_versions`).
    initial_versions: BTreeMap<String, String>,
}

impl Session for Incremental {
    type Request = DeltaDiscoveryRequest;
    type Response = DeltaDiscoveryResponse;

    fn new(term: u64) -> Self {
        Self { stream: StreamState { term, ..StreamState::default() }, initial_versions: BTreeMap::new() }
    }

    fn is_starting(request: &DeltaDiscoveryRequest) -> bool {
        request.initial_resource_versions.is_empty()
    }

    fn handle_request(&mut self, request: DeltaDiscoveryRequest) {
        if let Some(node) = request.node {
            self.stream.node = node.id;
        }
        if !request.type_url.is_empty() && request.type_url != EDS_TYPE_URL {
            return;
        }
        let nack_error = request.error_detail.as_ref().map(|status| status.message.as_str());
        // Subscription changes apply even if the request's nonce is stale.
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
            let resource = super::quic::keep_flows(assignment(&service), &service.name, services);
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

/// Returns the hash that serves as an xDS resource's version. Different Flotilla releases may compute different hashes.
/// That is harmless: if Envoy reconnects to a node with another release, the resource is just sent again.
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
            EndpointState::Down | EndpointState::Silent => HealthStatus::Unhealthy,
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
