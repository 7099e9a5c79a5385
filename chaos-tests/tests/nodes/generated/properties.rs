//! The properties of generated apps. Each compares runs with each other, or with what the product itself reports.

pub(super) mod bounds;
pub(super) mod change;
mod comparison;
pub(super) mod effect;
mod guards;
mod prediction;
mod promises;
mod workout;

use futures_util::future::try_join_all;

use super::{
    case::Case,
    catalog::{Features, Role, Setup},
    lab::{self, Lab, Plan},
    script::Users,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Property {
    Independence,
    Transparency,
    Effect,
    Guards,
    Prediction,
    HarmlessChange,
    Bounds,
}

#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub property: Property,
    /// Says what is wrong, in the same words whenever it is.
    pub symptom: String,
    pub detail: String,
}

impl Property {
    pub(super) fn violated(self, symptom: impl Into<String>, detail: impl Into<String>) -> Finding {
        Finding { property: self, symptom: symptom.into(), detail: detail.into() }
    }
}

/// Checks the properties that a few requests show. The error is the finding for which the app did not even serve.
pub(super) async fn check_requests(lab: &mut Lab, case: &Case) -> Result<Vec<Finding>, Finding> {
    let without = |role| plan(case, case.features.without(|feature| feature.role == role));
    // The route that is visited last has had the most time to be disturbed.
    let route = case
        .script
        .iter()
        .rev()
        .map(|exchange| exchange.resource.section)
        .find(|section| !section.is_empty());
    let only_route = case.features.without(|feature| {
        feature.role == Role::Neighbour && (route.is_none() || feature.path.as_deref() != route)
    });
    let plans = [
        plan(case, case.features.clone()),
        without(Role::Transparent),
        without(Role::Neighbour),
        plan(case, only_route),
    ];
    let apps = lab.deploy(&plans).await.map_err(|output| prediction::failed_rollout(&output))?;
    let sections = [None, None, Some(""), route];
    let runs = try_join_all(apps.iter().zip(sections).map(async |(app, section)| {
        let mut users = Users::new(app).await?;
        let seen = users.play(&case.script, section).await;
        Ok((users, seen))
    }));
    let Ok([(mut users, seen), (_, opaque), (_, alone), (_, route_alone)]) = <[_; 4]>::try_from(runs.await?)
    else {
        unreachable!("each plan has a run")
    };
    let mut findings = comparison::compare(Role::Transparent, case, &seen, &opaque);
    findings.extend(comparison::compare(Role::Neighbour, case, &seen, &alone));
    findings.extend(comparison::compare(Role::Neighbour, case, &seen, &route_alone));
    findings.extend(prediction::check_serving(&mut users.ann).await.err());
    findings.extend(guards::check_markers(case, &seen));
    findings.extend(Box::pin(guards::check(&users)).await);
    findings.extend(promises::check(&users.ann, case, &seen).await);
    // This comes last, because it also visits the logout endpoint.
    findings.extend(Box::pin(prediction::check_explanations(&mut users.ann)).await);
    Ok(findings)
}

/// Returns the app of a case with `features`, and the app beside it if they call for one.
pub(super) fn plan(case: &Case, features: Features) -> Plan {
    let mut plan = Plan::new(features, case.values);
    if !plan.features.has(Setup::OtherApp) {
        return plan;
    }
    // Apps on one port must agree on how connections begin.
    let shared = [
        Setup::Tls,
        Setup::Tcp,
        Setup::Passthrough,
        Setup::Udp,
        Setup::ProxyHeader,
        Setup::TrustedProxy,
        Setup::Team,
    ];
    let mut features =
        plan.features.without(|feature| !feature.setup.is_some_and(|setup| shared.contains(&setup)));
    let is_valid = |draft: &_| lab::validate(draft, case.values).is_ok();
    for feature in
        case.other_features.iter().filter(|feature| feature.setup.is_none() && feature.node.is_empty())
    {
        let more = features.with(feature);
        if feature.needs.is_empty() && more.draft().is_some_and(|draft| is_valid(&draft)) {
            features = more;
        }
    }
    let mut draft = features.draft().unwrap();
    // Some settings keep a target or a probe from passing, which is not the subject here.
    let is_usable = |table: &toml::Table| {
        !["listen", "hosts", "probe", "check", "upstream"].iter().any(|key| table.contains_key(*key))
    };
    for setting in
        case.other_settings.iter().filter(|setting| setting.features.is_empty() && is_usable(&setting.set))
    {
        let stricter = draft.clone().with(&setting.with).with(&setting.set);
        if !draft.0.contains_key("probe") && is_valid(&stricter) {
            draft = stricter;
        }
    }
    plan.other = Some((features, draft));
    plan
}
