//! A request that the leader carries out for a caller: what the caller may change, and who it was, for the audit.

use std::{ops::Deref, sync::Arc};

use flotilla_raft_store::{Answer, Change, RequestId, Role};
use flotilla_spec::{AppName, AppSpec};
use tonic::{Request, Status};

use super::error::{Refusal, status};
use crate::{
    replica::Replica,
    trust::{self, Caller, Who},
};

pub(super) struct Asked {
    replica: Arc<Replica>,
    pub(super) who: Option<Who>,
}

impl Deref for Asked {
    type Target = Arc<Replica>;

    fn deref(&self) -> &Arc<Replica> {
        &self.replica
    }
}

impl Asked {
    pub(super) fn new<T>(replica: Arc<Replica>, request: &Request<T>) -> Self {
        Self { replica, who: request.extensions().get::<Who>().cloned() }
    }

    /// The replica itself, to propose changes without naming the caller: those too early or too late for the audit.
    pub(super) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Proposes a change like [`Replica::propose`]; in a closed cluster the audit records who asked for it.
    pub(super) async fn propose(
        &self,
        request: Option<RequestId>,
        change: Change,
    ) -> Result<Answer, Refusal> {
        // Members of version 0.1 do not know this command, and there are none in closed clusters.
        let change = match &self.who {
            Some(who) if self.fleet().trust.is_some() => {
                Change::By { who: who.to_string(), change: Box::new(change) }
            }
            Some(_) | None => change,
        };
        self.replica.propose(request, change).await
    }

    /// Whether this app is one of those that a deployer may change. `spec`: what it is to be.
    pub(super) fn check_app(&self, app: &AppName, spec: Option<&AppSpec>) -> Result<(), Status> {
        let Some(who @ Who { caller: Caller::User { name, role: Role::Deployer }, .. }) = &self.who else {
            return Ok(());
        };
        let fleet = self.fleet();
        let user = fleet.trust.as_ref().and_then(|trust| trust.users.get(name));
        let own = user.map(|user| user.apps.as_slice()).unwrap_or_default();
        let before = fleet.apps.get(app).map(|known| known.spec.as_ref());
        // An app must not be taken over by a label, nor be given away by one.
        if own.is_empty() || before.into_iter().chain(spec).all(|spec| is_one_of(spec, own)) {
            return Ok(());
        }
        let why = format!(
            "{name} may change {}, and not {app}; an admin of the cluster can change that",
            own.join(", ")
        );
        trust::note_refusal(&self.replica, who, format!("change {app}"), why.clone());
        Err(status(
            tonic::Code::PermissionDenied,
            &why,
            "E0604",
            "`flotilla cluster user add NAME --role deployer --app APP` says which apps",
        ))
    }
}

/// PURE.
fn is_one_of(spec: &AppSpec, own: &[String]) -> bool {
    own.iter().any(|own| match own.split_once('=') {
        Some((key, value)) => spec.labels.get(key).is_some_and(|label| label == value),
        None => matches(own, spec.name.as_str()),
    })
}

/// `*` stands for any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(name) = name.strip_prefix(start) else { return false };
    (0..=name.len()).any(|at| name.get(at..).is_some_and(|name| matches(rest, name)))
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Format, parse};

    use super::*;

    #[test]
    fn apps_of_a_deployer_are_named_or_labelled() {
        let text =
            "[[app]]\nname = \"shop-web\"\nlisten = [80]\ntargets = [\"a:80\"]\nlabels = { team = \"shop\" }";
        let spec = parse(text, Format::Toml).unwrap().remove(0);
        for (own, is_own) in [
            ("shop-web", true),
            ("shop", false),
            ("shop-*", true),
            ("*-web", true),
            ("s*p*b", true),
            ("*", true),
            ("*-api", false),
            ("team=shop", true),
            ("team=other", false),
            ("owner=shop", false),
        ] {
            assert_eq!(is_one_of(&spec, &[own.to_owned()]), is_own, "{own}");
        }
    }
}
