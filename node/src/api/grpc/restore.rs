//! Writes backups of the replicated state, and restores them.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_api::{
    backup::{self, Backup, BackupKey},
    v1,
};
use flotilla_raft_store::{App, CertificateChange, Change, Fleet, Reply, TrustChange, codec};
use flotilla_spec::Listen;
use futures_util::{Stream, StreamExt as _, future::try_join_all, stream};
use tonic::{Code, Request, Response, Status, Streaming};
use tracing::info;

use self::plan::{Clocks, Plan, RestoreIssue};
use super::{apply, caller_context::CallerContext, modules, targets};
use crate::{
    api::{context::ControlPlane, convert},
    bundles::{self, Bundles},
    certificates::domains::default_apps::SitesByTeam,
    error::{ApiError, status},
    host::clock,
    raft::replica::Replica,
    security::{
        Credentials,
        recovery::{self, Keyring},
    },
};

mod plan;
mod trial;

/// Maximum number of secrets and certificates that a backup restore proposes concurrently, so that they are batched
/// into shared Raft log entries.
const CONCURRENT_PUTS: usize = 64;
/// Maximum number of warnings in the reply to a backup restore, which must fit into one gRPC message. A final warning
/// counts the omitted ones.
const WARNINGS_MAX: usize = 1_000;

/// A complete request to restore the cluster state from a backup file, assembled from the uploaded chunks.
#[derive(Default)]
pub(super) struct Upload {
    file: Vec<u8>,
    options: Options,
    /// The serialized [`BackupKey`] that decrypts the secrets in the backup; empty if the restore runs without a
    /// recovery key.
    backup_key: Vec<u8>,
}

#[derive(Clone, Copy, Default)]
struct Options {
    dry_run: bool,
    trial: bool,
}

impl Upload {
    pub(super) async fn receive(request: Request<Streaming<v1::RestoreRequest>>) -> Result<Self, Status> {
        let mut upload = Self::default();
        upload.options.trial = backup::is_trial(request.metadata());
        let mut parts = request.into_inner();
        while let Some(part) = parts.next().await {
            let v1::RestoreRequest { dry_run, data, backup_key } = part?;
            upload.options.dry_run |= dry_run;
            if upload.backup_key.is_empty() {
                upload.backup_key = backup_key;
            }
            if (upload.file.len() + data.len()) as u64 > backup::BYTES_MAX {
                return Err(ApiError::InvalidBackup("exceeds the maximum size".to_owned()).into());
            }
            upload.file.extend(data);
        }
        Ok(upload)
    }

    pub(super) fn into_request(self) -> Request<impl Stream<Item = v1::RestoreRequest> + use<>> {
        let parts = backup::parts_with_key(&self.file, self.options.dry_run, self.backup_key);
        let mut request = Request::new(stream::iter(parts));
        if self.options.trial {
            backup::mark_trial(request.metadata_mut());
        }
        request
    }
}

/// The node that writes a backup.
pub(super) enum Source {
    /// Its state has every acknowledged write. A client that does not inspect the file gets a complete one, or an error.
    Leader { must_be_complete: bool },
    /// `recipient` stands in for a recovery key that the cluster lacks.
    Stale { recipient: Option<String> },
}

/// Encodes this node's applied cluster state as a backup file, with its bundles.
pub(super) async fn backup(
    replica: Arc<Replica>,
    bundles: Arc<Bundles>,
    source: Source,
) -> Result<impl Stream<Item = Result<v1::BackupPart, Status>> + use<>, Status> {
    // Without its store a node has only the part of the state that it serves, which is all that a single node has left.
    if let Some(reason) =
        replica.store_error.as_ref().filter(|_| replica.fleet().current_members().count() > 1)
    {
        let message = format!("this node has no complete state to back up ({reason}); use another node");
        return Err(Status::failed_precondition(message));
    }
    let fleet = replica.fleet();
    let node = fleet.node_name(replica.me());
    let (is_leader, must_be_complete, stand_in) = match source {
        Source::Leader { must_be_complete } => (true, must_be_complete, None),
        Source::Stale { recipient } => (false, false, recipient),
    };
    // An insecure cluster has no keys.
    let recipient = recovery::recipient(&fleet).ok().map(|stored| stored.map(str::to_owned).or(stand_in));
    if must_be_complete && recipient == Some(None) {
        let message = "the cluster has no recovery key, so a backup could not restore its secrets";
        let help = "run `flotilla cluster recovery-key create` once";
        return Err(status(Code::FailedPrecondition, message, "E0530", help));
    }
    let named = fleet.clone();
    let (named, live) =
        run_blocking(move || Ok((bundles::referenced(&named), bundles::live(&named)))).await?;
    let (mut included, mut list) = (Vec::new(), v1::BackupBundles::default());
    for id in named {
        if bundles.is_available(&replica, id).await {
            included.push(id);
            list.included.push(id.to_string());
        } else {
            list.lacks_current |= live.contains(&id);
            list.missing.push(id.to_string());
        }
    }
    if must_be_complete && list.lacks_current {
        let message = "no reachable node has an intact copy of a bundle that an app serves";
        let help = "`flotilla status` names the app: apply it again";
        return Err(status(Code::FailedPrecondition, message, "E0531", help));
    }
    let source = replica.clone();
    let included = included.into_iter().map(move |id| bundles.read_anywhere(source.clone(), id));
    let file = run_blocking(move || {
        let (mut head, body) = (head(&fleet, node, is_leader), codec::encode_fleet(&fleet));
        if let Some(recipient) = recipient.flatten() {
            head.encrypted_key = recovery::encrypt_data_key(&replica.credentials, &fleet, &recipient, &body)
                .map_err(|error| {
                    Status::internal(format!("failed to encrypt the data key to the recovery key: {error:#}"))
                })?;
            head.recovery_recipient = recipient;
        }
        let file = backup::write_with_bundles(&head, &list, &body);
        if file.len() as u64 > backup::BYTES_MAX {
            let (size, max) = (file.len() >> 20, backup::BYTES_MAX >> 20);
            let message =
                format!("the state takes {size} MiB, but a backup holds at most {max} MiB besides bundles");
            return Err(Status::failed_precondition(message));
        }
        Ok(file)
    })
    .await?;
    let parts = (0..file.len()).step_by(backup::PART_BYTES);
    let state = parts.map(move |begin| Ok(file[begin..file.len().min(begin + backup::PART_BYTES)].to_vec()));
    Ok(stream::iter(state)
        .chain(stream::iter(included).flatten())
        .map(|part| part.map(|data| v1::BackupPart { data })))
}

fn head(fleet: &Fleet, node: String, is_leader: bool) -> v1::BackupHead {
    let app = |app: &App| {
        let version = plan::version_of(fleet, app);
        v1::BackupApp {
            name: app.spec.name.to_string(),
            version: version.number,
            listen: version.spec.listen.iter().map(Listen::short).collect(),
            past: u32::try_from(version.history.len()).unwrap_or(u32::MAX),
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
        unled: !is_leader,
        apps: plan::live_apps(fleet).filter(|app| plan::is_restorable(fleet, app)).map(app).collect(),
        nodes: members.map(|member| member.name.clone()).collect(),
        balancers: fleet.balancers.keys().cloned().collect(),
        open: fleet.trust.as_ref().is_none_or(|trust| trust.is_open),
        ..v1::BackupHead::default()
    }
}

/// Restores a backup, on the leader. Changes made before an error are kept, and repeating the request resumes the
/// restore.
pub(super) async fn restore(
    caller: &CallerContext,
    upload: Upload,
) -> Result<Response<v1::RestoreReply>, Status> {
    let (credentials, fleet, Options { dry_run, trial }) =
        (caller.credentials.clone(), caller.fleet(), upload.options);
    let (head, saved, keyring) = run_blocking(move || open(&credentials, &fleet, &upload)).await?;
    let used_recovery_key = keyring.has_backup_key();
    if !dry_run {
        modules::restore(caller, &saved).await;
    }
    let control = caller.control.clone();
    let sites = control.default_apps.sites_in_backup(caller.replica(), &saved).await;
    let has_overrides = !dry_run && saved.apps.values().any(|app| !app.targets.is_empty());
    let _turn = if has_overrides { Some(targets::take_turn(&caller.control).await) } else { None };
    let mut plan = run_blocking(move || Ok(build_plan(&control, &saved, &keyring, &sites, dry_run))).await?;
    let has_changes = !plan.changes.is_empty();
    if !dry_run {
        let changes = plan.changes.len();
        info!(cluster = head.cluster_name, index = head.index, changes, "restoring a backup");
        execute(caller, &mut plan).await?;
    }
    // The last entry of an app is the result of the real change, with its generation.
    let apps: BTreeMap<_, _> = plan.apps.iter().map(|app| (&app.app, app)).collect();
    if plan.warnings.len() > WARNINGS_MAX {
        let item = format!("{} more differences", plan.warnings.drain(WARNINGS_MAX..).count());
        plan.warnings.push(RestoreIssue { item, reason: "`flotilla app ports` lists all ports".to_owned() });
    }
    let to_pb = |list: Vec<RestoreIssue>| {
        list.into_iter()
            .map(|RestoreIssue { item, reason }| v1::NotRestored { what: item, why: reason })
            .collect()
    };
    let fleet = caller.fleet();
    let mut response = Response::new(v1::RestoreReply {
        needs_recovery_key: plan.has_undecrypted && !used_recovery_key && !head.encrypted_key.is_empty(),
        used_recovery_key,
        has_changes,
        head: Some(head),
        cluster_id: fleet.cluster.id.to_string(),
        cluster_name: fleet.cluster.name.clone(),
        apps: apps.into_values().map(convert::app_changed_to_pb).collect(),
        balancers: plan.balancers,
        keys: plan.keys,
        users: plan.users,
        overrides: plan.overrides,
        missing: to_pb(plan.missing),
        warnings: to_pb(plan.warnings),
        kept: plan.kept.iter().map(ToString::to_string).collect(),
    });
    if trial {
        backup::mark_trial(response.metadata_mut());
    }
    Ok(response)
}

/// Decodes an uploaded backup file, and checks that the supplied decryption key matches it.
fn open(
    credentials: &Credentials,
    fleet: &Fleet,
    upload: &Upload,
) -> Result<(v1::BackupHead, Fleet, Keyring), Status> {
    fleet.check_finalized("a restore").map_err(ApiError::from)?;
    let Backup { head, body, .. } =
        backup::read(&upload.file).map_err(|error| ApiError::InvalidBackup(error.to_string()))?;
    let saved =
        codec::decode_fleet(&body).map_err(|error| ApiError::InvalidBackup(format!("was {error}")))?;
    let saved = saved.finalized().into_owned();
    let key = BackupKey::from_bytes(&upload.backup_key, &body);
    if key.is_none() && !upload.backup_key.is_empty() {
        return Err(ApiError::InvalidBackup("does not match its data key".to_owned()).into());
    }
    let keyring = Keyring::new(credentials, fleet, &saved, key.as_ref())?;
    if upload.options.trial {
        if plan::is_same_cluster(fleet, &saved) {
            return Err(ApiError::InvalidBackup(
                "is of this cluster, and a trial is for another one".to_owned(),
            )
            .into());
        }
        return Ok((head, trial::without_outside_effects(saved), keyring));
    }
    Ok((head, saved, keyring))
}

fn build_plan(
    control: &ControlPlane,
    saved: &Fleet,
    keyring: &Keyring,
    sites: &SitesByTeam,
    dry_run: bool,
) -> Plan {
    let replica = &control.replica;
    let mut fleet = Fleet::clone(&replica.fleet());
    if dry_run {
        for (digest, module) in
            saved.referenced_modules().iter().filter_map(|of| saved.modules.get_key_value(of))
        {
            // If a module does not fit, the apps that use it are reported as not restored.
            drop(fleet.expect_module(*digest, module.size));
        }
    }
    let restored = saved.apps.values().filter(|app| !app.deleted).map(|app| &**saved.current_spec(app));
    let placer = apply::placer(control, &fleet, restored);
    let place = |spec: &_, preferred| {
        apply::place(&placer, spec, preferred).map_err(|status| status.message().to_owned())
    };
    let observed = control.reports.observed_if_leader();
    plan::plan(
        &fleet,
        observed.as_ref(),
        saved,
        keyring,
        sites,
        Clocks { fleet: replica.now(), wall: clock::now() },
        place,
    )
}

/// Proposes the planned changes of a backup restore to Raft in order, and records their results in the restore plan.
async fn execute(caller: &CallerContext, plan: &mut Plan) -> Result<(), Status> {
    let is_put = |change: &Change| {
        matches!(
            change.inner(),
            Change::Trust(TrustChange::PutSecret { .. })
                | Change::Certificate(CertificateChange::PutAll { .. })
        )
    };
    let changes = std::mem::take(&mut plan.changes);
    // A put from outside a team may repeat that of the team, and must follow it.
    let is_in_team = |change: &Change| matches!(change, Change::InTeam { .. });
    let independent =
        changes.chunk_by(|one, next| is_put(one) && is_put(next) && is_in_team(one) == is_in_team(next));
    for group in independent.flat_map(|group| group.chunks(CONCURRENT_PUTS)) {
        let proposals = group.iter().map(|change| caller.propose(None, change.clone()));
        for (change, result) in group.iter().zip(try_join_all(proposals).await?) {
            match result {
                Ok(Reply::Apps { apps }) => {
                    if matches!(change.inner(), Change::RestoreApps { .. }) {
                        plan.apps.extend(apps);
                    }
                }
                Ok(Reply::Done | Reply::Member { .. }) => {}
                // The rollout has ended before it could be sped up.
                Err(_) if matches!(change, Change::Steer { .. }) => {}
                // Another client has changed the fleet since the plan was made.
                Err(rejection) => {
                    plan.missing.push(RestoreIssue {
                        item: "part of the backup".to_owned(),
                        reason: rejection.to_string(),
                    });
                }
            }
        }
    }
    Ok(())
}

/// Runs backup or restore work on tokio's blocking pool: processing 10,000 apps is slow and must not delay heartbeats.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}
