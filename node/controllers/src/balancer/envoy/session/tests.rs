use flotilla_api::envoy::config::core::v3::{Node, Status};
use flotilla_raft_store::{GenerationId, NodeId};
use flotilla_spec::{AppName, Protocol, ProxyMode};

use super::*;
use crate::balancer::desired;

fn services(endpoints: &[(u8, EndpointState)]) -> BTreeMap<String, Arc<Service>> {
    let service = Service {
        name: "web".to_owned(),
        app: AppName::parse("web").ok(),
        port: 8080,
        protocol: Protocol::Tcp,
        proxy_protocol: ProxyMode::Off,
        endpoints: endpoints
            .iter()
            .map(|&(node, state)| desired::Endpoint {
                node: NodeId(node.into()),
                node_name: format!("n{node}"),
                address: ([10, 0, 0, node], 8080).into(),
                weight: 100,
                state,
                generation: GenerationId(7),
            })
            .collect(),
    };
    [("web".to_owned(), Arc::new(service))].into()
}

fn request(names: &[&str], nonce: &str, nack_error: Option<&str>) -> DiscoveryRequest {
    DiscoveryRequest {
        node: Some(Node { id: "edge-1".to_owned(), cluster: String::new() }),
        resource_names: names.iter().map(|&name| name.to_owned()).collect(),
        type_url: EDS_TYPE_URL.to_owned(),
        response_nonce: nonce.to_owned(),
        error_detail: nack_error.map(|message| Status { code: 3, message: message.to_owned() }),
        ..DiscoveryRequest::default()
    }
}

/// Returns the address and health status of each endpoint in an xDS resource.
fn hosts(resource: &Any) -> Vec<(String, i32)> {
    let assignment = ClusterLoadAssignment::decode(resource.value.as_slice()).unwrap();
    let endpoints = assignment.endpoints.iter().flat_map(|group| &group.lb_endpoints);
    let host = |one: &LbEndpoint| {
        let Some(lb_endpoint::HostIdentifier::Endpoint(endpoint)) = &one.host_identifier else { panic!() };
        let Some(address::Address::SocketAddress(socket)) = endpoint.address.clone().unwrap().address else {
            panic!()
        };
        (socket.address, one.health_status)
    };
    endpoints.map(host).collect()
}

fn acked_states(session: &impl Session) -> Vec<EndpointState> {
    let acked = session.stream().acked["web"].iter();
    acked.flat_map(|service| &service.endpoints).map(|endpoint| endpoint.state).collect()
}

use EndpointState::{Drain, Ready, Unknown};

#[test]
fn a_change_is_sent_once_and_counts_when_it_is_acknowledged() {
    let mut session = StateOfTheWorld::new(3);
    let first = services(&[(1, Ready), (2, Ready)]);
    assert!(session.next_response(&first).is_none(), "no subscription yet");
    session.handle_request(request(&["web"], "", None));
    let response = session.next_response(&first).unwrap();
    assert_eq!((response.nonce.as_str(), response.type_url.as_str()), ("3.1", EDS_TYPE_URL));
    assert_eq!(hosts(&response.resources[0]), [("10.0.0.1".to_owned(), 1), ("10.0.0.2".to_owned(), 1)]);
    assert!(acked_states(&session).is_empty(), "not acknowledged yet");
    assert!(session.next_response(&first).is_none(), "sent once");
    session.handle_request(request(&["web"], "3.1", None));
    assert_eq!(acked_states(&session), [Ready, Ready]);

    let second = services(&[(1, Ready), (2, Drain)]);
    let response = session.next_response(&second).unwrap();
    assert_eq!(hosts(&response.resources[0])[1], ("10.0.0.2".to_owned(), 3));
    session.handle_request(request(&["web"], "3.1", None));
    assert_eq!(acked_states(&session), [Ready, Ready], "that ACK was for the previous response");
    session.handle_request(request(&["web"], "3.2", None));
    assert_eq!(acked_states(&session), [Ready, Drain]);
    assert_eq!(session.stream().acknowledged(), "3.2");
}

#[test]
fn a_nacked_resource_is_reported_and_not_resent_until_it_changes() {
    let mut session = StateOfTheWorld::new(3);
    session.handle_request(request(&["web"], "", None));
    let first = services(&[(1, Ready)]);
    session.next_response(&first).unwrap();
    session.handle_request(request(&["web"], "3.1", Some("malformed IP address")));
    assert_eq!(session.stream().error(), "malformed IP address");
    assert!(session.next_response(&first).is_none());
    assert!(acked_states(&session).is_empty());
    session.next_response(&services(&[(2, Ready)])).unwrap();
    session.handle_request(request(&["web"], "3.2", None));
    assert_eq!((session.stream().error().as_str(), acked_states(&session)), ("", vec![Ready]));
}

/// Builds a map of test services, with one service for each `(name, endpoint state)` pair.
fn fleet(states: &[(&str, EndpointState)]) -> BTreeMap<String, Arc<Service>> {
    let one = |&(name, state): &(&str, EndpointState)| {
        let service = Service { name: name.to_owned(), ..(*services(&[(1, state)])["web"]).clone() };
        (name.to_owned(), Arc::new(service))
    };
    states.iter().map(one).collect()
}

/// Returns the endpoint state that the xDS client has acknowledged for each service, and whether it has acknowledged
/// the last response.
fn ack_status(session: &impl Session) -> (Vec<Option<EndpointState>>, bool) {
    let stream = session.stream();
    let acked = stream.acked.values().map(|acked| acked.as_ref().map(|service| service.endpoints[0].state));
    (acked.collect(), stream.acknowledged() == stream.version())
}

#[test]
fn late_duplicate_and_skipped_acks_apply_to_the_response_with_their_nonce() {
    let names = ["mail", "web"];
    let mut session = StateOfTheWorld::new(3);
    session.handle_request(request(&names, "", None));
    // Three responses are in flight before the client acknowledges the first.
    for states in [[Ready, Ready], [Ready, Drain], [Drain, Drain]] {
        session.next_response(&fleet(&[("mail", states[0]), ("web", states[1])])).unwrap();
    }
    session.handle_request(request(&names, "3.1", None));
    assert_eq!(ack_status(&session), (vec![Some(Ready), Some(Ready)], false));
    session.handle_request(request(&names, "3.1", None));
    assert_eq!(ack_status(&session), (vec![Some(Ready), Some(Ready)], false));
    // The client skips the second response, but its ACK of the third covers it.
    session.handle_request(request(&names, "3.3", None));
    assert_eq!(ack_status(&session), (vec![Some(Drain), Some(Drain)], true));
    // These nonces are from another leader, not sent yet, or malformed.
    for nonce in ["2.3", "3.4", "3.0", "3", "x"] {
        session.handle_request(request(&[], nonce, None));
        assert_eq!(ack_status(&session), (vec![Some(Drain), Some(Drain)], true), "{nonce}");
    }
}

#[test]
fn a_nack_persists_until_a_later_version_of_that_service_is_acked() {
    let names = ["mail", "web"];
    let mut session = StateOfTheWorld::new(3);
    session.handle_request(request(&names, "", None));
    session.next_response(&fleet(&[("mail", Ready), ("web", Ready)])).unwrap();
    session.handle_request(request(&names, "3.1", None));
    session.next_response(&fleet(&[("mail", Ready), ("web", Drain)])).unwrap();
    session.next_response(&fleet(&[("mail", Drain), ("web", Drain)])).unwrap();
    session.handle_request(request(&names, "3.2", Some("no such priority")));
    // The same nonce without an error only changes what the client subscribes to.
    session.handle_request(request(&names, "3.2", None));
    session.handle_request(request(&names, "3.3", None));
    assert_eq!(ack_status(&session), (vec![Some(Drain), Some(Ready)], true));
    assert_eq!(session.stream().error(), "no such priority");
    session.next_response(&fleet(&[("mail", Drain), ("web", Ready)])).unwrap();
    session.handle_request(request(&names, "3.4", None));
    assert_eq!(session.stream().error(), "");
}

#[test]
fn unacked_responses_are_bounded_and_can_still_be_acked() {
    let mut session = StateOfTheWorld::new(3);
    session.handle_request(request(&["mail", "web"], "", None));
    for round in 0..3 * UNACKED_MAX {
        let state = if round % 2 == 0 { Ready } else { Drain };
        // `mail` is sent once, long before the others.
        session.next_response(&fleet(&[("mail", Ready), ("web", state)])).unwrap();
    }
    assert_eq!(session.stream().unacked.len(), UNACKED_MAX);
    let last = session.stream().version();
    session.handle_request(request(&["mail", "web"], &last, None));
    assert_eq!(ack_status(&session), (vec![Some(Ready), Some(Drain)], true));
}

#[test]
fn a_missing_service_is_sent_empty_and_one_with_unknown_endpoints_is_deferred() {
    let mut session = StateOfTheWorld::new(3);
    session.handle_request(request(&["nobody"], "", None));
    let response = session.next_response(&BTreeMap::new()).unwrap();
    assert!(hosts(&response.resources[0]).is_empty());
    let mut session = StateOfTheWorld::new(4);
    session.handle_request(request(&["web"], "", None));
    assert!(session.next_response(&services(&[(1, Ready), (2, Unknown)])).is_none());
    assert!(session.next_response(&services(&[(1, Ready), (2, Ready)])).is_some());
}

#[test]
fn a_node_without_a_leader_empties_no_service() {
    let mut session = StateOfTheWorld::new(0);
    session.handle_request(request(&["new", "web"], "", None));
    assert_eq!(session.next_response(&services(&[(1, Ready)])).unwrap().resources.len(), 1);
    assert!(session.next_response(&BTreeMap::new()).is_none());
}

#[test]
fn other_resource_types_on_an_aggregated_stream_are_ignored() {
    let mut session = StateOfTheWorld::new(3);
    let other = "type.googleapis.com/envoy.config.cluster.v3.Cluster".to_owned();
    session.handle_request(DiscoveryRequest { type_url: other, ..request(&["web"], "", None) });
    assert!(session.next_response(&services(&[(1, Ready)])).is_none());
}

#[test]
fn a_reconnecting_incremental_client_gets_only_what_it_does_not_have() {
    let subscribe = |versions: BTreeMap<String, String>| DeltaDiscoveryRequest {
        type_url: EDS_TYPE_URL.to_owned(),
        resource_names_subscribe: vec!["web".to_owned()],
        initial_resource_versions: versions.into_iter().collect(),
        ..DeltaDiscoveryRequest::default()
    };
    let mut session = Incremental::new(3);
    session.handle_request(subscribe(BTreeMap::new()));
    let first = services(&[(1, Ready)]);
    let response = session.next_response(&first).unwrap();
    assert_eq!(response.resources[0].name, "web");
    let version = response.resources[0].version.clone();
    let acknowledged = DeltaDiscoveryRequest {
        type_url: EDS_TYPE_URL.to_owned(),
        response_nonce: response.nonce,
        ..DeltaDiscoveryRequest::default()
    };
    session.handle_request(acknowledged);
    assert_eq!(acked_states(&session), [Ready]);

    let mut session = Incremental::new(4);
    session.handle_request(subscribe([("web".to_owned(), version)].into()));
    assert!(session.next_response(&first).is_none());
    assert_eq!(acked_states(&session), [Ready]);
    let response = session.next_response(&services(&[(1, Drain)])).unwrap();
    assert_eq!(hosts(response.resources[0].resource.as_ref().unwrap()), [("10.0.0.1".to_owned(), 3)]);
    let mut gone = subscribe(BTreeMap::new());
    gone.resource_names_unsubscribe = std::mem::take(&mut gone.resource_names_subscribe);
    session.handle_request(gone);
    assert!(session.next_response(&first).is_none());
}
