//! The `Cluster` gRPC service: cluster creation, joining, backup and recovery, users, tokens, secrets and the audit log.

use std::{pin::Pin, sync::Arc, time::Duration};

use flotilla_api::v1::{self, cluster_client::ClusterClient, cluster_server::Cluster, secure_request::Step};
use flotilla_node_core::migration;
use flotilla_raft_store::{
    ApplyResult, Change, Command, Fleet, GrantKind, Identity, Object, Reply, RequestId, Role, TrustChange,
};
use futures_util::Stream;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::{
    alarms,
    caller_context::CallerContext,
    forward::{self, Leader, on_leader},
    recover, restore, spawn_blocking,
};
use crate::{
    api::{auth, context::NodeContext, convert, secrets},
    cluster::{
        self, admission,
        bootstrap::{self, BootstrapTicket, InitOutcome},
        enable_mtls,
        handle::MembershipRequest,
        rejoin::has_live_cluster,
        users,
    },
    error::{ApiError, rejected},
    host::clock,
    raft::peer::{MESSAGE_BYTES_MAX, channel::PeerChannel},
    security::{self, BootstrapAdmin, BootstrapResult, Principal},
};

/// Default period after `cluster init` in which the nodes listed in the first node's configuration may join the
/// cluster. It is long enough for an operator to start them manually.
const JOIN_WINDOW: Duration = Duration::from_secs(600);
/// Maximum lifetime of an invitation that lets nodes on the listed hosts join the cluster.
const HOST_INVITATION_TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long the response to a cluster join or a user certificate request waits for this node to apply the Raft log
/// entry, so that the node can serve the client's next command. The call succeeds even if this times out.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

impl Service {
    /// Returns this node's identity if another member of its cluster has one of `addresses`. Fails if that is unknown:
    /// the node has not caught up, and none of them confirms it.
    async fn identity_in_cluster_of(&self, addresses: &[String]) -> Result<Option<Identity>, ApiError> {
        let Ok(replica) = self.shared.replica() else { return Ok(None) };
        let identity = replica.identity.clone();
        if forward::is_joining(&replica) {
            let is_confirmed =
                has_live_cluster(&self.shared.membership.connector, &identity, addresses).await;
            return if is_confirmed { Ok(Some(identity)) } else { Err(ApiError::Starting) };
        }
        let fleet = replica.fleet();
        let is_same_cluster = fleet.current_members().any(|(id, _)| id == identity.node)
            && fleet
                .current_members()
                .any(|(id, member)| id != identity.node && addresses.contains(&member.cluster_address));
        // Without a leader, those addresses may belong to a new cluster by now.
        let is_confirmed = is_same_cluster
            && (replica.leader().is_some()
                || has_live_cluster(&self.shared.membership.connector, &identity, addresses).await);
        Ok(is_confirmed.then_some(identity))
    }
}

#[tonic::async_trait]
impl Cluster for Service {
    async fn init(&self, request: Request<v1::InitRequest>) -> Result<Response<v1::InitReply>, Status> {
        let v1::InitRequest { name, open, public_key, join_window_ms } = request.into_inner();
        let name = if name.is_empty() { self.shared.config.region.clone() } else { name };
        let key = (!public_key.is_empty()).then_some(public_key);
        if key.as_ref().is_some_and(|key| !security::is_public_key(key)) {
            return Err(Status::invalid_argument("the public key is not a P-256 key"));
        }
        let admin = (!open).then(|| BootstrapAdmin {
            key,
            join_window: join_window_ms.map_or(JOIN_WINDOW, Duration::from_millis),
        });
        let (identity, credentials, unreachable, joined) =
            match bootstrap::init(&self.shared.membership, name, admin).await? {
                InitOutcome::Created { identity, credentials, unreachable } => {
                    (identity, credentials, unreachable, false)
                }
                InitOutcome::Joined(identity) => (identity, BootstrapResult::default(), Vec::new(), true),
            };
        Ok(Response::new(v1::InitReply {
            authority: credentials.ca_certificate,
            certificate: credentials.certificate,
            invited: credentials.invited,
            cluster_id: identity.cluster.0,
            node: identity.node.0,
            cluster_address: self.shared.config.cluster_advertise.clone(),
            joined,
            silent: unreachable,
            cluster_name: identity.cluster_name,
        }))
    }

    async fn draw(&self, request: Request<v1::DrawRequest>) -> Result<Response<v1::DrawReply>, Status> {
        let v1::DrawRequest { lot, name } = request.into_inner();
        let lot = lot.filter(|lot| !lot.address.is_empty());
        let v1::Lot { number, address } =
            crate::error::required(lot, "lot.address").map_err(ApiError::from)?;
        let response = self.shared.membership.bootstrap.handle_ticket(BootstrapTicket { number, address });
        let replica = self.shared.membership.replica.borrow();
        let is_namesake = replica.as_ref().map(|replica| replica.identity.cluster_name == name);
        let lots = response
            .tickets
            .into_iter()
            .map(|BootstrapTicket { number, address }| v1::Lot { number, address });
        // A node that is rejoining its cluster counts as decided: it will be a member again shortly.
        let decided = response.decided || self.shared.was_member();
        Ok(Response::new(v1::DrawReply { is_namesake, decided, lots: lots.collect() }))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        let addresses = request.into_inner().addresses;
        let join = |reply| MembershipRequest::Join { addresses: addresses.clone(), reply };
        let identity = match self.shared.membership.request(join).await {
            // A node with `join` addresses in its configuration joins by itself as soon as the CLI has invited it.
            Err(error @ ApiError::AlreadyInCluster { .. }) => {
                self.identity_in_cluster_of(&addresses).await?.ok_or(error)?
            }
            result => result?,
        };
        if let Ok(replica) = self.shared.replica() {
            let mut fleet = replica.fleet.clone();
            let has_joined = fleet.wait_for(|fleet| fleet.members.contains_key(&identity.node));
            drop(tokio::time::timeout(CATCH_UP_TIMEOUT, has_joined).await);
        }
        Ok(Response::new(v1::JoinReply {
            cluster_id: identity.cluster.0,
            cluster_name: identity.cluster_name,
            node: identity.node.0,
        }))
    }

    async fn admit(&self, request: Request<v1::AdmitRequest>) -> Result<Response<v1::AdmitReply>, Status> {
        auth::check_rate_limit(&self.shared, &request, &request.get_ref().secret)?;
        let (caller, request) = on_leader!(self, request, ClusterClient::new, admit);
        let v1::AdmitRequest { member, request, key, secret, rejoining } = request;
        let member = cluster::convert::member(member).map_err(ApiError::from)?;
        migration::check_version(&format!("node {}", member.name), &member.binary_version)?;
        let admission = admission::prepare_admission(
            &caller,
            (member, rejoining),
            (key, &secret),
            caller.principal.as_ref(),
        )
        .await?;
        match caller.propose(request_id(request), admission.change.clone()).await? {
            // This is the cached reply to an earlier attempt. On `ABORTED` the node retries with a new request id.
            Ok(Reply::Member { node }) if caller.has_left(node) => {
                Err(Status::aborted(format!("the id {node} from an earlier attempt has been removed since")))
            }
            Ok(Reply::Member { node }) => Ok(Response::new(admission.reply(&caller, node)?)),
            Ok(Reply::Done | Reply::Apps { .. }) => Err(Status::internal("a member was added without an id")),
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn invite(&self, request: Request<v1::InviteRequest>) -> Result<Response<v1::InviteReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, invite);
        if caller.fleet().trust.is_some() {
            let ttl = Duration::from_millis(request.ttl_ms).min(HOST_INVITATION_TTL_MAX);
            admission::invite_hosts(&caller, caller.principal.as_ref(), request.hosts, ttl).await?;
        }
        Ok(Response::new(v1::InviteReply {}))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<v1::BackupPart, Status>> + Send>>;

    /// Creates a cluster backup on the leader, which has the latest state. Without a leader, this node backs up its own
    /// applied state and marks the file accordingly.
    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let (replica, request) = (self.shared.replica()?, flotilla_api::migration::incoming(request));
        let leader = forward::leader(&replica, &request);
        // One late heartbeat must not fail a nightly backup.
        let is_leader = matches!(leader, Ok(Leader::Me))
            && (replica.confirm_leadership().await || replica.confirm_leadership().await);
        let principal = request.extensions().get::<Principal>().cloned();
        let allows_stale = request.get_ref().allow_stale;
        let stale_recipient = Some(request.get_ref().stale_recipient.clone()).filter(|it| !it.is_empty());
        if let Ok(Leader::Other(channel)) = leader {
            let response = forward::until_leader_changes(
                &replica,
                ClusterClient::new(channel).backup(flotilla_api::migration::outgoing(forward::mark(request))),
            )
            .await;
            match response {
                Ok(file) => return Ok(Response::new(Box::pin(file.into_inner()))),
                Err(refusal) if refusal.code() == tonic::Code::FailedPrecondition && !allows_stale => {
                    return Err(refusal);
                }
                Err(_) => {}
            }
        }
        if !is_leader && !allows_stale {
            return Err(ApiError::NoLeader.into());
        }
        forward::check_joined(&replica)?;
        let source = match is_leader {
            true => restore::Source::Leader { must_be_complete: !allows_stale },
            false => restore::Source::Stale { recipient: stale_recipient },
        };
        let file = restore::backup(replica, self.shared.bundles.clone(), source).await?;
        self.shared.audit(principal.as_ref(), "back up the cluster".to_owned());
        Ok(Response::new(Box::pin(file)))
    }

    async fn restore(
        &self,
        request: Request<Streaming<v1::RestoreRequest>>,
    ) -> Result<Response<v1::RestoreReply>, Status> {
        let replica = self.shared.replica()?;
        let leader = forward::leader(&replica, &request)?;
        let caller = CallerContext::new(self.shared.control_plane()?, &request);
        let upload = restore::Upload::receive(request).await?;
        if let Leader::Other(channel) = leader {
            let mut parts = upload.into_request();
            caller.principal.map(|principal| parts.extensions_mut().insert(principal));
            return forward::until_leader_changes(
                &replica,
                ClusterClient::new(channel)
                    .max_decoding_message_size(super::APPLY_BYTES_MAX)
                    .restore(forward::mark(parts)),
            )
            .await;
        }
        restore::restore(&caller, upload).await
    }

    async fn set_recovery_key(
        &self,
        request: Request<v1::SetRecoveryKeyRequest>,
    ) -> Result<Response<v1::SetRecoveryKeyReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, set_recovery_key);
        let change = security::recovery::set_recipient(&caller.fleet(), &request.recipient)?;
        check_applied(caller.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::SetRecoveryKeyReply {}))
    }

    async fn show_recovery_key(
        &self,
        request: Request<v1::ShowRecoveryKeyRequest>,
    ) -> Result<Response<v1::ShowRecoveryKeyReply>, Status> {
        let (caller, _) = on_leader!(self, request, ClusterClient::new, show_recovery_key);
        let recipient = security::recovery::recipient(&caller.fleet())?.unwrap_or_default().to_owned();
        Ok(Response::new(v1::ShowRecoveryKeyReply { recipient }))
    }

    /// Performs disaster recovery of the cluster from this node's own state. The call is never forwarded to another
    /// node.
    async fn recover(
        &self,
        request: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverReply>, Status> {
        let preview = recover::preflight(&self.shared.replica()?, &self.shared.config).await?;
        if request.into_inner().dry_run {
            return Ok(Response::new(preview));
        }
        let identity = self.shared.membership.request(|reply| MembershipRequest::Recover { reply }).await?;
        Ok(Response::new(v1::RecoverReply { cluster_id: identity.cluster.0, ..preview }))
    }

    /// Makes this node rejoin the cluster. The call is never forwarded to the leader.
    async fn rejoin(&self, request: Request<v1::RejoinRequest>) -> Result<Response<v1::RejoinReply>, Status> {
        alarms::rejoin(&self.shared, request.into_inner()).await.map(Response::new)
    }

    /// Lists the cluster state changes that a node lost when it archived its Raft store and rejoined the cluster: those
    /// that exist only in the archived store. The call is forwarded to the node that holds the archive.
    async fn list_lost_changes(
        &self,
        request: Request<v1::ListLostChangesRequest>,
    ) -> Result<Response<v1::ListLostChangesReply>, Status> {
        let replica = self.shared.replica()?;
        let v1::ListLostChangesRequest { node: name, store } = request.get_ref();
        if *name == self.shared.config.name || forward::is_forwarded(&request) {
            return alarms::lost_changes(&self.shared, &replica, store).await.map(Response::new);
        }
        let node = replica.fleet().member_named(name).ok_or_else(|| ApiError::NoSuchNode(name.clone()))?;
        let channel = replica
            .peers
            .channel(node, PeerChannel::Forwarded)
            .map_err(|err| Status::unavailable(err.to_string()))?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        client.list_lost_changes(forward::mark(request)).await
    }

    async fn clear_alarms(
        &self,
        request: Request<v1::ClearAlarmsRequest>,
    ) -> Result<Response<v1::ClearAlarmsReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, clear_alarms);
        check_applied(
            caller.propose(request_id(request.request), Change::ClearAlarms { ids: request.ids }).await?,
        )?;
        Ok(Response::new(v1::ClearAlarmsReply {}))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, create_token);
        let limits = (request.uses.max(1), Duration::from_millis(request.ttl_ms));
        let issued = users::issue_token(&caller, None, limits, caller.principal.as_ref())?;
        let command = format!("create join token {}", issued.id);
        check_applied(caller.named(command).propose(None, issued.change).await?)?;
        Ok(Response::new(v1::CreateTokenReply { token: issued.token, ttl_ms: issued.ttl_ms }))
    }

    async fn list_tokens(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensReply>, Status> {
        let (caller, _) = on_leader!(self, request, ClusterClient::new, list_tokens);
        Ok(Response::new(v1::ListTokensReply { invitations: users::list_tokens(&caller)? }))
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenReply>, Status> {
        // A leader of the previous release would report success without ending the token's certificates.
        let fleet = self.shared.replica()?.fleet();
        let change = users::revoke_token(&fleet, request.get_ref().id.clone())?;
        fleet.admit(&Command { request: None, time: clock::now(), change }).map_err(ApiError::from)?;
        let (caller, request) = on_leader!(self, request, ClusterClient::new, revoke_token);
        let change = users::revoke_token(&caller.fleet(), request.id)?;
        check_applied(caller.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RevokeTokenReply {}))
    }

    async fn put_user(
        &self,
        request: Request<v1::PutUserRequest>,
    ) -> Result<Response<v1::PutUserReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, put_user);
        let _claims = caller.lock_claims().await;
        let (mut user, fleet) = (request.user.unwrap_or_default(), caller.fleet());
        // This command also issues new tokens for existing users, so what it omits must not widen their access.
        if let Some(existing) = fleet.trust.as_ref().and_then(|trust| trust.users.get(&user.name)) {
            let role = users::parse_role(&user.role);
            if user.team.is_empty() && !request.leave_team && role != Some(Role::Admin) {
                user.team = existing.team.clone().unwrap_or_default();
            }
            if user.apps.is_empty() && !request.all_apps && role == Some(Role::Deployer) {
                user.apps.clone_from(&existing.apps);
            }
        }
        if let Some(trust) = &fleet.trust {
            users::check_put_user(trust, &user, caller.now())?;
        }
        let team = user.team.clone();
        let (name, change) = users::put_user(user)?;
        let limits = (request.uses.max(1), Duration::from_millis(request.ttl_ms));
        let issued = users::issue_token(&caller, Some(&name), limits, caller.principal.as_ref())?;
        check_applied(caller.propose(request_id(request.request), change).await?)?;
        // Proposed without the request id, so that a retried request also gets a valid token.
        let command = format!("create token {} for user {name}", issued.id);
        check_applied(caller.named(command).propose(None, issued.change).await?)?;
        let cluster_name = caller.fleet().cluster.name.clone();
        Ok(Response::new(v1::PutUserReply { token: issued.token, cluster_name, ttl_ms: issued.ttl_ms, team }))
    }

    async fn list_users(
        &self,
        request: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersReply>, Status> {
        let (caller, _) = on_leader!(self, request, ClusterClient::new, list_users);
        Ok(Response::new(v1::ListUsersReply { users: users::list_users(&caller)? }))
    }

    async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIReply>, Status> {
        let principal = request.extensions().get::<Principal>();
        let caller = principal.map_or(&security::Caller::Anyone, |principal| &principal.caller);
        Ok(Response::new(users::describe_caller(&*self.shared.replica()?, caller)))
    }

    async fn remove_user(
        &self,
        request: Request<v1::RemoveUserRequest>,
    ) -> Result<Response<v1::RemoveUserReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, remove_user);
        let change = Change::Trust(TrustChange::RemoveUser { name: request.name });
        check_applied(caller.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RemoveUserReply {}))
    }

    type WatchAuditStream = Pin<Box<dyn Stream<Item = Result<v1::AuditReply, Status>> + Send>>;

    /// Streams audit log entries from this node's applied state.
    async fn watch_audit(
        &self,
        request: Request<v1::WatchAuditRequest>,
    ) -> Result<Response<Self::WatchAuditStream>, Status> {
        let replica = self.shared.replica()?;
        let stream =
            AuditStream { fleet: replica.fleet.clone(), request: request.into_inner(), is_first: true };
        let stream = futures_util::stream::unfold(Some(stream), AuditStream::next);
        Ok(Response::new(Box::pin(forward::relay(replica, stream))))
    }

    async fn put_secret(
        &self,
        request: Request<v1::PutSecretRequest>,
    ) -> Result<Response<v1::PutSecretReply>, Status> {
        let (caller, mut request) = on_leader!(self, request, ClusterClient::new, put_secret);
        let id = request_id(request.request.take());
        let (context, name) = (caller.clone(), request.name.clone());
        request.name = security::teams::split_owner(&name).1.to_owned();
        let _claims = caller.lock_claims().await;
        let check = move || {
            context
                .authorize(&format!("put secret {name}"), |scope, fleet| scope.check_put_secret(fleet, &name))
        };
        let (authorized, secret) = (spawn_blocking(check).await?, Object::Secret(request.name.clone()));
        let name = request.name.clone();
        let (change, warnings) =
            secrets::put_secret(caller.credentials.clone(), authorized.fleet.clone(), request).await?;
        if authorized.fleet.teams.team_of(&secret).is_none() {
            caller.revoke_early_grants(GrantKind::Secret, &name).await?;
        }
        check_applied(caller.propose(id, authorized.bind(change)).await?)?;
        let team = caller.fleet().teams.team_of(&secret).unwrap_or_default().to_owned();
        Ok(Response::new(v1::PutSecretReply { team, warnings }))
    }

    async fn list_secrets(
        &self,
        request: Request<v1::ListSecretsRequest>,
    ) -> Result<Response<v1::ListSecretsReply>, Status> {
        let (caller, _) = on_leader!(self, request, ClusterClient::new, list_secrets);
        let (mut names, fleet, visibility) =
            (secrets::list_secrets(&caller)?, caller.fleet(), caller.visibility());
        names.retain(|name| visibility.shows_object(&fleet, &Object::Secret(name.clone())));
        Ok(Response::new(v1::ListSecretsReply { names }))
    }

    async fn remove_secret(
        &self,
        request: Request<v1::RemoveSecretRequest>,
    ) -> Result<Response<v1::RemoveSecretReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, remove_secret);
        let secret = Object::Secret(request.name.clone());
        let authorized = caller
            .authorize(&format!("remove {secret}"), |scope, fleet| scope.check_owned(fleet, &secret))?;
        let change = authorized.bind(secrets::remove_secret(&caller, request.name.clone())?);
        if secrets::list_secrets(&caller)?.contains(&request.name) {
            caller.revoke_grants(GrantKind::Secret, &request.name).await?;
        }
        check_applied(caller.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RemoveSecretReply {}))
    }

    async fn rotate(&self, request: Request<v1::RotateRequest>) -> Result<Response<v1::RotateReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, rotate);
        let change = enable_mtls::rotate(&caller, request.finish)?;
        let is_rotating = caller.fleet().trust.as_ref().is_some_and(|trust| trust.authorities.len() > 1);
        check_applied(caller.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RotateReply { unchanged: request.finish && !is_rotating }))
    }

    async fn secure(&self, request: Request<v1::SecureRequest>) -> Result<Response<v1::SecureReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, secure);
        self.secure_step(&caller, &request).await.map(Response::new)
    }

    async fn enrol(&self, request: Request<v1::EnrolRequest>) -> Result<Response<v1::EnrolReply>, Status> {
        auth::check_rate_limit(&self.shared, &request, &request.get_ref().secret)?;
        let key = security::key_digest(&request.get_ref().public_key);
        let reply = self.enrol_on_leader(request).await?;
        // The user's next call comes to this node, which may not have applied the leader's entry yet.
        let mut fleet = self.shared.replica()?.fleet.clone();
        let has_key =
            |fleet: &Arc<Fleet>| fleet.trust.as_ref().is_some_and(|trust| trust.user_of(&key).is_some());
        drop(tokio::time::timeout(CATCH_UP_TIMEOUT, fleet.wait_for(has_key)).await);
        Ok(reply)
    }
}

impl Service {
    async fn enrol_on_leader(
        &self,
        request: Request<v1::EnrolRequest>,
    ) -> Result<Response<v1::EnrolReply>, Status> {
        let (caller, request) = on_leader!(self, request, ClusterClient::new, enrol);
        let enrolment = users::enrol(&caller, &request, caller.principal.as_ref())?;
        if let Some((change, description)) = enrolment.change.clone() {
            check_applied(caller.named(description).propose(None, change).await?)?;
        }
        Ok(Response::new(enrolment.reply(&caller)?))
    }

    async fn secure_step(
        &self,
        caller: &CallerContext,
        request: &v1::SecureRequest,
    ) -> Result<v1::SecureReply, Status> {
        let mut reply = v1::SecureReply::default();
        match request.step() {
            Step::Begin => {
                let key = (!request.public_key.is_empty()).then_some(request.public_key.as_slice());
                let (change, founded) = enable_mtls::begin_mtls(caller, &self.shared.config, key).await?;
                check_applied(caller.replica().propose(None, change).await?)?;
                (reply.authority, reply.certificate) = (founded.ca_certificate, founded.certificate);
            }
            Step::Close => {
                let is_open = || caller.fleet().trust.as_ref().is_some_and(|trust| trust.is_open);
                reply.waiting = enable_mtls::unreachable_over_tls(caller).await?;
                if reply.waiting.is_empty() && is_open() {
                    check_applied(
                        caller.replica().propose(None, Change::Trust(TrustChange::Certified)).await?,
                    )?;
                    reply.waiting = enable_mtls::lagging_members(caller).await;
                }
                if reply.waiting.is_empty() && is_open() {
                    check_applied(caller.propose(None, Change::Trust(TrustChange::Close)).await?)?;
                }
            }
            Step::Reopen => {
                check_applied(caller.replica().propose(None, enable_mtls::cancel_mtls(caller)?).await?)?
            }
            Step::Unspecified => return Err(Status::invalid_argument("no step specified")),
        }
        let fleet = caller.fleet();
        reply.cluster_id = fleet.cluster.id.0.clone();
        reply.cluster_name = fleet.cluster.name.clone();
        reply.addresses = fleet.members.values().map(|member| member.cluster_address.clone()).collect();
        Ok(reply)
    }
}

/// A stream of past audit entries and, if the request sets `follow`, of new ones.
struct AuditStream {
    fleet: watch::Receiver<Arc<Fleet>>,
    request: v1::WatchAuditRequest,
    is_first: bool,
}

impl AuditStream {
    async fn next(this: Option<Self>) -> Option<(Result<v1::AuditReply, Status>, Option<Self>)> {
        let mut this = this?;
        loop {
            let fleet = this.fleet.borrow_and_update().clone();
            let reply = convert::audit_to_pb(&fleet, this.request.after);
            this.request.after = this.request.after.max(fleet.index);
            if std::mem::take(&mut this.is_first) || !reply.entries.is_empty() {
                let follow = this.request.follow;
                return Some((Ok(reply), follow.then_some(this)));
            }
            // The channel is closed when the node shuts down.
            this.fleet.changed().await.ok()?;
        }
    }
}

/// Converts the protobuf request id that is used to deduplicate retried requests. Returns `None` if it has no client
/// name.
pub(super) fn request_id(id: Option<v1::RequestId>) -> Option<RequestId> {
    id.filter(|id| !id.client.is_empty()).map(|id| RequestId { client: id.client, sequence: id.sequence })
}

pub(super) fn check_applied(result: ApplyResult) -> Result<(), Status> {
    result.map(drop).map_err(|rejection| rejected(&rejection))
}
