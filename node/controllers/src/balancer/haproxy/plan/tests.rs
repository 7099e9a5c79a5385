use flotilla_raft_store::{GenerationId, NodeId};
use flotilla_spec::{AppName, Protocol, ProxyMode};

use super::*;

fn settings() -> Haproxy {
    Haproxy {
        address: "127.0.0.1:9999".to_owned(),
        node: None,
        backend: "{app}".to_owned(),
        prefix: "flotilla".to_owned(),
        options: "check inter 1s".to_owned(),
    }
}

fn service(endpoints: &[(u8, EndpointState)]) -> Service {
    Service {
        name: "web".to_owned(),
        app: AppName::parse("web").ok(),
        port: 8080,
        protocol: Protocol::Tcp,
        proxy_protocol: ProxyMode::Off,
        endpoints: endpoints
            .iter()
            .map(|&(node, state)| Endpoint {
                node: NodeId(node.into()),
                node_name: format!("n{node}"),
                address: ([10, 0, 0, node], 8080).into(),
                weight: 100,
                state,
                generation: GenerationId(7),
            })
            .collect(),
    }
}

/// Builds an HAProxy backend for tests from rows such as `flotilla1 10.0.0.1:8080 100 0`: server name, address, weight,
/// admin state bits.
fn backend(rows: &[&str]) -> Backends {
    let server = |row: &&str| {
        let fields: Vec<&str> = row.split(' ').collect();
        let address: std::net::SocketAddr = fields[1].parse().unwrap();
        Server {
            name: fields[0].to_owned(),
            address: Some(address.ip()),
            port: address.port(),
            weight: fields[2].parse().unwrap(),
            initial_weight: 1,
            admin: fields[3].parse().unwrap(),
            operational: if fields.contains(&"down") { 0 } else { 2 },
            has_agent: false,
            has_check_address: fields.contains(&"addr"),
        }
    };
    [("web".to_owned(), rows.iter().map(server).collect())].into()
}

const LEADER: Authority = Authority::Leader { term: 1 };

/// Plans the backend `web` for a fleet with the nodes n1 and n2.
fn plan_with(
    settings: &Haproxy,
    authority: Authority,
    memory: &Memory,
    wanted: &Service,
    existing: &[&str],
) -> Plan {
    let target = Target { settings, authority, members: &[("n1", "10.9.0.1:7401"), ("n2", "")].into() };
    plan(target, memory, &[("web".to_owned(), wanted)].into(), &backend(existing))
}

#[track_caller]
fn check(endpoints: &[(u8, EndpointState)], existing: &[&str], commands: &[&str], deletions: &[&str]) {
    let plan = plan_with(&settings(), LEADER, &Memory::default(), &service(endpoints), existing);
    assert_eq!(plan.commands, commands);
    assert_eq!(plan.deletions, deletions);
}

use EndpointState::{Down, Drain, Ready, Silent, Unknown};

const FREE: [&str; 2] = ["flotilla1 127.0.0.1:1 1 5", "flotilla2 127.0.0.1:1 1 5"];

#[test]
fn free_slots_are_filled_and_then_servers_are_added() {
    check(
        &[(1, Ready), (2, Ready), (3, Ready), (4, Drain), (5, Down)],
        &FREE,
        &[
            "set server web/flotilla1 addr 10.0.0.1 port 8080",
            "set server web/flotilla1 weight 100",
            "set server web/flotilla1 state ready",
            "set server web/flotilla2 addr 10.0.0.2 port 8080",
            "set server web/flotilla2 weight 100",
            "set server web/flotilla2 state ready",
            "add server web/flotilla-n3 10.0.0.3:8080 weight 100 check inter 1s",
            "enable health web/flotilla-n3",
            "enable server web/flotilla-n3",
        ],
        &[],
    );
}

#[test]
fn a_backend_that_is_in_sync_needs_no_command() {
    check(
        &[(1, Ready), (2, Drain), (3, Down), (4, Drain)],
        &[
            "flotilla1 10.0.0.1:8080 100 0",
            "flotilla2 10.0.0.2:8080 100 8",
            "flotilla3 10.0.0.3:8080 100 1",
            "flotilla-n4 10.0.0.4:8080 100 1",
        ],
        &[],
        &[],
    );
}

#[test]
fn new_servers_are_enabled_before_old_ones_are_disabled() {
    check(
        &[(1, Drain), (2, Down), (3, Ready)],
        &["flotilla1 10.0.0.1:8080 100 0", "flotilla2 10.0.0.2:8080 100 0", "flotilla3 127.0.0.1:1 1 5"],
        &[
            "set server web/flotilla3 addr 10.0.0.3 port 8080",
            "set server web/flotilla3 weight 100",
            "set server web/flotilla3 state ready",
            "set server web/flotilla1 state drain",
            "set server web/flotilla2 state maint",
        ],
        &[],
    );
}

#[test]
fn a_removed_node_frees_its_slot_or_has_its_server_deleted() {
    check(
        &[(1, Ready)],
        &[
            "flotilla1 10.0.0.1:8080 100 0",
            "flotilla2 10.0.0.2:8080 100 8",
            "flotilla-n3 10.0.0.3:8080 100 0",
        ],
        &["set server web/flotilla2 state maint", "set server web/flotilla-n3 state maint"],
        &["del server web/flotilla-n3"],
    );
}

#[test]
fn servers_without_the_prefix_are_not_changed() {
    check(&[], &["fallback 10.9.9.9:80 1 0", "static1 10.9.9.8:80 1 5"], &[], &[]);
}

#[test]
fn manual_changes_are_reverted() {
    check(
        &[(1, Ready), (2, Ready)],
        &["flotilla1 10.0.0.1:8080 3 8", "flotilla-n2 10.7.7.7:8080 100 0"],
        &[
            "set server web/flotilla1 weight 100",
            "set server web/flotilla1 state ready",
            "set server web/flotilla-n2 addr 10.0.0.2 port 8080",
        ],
        &[],
    );
}

#[test]
fn a_new_leader_removes_no_server_until_all_nodes_have_reported() {
    check(
        &[(1, Ready), (2, Unknown)],
        &["flotilla1 10.0.0.1:8080 100 8", "flotilla2 10.0.0.2:8080 100 0", "flotilla3 10.0.0.3:8080 100 0"],
        &["set server web/flotilla1 state ready"],
        &[],
    );
}

#[test]
fn an_applied_plan_leaves_nothing_to_do() {
    let wanted = service(&[(1, Ready), (2, Drain)]);
    let done = ["flotilla1 10.0.0.1:8080 100 0", "flotilla2 10.0.0.2:8080 100 8"];
    let plan = plan_with(&settings(), LEADER, &Memory::default(), &wanted, &done);
    assert!(plan.commands.is_empty() && plan.servers.iter().all(status::Server::is_in_sync));
}

#[test]
fn the_server_of_a_member_is_kept_while_it_has_no_endpoint() {
    check(
        &[(1, Ready)],
        &["flotilla-n1 10.0.0.1:8080 100 0", "flotilla-n2 10.0.0.2:8080 100 0"],
        &["set server web/flotilla-n2 state maint"],
        &[],
    );
}

#[test]
fn a_silent_node_is_taken_out_once_and_may_enable_its_server_again() {
    let (wanted, mut memory) = (service(&[(1, Silent)]), Memory::default());
    for (admin, expected) in
        [(0, &["set server web/flotilla1 state maint"][..]), (1, &[]), (0, &[]), (0, &[])]
    {
        let plan = plan_with(
            &settings(),
            LEADER,
            &memory,
            &wanted,
            &[&format!("flotilla1 10.0.0.1:8080 100 {admin}")],
        );
        assert_eq!(plan.commands, expected);
        memory.taken_out = plan.taken_out;
    }
    let back =
        plan_with(&settings(), LEADER, &memory, &service(&[(1, Ready)]), &["flotilla1 10.0.0.1:8080 100 0"]);
    assert!(back.taken_out.is_empty(), "its next absence counts again");
}

#[test]
fn without_a_leader_a_node_changes_only_its_own_server_or_a_free_slot() {
    let commands = |existing: &[&str]| {
        plan_with(&settings(), Authority::OwnServers, &Memory::default(), &service(&[(1, Ready)]), existing)
            .commands
    };
    let other = "flotilla2 10.0.0.2:8080 100 0";
    assert_eq!(commands(&["flotilla1 10.0.0.1:8080 100 1", other]), ["set server web/flotilla1 state ready"]);
    assert_eq!(commands(&[FREE[0], other])[0], "set server web/flotilla1 addr 10.0.0.1 port 8080");
    assert_eq!(commands(&[other])[0], "add server web/flotilla-n1 10.0.0.1:8080 weight 100 check inter 1s");
}

#[test]
fn a_backend_with_a_static_algorithm_keeps_its_configured_weights() {
    let wanted = service(&[(1, Ready), (2, Ready)]);
    let existing =
        ["flotilla1 10.0.0.1:8080 1 0", "flotilla2 10.0.0.2:8080 0 0", "flotilla3 127.0.0.1:1 1 5"];
    let memory = Memory {
        static_backends: [("web".to_owned(), tokio::time::Instant::now())].into(),
        ..Memory::default()
    };
    let plan = plan_with(&settings(), LEADER, &memory, &wanted, &existing);
    assert_eq!(plan.commands, ["set server web/flotilla2 weight 1", "set server web/flotilla2 state ready"]);
}

#[test]
fn an_added_server_matches_the_proxy_protocol_mode_and_replaces_one_that_does_not() {
    let added = "add server web/flotilla-n1.proxy 10.0.0.1:8080 weight 100 check inter 1s send-proxy-v2";
    let check = |mode, options: &str, existing: &[&str], commands: &[&str], deletions: &[&str]| {
        let settings = Haproxy { options: options.to_owned(), ..settings() };
        let wanted = Service { proxy_protocol: mode, ..service(&[(1, Ready)]) };
        let plan = plan_with(&settings, LEADER, &Memory::default(), &wanted, existing);
        let enables = |command: &&String| !command.starts_with("enable");
        assert_eq!(plan.commands.iter().filter(enables).collect::<Vec<_>>(), commands);
        assert_eq!(plan.deletions, deletions);
    };
    let [plain, proxy] = ["flotilla-n1 10.0.0.1:8080 100 0", "flotilla-n1.proxy 10.0.0.1:8080 100 0"];
    check(ProxyMode::Accept, "check inter 1s", &[], &[added], &[]);
    check(ProxyMode::Require, "check inter 1s", &[proxy], &[], &[]);
    check(ProxyMode::Accept, "check inter 1s", &[plain], &[added], &[]);
    check(
        ProxyMode::Accept,
        "check inter 1s",
        &[&format!("{plain} addr")],
        &[&format!("{added} addr 10.9.0.1 port 7401")],
        &[],
    );
    check(ProxyMode::Accept, "", &[plain, &format!("{proxy} down")], &[], &[]);
    check(ProxyMode::Off, "", &[proxy], &["add server web/flotilla-n1 10.0.0.1:8080 weight 100"], &[]);
    for (mode, old) in [(ProxyMode::Accept, "web/flotilla-n1"), (ProxyMode::Off, "web/flotilla-n1.proxy")] {
        check(
            mode,
            "",
            &[plain, proxy],
            &[&format!("set server {old} state maint")],
            &[&format!("del server {old}")],
        );
    }
    // Explicit options take precedence.
    check(ProxyMode::Accept, "no-send-proxy-v2", &[plain], &[], &[]);
    check(ProxyMode::Require, "send-proxy", &[plain], &[], &[]);
}
