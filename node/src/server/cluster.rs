//! Making clusters, bringing nodes into them, and bringing back what they had agreed on.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flotilla_api::{
    backup,
    v1::{self, cluster_client::ClusterClient, cluster_server::Cluster, secure_request::Step},
};
use flotilla_raft_store::{ApplyResult, Change, Fleet, Object, Reply, RequestId, TrustChange};
use futures_util::Stream;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::{
    alarms, aside,
    asked::Asked,
    error::{Refusal, rejected},
    forward::{self, Leader, on_leader},
    recover, restore,
};
use crate::{
    convert,
    lots::{self, Lot, Outcome},
    node::{Enter, Shared},
    peer::{MESSAGE_BYTES_MAX, lane::Lane},
    trust::{self, Founded, Founder, Who},
};

/// How long the nodes may join that the first one is told of: long enough to start them by hand.
const JOIN_WINDOW: Duration = Duration::from_secs(600);
/// No invitation by hosts is open for longer.
const INVITATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long the answer to a join or an enrolment waits for the log, so that the node can answer the next command. The call
/// has succeeded in any case.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(5);

pub(super) struct Service {
    pub(super) shared: Shared,
}

#[tonic::async_trait]
impl Cluster for Service {
    async fn init(&self, request: Request<v1::InitRequest>) -> Result<Response<v1::InitReply>, Status> {
        let is_here = request.extensions().get::<Who>().is_some_and(|who| who.is_here);
        let v1::InitRequest { name, open, public_key, join_window_ms } = request.into_inner();
        let name = if name.is_empty() { self.shared.config.region.clone() } else { name };
        let key = (!public_key.is_empty()).then_some(public_key);
        let founder = (!open && (is_here || key.is_some()))
            .then(|| Founder { key, join_window: join_window_ms.map_or(JOIN_WINDOW, Duration::from_millis) });
        let (identity, founded, silent, joined) = match lots::init(&self.shared, name, founder).await? {
            Outcome::Made { identity, founded, silent } => (identity, founded, silent, false),
            Outcome::Joined(identity) => (identity, Founded::default(), Vec::new(), true),
        };
        Ok(Response::new(v1::InitReply {
            authority: founded.authority,
            certificate: founded.certificate,
            invited: founded.invited,
            cluster_id: identity.cluster.0,
            node: identity.node.0,
            cluster_address: self.shared.config.cluster_advertise.clone(),
            joined,
            silent,
            cluster_name: identity.cluster_name,
        }))
    }

    async fn draw(&self, request: Request<v1::DrawRequest>) -> Result<Response<v1::DrawReply>, Status> {
        let v1::DrawRequest { lot, name } = request.into_inner();
        let lot = lot.filter(|lot| !lot.address.is_empty());
        let v1::Lot { number, address } = convert::required(lot, "lot.address").map_err(Refusal::from)?;
        let answer = self.shared.lots.answer(Lot { number, address });
        let replica = self.shared.replica.borrow();
        let is_namesake = replica.as_ref().map(|replica| replica.identity.cluster_name == name);
        let lots = answer.lots.into_iter().map(|Lot { number, address }| v1::Lot { number, address });
        // One that is on its way back into its cluster has it in a moment.
        let decided = answer.decided || self.shared.returns.load(Ordering::Relaxed);
        Ok(Response::new(v1::DrawReply { is_namesake, decided, lots: lots.collect() }))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        let addresses = request.into_inner().addresses;
        let identity = lots::enter(&self.shared, |reply| Enter::Join { addresses, reply }).await?;
        if let Ok(replica) = self.shared.replica() {
            let mut fleet = replica.fleet.clone();
            let known = fleet.wait_for(|fleet| fleet.members.contains_key(&identity.node));
            drop(tokio::time::timeout(CAUGHT_UP_WITHIN, known).await);
        }
        Ok(Response::new(v1::JoinReply {
            cluster_id: identity.cluster.0,
            cluster_name: identity.cluster_name,
            node: identity.node.0,
        }))
    }

    async fn admit(&self, request: Request<v1::AdmitRequest>) -> Result<Response<v1::AdmitReply>, Status> {
        trust::check_rate_limit(&self.shared, &request, &request.get_ref().secret)?;
        let (replica, request) = on_leader!(self, request, ClusterClient::new, admit);
        let v1::AdmitRequest { member, request, key, secret, rejoining } = request;
        let member = convert::member(member).map_err(Refusal::from)?;
        let admission =
            trust::admission(&replica, (member, rejoining), (key, &secret), replica.who.as_ref()).await?;
        match replica.propose(request_id(request), admission.change.clone()).await? {
            // The stored answer to an earlier attempt. On `ABORTED` the node tries again with a new request id.
            Ok(Reply::Member { node }) if replica.has_left(node) => {
                Err(Status::aborted(format!("the id {node} from an earlier attempt has been removed since")))
            }
            Ok(Reply::Member { node }) => Ok(Response::new(admission.reply(&replica, node)?)),
            Ok(Reply::Done | Reply::Apps { .. }) => Err(Status::internal("a member was added without an id")),
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn invite(&self, request: Request<v1::InviteRequest>) -> Result<Response<v1::InviteReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, invite);
        if replica.fleet().trust.is_some() {
            let within = Duration::from_millis(request.ttl_ms).min(INVITATION_MAX);
            trust::invite_hosts(&replica, replica.who.as_ref(), request.hosts, within).await?;
        }
        Ok(Response::new(v1::InviteReply {}))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<v1::BackupPart, Status>> + Send>>;

    /// The leader has everything. Without one this node writes down what it has, and says so in the file.
    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let replica = self.shared.replica()?;
        let leader = forward::leader(&replica, &request);
        let is_led = matches!(leader, Ok(Leader::Me));
        if let Ok(Leader::Other(channel)) = leader {
            let asked =
                forward::while_it_leads(&replica, ClusterClient::new(channel).backup(forward::mark(request)))
                    .await;
            if let Ok(file) = asked {
                return Ok(Response::new(Box::pin(file.into_inner())));
            }
        }
        let file = restore::backup(replica, is_led).await?;
        let parts = (0..file.len()).step_by(backup::PART_BYTES).map(move |begin| {
            let end = file.len().min(begin + backup::PART_BYTES);
            Ok(v1::BackupPart { data: file[begin..end].to_vec() })
        });
        Ok(Response::new(Box::pin(futures_util::stream::iter(parts))))
    }

    async fn restore(
        &self,
        request: Request<Streaming<v1::RestoreRequest>>,
    ) -> Result<Response<v1::RestoreReply>, Status> {
        let replica = self.shared.replica()?;
        let leader = forward::leader(&replica, &request)?;
        let asked = Asked::new(replica.clone(), &request);
        let upload = restore::Upload::receive(request.into_inner()).await?;
        if let Leader::Other(channel) = leader {
            let mut parts = Request::new(futures_util::stream::iter(upload.into_parts()));
            asked.who.map(|who| parts.extensions_mut().insert(who));
            return forward::while_it_leads(
                &replica,
                ClusterClient::new(channel).restore(forward::mark(parts)),
            )
            .await;
        }
        restore::restore(&asked, upload).await.map(Response::new)
    }

    async fn set_recovery_key(
        &self,
        request: Request<v1::SetRecoveryKeyRequest>,
    ) -> Result<Response<v1::SetRecoveryKeyReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, set_recovery_key);
        let change = trust::recovery::set_recipient(&replica.fleet(), &request.recipient)?;
        done(replica.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::SetRecoveryKeyReply {}))
    }

    async fn show_recovery_key(
        &self,
        request: Request<v1::ShowRecoveryKeyRequest>,
    ) -> Result<Response<v1::ShowRecoveryKeyReply>, Status> {
        let (replica, _) = on_leader!(self, request, ClusterClient::new, show_recovery_key);
        let recipient = trust::recovery::recipient(&replica.fleet())?.unwrap_or_default().to_owned();
        Ok(Response::new(v1::ShowRecoveryKeyReply { recipient }))
    }

    /// Recovers the cluster from this very node, so the call is never passed on.
    async fn recover(
        &self,
        request: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverReply>, Status> {
        let found = recover::look(&self.shared.replica()?, &self.shared.config).await?;
        if request.into_inner().dry_run {
            return Ok(Response::new(found));
        }
        let identity = lots::enter(&self.shared, |reply| Enter::Recover { reply }).await?;
        Ok(Response::new(v1::RecoverReply { cluster_id: identity.cluster.0, ..found }))
    }

    /// Concerns this very node, so the call is never passed on.
    async fn rejoin(&self, request: Request<v1::RejoinRequest>) -> Result<Response<v1::RejoinReply>, Status> {
        alarms::rejoin(&self.shared, request.into_inner()).await.map(Response::new)
    }

    /// The node that has the store answers.
    async fn list_lost_changes(
        &self,
        request: Request<v1::ListLostChangesRequest>,
    ) -> Result<Response<v1::ListLostChangesReply>, Status> {
        let replica = self.shared.replica()?;
        let v1::ListLostChangesRequest { node: name, store } = request.get_ref();
        if *name == self.shared.config.name || forward::is_forwarded(&request) {
            return alarms::lost_changes(&self.shared, &replica, store).await.map(Response::new);
        }
        let node = replica.fleet().member_named(name).ok_or_else(|| Refusal::NoSuchNode(name.clone()))?;
        let channel =
            replica.peers.channel(node, Lane::Calls).map_err(|err| Status::unavailable(err.to_string()))?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        client.list_lost_changes(forward::mark(request)).await
    }

    async fn clear_alarms(
        &self,
        request: Request<v1::ClearAlarmsRequest>,
    ) -> Result<Response<v1::ClearAlarmsReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, clear_alarms);
        done(replica.propose(request_id(request.request), Change::ClearAlarms { ids: request.ids }).await?)?;
        Ok(Response::new(v1::ClearAlarmsReply {}))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, create_token);
        let how_long = (request.uses.max(1), Duration::from_millis(request.ttl_ms));
        let issued = trust::issue(&replica, None, how_long, replica.who.as_ref())?;
        done(replica.propose(None, issued.change).await?)?;
        Ok(Response::new(v1::CreateTokenReply { token: issued.token, ttl_ms: request.ttl_ms }))
    }

    async fn list_tokens(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensReply>, Status> {
        let (replica, _) = on_leader!(self, request, ClusterClient::new, list_tokens);
        Ok(Response::new(v1::ListTokensReply { invitations: trust::list_tokens(&replica)? }))
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, revoke_token);
        let change = Change::Trust(TrustChange::Uninvite { name: request.id });
        done(replica.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RevokeTokenReply {}))
    }

    async fn put_user(
        &self,
        request: Request<v1::PutUserRequest>,
    ) -> Result<Response<v1::PutUserReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, put_user);
        let mut user = request.user.unwrap_or_default();
        // The same command gives a new token, and a forgotten flag must not open the whole fleet.
        if user.team.is_empty() && !request.leave_team && user.role != "admin" {
            let fleet = replica.fleet();
            let known = fleet.trust.as_ref().and_then(|trust| trust.users.get(&user.name));
            user.team = known.and_then(|known| known.team.clone()).unwrap_or_default();
        }
        let team = user.team.clone();
        let (name, change) = trust::put_user(user)?;
        let how_long = (request.uses.max(1), Duration::from_millis(request.ttl_ms));
        let issued = trust::issue(&replica, Some(&name), how_long, replica.who.as_ref())?;
        done(replica.propose(request_id(request.request), change).await?)?;
        // Without the number of the request: one that comes again gets a token that holds.
        done(replica.propose(None, issued.change).await?)?;
        let cluster_name = replica.fleet().cluster.name.clone();
        Ok(Response::new(v1::PutUserReply {
            token: issued.token,
            cluster_name,
            ttl_ms: request.ttl_ms,
            team,
        }))
    }

    async fn list_users(
        &self,
        request: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersReply>, Status> {
        let (replica, _) = on_leader!(self, request, ClusterClient::new, list_users);
        Ok(Response::new(v1::ListUsersReply { users: trust::list_users(&replica)? }))
    }

    async fn remove_user(
        &self,
        request: Request<v1::RemoveUserRequest>,
    ) -> Result<Response<v1::RemoveUserReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, remove_user);
        let change = Change::Trust(TrustChange::RemoveUser { name: request.name });
        done(replica.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RemoveUserReply {}))
    }

    type WatchAuditStream = Pin<Box<dyn Stream<Item = Result<v1::AuditReply, Status>> + Send>>;

    /// Any node knows what it has applied.
    async fn watch_audit(
        &self,
        request: Request<v1::WatchAuditRequest>,
    ) -> Result<Response<Self::WatchAuditStream>, Status> {
        let fleet = self.shared.replica()?.fleet.clone();
        let audits = Audits { fleet, request: request.into_inner(), is_first: true };
        Ok(Response::new(Box::pin(futures_util::stream::unfold(Some(audits), Audits::next))))
    }

    async fn put_secret(
        &self,
        request: Request<v1::PutSecretRequest>,
    ) -> Result<Response<v1::PutSecretReply>, Status> {
        let (replica, mut request) = on_leader!(self, request, ClusterClient::new, put_secret);
        let id = request_id(request.request.take());
        let (caller, name) = (replica.clone(), request.name.clone());
        let check = move || {
            caller
                .authorize(&format!("put secret {name}"), |scope, fleet| scope.check_put_secret(fleet, &name))
        };
        let (authorized, secret) = (aside(check).await?, Object::Secret(request.name.clone()));
        let change = trust::put_secret(authorized.fleet.clone(), request).await?;
        done(replica.propose(id, authorized.bind(change)).await?)?;
        let team = replica.fleet().teams.team_of(&secret).unwrap_or_default().to_owned();
        Ok(Response::new(v1::PutSecretReply { team }))
    }

    async fn list_secrets(
        &self,
        request: Request<v1::ListSecretsRequest>,
    ) -> Result<Response<v1::ListSecretsReply>, Status> {
        let (replica, _) = on_leader!(self, request, ClusterClient::new, list_secrets);
        let (mut names, fleet, visibility) =
            (trust::list_secrets(&replica)?, replica.fleet(), replica.visibility());
        names.retain(|name| visibility.shows_object(&fleet, &Object::Secret(name.clone())));
        Ok(Response::new(v1::ListSecretsReply { names }))
    }

    async fn remove_secret(
        &self,
        request: Request<v1::RemoveSecretRequest>,
    ) -> Result<Response<v1::RemoveSecretReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, remove_secret);
        let secret = Object::Secret(request.name.clone());
        let authorized = replica
            .authorize(&format!("remove {secret}"), |scope, fleet| scope.check_owned(fleet, &secret))?;
        let change = authorized.bind(trust::remove_secret(&replica, request.name)?);
        done(replica.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RemoveSecretReply {}))
    }

    async fn rotate(&self, request: Request<v1::RotateRequest>) -> Result<Response<v1::RotateReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, rotate);
        let change = trust::rotate(&replica, request.finish)?;
        done(replica.propose(request_id(request.request), change).await?)?;
        Ok(Response::new(v1::RotateReply {}))
    }

    async fn secure(&self, request: Request<v1::SecureRequest>) -> Result<Response<v1::SecureReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, secure);
        self.step(&replica, &request).await.map(Response::new)
    }

    async fn enrol(&self, request: Request<v1::EnrolRequest>) -> Result<Response<v1::EnrolReply>, Status> {
        trust::check_rate_limit(&self.shared, &request, &request.get_ref().secret)?;
        let key = trust::key_digest(&request.get_ref().public_key);
        let reply = self.enrol_on_leader(request).await?;
        // The user's next call comes to this node, which may not have applied the leader's entry yet.
        let mut fleet = self.shared.replica()?.fleet.clone();
        let knows_key =
            |fleet: &Arc<Fleet>| fleet.trust.as_ref().is_some_and(|trust| trust.user_of(&key).is_some());
        drop(tokio::time::timeout(CAUGHT_UP_WITHIN, fleet.wait_for(knows_key)).await);
        Ok(reply)
    }
}

impl Service {
    async fn enrol_on_leader(
        &self,
        request: Request<v1::EnrolRequest>,
    ) -> Result<Response<v1::EnrolReply>, Status> {
        let (replica, request) = on_leader!(self, request, ClusterClient::new, enrol);
        let enrolment = trust::enrol(&replica, &request, replica.who.as_ref())?;
        if let Some(change) = enrolment.change.clone() {
            done(replica.propose(None, change).await?)?;
        }
        Ok(Response::new(enrolment.reply(&replica)?))
    }

    async fn step(&self, replica: &Asked, request: &v1::SecureRequest) -> Result<v1::SecureReply, Status> {
        let mut reply = v1::SecureReply::default();
        match request.step() {
            Step::Begin => {
                let key = (!request.public_key.is_empty()).then_some(request.public_key.as_slice());
                let (change, founded) = trust::secure(replica, &self.shared.config, key).await?;
                done(replica.replica().propose(None, change).await?)?;
                (reply.authority, reply.certificate) = (founded.authority, founded.certificate);
            }
            Step::Close => {
                let is_open = || replica.fleet().trust.as_ref().is_some_and(|trust| trust.is_open);
                reply.waiting = trust::unreached(replica).await?;
                if reply.waiting.is_empty() && is_open() {
                    done(replica.replica().propose(None, Change::Trust(TrustChange::Certified)).await?)?;
                    reply.waiting = trust::untold(replica).await;
                }
                if reply.waiting.is_empty() && is_open() {
                    done(replica.propose(None, Change::Trust(TrustChange::Close)).await?)?;
                }
            }
            Step::Reopen => done(replica.replica().propose(None, trust::reopen(replica)?).await?)?,
            Step::Unspecified => return Err(Status::invalid_argument("it is not said what to do")),
        }
        let fleet = replica.fleet();
        reply.cluster_id = fleet.cluster.id.0.clone();
        reply.cluster_name = fleet.cluster.name.clone();
        reply.addresses = fleet.members.values().map(|member| member.cluster_address.clone()).collect();
        Ok(reply)
    }
}

/// A stream of audit events: the past ones and, if it is followed, those to come.
struct Audits {
    fleet: watch::Receiver<Arc<Fleet>>,
    request: v1::WatchAuditRequest,
    is_first: bool,
}

impl Audits {
    async fn next(this: Option<Self>) -> Option<(Result<v1::AuditReply, Status>, Option<Self>)> {
        let mut this = this?;
        loop {
            let fleet = this.fleet.borrow_and_update().clone();
            let reply = convert::audit_to_pb(&fleet, this.request.after);
            this.request.after = this.request.after.max(fleet.index);
            if std::mem::take(&mut this.is_first) || !reply.entries.is_empty() {
                let again = this.request.follow;
                return Some((Ok(reply), again.then_some(this)));
            }
            // Closed when the node ends.
            this.fleet.changed().await.ok()?;
        }
    }
}

pub(super) fn request_id(request: Option<v1::RequestId>) -> Option<RequestId> {
    request.map(|id| RequestId { client: id.client, sequence: id.sequence })
}

fn done(answer: ApplyResult) -> Result<(), Status> {
    answer.map(drop).map_err(|rejection| rejected(&rejection))
}
