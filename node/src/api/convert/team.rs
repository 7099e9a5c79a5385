//! Converts teams, with their grants and quotas, to and from gRPC API messages. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::v1;
use flotilla_raft_store::{Fleet, Grant, Object, Quota};

pub(crate) fn grants(grants: &[v1::Grant]) -> Result<BTreeSet<Grant>, String> {
    grants.iter().map(|v1::Grant { kind, value }| Grant::parse(kind, value)).collect()
}

pub(crate) fn quotas(quotas: v1::Quotas) -> BTreeMap<Quota, u64> {
    let v1::Quotas { apps, hosts, secrets, connections, filter_memory, cache_memory } = quotas;
    let all = [
        (Quota::Apps, apps),
        (Quota::Hosts, hosts),
        (Quota::Secrets, secrets),
        (Quota::Connections, connections),
        (Quota::FilterMemory, filter_memory),
        (Quota::CacheMemory, cache_memory),
    ];
    all.into_iter().filter_map(|(quota, limit)| Some((quota, limit?))).collect()
}

pub(crate) fn team_to_pb(fleet: &Fleet, name: &str) -> Option<v1::Team> {
    let team = fleet.teams.get(name)?;
    let grant = |grant: &Grant| v1::Grant { kind: grant.kind().to_owned(), value: grant.value() };
    let mut message = v1::Team {
        name: name.to_owned(),
        grants: team.grants.iter().map(grant).collect(),
        quotas: Some(quotas_to_pb(|quota| team.quotas.get(&quota).copied())),
        usage: Some(quotas_to_pb(|quota| fleet.team_usage(name, quota))),
        members: fleet.team_members(name).map(str::to_owned).collect(),
        ..v1::Team::default()
    };
    for object in fleet.teams.objects_of(name) {
        match object {
            Object::App(app) => message.apps.push(app.to_string()),
            Object::Secret(secret) => message.secrets.push(secret.clone()),
            Object::Certificate(certificate) => message.certificates.push(certificate.clone()),
        }
    }
    Some(message)
}

fn quotas_to_pb(value: impl Fn(Quota) -> Option<u64>) -> v1::Quotas {
    v1::Quotas {
        apps: value(Quota::Apps),
        hosts: value(Quota::Hosts),
        secrets: value(Quota::Secrets),
        connections: value(Quota::Connections),
        filter_memory: value(Quota::FilterMemory),
        cache_memory: value(Quota::CacheMemory),
    }
}
