//! Handles requests that drain, undrain or reweight a single target of an app.

use flotilla_api::v1::{SetTargetRequest, set_target_request::Action};
use flotilla_raft_store::{App, Change, Fleet, TargetOverride, pools_emptied};
use tonic::Status;

use crate::{api::convert, cluster::observed::ObservedState, error::ApiError};

/// Builds the cluster state change for a request to drain an upstream target or override its weight. The target may be
/// in the app's latest spec or in the spec that currently serves traffic. The serving spec is used to check that the
/// pool keeps a usable target. Performs no I/O.
pub(in crate::api::grpc) fn prepare_change(
    fleet: &Fleet,
    stored: &App,
    request: &SetTargetRequest,
    observed: Option<&ObservedState>,
) -> Result<Change, Status> {
    let (app, target) = (stored.spec.name.clone(), request.target.clone());
    let serving = fleet.with_serving_spec(stored).filter(|serving| serving.may_set_target(&target));
    let target_override = validate_override(serving.as_ref().unwrap_or(stored), request, observed)?;
    if !stored.may_set_target(&target) {
        return Ok(Change::SetServingTarget { app, target, order: target_override });
    }
    // A version that is still rolling out must keep a target, too.
    if serving.is_some() && !fleet.has_failed_apply(stored) {
        validate_override(stored, request, observed)?;
    }
    Ok(Change::SetTarget { app, target, order: target_override })
}

/// Converts an API request to drain, undrain or reweight an upstream target into an override of that target. Fails if
/// the app has no such target, or if a pool would be left without a usable target. Performs no I/O.
fn validate_override(
    app: &App,
    request: &SetTargetRequest,
    observed: Option<&ObservedState>,
) -> Result<TargetOverride, Status> {
    let SetTargetRequest { target, weight, even_the_last, .. } = request;
    let target_override = match request.action() {
        Action::Drain => TargetOverride::Drain,
        Action::Undrain => TargetOverride::Undrain,
        Action::Weigh => TargetOverride::Weigh(*weight),
        Action::Unspecified => {
            return Err(ApiError::from(crate::error::MalformedMessage("no action".to_owned())).into());
        }
    };
    let name = &app.spec.name;
    if !app.may_set_target(target) {
        return Err(ApiError::NoSuchTarget { app: name.clone(), target: target.clone() }.into());
    }
    let disables_target = matches!(target_override, TargetOverride::Drain | TargetOverride::Weigh(Some(0)));
    if disables_target && !even_the_last {
        let emptied = pools_emptied(app, target, |other| !convert::is_down(observed, name, other));
        if !emptied.is_empty() {
            let names = emptied.iter().map(|pool| match *pool {
                "" => "`targets`".to_owned(),
                pool => format!("pool `{pool}`"),
            });
            let pools = names.collect::<Vec<_>>().join(" and ");
            return Err(ApiError::LastTarget { app: name.clone(), target: target.clone(), pools }.into());
        }
    }
    Ok(target_override)
}
