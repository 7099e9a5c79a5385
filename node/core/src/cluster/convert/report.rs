//! Converts the reports that nodes send to the leader from and to protobuf.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_api::v1;
use flotilla_proxy::{Dependency, GenerationStats};
use flotilla_raft_store::{GenerationId, PortId};
use flotilla_spec::AppName;

use super::{failover, member::port};
use crate::{
    cluster::{
        observed::{
            Advice, AppLoad, GenerationReport, Generations, ImpairedApps, NodeLoad, Obstacle, ProbeReport,
            Readiness, Replaced, Resolution, Rotation, TargetFailure, TargetReport,
        },
        reports::{GenerationReports, Report},
    },
    error::MalformedMessage,
    migration,
    raft::disk::DiskStatus,
};

pub fn load_to_pb(load: &NodeLoad) -> v1::NodeLoad {
    let apps = load.apps.iter().map(|(app, load)| v1::AppLoad {
        app: app.to_string(),
        connections: load.connections,
        begun_per_second: load.requests_per_second,
    });
    v1::NodeLoad {
        quiet_ms: u64::try_from(load.quiet_for.as_millis()).unwrap_or(u64::MAX),
        cpu_percent: load.cpu_percent,
        apps: apps.collect(),
        overloaded: load.overloaded,
        is_stalled: load.is_stalled,
        panics: load.panics,
        has_inexact_limits: load.has_inexact_limits,
        expiring: load.expiring.clone(),
        concerns: load.concerns.clone(),
        old_processes: load.old_processes.clone(),
    }
}

pub fn load(load: v1::NodeLoad) -> Result<NodeLoad, MalformedMessage> {
    let apps = load.apps.into_iter().map(|app_load| {
        let app = AppName::parse(&app_load.app).map_err(|err| MalformedMessage(err.to_string()))?;
        let v1::AppLoad { connections, begun_per_second: requests_per_second, .. } = app_load;
        Ok((app, AppLoad { connections, requests_per_second }))
    });
    Ok(NodeLoad {
        quiet_for: Duration::from_millis(load.quiet_ms),
        cpu_percent: load.cpu_percent,
        apps: apps.collect::<Result<_, MalformedMessage>>()?,
        overloaded: load.overloaded,
        is_stalled: load.is_stalled,
        panics: load.panics,
        has_inexact_limits: load.has_inexact_limits,
        expiring: load.expiring,
        concerns: load.concerns,
        old_processes: load.old_processes,
    })
}

fn generation_key(app: &str, generation: u64) -> Result<(AppName, GenerationId), MalformedMessage> {
    Ok((AppName::parse(app).map_err(|err| MalformedMessage(err.to_string()))?, GenerationId(generation)))
}

pub fn report_to_pb(report: &Report, envelope: Option<v1::Envelope>) -> v1::NodeReport {
    let (reported, changes_since, removed) = match &report.generations {
        GenerationReports::Unchanged => (None, 0, &[][..]),
        GenerationReports::Delta { sequence, changed, removed } => (Some(changed), *sequence, &removed[..]),
        GenerationReports::Full(generations) => (Some(generations), 0, &[][..]),
    };
    let generations =
        reported.into_iter().flatten().map(|((app, generation), report)| v1::GenerationReport {
            app: app.to_string(),
            generation: generation.0,
            readiness: readiness_to_pb(report.readiness).into(),
            percent: report.percent.into(),
            obstacle: obstacle_to_pb(report.obstacle.as_ref()).into(),
            detail: report.detail(),
            warnings: report.warnings.clone(),
            digest: report.digest.to_vec(),
            pins: report.in_use,
            targets: report.targets.iter().map(target_to_pb).collect(),
            taken_ports: report.taken_ports.iter().copied().map(u32::from).collect(),
            probes: report.probes.iter().map(probe_to_pb).collect(),
            failover: report.failover.iter().map(failover::to_pb).collect(),
            repairs: report.repairs,
            can_respond: Some(report.can_respond),
            is_rising: report.is_rising,
        });
    let removed = removed
        .iter()
        .map(|(app, generation)| v1::GenerationKey { app: app.to_string(), generation: generation.0 });
    v1::NodeReport {
        envelope,
        sequence: report.sequence,
        incarnation: report.incarnation,
        applied: report.applied,
        connections: report.connections,
        store_bytes: report.store_bytes,
        generations: generations.collect(),
        same_generations: reported.is_none(),
        changes_since,
        gone: removed.collect(),
        load: Some(load_to_pb(&report.load)),
        stopping: report.stopping,
        disk_trouble: report.disk.problem.clone(),
        takes_no_changes: report.disk.is_unwritable,
        should_not_lead: report.disk.is_degraded,
        rotation: Some(rotation_to_pb(&report.rotation)),
        extensions: report.extensions.iter().cloned().collect(),
        tallies: report.stats.iter().map(|(key, counters)| generation_stats_to_pb(key, counters)).collect(),
    }
}

pub fn report(report: v1::NodeReport) -> Result<Report, MalformedMessage> {
    let generations = report.generations.into_iter().map(|report| {
        let digest =
            report.digest.try_into().map_err(|_| MalformedMessage("digest is not 32 bytes".to_owned()))?;
        let targets = report.targets.into_iter().map(target).collect::<Result<_, _>>()?;
        let probes = report.probes.into_iter().map(probe).collect::<Result<_, _>>()?;
        let readiness = readiness(report.readiness)?;
        let key = generation_key(&report.app, report.generation)?;
        Ok((
            key,
            Arc::new(GenerationReport {
                readiness,
                percent: u8::try_from(report.percent).unwrap_or(u8::MAX),
                obstacle: obstacle(report.obstacle, report.detail),
                warnings: report.warnings,
                digest,
                in_use: report.pins,
                targets,
                can_respond: report.can_respond.unwrap_or_default(),
                is_rising: report.is_rising,
                taken_ports: report.taken_ports.into_iter().map(port).collect::<Result<_, _>>()?,
                failover: report.failover.into_iter().map(failover::from_pb).collect(),
                probes,
                repairs: report.repairs,
            }),
        ))
    });
    let generations = generations.collect::<Result<Generations, MalformedMessage>>()?;
    let generations = match (report.same_generations, report.changes_since) {
        (true, _) => GenerationReports::Unchanged,
        (false, 0) => GenerationReports::Full(generations),
        (false, sequence) => {
            let removed = report.gone.iter().map(|key| generation_key(&key.app, key.generation));
            let removed = removed.collect::<Result<_, MalformedMessage>>()?;
            GenerationReports::Delta { sequence, changed: generations, removed }
        }
    };
    let stats = report.tallies.into_iter().map(generation_stats).collect::<Result<_, _>>()?;
    Ok(Report {
        load: Arc::new(report.load.map(load).transpose()?.unwrap_or_default()),
        stats,
        sequence: report.sequence,
        incarnation: report.incarnation,
        applied: report.applied,
        connections: report.connections,
        store_bytes: report.store_bytes,
        stopping: report.stopping,
        disk: DiskStatus {
            problem: report.disk_trouble,
            is_unwritable: report.takes_no_changes,
            is_degraded: report.should_not_lead,
        },
        rotation: rotation(report.rotation.unwrap_or_default())?,
        extensions: Arc::new(report.extensions.into_iter().collect()),
        generations,
    })
}

fn rotation_to_pb(rotation: &Rotation) -> v1::Rotation {
    let Rotation { ref impaired, is_catching_up, may_be_up, is_rising, wants_to_stop, .. } = *rotation;
    let [incomplete_tcp_ports, incomplete_udp_ports] = ports_to_pb(&rotation.incomplete_ports);
    let down_pools = impaired
        .down_pools
        .iter()
        .flat_map(|(app, pools)| pools.iter().map(move |pool| format!("{app}/{pool}")));
    v1::Rotation {
        incomplete_tcp_ports,
        incomplete_udp_ports,
        down_apps: impaired.down.iter().map(AppName::to_string).collect(),
        outdated_apps: impaired.outdated.iter().map(AppName::to_string).collect(),
        down_pools: down_pools.collect(),
        is_catching_up,
        may_be_up,
        is_rising,
        wants_to_stop,
        checks: Some(v1::Checks {}),
    }
}

fn rotation(rotation: v1::Rotation) -> Result<Rotation, MalformedMessage> {
    let v1::Rotation { is_catching_up, may_be_up, is_rising, wants_to_stop, .. } = rotation;
    let (down, outdated) = (apps(&rotation.down_apps)?, apps(&rotation.outdated_apps)?);
    let mut impaired = ImpairedApps { down, outdated, ..ImpairedApps::default() };
    for (app, pool) in rotation.down_pools.iter().filter_map(|name| name.split_once('/')) {
        let app = AppName::parse(app).map_err(|err| MalformedMessage(err.to_string()))?;
        impaired.down_pools.entry(app).or_default().insert(pool.to_owned());
    }
    Ok(Rotation {
        incomplete_ports: Arc::new(ports(rotation.incomplete_tcp_ports, rotation.incomplete_udp_ports)?),
        impaired,
        is_catching_up,
        may_be_up,
        is_rising,
        wants_to_stop,
    })
}

pub fn advice_to_pb(advice: Advice) -> v1::Advice {
    let Advice { replaced, is_needed, is_draining, is_drained } = advice;
    let Replaced { ports, node } = replaced.unwrap_or_default();
    let [tcp_ports, udp_ports] = ports_to_pb(&ports);
    v1::Advice { tcp_ports, udp_ports, node, is_needed, is_draining, is_drained }
}

pub fn advice(advice: v1::Advice) -> Result<Advice, MalformedMessage> {
    let v1::Advice { tcp_ports, udp_ports, node, is_needed, is_draining, is_drained } = advice;
    let replaced = Some(Replaced { ports: ports(tcp_ports, udp_ports)?, node });
    Ok(Advice { replaced, is_needed, is_draining, is_drained })
}

/// Returns the numbers of the TCP ports, and those of the UDP ports.
fn ports_to_pb(ports: &BTreeSet<PortId>) -> [Vec<u32>; 2] {
    [false, true].map(|is_udp| {
        ports.iter().filter(|port| port.is_udp == is_udp).map(|port| port.number.into()).collect()
    })
}

fn ports(tcp: Vec<u32>, udp: Vec<u32>) -> Result<BTreeSet<PortId>, MalformedMessage> {
    let tcp = tcp.into_iter().map(|number| port(number).map(PortId::tcp));
    tcp.chain(udp.into_iter().map(|number| port(number).map(PortId::udp))).collect()
}

fn apps<T: FromIterator<AppName>>(names: &[String]) -> Result<T, MalformedMessage> {
    names.iter().map(|name| AppName::parse(name).map_err(|err| MalformedMessage(err.to_string()))).collect()
}

pub fn generation_stats_to_pb(
    key: &(AppName, GenerationId),
    counters: &GenerationStats,
) -> v1::GenerationTally {
    v1::GenerationTally {
        app: key.0.to_string(),
        generation: key.1.0,
        requests: counters.requests,
        errors: counters.errors,
        unreached: counters.unreached,
        resets: counters.resets,
        rejected: counters.rejected,
        latency: counters.latency.to_vec(),
        abandoned: counters.abandoned,
        unanswered: counters.unanswered,
        accepted: counters.accepted,
        cache_lookups: counters.cache_lookups,
        cache_hits: counters.cache_hits,
    }
}

pub fn generation_stats(
    counters: v1::GenerationTally,
) -> Result<((AppName, GenerationId), GenerationStats), MalformedMessage> {
    let key = generation_key(&counters.app, counters.generation)?;
    let latency = counters
        .latency
        .try_into()
        .map_err(|_| MalformedMessage("wrong number of latency buckets".to_owned()))?;
    let v1::GenerationTally {
        requests,
        errors,
        unreached,
        resets,
        abandoned,
        unanswered,
        accepted,
        rejected,
        cache_lookups,
        cache_hits,
        ..
    } = counters;
    Ok((
        key,
        GenerationStats {
            requests,
            errors,
            unreached,
            resets,
            abandoned,
            unanswered,
            accepted,
            rejected,
            latency,
            cache_lookups,
            cache_hits,
        },
    ))
}

pub fn readiness_to_pb(readiness: Readiness) -> v1::generation_report::Readiness {
    use v1::generation_report::Readiness as Pb;
    match readiness {
        Readiness::Preparing => Pb::Preparing,
        Readiness::Ready => Pb::Ready,
        Readiness::Serving => Pb::Serving,
        Readiness::Draining => Pb::Draining,
        Readiness::Removed => Pb::Removed,
        Readiness::Rejected => Pb::Rejected,
    }
}

pub fn readiness(readiness: i32) -> Result<Readiness, MalformedMessage> {
    use v1::generation_report::Readiness as Pb;
    match Pb::try_from(readiness) {
        Ok(Pb::Preparing) => Ok(Readiness::Preparing),
        Ok(Pb::Ready) => Ok(Readiness::Ready),
        Ok(Pb::Serving) => Ok(Readiness::Serving),
        Ok(Pb::Draining) => Ok(Readiness::Draining),
        Ok(Pb::Removed) => Ok(Readiness::Removed),
        Ok(Pb::Rejected) => Ok(Readiness::Rejected),
        Ok(Pb::Unspecified) | Err(_) => Err(MalformedMessage(format!("readiness {readiness} is unknown"))),
    }
}

fn obstacle_to_pb(obstacle: Option<&Obstacle>) -> v1::generation_report::Obstacle {
    use v1::generation_report::Obstacle as Pb;
    match obstacle {
        None => Pb::None,
        Some(Obstacle::Unchecked(_)) => Pb::Unchecked,
        Some(Obstacle::Blocked(_)) => Pb::Blocked,
    }
}

fn obstacle(kind: i32, detail: String) -> Option<Obstacle> {
    use v1::generation_report::Obstacle as Pb;
    match Pb::try_from(kind) {
        Ok(Pb::Unspecified) => obstacle(migration::obstacle_kind(&detail).into(), detail),
        Ok(Pb::None) => None,
        Ok(Pb::Unchecked) => Some(Obstacle::Unchecked(detail)),
        Ok(Pb::Blocked) | Err(_) => Some(Obstacle::Blocked(detail)),
    }
}

fn failure_to_pb(failure: Option<&TargetFailure>) -> v1::target_report::Failure {
    use v1::target_report::Failure as Pb;
    match failure {
        None => Pb::None,
        Some(TargetFailure::Refused) => Pb::Refused,
        Some(TargetFailure::WrongRole(_)) => Pb::WrongRole,
        Some(TargetFailure::Other(_)) => Pb::Other,
    }
}

fn failure(kind: i32, detail: String) -> Option<TargetFailure> {
    use v1::target_report::Failure as Pb;
    match Pb::try_from(kind) {
        Ok(Pb::Unspecified) => failure(migration::failure_kind(&detail).into(), detail),
        Ok(Pb::None) => None,
        Ok(Pb::Refused) => Some(TargetFailure::Refused),
        Ok(Pb::WrongRole) => Some(TargetFailure::WrongRole(detail)),
        Ok(Pb::Other) | Err(_) => Some(TargetFailure::Other(detail)),
    }
}

fn target_to_pb(target: &TargetReport) -> v1::TargetReport {
    use v1::target_report::Resolution as Pb;
    let resolution = match target.resolution {
        Resolution::Pending => Pb::Pending,
        Resolution::Resolved => Pb::Resolved,
        Resolution::Failed => Pb::Failed,
    };
    v1::TargetReport {
        target: target.target.clone(),
        pool: target.dependency.to_string(),
        resolution: resolution.into(),
        endpoints: target.endpoints,
        available: target.available,
        failure: failure_to_pb(target.failure.as_ref()).into(),
        detail: target.detail().to_owned(),
        addresses: target.addresses.clone(),
        ejected: target.ejected,
        failing: target.failing,
        terminating: target.terminating,
        failing_since_ms: target.failing_since_ms,
    }
}

fn target(target: v1::TargetReport) -> Result<TargetReport, MalformedMessage> {
    use v1::target_report::Resolution as Pb;
    let resolution = match Pb::try_from(target.resolution) {
        Ok(Pb::Pending) => Resolution::Pending,
        Ok(Pb::Resolved) => Resolution::Resolved,
        Ok(Pb::Failed) => Resolution::Failed,
        Ok(Pb::Unspecified) | Err(_) => {
            return Err(MalformedMessage(format!("resolution {} is unknown", target.resolution)));
        }
    };
    Ok(TargetReport {
        target: target.target,
        dependency: Dependency::from_name(&target.pool),
        resolution,
        endpoints: target.endpoints,
        available: target.available,
        ejected: target.ejected,
        failing: target.failing,
        terminating: target.terminating,
        failing_since_ms: target.failing_since_ms,
        failure: failure(target.failure, target.detail),
        addresses: target.addresses,
    })
}

pub fn probe_to_pb(probe: &ProbeReport) -> v1::ProbeStatus {
    v1::ProbeStatus {
        name: probe.name.clone(),
        kind: probe.kind.into(),
        state: probe.state.into(),
        detail: probe.error.clone().unwrap_or_default(),
    }
}

fn probe(probe: v1::ProbeStatus) -> Result<ProbeReport, MalformedMessage> {
    Ok(ProbeReport {
        kind: probe
            .kind()
            .ok_or_else(|| MalformedMessage(format!("probe kind `{}` is unknown", probe.kind)))?,
        state: probe
            .state()
            .ok_or_else(|| MalformedMessage(format!("probe state `{}` is unknown", probe.state)))?,
        name: probe.name,
        error: Some(probe.detail).filter(|detail| !detail.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_an_obstacle_decides_and_not_its_text() {
        for original in
            [None, Some(Obstacle::Unchecked("a".to_owned())), Some(Obstacle::Blocked("a".to_owned()))]
        {
            assert_eq!(obstacle(obstacle_to_pb(original.as_ref()).into(), "a".to_owned()), original);
        }
        let blocked = Some(Obstacle::Blocked("a".to_owned()));
        assert_eq!(obstacle(99, "a".to_owned()), blocked, "an unknown kind is not healthy");
        assert_eq!((obstacle(0, "a".to_owned()), obstacle(0, String::new())), (blocked, None));
    }

    #[test]
    fn a_failure_means_the_same_with_and_without_its_kind() {
        for (original, detail) in [
            (None, ""),
            (Some(TargetFailure::Refused), "connection refused"),
            (Some(TargetFailure::WrongRole("it is a replica".to_owned())), "it is a replica"),
            (Some(TargetFailure::Other("status 500".to_owned())), "status 500"),
        ] {
            for kind in [failure_to_pb(original.as_ref()).into(), 0] {
                assert_eq!(failure(kind, detail.to_owned()), original);
            }
        }
    }

    #[test]
    fn node_load_round_trips_through_protobuf() {
        let app_load = AppLoad { connections: 3, requests_per_second: 4 };
        let original = NodeLoad {
            quiet_for: Duration::from_millis(5),
            cpu_percent: 6,
            apps: [(AppName::parse("web").unwrap(), app_load)].into(),
            overloaded: true,
            is_stalled: true,
            panics: 7,
            old_processes: vec![v1::OldProcess { pid: 3, connections: 1, ..Default::default() }],
            concerns: vec!["a file is missing".to_owned()],
            has_inexact_limits: true,
            expiring: vec![v1::ExpiringCertificate {
                name: "shop".to_owned(),
                not_before_ms: 1,
                not_after_ms: 2,
            }],
        };
        assert_eq!(load(load_to_pb(&original)).unwrap(), original);
    }
}
