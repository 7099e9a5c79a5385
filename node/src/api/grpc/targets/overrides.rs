//! Handles requests that drain, undrain or reweight a single target of an app.

use flotilla_api::v1::{SetTargetRequest, set_target_request::Action};
use flotilla_raft_store::{App, Change, Fleet, TargetOverride, pools_emptied};
use tonic::Status;

use crate::{cluster::observed::ObservedState, error::ApiError, withdrawal::emptied_pools};

/// Builds the cluster state change for a request to drain an upstream target or override its weight. The target may be
/// in the app's latest spec or in the spec that currently serves traffic. Fails if a pool of either would be left without
/// a usable endpoint. Performs no I/O.
pub(in crate::api::grpc) fn prepare_change(
    fleet: &Fleet,
    stored: &App,
    request: &SetTargetRequest,
    observed: Option<&ObservedState>,
) -> Result<Change, Status> {
    let (app, target) = (stored.spec.name.clone(), request.target.clone());
    let order = match request.action() {
        Action::Drain => TargetOverride::Drain,
        Action::Undrain => TargetOverride::Undrain,
        Action::Weigh => TargetOverride::Weigh(request.weight),
        Action::Unspecified => {
            return Err(ApiError::from(crate::error::MalformedMessage("no action".to_owned())).into());
        }
    };
    let serving = fleet.with_serving_spec(stored).filter(|serving| serving.may_set_target(&target));
    let change = match (stored.may_set_target(&target), &serving) {
        (true, _) => Change::SetTarget { app: app.clone(), target: target.clone(), order },
        (false, Some(_)) => Change::SetServingTarget { app: app.clone(), target: target.clone(), order },
        (false, None) => return Err(ApiError::NoSuchTarget { app, target }.into()),
    };
    let pools = stored.spec.pools().filter(|pool| pool.targets.iter().any(|one| one.address == target));
    let is_only_failover = pools.map(|pool| pool.balance.is_failover()).min() == Some(true);
    if is_only_failover && matches!(order, TargetOverride::Weigh(Some(1..))) {
        return Err(Status::invalid_argument(format!(
            "app `{app}` uses `failover`, which has no weights: reorder its targets, or drain one"
        )));
    }
    if request.even_the_last {
        return Ok(change);
    }
    let mut emptied = observed.map_or(Vec::new(), |observed| emptied_pools(fleet, observed, &app, &change));
    // The specs also count, because no node may have reported them, and a target that is down may return.
    if matches!(order, TargetOverride::Drain | TargetOverride::Weigh(Some(0))) {
        let latest = (serving.is_none() || !fleet.has_failed_apply(stored)).then_some(stored);
        emptied.extend(serving.iter().chain(latest).flat_map(|app| pools_emptied(app, &target, |_| true)));
    }
    let names = emptied.into_iter().map(|pool| match pool {
        "" | super::edit::DEFAULT_POOL => "`targets`".to_owned(),
        pool => format!("pool `{pool}`"),
    });
    match Vec::from_iter(names.collect::<std::collections::BTreeSet<_>>()).join(" and ") {
        pools if pools.is_empty() => Ok(change),
        pools => Err(ApiError::LastTarget { app, target, pools }.into()),
    }
}
