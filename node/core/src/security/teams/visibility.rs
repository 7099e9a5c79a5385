//! Determines what an API caller may see: everything, or only what concerns the caller's team.

use std::collections::BTreeSet;

use flotilla_api::v1;
use flotilla_raft_store::{Event, Fleet, Grant, GrantKind, NodeId, Object, Owner};
use flotilla_spec::AppName;

use crate::security::{Caller, Principal};

/// The team whose resources are the only ones that an API caller may see; `None` if the caller is not confined to a
/// team.
#[derive(Clone, Debug, Default)]
pub struct Visibility(pub(super) Option<String>);

impl Visibility {
    pub fn of(principal: Option<&Principal>) -> Self {
        let Some(Caller::User { team, .. }) = principal.map(|principal| &principal.caller) else {
            return Self(None);
        };
        Self(team.clone())
    }

    pub fn of_request<T>(request: &tonic::Request<T>) -> Self {
        Self::of(request.extensions().get())
    }

    pub fn team(&self) -> Option<&str> {
        self.0.as_deref()
    }

    pub fn shows_app(&self, fleet: &Fleet, app: &str) -> bool {
        self.shows_entry(fleet, app, u64::MAX)
    }

    /// Whether the API caller may see an event or access log record of `app`. A caller in a team sees only those
    /// created since that team became the app's owner, because a deleted app of the same name may have belonged to
    /// another team.
    ///
    /// `index` is the Raft log index that serves as the creation time. For an event, it is the event's own index. For
    /// an access log record, it is the index at which the app configuration that handled the request was created.
    pub fn shows_entry(&self, fleet: &Fleet, app: &str, index: u64) -> bool {
        let Some(team) = self.team() else { return true };
        let owner = AppName::parse(app).ok().and_then(|app| fleet.teams.owner(&Object::App(app)));
        owner.is_some_and(|Owner { team: owner, since, .. }| owner == team && *since <= index)
    }

    pub fn shows_event(&self, fleet: &Fleet, event: &Event) -> bool {
        match &event.app {
            Some(app) => self.shows_entry(fleet, app.as_str(), event.index),
            None => self.team().is_none_or(|team| event.team.as_deref() == Some(team)),
        }
    }

    pub fn shows_object(&self, fleet: &Fleet, object: &Object) -> bool {
        self.team().is_none_or(|team| fleet.teams.team_of(object) == Some(team))
    }

    /// Filters a certificate listing down to the certificates that the caller's team owns, uses or has been granted
    /// access to.
    pub fn filter_certificates(&self, fleet: &Fleet, reply: &mut v1::ListCertificatesReply) {
        let Some(team) = self.team() else { return };
        reply.hosts.retain(|host| self.shows_app(fleet, &host.app));
        reply.certificates.retain_mut(|certificate| {
            certificate.apps.retain(|app| self.shows_app(fleet, app));
            let grant = Grant::Named(GrantKind::Certificate, certificate.name.clone());
            !certificate.apps.is_empty()
                || self.shows_object(fleet, &Object::Certificate(certificate.name.clone()))
                || fleet.teams.get(team).is_some_and(|team| team.grants.contains(&grant))
        });
    }

    /// Filters a node list for an API caller that is restricted to one team. Each node's app count then covers only
    /// that team's apps, and the details of node drains, which may name other teams' apps, are removed. Does nothing
    /// for unrestricted callers.
    pub fn filter_nodes(&self, fleet: &Fleet, nodes: &mut [v1::Node]) {
        for node in nodes.iter_mut().filter(|_| self.team().is_some()) {
            let assigned = fleet.assignments.get(&NodeId(node.id)).into_iter().flat_map(|of| of.keys());
            let apps: BTreeSet<_> =
                assigned.map(|(app, _)| app).filter(|app| self.shows_app(fleet, app.as_str())).collect();
            node.apps = u32::try_from(apps.len()).unwrap_or(u32::MAX);
            if let Some(drain) = &mut node.drain {
                drain.waiting.clear();
                drain.last_of.retain(|app| self.shows_app(fleet, app));
            }
        }
    }

    pub fn filter_status(&self, fleet: &Fleet, status: &mut v1::ClusterStatusReply) {
        self.filter_nodes(fleet, &mut status.nodes);
        if self.team().is_some() {
            // A team sees the problems of its own apps in the app list.
            status.troubles.clear();
        }
    }

    pub fn filter_survey(&self, fleet: &Fleet, survey: &mut v1::NodeSurvey) {
        survey.apps.retain(|totals| self.shows_app(fleet, &totals.app));
        survey.targets.retain(|target| self.shows_app(fleet, &target.app));
        survey.endpoints.retain(|endpoint| self.shows_app(fleet, &endpoint.app));
    }
}
