//! Backups of what the cluster has agreed on, and the way back from one.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_api::{
    backup::{self, Backup},
    v1,
};
use flotilla_raft_store::{App, Fleet, Reply, codec};
use flotilla_spec::Listen;
use tonic::Status;
use tracing::info;

use self::plan::{Missing, Plan};
use super::{apply::Placing, error::Refusal, modules};
use crate::{clock, convert, replica::Replica, trust};

mod plan;

/// The applied state as a file. `is_led`: this is the leader's, so nothing that was acknowledged is missing.
pub(super) async fn backup(replica: Arc<Replica>, is_led: bool) -> Result<Vec<u8>, Status> {
    let fleet = replica.fleet();
    let node = fleet.node_name(replica.me());
    // Ten thousand apps take a while, and heartbeats must not wait for them.
    let written = tokio::task::spawn_blocking(move || {
        backup::write(&head(&fleet, node, is_led), &codec::encode_fleet(&fleet))
    });
    written.await.map_err(|err| Status::internal(err.to_string()))
}

fn head(fleet: &Fleet, node: String, is_led: bool) -> v1::BackupHead {
    let app = |app: &App| {
        let version = plan::version_of(fleet, app);
        v1::BackupApp {
            name: app.spec.name.to_string(),
            version: version.number,
            listen: version.spec.listen.iter().map(Listen::short).collect(),
            past: u32::try_from(version.past.len()).unwrap_or(u32::MAX),
        }
    };
    let members = fleet.members.keys().filter_map(|node| fleet.member(*node).ok());
    v1::BackupHead {
        cluster_id: fleet.cluster.id.to_string(),
        cluster_name: fleet.cluster.name.clone(),
        index: fleet.index,
        time_ms: clock::now().0,
        node,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        unled: !is_led,
        apps: plan::living(fleet).map(app).collect(),
        nodes: members.map(|member| member.name.clone()).collect(),
        balancers: fleet.balancers.keys().cloned().collect(),
    }
}

/// On the leader. Whatever was brought back before an error stays: asking again goes on from there.
pub(super) async fn restore(
    replica: Arc<Replica>,
    file: Vec<u8>,
    dry_run: bool,
) -> Result<v1::RestoreReply, Status> {
    let reading = tokio::task::spawn_blocking(move || read(&file));
    let (head, saved) = reading.await.map_err(|err| Status::internal(err.to_string()))??;
    if !dry_run {
        modules::bring_back(&replica, &saved).await;
    }
    let looking = replica.clone();
    let planned = tokio::task::spawn_blocking(move || planned(&looking, &saved, dry_run));
    let plan = planned.await.map_err(|err| Status::internal(err.to_string()))?;
    let fleet = replica.fleet();
    let Plan { changes, apps, balancers, keys, mut missing, kept } = plan;
    let mut apps: BTreeMap<_, _> = apps.into_iter().map(|app| (app.app.clone(), app)).collect();
    if !dry_run {
        info!(cluster = head.cluster_name, index = head.index, changes = changes.len(), "restore a backup");
        for change in changes {
            match replica.propose(None, change).await? {
                // By now it has its generation.
                Ok(Reply::Apps { apps: changed }) => {
                    apps.extend(changed.into_iter().map(|app| (app.app.clone(), app)));
                }
                Ok(Reply::Done | Reply::Member { .. }) => {}
                // Somebody else has changed the fleet in this moment.
                Err(rejection) => {
                    missing.push(Missing { what: "a part of it".to_owned(), why: rejection.to_string() });
                }
            }
        }
    }
    Ok(v1::RestoreReply {
        head: Some(head),
        cluster_id: fleet.cluster.id.to_string(),
        cluster_name: fleet.cluster.name.clone(),
        apps: apps.values().map(convert::app_changed_to_pb).collect(),
        balancers,
        keys,
        missing: missing.into_iter().map(|Missing { what, why }| v1::NotRestored { what, why }).collect(),
        kept: kept.iter().map(ToString::to_string).collect(),
        without_past: !plan::can_read_the_past(&fleet),
    })
}

fn read(file: &[u8]) -> Result<(v1::BackupHead, Fleet), Status> {
    let Backup { head, body, .. } = backup::read(file).map_err(|why| Refusal::Backup(why.to_string()))?;
    let saved = codec::decode_fleet(&body).map_err(|why| Refusal::Backup(format!("was {why}")))?;
    Ok((head, saved))
}

fn planned(replica: &Replica, saved: &Fleet, dry_run: bool) -> Plan {
    let mut fleet = Fleet::clone(&replica.fleet());
    if dry_run {
        for (digest, module) in saved.named_modules().iter().filter_map(|of| saved.modules.get_key_value(of))
        {
            // An app whose module has no room is missed with that reason.
            drop(fleet.expect_module(*digest, module.size));
        }
    }
    let mut placing = Placing::new(replica, &fleet);
    let place = |spec: &_| placing.place(spec).map_err(|status| status.message().to_owned());
    plan::plan(&fleet, saved, replica.now(), place, |sealed| trust::unseal(&fleet, sealed).is_ok())
}
