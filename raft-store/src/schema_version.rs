//! Compatibility with older members: which parts of the log format each version supports. Performs no I/O.
//!
//! A node stops at a command, value or spec field that it does not support (see `codec`), so the leader writes none of
//! these until every member supports them. Support is derived from the binary version in the member's record, which
//! nodes of every version keep up to date.
//!
//! To add something to the log or to a spec:
//! 1. Mark it with the schema version of the next release: a spec field with `since` in its declaration; a command, a
//!    transition, or a new field or value of one with `since` in `command/properties.rs`. Requests that use it are then
//!    rejected until all members support it.
//! 2. If the fleet uses it automatically, keep the old behaviour until `Cluster::schema_version` has reached it. The
//!    version rises when a user first needs it, not when the last node is upgraded, which keeps a downgrade possible.
//! 3. Leave a new protobuf field unset (0, empty, `None`) if it carries no new information.
//! 4. Never change the effect of an existing command on a fleet: a different effect needs a new command or a new field.

use std::fmt;

use flotilla_spec::AppSpec;
use serde_json::Value;

use crate::{
    ApplyResult, Change, Fleet,
    command::properties::Properties,
    compat::{spec_fields::FIELDS, spec_values},
};

/// A version of the format of Raft log entries and app specs. There is one for each release that extended the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FormatLevel {
    V0_1 = 1,
    V0_2 = 2,
    V0_3 = 3,
    V0_5 = 4,
    V0_6 = 5,
}

impl FormatLevel {
    /// The newest schema version of the Raft log and cluster state that this binary supports.
    pub const NEWEST: Self = Self::V0_6;

    /// The release before this one, to which a fleet can return until it uses a newer schema version than that has.
    pub const PREVIOUS_RELEASE: &str = "0.5";

    fn from_number(level: u32) -> Self {
        match level {
            0 | 1 => Self::V0_1,
            2 => Self::V0_2,
            3 => Self::V0_3,
            4 => Self::V0_5,
            5.. => Self::V0_6,
        }
    }

    /// Returns the Raft log schema version that the Flotilla release `version` supports. Returns [`Self::NEWEST`] for a
    /// release newer than this binary.
    pub fn of(version: &str) -> Self {
        let mut numbers = version.split(['.', '-', '+']).map_while(|number| number.parse::<u64>().ok());
        match (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) {
            (0, 0 | 1) => Self::V0_1,
            (0, 2) => Self::V0_2,
            (0, 3 | 4) => Self::V0_3,
            (0, 5) => Self::V0_5,
            _ => Self::V0_6,
        }
    }
}

/// Returns the app spec fields that were added after Flotilla 0.1, in the form of the released list.
#[doc(hidden)]
pub fn field_levels() -> impl Iterator<Item = (&'static str, Option<&'static str>, FormatLevel)> {
    let later = flotilla_spec::field_levels().iter();
    FIELDS
        .iter()
        .copied()
        .chain(later.map(|(path, level)| (path.as_str(), None, FormatLevel::from_number(*level))))
}

/// The minimum Raft log schema version that a command needs, and the name of the feature that requires this version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequiredVersion {
    pub(crate) since: FormatLevel,
    feature: String,
}

impl RequiredVersion {
    pub(crate) fn new(since: FormatLevel, feature: impl Into<String>) -> Self {
        Self { since, feature: feature.into() }
    }
}

/// The reason why a command cannot be written to the Raft log yet: a node must first be upgraded to a software version
/// that supports the command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooNew {
    /// Some cluster members run a version that is too old for the requested feature. `members` holds their names and
    /// versions, and `what` describes the feature.
    #[error("{}, which {} not support {what}: upgrade {} first", MemberVersions(.members), if .members.len() == 1 { "does" } else { "do" },
        if .members.len() == 1 { "it" } else { "them" })]
    ForMembers { members: Vec<(String, String)>, what: String },
    #[error(
        "{name} runs {version}, which does not support all features in this fleet's log: upgrade it first"
    )]
    ForNewcomer { name: String, version: String },
}

struct MemberVersions<'a>(&'a [(String, String)]);

impl fmt::Display for MemberVersions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, version)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { " and " };
            write!(f, "{separator}{name} runs {version}")?;
        }
        Ok(())
    }
}

impl Fleet {
    /// Whether the cluster has entered the newest format level, so that it cannot return to the previous release.
    pub fn is_finalized(&self) -> bool {
        self.cluster.schema_version >= FormatLevel::NEWEST.into()
    }

    /// The newest schema version of the Raft log and cluster state that every cluster member supports.
    pub fn supported_level(&self) -> FormatLevel {
        self.current_members()
            .map(|(_, member)| FormatLevel::of(&member.binary_version))
            .min()
            .unwrap_or(FormatLevel::V0_1)
    }

    /// Whether the Flotilla release `version` can load this state and the log that led to it.
    pub fn is_readable_by(&self, version: &str) -> bool {
        self.cluster.schema_version <= u32::from(FormatLevel::of(version))
    }

    /// Checks, before a change is proposed to the Raft log, that the software version of every cluster member supports
    /// all features that the change uses. Members that are down are included.
    pub fn check_supported(&self, change: &Change) -> Result<(), TooNew> {
        if let Some(member) = change.joining_member()
            && !self.is_readable_by(&member.binary_version)
        {
            let (name, version) = (member.name.clone(), member.binary_version.clone());
            return Err(TooNew::ForNewcomer { name, version });
        }
        if self.supported_level() == FormatLevel::NEWEST {
            return Ok(());
        }
        let Some(RequiredVersion { since, feature }) = required_by_change(change) else { return Ok(()) };
        let members: Vec<_> = self
            .current_members()
            .filter(|(_, member)| FormatLevel::of(&member.binary_version) < since)
            .map(|(_, member)| (member.name.clone(), member.binary_version.clone()))
            .collect();
        if members.is_empty() { Ok(()) } else { Err(TooNew::ForMembers { members, what: feature }) }
    }

    /// Runs `apply` for `change`, and if it succeeds, raises the schema version to the minimum that the change requires.
    /// From then on, only nodes whose binary supports that version can load the state.
    pub(crate) fn at_required_level(
        &mut self,
        change: &Change,
        apply: impl FnOnce(&mut Self) -> ApplyResult,
    ) -> ApplyResult {
        let required = required_by_change(change).map(|required| required.since);
        let Some(level) = required.filter(|level| self.cluster.schema_version < u32::from(*level)) else {
            return apply(self);
        };
        if level < FormatLevel::V0_6 {
            return apply(self).inspect(|_| self.enter_level(level));
        }
        // The change acts on the migrated state.
        let before = (self.trust.clone(), self.teams.clone(), self.cluster.schema_version);
        self.enter_level(level);
        apply(self).inspect_err(|_| (self.trust, self.teams, self.cluster.schema_version) = before)
    }

    /// Records that a release below `level` would not replay the log to this state.
    pub(crate) fn enter_level(&mut self, level: FormatLevel) {
        if level >= FormatLevel::V0_6 && self.cluster.schema_version < FormatLevel::V0_6.into() {
            self.store_origins();
        }
        self.cluster.schema_version = self.cluster.schema_version.max(level.into());
    }
}

impl From<FormatLevel> for u32 {
    fn from(level: FormatLevel) -> Self {
        level as Self
    }
}

/// The version of the Raft log schema that a change to the cluster state requires; `None` if every version supports the
/// change.
fn required_by_change(change: &Change) -> Option<RequiredVersion> {
    let Properties { since, specs, .. } = change.properties();
    specs.into_iter().filter_map(required_by_spec).chain(since).max_by_key(|required| required.since)
}

/// The minimum Raft log schema version that an app spec requires; `None` if every version supports the spec.
fn required_by_spec(spec: &AppSpec) -> Option<RequiredVersion> {
    required_by_fields(spec).into_iter().chain(required_by_values(spec)).max_by_key(|required| required.since)
}

/// Returns the oldest schema version of the replicated state that supports all field values in an app spec. For
/// example, older versions do not support a percentage in `rollout.max_parallel`. Only values are considered, not which
/// fields are present. The values that need the newest version are checked first.
fn required_by_values(spec: &AppSpec) -> Option<RequiredVersion> {
    if spec.route.iter().any(|route| route.cache_rules.key.has_empty_part()) {
        return Some(RequiredVersion::new(FormatLevel::V0_6, "an empty part in the `cache.key` of a route"));
    }
    if spec.route.iter().flat_map(|route| &route.files).any(|files| files.hashed.len() > 1) {
        return Some(RequiredVersion::new(FormatLevel::V0_6, "a list in `files.hashed`"));
    }
    if let Some(algorithm) =
        spec.access_tables().find_map(|(_, access)| access.jwt.as_ref()?.other_algorithms.first())
    {
        let feature = format!("the JWT algorithm {}", algorithm.name());
        return Some(RequiredVersion { since: FormatLevel::V0_5, feature });
    }
    let mut balances = spec.pool.values().flat_map(|pool| &pool.balance).chain([&spec.balance]);
    if balances.any(|balance| balance.is_failover) {
        return Some(RequiredVersion::new(FormatLevel::V0_5, "the policy `failover`"));
    }
    let mut checks = spec.pool.values().flat_map(|pool| &pool.check).chain([&spec.check]);
    if let Some(protocol) = checks.find_map(|check| check.protocol) {
        return Some(RequiredVersion::new(FormatLevel::V0_5, format!("the check `{}`", protocol.name())));
    }
    if let Some(feature) = flotilla_spec::template::use_since_0_5(spec) {
        return Some(RequiredVersion::new(FormatLevel::V0_5, feature));
    }
    spec_values::required_up_to_0_3(spec)
}

/// Returns the minimum Raft log schema version that supports all fields used in an app spec. The spec's canonical JSON
/// omits default values, so any field that is present was set explicitly.
fn required_by_fields(spec: &AppSpec) -> Option<RequiredVersion> {
    let json = spec.to_stored();
    let text = String::from_utf8_lossy(&json);
    let is_named = |path: &str| {
        let name = path.rsplit('.').next().unwrap_or(path);
        text.contains(&format!("\"{name}\":"))
    };
    let mut candidates = field_levels().filter(|(path, _, _)| is_named(path)).peekable();
    candidates.peek()?;
    let spec: Value = serde_json::from_slice(&json).ok()?;
    let found = candidates.filter(|(path, value, _)| is_set(&spec, path, *value));
    found.max_by_key(|(_, _, since)| *since).map(|(path, value, since)| RequiredVersion {
        since,
        feature: value.map_or_else(|| format!("`{path}`"), |value| format!("`{path} = \"{value}\"`")),
    })
}

fn is_set(part: &Value, path: &str, value: Option<&str>) -> bool {
    if let Value::Array(items) = part {
        return items.iter().any(|item| is_set(item, path, value));
    }
    match path.split_once('.') {
        Some(("*", rest)) => {
            part.as_object().is_some_and(|tables| tables.values().any(|table| is_set(table, rest, value)))
        }
        Some((table, rest)) => part.get(table).is_some_and(|inner| is_set(inner, rest, value)),
        None => part.get(path).is_some_and(|set| {
            let is_listed =
                |value| set.as_array().is_some_and(|items| items.iter().any(|item| item == value));
            value.is_none_or(|value| set == value || is_listed(value))
        }),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Format, parse};

    use super::*;
    use crate::{
        ApplyApp, Availability, ClusterId, Command, NodeId, Timestamp, TrustChange, fleet::testing::member,
    };

    fn apply(timeouts: &str) -> Change {
        let text = format!(
            "[[app]]\nname = \"web\"\nlisten = [80, 'http:81']\ntargets = [\"a:80\"]\ntimeouts = {{ {timeouts} }}"
        );
        let spec = parse(&text, Format::Toml).unwrap().remove(0);
        Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }] }
    }

    struct Log(Fleet);

    impl Log {
        fn new(versions: &[&str]) -> Self {
            let mut log = Self(Fleet::default());
            for (version, number) in versions.iter().zip(1..) {
                let member = member(&format!("n{number}"), version);
                log.write(match number {
                    1 => Change::InitCluster { id: ClusterId("1".to_owned()), name: String::new(), member },
                    _ => Change::AddMember { member },
                });
            }
            log
        }

        fn write(&mut self, change: Change) {
            let command = Command { request: None, time: Timestamp(1), change };
            self.0.apply(self.0.index + 1, &command).unwrap();
        }

        #[track_caller]
        fn check(&self, change: &Change, expected_error: &str) {
            let result = self.0.check_supported(change).map_err(|err| err.to_string());
            assert_eq!(result.err().unwrap_or_default(), expected_error);
        }
    }

    #[test]
    fn an_unsupported_feature_is_rejected_with_its_name_and_the_old_members() {
        let new = apply("stream_idle = \"5m\"");
        Log::new(&["0.2.0", "0.3.1", "1.0.0"]).check(&new, "");
        let mixed = Log::new(&["0.2.0", "0.1.0", "0.2.0"]);
        mixed.check(&new, "n2 runs 0.1.0, which does not support `timeouts.stream_idle`: upgrade it first");
        mixed.check(
            &apply("response_header = \"30s\""),
            "n2 runs 0.1.0, which does not support `timeouts.response_header = \"30s\"`: upgrade it first",
        );
        mixed.check(&apply("response_header = \"31s\", request = \"40s\""), "");
        let udp = parse("[[app]]\nname = \"dns\"\nlisten = [\"udp:53\"]\ntargets = [\"a:53\"]", Format::Toml);
        let apps = vec![ApplyApp { spec: udp.unwrap().remove(0), if_version: None, placed: vec![NodeId(1)] }];
        let expected_error = "n2 runs 0.1.0, which does not support UDP ports: upgrade it first";
        mixed.check(&Change::ApplyApps { apps }, expected_error);
        let logged = apply("idle = \"5m\" }\nlog = { sample = 0.5");
        mixed.check(&logged, "n2 runs 0.1.0, which does not support `log`: upgrade it first");
        let two = Log::new(&["0.1.0", "0.1.9", "0.2.0-rc1"]);
        let expected_error = "n1 runs 0.1.0 and n2 runs 0.1.9, which do not support `timeouts.stream_idle`: upgrade them first";
        two.check(&new, expected_error);
    }

    #[test]
    fn kubernetes_and_consul_targets_require_version_0_3() {
        let too_new = "n2 runs 0.2.0, which does not support `k8s:` and `consul:` targets: upgrade it first";
        for (fields, expected_error) in [
            ("targets = ['k8s:shop/web']", too_new),
            ("targets = ['a:80']\naccess.forward.targets = ['consul:auth']", too_new),
            ("targets = ['consul:8500', 'custom:consul:web']", ""),
        ] {
            let text = format!("[[app]]\nname = 'web'\nlisten = ['http:80']\n{fields}");
            let spec = parse(&text, Format::Toml).unwrap().remove(0);
            let apps = vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }];
            Log::new(&["0.3.0", "0.2.0"]).check(&Change::ApplyApps { apps }, expected_error);
        }
    }

    #[test]
    fn an_audited_change_requires_the_version_of_the_inner_change() {
        let change = Change::Trust(TrustChange::SetRecoveryKey { recipient: "age1".to_owned() });
        let audited = Change::By { who: "ann".to_owned(), change: Box::new(change) };
        let expected_error = "n2 runs 0.2.0, which does not support recovery keys: upgrade it first";
        Log::new(&["0.3.0", "0.2.0"]).check(&audited, expected_error);
    }

    #[test]
    fn a_change_is_accepted_once_old_members_upgrade_or_leave() {
        let new = apply("stream_idle = \"5m\"");
        let mut log = Log::new(&["0.2.0", "0.1.0", "0.1.0"]);
        assert_eq!(log.0.supported_level(), FormatLevel::V0_1);
        log.write(Change::UpdateMember { node: NodeId(2), member: member("n2", "0.2.0") });
        log.check(&new, "n3 runs 0.1.0, which does not support `timeouts.stream_idle`: upgrade it first");
        log.write(Change::SetAvailability { node: NodeId(3), availability: Availability::Left });
        log.check(&new, "");
        assert_eq!(log.0.supported_level(), FormatLevel::V0_2);
        // Downgrade one node to its old binary.
        log.write(Change::UpdateMember { node: NodeId(2), member: member("n2", "0.1.0") });
        log.check(&new, "n2 runs 0.1.0, which does not support `timeouts.stream_idle`: upgrade it first");
    }

    #[test]
    fn an_old_node_may_join_until_the_log_contains_an_unsupported_change() {
        let mut log = Log::new(&["0.2.0"]);
        let old = Change::AddMember { member: member("n9", "0.1.0") };
        log.write(apply("idle = \"5m\""));
        log.check(&old, "");
        log.write(apply("stream_idle = \"5m\""));
        let expected_error =
            "n9 runs 0.1.0, which does not support all features in this fleet's log: upgrade it first";
        log.check(&old, expected_error);
        log.check(&Change::AddMember { member: member("n9", "0.2.0") }, "");
        let decoded = crate::codec::decode_fleet(&crate::codec::encode_fleet(&log.0)).unwrap();
        assert_eq!(decoded, log.0, "a snapshot preserves the schema version");
    }

    #[test]
    fn a_stored_panic_threshold_keeps_its_bytes_and_an_explicit_30_requires_upgraded_members() {
        let (mixed, upgraded) = (Log::new(&["0.3.0", "0.2.0"]), Log::new(&["0.3.0"]));
        let stored = |balance: &str| format!(r#"{{"name":"db","listen":[80],"targets":["a:80"]{balance}}}"#);
        for (balance, percent) in [
            ("", 0),
            (r#","balance":"random""#, 0),
            (r#","balance":{"panic_threshold":0}"#, 0),
            (r#","balance":{"panic_threshold":30}"#, 30),
            (r#","balance":{"panic_threshold":50}"#, 50),
        ] {
            let mut spec = AppSpec::from_stored(stored(balance).as_bytes()).unwrap();
            upgraded.0.normalize_for_members(&mut spec);
            assert_eq!(spec.balance.effective_panic_threshold(), percent);
            assert_eq!(spec.to_stored(), stored(balance).as_bytes());
            assert_eq!(
                required_by_spec(&spec).map(|required| required.since),
                (percent == 30).then_some(FormatLevel::V0_3)
            );
            mixed.0.normalize_for_members(&mut spec);
            assert_eq!(spec.to_stored(), stored(if percent == 30 { "" } else { balance }).as_bytes());
        }
    }

    #[test]
    fn policies_on_routes_and_pools_require_upgraded_members() {
        let required = |fields: &str| {
            let text = format!("[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:80']\n{fields}");
            required_by_spec(&parse(&text, Format::Toml).unwrap()[0]).map(|required| required.since)
        };
        assert_eq!(required("route = [{ name = 'a', match.path_prefix = '/a' }]"), None);
        for fields in [
            "hosts = ['a.example/api']",
            "balance.sticky_cookie = 'srv'",
            "limits = { buffer_requests = true, max_body_size = '1KiB' }",
            "limits.rate = [{ per_second = 1 }, { per_second = 2 }]",
            "limits = { scope = 'fleet', target_hard = 2 }",
            "limits.rate = { per_second = 1, scope = 'fleet' }",
            "limits.rate = { per_second = 1, dry_run = true }",
            "cors.origins = ['*']",
            "cache = {}",
            "route = [{ cache = {} }]",
            "upstream.host = 'target'",
            "check = { path = '/', body = 'ok' }",
            "pool.b = { targets = ['b:80'], limits.target_hard = 1 }",
            "route = [{ match.path = '/a' }]",
            "route = [{ name = 'a', match.path_prefix = ['/a', '/b'] }]",
            "route = [{ name = 'a', filter = [] }]",
            "route = [{ name = 'a', access.allow = ['10.0.0.0/8'] }]",
            "route = [{ name = 'a', request_headers.set.x = '{request_id}' }]",
            "route = [{ name = 'a', match.path_regex = '^/(a)', redirect.path = '/b/$1' }]",
        ] {
            assert_eq!(required(fields), Some(FormatLevel::V0_3), "{fields}");
        }
    }

    #[test]
    fn new_values_of_max_parallel_require_upgraded_members() {
        let spec = |value: &str| {
            let text = format!(
                "[[app]]\nname = \"dns\"\nlisten = [\"udp:53\"]\ntargets = [\"a:53\"]\nrollout.max_parallel = {value}"
            );
            parse(&text, Format::Toml).unwrap().remove(0)
        };
        let change = |spec| {
            let apps = vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }];
            Change::By { who: "admin".to_owned(), change: Box::new(Change::ApplyApps { apps }) }
        };
        let (mixed, mut upgraded) = (Log::new(&["0.3.0", "0.2.0"]), Log::new(&["0.3.0"]));
        mixed.check(&change(spec("2")), "");
        mixed.check(
            &change(spec("\"25%\"")),
            "n2 runs 0.2.0, which does not support a percentage in `rollout.max_parallel`: upgrade it first",
        );
        let mut one = spec("1");
        assert!(mixed.0.check_supported(&change(one.clone())).is_err());
        upgraded.0.normalize_for_members(&mut one);
        assert_eq!(one, spec("1"));
        mixed.0.normalize_for_members(&mut one);
        assert_eq!(one, spec("\"auto\""));
        mixed.check(&change(one), "");

        upgraded.write(change(spec("\"25%\"")));
        let old = Change::AddMember { member: member("n9", "0.2.0") };
        assert!(upgraded.0.check_supported(&old).is_err());
    }

    #[test]
    fn an_ipv6_host_requires_upgraded_members() {
        let (mixed, upgraded) = (Log::new(&["0.3.0", "0.2.0"]), Log::new(&["0.3.0"]));
        for field in [
            "hosts = ['HOST']",
            "route = [{ name = 'r', match.host = ['HOST'] }]",
            "route = [{ name = 'r', redirect.host = 'HOST' }]",
        ] {
            let change = |host| {
                let text =
                    format!("[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:80']\n{field}");
                let spec = parse(&text.replace("HOST", host), Format::Toml).unwrap().remove(0);
                Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }] }
            };
            let expected_error =
                "n2 runs 0.2.0, which does not support IPv6 addresses as hosts: upgrade it first";
            mixed.check(&change("::1"), expected_error);
            mixed.check(&change("192.0.2.1"), "");
            upgraded.check(&change("::1"), "");
        }
    }

    #[test]
    fn the_way_back_to_0_4_is_open_until_a_setting_of_0_5_is_used() {
        for fields in [
            "listen = ['http:80']\ncancel_on_half_close = true",
            "listen = ['http:80']\nrequest_headers.set.a = '{uri}'",
            "listen = ['http:80']\nresponse_headers.set.a = '{host}'",
            "listen = ['http:80']\nroute = [{ redirect.path = '/a#b' }]",
            "listen = ['http:80']\nroute = [{ rewrite.add_prefix = '/{host}' }]",
            "listen = ['http:80']\nroute = [{ match.path_regex = '/(.*)', response_headers.set.a = '$1' }]",
            "listen = ['http:80']\nroute = [{ cache.key.cookies = ['a'] }]",
            "listen = ['http:80']\nroute = [{ error_page = [] }]",
            "listen = ['https:443']\ntls.groups = ['x25519']",
            "listen = [5432]\nbalance = 'failover'",
            "listen = [5432]\ncheck = 'postgres'",
            "listen = [5432]\ncheck.tls = false",
            "listen = [5432]\ncheck.steps = [{ expect = 'a' }]",
            "listen = [5432]\npool.b = { targets = ['b:1'], balance = 'failover' }",
            "listen = [5432]\npool.b = { targets = ['b:1'], check = 'smtp' }",
            "listen = ['http:80']\nroute = [{ match.scheme = 'http' }]",
            "listen = ['udp:514']\nbalance = { policy = 'random', per_datagram = true }",
            "listen = ['udp:514']\npool.b = { targets = ['b:1'], balance = { policy = 'random', per_datagram = true } }",
            "listen = ['http:80']\nroute = [{ cache = {}, share_cache = true }]",
            "listen = ['http:80']\naccess.forward = { targets = ['b:1'], host = 'target' }",
            "listen = ['http:80']\nroute = [{ access.forward = { targets = ['b:1'], request_headers.set.a = 'b' } }]",
            "listen = ['http:80']\nroute = [{ access.jwt = { audience = ['a'], jwks = '/keys', algorithms = ['PS256'] } }]",
        ] {
            let text = format!("[[app]]\nname = 'new'\ntargets = ['a:80']\n{fields}");
            let spec = parse(&text, Format::Toml).unwrap().remove(0);
            let change = Change::ApplyApps {
                apps: vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }],
            };
            for team in [None, Some("shop")] {
                let change = change.clone().in_team(team, 0);
                assert!(Log::new(&["0.5.0", "0.4.0"]).0.check_supported(&change).is_err(), "{fields}");
            }
            let mut upgraded = Log::new(&["0.5.0"]);
            upgraded.check(&change, "");
            assert!(upgraded.0.is_readable_by("0.4.0"));
            upgraded.write(change);
            assert!(!upgraded.0.is_readable_by("0.4.0"), "{fields}");
        }
    }

    #[test]
    fn a_field_in_a_list_is_found() {
        let spec = serde_json::json!({"listen": [80, {"port": 81, "tls": {"acme": true}}]});
        assert!(is_set(&spec, "listen.tls.acme", None));
        assert!(!is_set(&spec, "listen.tls.file", None));
    }

    #[test]
    fn only_the_new_log_field_requires_version_0_3() {
        let required = |fields: &str| {
            let text =
                format!("[[app]]\nname = 'web'\nlisten = [80]\ntargets = ['a:80']\nlog.fields = [{fields}]");
            required_by_fields(&parse(&text, Format::Toml).unwrap()[0]).map(|required| required.since)
        };
        assert_eq!(required("'time'"), Some(FormatLevel::V0_2));
        assert_eq!(required("'time', 'version'"), Some(FormatLevel::V0_3));
    }
}
