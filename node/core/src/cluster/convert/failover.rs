//! Converts what a node reports of a failover pool from and to protobuf.

use flotilla_api::v1::{self, failover_server::State as WireState};
use flotilla_proxy::failover::{Server, State, Status};

pub(super) fn to_pb(Status { pool, servers, failback, active }: &Status) -> v1::FailoverReport {
    let to_server = |(Server { target, address }, state): &(Server, State)| {
        let state = match state {
            State::Up => WireState::Up,
            State::Rising => WireState::Rising,
            State::Unchecked => WireState::Unchecked,
            State::Down => WireState::Down,
            State::Drained => WireState::Drained,
        };
        v1::FailoverServer { target: target.clone(), address: address.clone(), state: state.into() }
    };
    let active = (0..).zip(servers).find(|(_, (server, _))| Some(server) == active.as_ref());
    v1::FailoverReport {
        pool: pool.clone(),
        servers: servers.iter().map(to_server).collect(),
        failback: *failback,
        active: active.map(|(index, _)| index),
    }
}

pub(super) fn from_pb(report: v1::FailoverReport) -> Status {
    let to_server = |server: v1::FailoverServer| {
        let state = match server.state() {
            WireState::Up => State::Up,
            WireState::Rising => State::Rising,
            WireState::Unchecked | WireState::Unspecified => State::Unchecked,
            WireState::Down => State::Down,
            WireState::Drained => State::Drained,
        };
        (Server { target: server.target, address: server.address }, state)
    };
    let servers = Vec::from_iter(report.servers.into_iter().map(to_server));
    let active =
        report.active.and_then(|index| servers.get(index as usize)).map(|(server, _)| server.clone());
    Status { pool: report.pool, servers, failback: report.failback, active }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_round_trips() {
        let server = |port: u16| Server { target: "db:1".to_owned(), address: format!("10.0.0.1:{port}") };
        let states = [State::Down, State::Up, State::Rising, State::Unchecked, State::Drained];
        for active in [None, Some(server(0)), Some(server(1))] {
            let servers = (0..).map(server).zip(states).collect();
            let status = Status { pool: "default".to_owned(), servers, failback: true, active };
            assert_eq!(from_pb(to_pb(&status)), status);
        }
    }
}
