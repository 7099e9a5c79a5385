//! Requests about single targets of an app.

use flotilla_api::v1::{SetTargetRequest, set_target_request::Action};
use flotilla_raft_store::{App, Change, Fleet, TargetOverride, pools_emptied};
use tonic::Status;

use super::error::Refusal;
use crate::{convert, rollout::observed::Observed};

/// The change for a request. The target may be one of the wanted spec or of the serving one, and the check for the
/// last target applies to the version that takes the traffic. PURE.
pub(super) fn change(
    fleet: &Fleet,
    known: &App,
    request: &SetTargetRequest,
    observed: Option<&Observed>,
) -> Result<Change, Status> {
    let (app, target) = (known.spec.name.clone(), request.target.clone());
    let serving = fleet.with_serving_spec(known).filter(|serving| serving.may_set_target(&target));
    let order = checked_order(serving.as_ref().unwrap_or(known), request, observed)?;
    if !known.may_set_target(&target) {
        return Ok(Change::SetServingTarget { app, target, order });
    }
    // A version that is still rolling out must keep a target, too.
    if serving.is_some() && !fleet.has_failed_apply(known) {
        checked_order(known, request, observed)?;
    }
    Ok(Change::SetTarget { app, target, order })
}

/// What a request asks for, unless the app has no such target or clients would find none any more. PURE.
fn checked_order(
    app: &App,
    request: &SetTargetRequest,
    observed: Option<&Observed>,
) -> Result<TargetOverride, Status> {
    let SetTargetRequest { target, weight, even_the_last, .. } = request;
    let order = match request.action() {
        Action::Drain => TargetOverride::Drain,
        Action::Undrain => TargetOverride::Undrain,
        Action::Weigh => TargetOverride::Weigh(*weight),
        Action::Unspecified => return Err(Refusal::from(convert::Malformed("no action".to_owned())).into()),
    };
    let name = &app.spec.name;
    if !app.may_set_target(target) {
        return Err(Refusal::NoSuchTarget { app: name.clone(), target: target.clone() }.into());
    }
    let takes_it_out = matches!(order, TargetOverride::Drain | TargetOverride::Weigh(Some(0)));
    if takes_it_out && !even_the_last {
        let emptied = pools_emptied(app, target, |other| !convert::is_down(observed, name, other));
        if !emptied.is_empty() {
            let names = emptied.iter().map(|pool| match *pool {
                "" => "`targets`".to_owned(),
                pool => format!("pool `{pool}`"),
            });
            let pools = names.collect::<Vec<_>>().join(" and ");
            return Err(Refusal::LastTarget { app: name.clone(), target: target.clone(), pools }.into());
        }
    }
    Ok(order)
}
