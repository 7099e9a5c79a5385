//! The gRPC handlers that add, remove and list client bans.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use flotilla_api::v1::{
    AddBansRequest, Ban, BansChanged, ListBansReply, ListBansRequest, RemoveBansRequest, RestrictionDetails,
    restriction_details::AuthorRole,
};
use flotilla_node_controllers::migration::restrictions::author_role;
use flotilla_proxy::BanKey;
use flotilla_raft_store::{Fleet, Role};
use ipnet::IpNet;
use tonic::{Code, Status};

use super::{Call, invalid, parse_networks};
use crate::{
    api::{
        auth::audit_denial,
        grpc::{
            fleet::{app_name, find_visible_app},
            spawn_blocking,
        },
    },
    balancer::clients::ban_warning,
    error::status,
    restrictions::{
        BAN_DURATION_MAX, BANS_MAX, Transaction,
        map::{Entry, Key},
        millis,
        protected::{Protected, overlaps, parse_network},
        upkeep,
    },
    security::Caller,
};

/// Maximum number of client bans that users with the deployer role may add manually for the apps of one team, or for
/// one app without a team.
const DEPLOYER_BANS_MAX: usize = 10_000;
/// Maximum total number of manually added per-app client bans that callers without the operator role may reach. The
/// rest of the ban list's capacity is left for operators.
const ALL_DEPLOYERS_BANS_MAX: usize = 50_000;
const REASON_BYTES_MAX: usize = 200;

pub(super) async fn add(call: &Call, request: AddBansRequest) -> Result<BansChanged, Status> {
    let AddBansRequest { networks, app, duration_ms, reason, force } = request;
    let app = authorize(call, &app, "add bans")?;
    call.check_restrictable(app.as_deref())?;
    if duration_ms == 0 || duration_ms > millis(BAN_DURATION_MAX) {
        return Err(invalid("a ban must last from 1 ms to 365 days; `access.deny` in the spec has no end"));
    }
    if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        return Err(invalid(&format!("the reason must be one line of at most {REASON_BYTES_MAX} bytes")));
    }
    if networks.is_empty() {
        return Err(invalid("no address or network was given"));
    }
    let (nodes, balancers) =
        (upkeep::node_addresses(&call.fleet).await, call.shared.proxy.balancer_addresses());
    let (fleet, scope) = (call.fleet.clone(), app.clone());
    let networks = spawn_blocking(move || {
        let networks = parse_networks(&networks)?;
        if !force {
            Protected::new(&fleet, scope.as_deref(), &nodes, &balancers).check(&networks).map_err(|message| {
                let help = "leave that address out, or add --force: load balancers and trusted proxies stay exempt";
                status(Code::FailedPrecondition, &message, "E0331", help)
            })?;
        }
        Ok(networks)
    })
    .await?;
    let duration = humantime::format_duration(std::time::Duration::from_millis(duration_ms));
    let what = format!("ban {} from {} for {duration}", summarize(&networks), describe_scope(app.as_deref()));
    let details = Arc::new(RestrictionDetails { reason, ..details(call, app.as_deref()) });
    let limited =
        app.as_deref().filter(|_| !is_operator(call)).map(|app| apps_sharing_limit(&call.fleet, app));
    let warnings = Vec::from_iter(ban_warning(&call.fleet, app.as_deref()));
    let may_change = changeable_bans(call);
    let write = move |transaction: &mut Transaction<'_>| {
        let keys: Vec<Key> =
            networks.into_iter().map(|network| Key::Ban(BanKey { app: app.clone(), network })).collect();
        check_capacity(transaction, &keys, limited.as_ref())?;
        // Replacing a ban could shorten it, and would make it the caller's own.
        if let Some(key) =
            keys.iter().find(|key| transaction.get(key).is_some_and(|entry| !may_change(entry)))
        {
            return Err(set_by_operator(key.ban().expect("all keys are bans")));
        }
        let count = count(keys.len());
        keys.into_iter().for_each(|key| transaction.write(key, duration_ms, &details));
        Ok::<_, Status>(count)
    };
    let count = call.shared.restrictions.transact(write).await?;
    Ok(BansChanged { count, unconfirmed: call.finish(what).await, warnings })
}

pub(super) async fn remove(call: &Call, request: RemoveBansRequest) -> Result<BansChanged, Status> {
    let RemoveBansRequest { networks, app, all } = request;
    let app = authorize(call, &app, "remove bans")?;
    if all != networks.is_empty() {
        return Err(invalid("give either addresses and networks, or `all`"));
    }
    let (visible, scope) = (visible_bans(call), describe_scope(app.as_deref()));
    let (may_change, details) = (changeable_bans(call), Arc::new(details(call, app.as_deref())));
    let write = move |transaction: &mut Transaction<'_>| {
        let networks = parse_networks(&networks)?;
        let is_selected = |ban: &BanKey| match all {
            true => app.is_none() || ban.app == app,
            false => ban.app == app && networks.binary_search(&ban.network).is_ok(),
        };
        if let Some((ban, _)) =
            bans(transaction).find(|(ban, entry)| !all && is_selected(ban) && !may_change(entry))
        {
            return Err(set_by_operator(ban));
        }
        let selected = bans(transaction).filter(|(ban, entry)| is_selected(ban) && may_change(entry));
        let selected: Vec<Key> = selected.map(|(ban, _)| Key::Ban(ban.clone())).collect();
        selected.iter().for_each(|key| transaction.write(key.clone(), 0, &details));
        if let ([], [network, ..]) = (&selected[..], &networks[..]) {
            let other = bans(transaction).find(|(ban, _)| overlaps(ban.network, *network) && visible(ban));
            return Err(not_banned(*network, app.as_deref(), other.map(|(ban, _)| ban)));
        }
        Ok(selected.iter().filter_map(Key::ban).map(|ban| ban.network).collect::<Vec<_>>())
    };
    let removed = call.shared.restrictions.transact(write).await?;
    if removed.is_empty() {
        return Ok(BansChanged::default());
    }
    let unconfirmed = call.finish(format!("unban {} from {scope}", summarize(&removed))).await;
    Ok(BansChanged { count: count(removed.len()), unconfirmed, warnings: Vec::new() })
}

pub(super) async fn list(call: &Call, request: ListBansRequest) -> Result<ListBansReply, Status> {
    let ListBansRequest { app, network, limit } = request;
    if !app.is_empty() {
        find_visible_app(&call.fleet, &call.caller.visibility(), &app_name(&app)?)?;
    }
    let network = (!network.is_empty())
        .then(|| parse_network(&network))
        .transpose()
        .map_err(|error| invalid(&error))?;
    let visible = visible_bans(call);
    let read = move |transaction: &mut Transaction<'_>| {
        let matches = |ban: &BanKey| {
            (app.is_empty() || ban.app.as_ref().is_none_or(|banned_from| **banned_from == app))
                && network.is_none_or(|network| overlaps(network, ban.network))
                && visible(ban)
        };
        let mut found: Vec<_> = bans(transaction).filter(|(ban, _)| matches(ban)).collect();
        found.sort_by_key(|(_, entry)| Reverse(entry.details.since_ms));
        let shown = found.iter().take(if limit == 0 { usize::MAX } else { limit as usize });
        let bans = shown.map(|(ban, entry)| ban_to_pb(ban, entry, transaction.now.monotonic)).collect();
        ListBansReply { bans, total: count(found.len()) }
    };
    Ok(call.shared.restrictions.transact(read).await)
}

/// Checks that the caller may change the client bans that apply to `app`, or the bans that apply to all apps if `app`
/// is empty.
fn authorize(call: &Call, app: &str, action: &str) -> Result<Option<Arc<str>>, Status> {
    if !app.is_empty() {
        return call.authorize_app(app, &format!("{action} for {app}")).map(Some);
    }
    let Some(principal) = call.caller.principal.as_ref().filter(|_| !is_operator(call)) else {
        return Ok(None);
    };
    let message = "permission denied: bans from all apps require the role operator, and no team";
    audit_denial(&call.caller, principal, action.to_owned(), message.to_owned());
    Err(status(Code::PermissionDenied, message, "E0604", "name one of your apps with --app"))
}

fn details(call: &Call, app: Option<&str>) -> RestrictionDetails {
    let role = if is_operator(call) { AuthorRole::Operator } else { AuthorRole::Deployer };
    RestrictionDetails { author_role: role.into(), ..call.details(app) }
}

fn is_operator(call: &Call) -> bool {
    let caller = call.caller.principal.as_ref().map(|principal| &principal.caller);
    !matches!(caller, Some(Caller::User { role, team, .. }) if *role < Role::Operator || team.is_some())
}

/// Returns whether the caller may remove or replace a ban. Only operators may change an operator's.
fn changeable_bans(call: &Call) -> impl Fn(&Entry) -> bool + Send + use<> {
    let (fleet, is_operator) = (call.fleet.clone(), is_operator(call));
    let me = call.caller.principal.as_ref().map(|principal| principal.caller.to_string());
    move |entry| {
        is_operator
            || entry.details.automatic
            || author_role(&entry.details, &fleet, me.as_deref()) == AuthorRole::Deployer
    }
}

fn set_by_operator(BanKey { network, .. }: &BanKey) -> Status {
    let message = format!("permission denied: an operator has banned {network}");
    status(
        Code::PermissionDenied,
        &message,
        "E0604",
        "leave that address out, or ask an operator to change the ban",
    )
}

/// Returns a filter for the client bans that the API caller may see. Members of a team see only the bans of their own
/// apps.
fn visible_bans(call: &Call) -> impl Fn(&BanKey) -> bool + Send + use<> {
    let (fleet, visibility) = (call.fleet.clone(), call.caller.visibility());
    move |ban| visibility.shows_app(&fleet, ban.app.as_deref().unwrap_or_default())
}

fn bans<'a>(transaction: &'a Transaction<'_>) -> impl Iterator<Item = (&'a BanKey, &'a Entry)> {
    transaction.active().filter_map(|(key, entry)| Some((key.ban()?, entry)))
}

/// Returns the apps whose client bans count towards the same quota as those of `app`: all apps of the team that owns
/// `app`, or only `app` if no team owns it.
fn apps_sharing_limit(fleet: &Fleet, app: &str) -> BTreeSet<String> {
    let team = app_name(app).ok().and_then(|app| fleet.teams.team_of_app(&app));
    let of_team = fleet.apps.keys().filter(|other| team.is_some() && fleet.teams.team_of_app(other) == team);
    of_team.map(ToString::to_string).chain([app.to_owned()]).collect()
}

/// Checks that the fleet has at most [`BANS_MAX`] client bans after adding those in `keys`.
///
/// API callers whose role is below operator have a lower limit, which a group of apps shares. For such a caller,
/// `limited` lists the apps of that group (see [`apps_sharing_limit`]). For an operator, `limited` is `None`.
fn check_capacity(
    transaction: &Transaction<'_>,
    keys: &[Key],
    limited: Option<&BTreeSet<String>>,
) -> Result<(), Status> {
    let added = keys.iter().filter(|key| transaction.get(key).is_none()).count();
    let manual = || {
        bans(transaction)
            .filter(|(_, entry)| !entry.details.automatic)
            .filter_map(|(ban, _)| ban.app.as_deref())
    };
    let exceeds = |count: usize, max: usize| added > 0 && count + added > max;
    let message = if exceeds(bans(transaction).count(), BANS_MAX) {
        format!("the fleet would have more than {BANS_MAX} bans")
    } else if limited
        .is_some_and(|apps| exceeds(manual().filter(|app| apps.contains(*app)).count(), DEPLOYER_BANS_MAX))
    {
        format!(
            "the app or its team would have more than {DEPLOYER_BANS_MAX} bans, which requires the role operator"
        )
    } else if limited.is_some() && exceeds(manual().count(), ALL_DEPLOYERS_BANS_MAX) {
        format!(
            "the apps would have more than {ALL_DEPLOYERS_BANS_MAX} bans in total, which requires the role operator"
        )
    } else {
        return Ok(());
    };
    Err(status(Code::FailedPrecondition, &message, "E0332", "remove bans, or ban fewer and larger networks"))
}

/// Builds the error for a request to unban a network that is not banned. If a ban of an overlapping network exists
/// (`other`), the error's hint shows how to remove that ban.
fn not_banned(network: IpNet, app: Option<&str>, other: Option<&BanKey>) -> Status {
    let help = match other {
        Some(BanKey { app, network }) => {
            let flag = app.as_ref().map(|app| format!(" --app {app}")).unwrap_or_default();
            format!("another ban overlaps it; to remove that one: flotilla ban remove {network}{flag}")
        }
        None => "`flotilla ban list` lists the bans".to_owned(),
    };
    status(
        Code::NotFound,
        &format!("there is no ban of {network} from {}", describe_scope(app)),
        "E0333",
        &help,
    )
}

fn ban_to_pb(ban: &BanKey, entry: &Entry, now: u64) -> Ban {
    Ban {
        network: ban.network.to_string(),
        app: ban.app.as_deref().unwrap_or_default().to_owned(),
        remaining_ms: entry.expires - now,
        since_ms: entry.details.since_ms,
        reason: entry.details.reason.clone(),
        by: entry.details.by.clone(),
        automatic: entry.details.automatic,
    }
}

fn describe_scope(app: Option<&str>) -> String {
    app.unwrap_or("all apps").to_owned()
}

/// Formats a list of banned or unbanned IP networks for the audit log: the first few in full, and a count of the rest.
fn summarize(networks: &[IpNet]) -> String {
    const NAMED_MAX: usize = 3;
    let named = networks.iter().take(NAMED_MAX).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match networks.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
