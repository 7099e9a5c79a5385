//! The features and settings from which apps are generated, and the spec that a set of them gives. Performs no I/O.

use std::{collections::BTreeMap, fmt, sync::LazyLock};

use serde::{Deserialize, de::DeserializeOwned};
use toml::{Table, Value};

pub(super) static FEATURES: LazyLock<Vec<Feature>> = LazyLock::new(|| {
    let features: BTreeMap<String, Feature> = read("features.toml");
    features.into_iter().map(|(name, feature)| Feature { name, ..feature }).collect()
});

pub(super) static SETTINGS: LazyLock<Settings> = LazyLock::new(|| read("settings.toml"));

/// What every app has, unless a feature replaces it.
const DEFAULTS: &str = r#"
name = "$APP"
listen = { port = "$PORT", protocol = "http", hosts = ["$HOST"] }
targets = ["$MAIN"]
resolve.family = "v4"
rollout = { strategy = "all_at_once", min_healthy = "0s", healthy_deadline = "20s", drain = "1ms" }
"#;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Feature {
    #[serde(skip)]
    pub name: String,
    pub role: Role,
    /// Whether it is also combined with TCP and UDP.
    any_protocol: bool,
    pub needs: Vec<String>,
    /// Features with which it makes no sense, although the spec would be valid.
    pub excludes: Vec<String>,
    pub spec: Table,
    /// Lines for `[limits]` of the node.
    pub node: String,
    pub setup: Option<Setup>,
    /// The path prefix of its routes.
    pub path: Option<String>,
    /// Paths to which the proxy responds itself.
    pub endpoints: Vec<String>,
    /// The parts of an observation that it is documented to change. A final `*` matches any text.
    pub varies: Vec<String>,
    /// The parts that differ even between two apps that have it.
    pub unsteady: Vec<String>,
    /// Request headers with which users pass it.
    pub credentials: BTreeMap<String, String>,
    /// Request headers that only the proxy may set, each with a value that a client forges and that it never sets.
    pub sets: BTreeMap<String, String>,
    pub guard: Option<Guard>,
    pub promise: Option<Promise>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Role {
    /// Changes what clients or targets see. Both sides of a comparison have it.
    #[default]
    Policy,
    /// Changes nothing that clients or targets see, except what `varies` lists.
    Transparent,
    /// Another app, route, pool or stream, which changes nothing for the requests that are not its own.
    Neighbour,
}

/// What a feature needs from the clients, the targets or the fleet.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Setup {
    Tls,
    Tcp,
    Passthrough,
    Udp,
    H2,
    H3,
    NewConnections,
    /// Uploads pause in the middle, and downloads before their first byte is read.
    SlowClient,
    SlowLink,
    /// The fleet has three nodes, and Bob uses another one than Ann.
    SeveralNodes,
    /// The target closes a used connection when the next idempotent request arrives on it.
    ClosingTarget,
    Team,
    ProxyHeader,
    TrustedProxy,
    Login,
    OtherApp,
    /// A download that is never read, on the same connection if that has streams.
    StalledDownload,
    /// Before each GET, another user begins the same download, and the target pauses in it.
    SlowDownload,
    AbortedRequest,
    SimultaneousRequest,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Guard {
    pub key: Key,
    /// Whether it is meant to refuse the other users too.
    #[serde(default)]
    pub admits_nobody: bool,
}

/// What a client must have to pass a guard.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Key {
    Credentials,
    Address,
    Certificate,
    Session,
    Account,
}

/// An effect that a feature has, whichever other features the app has.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Promise {
    /// Every response has this header.
    Header(String),
    /// The target keeps receiving requests for this path.
    Repeats(String),
    /// Each user stays on one target.
    Sticky,
    /// An event reaches the client while its connection is busy with a download, or at the latest afterwards.
    Events,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Settings {
    pub settings: Vec<Setting>,
    pub unused: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Setting {
    pub set: Table,
    #[serde(default)]
    pub with: Table,
    #[serde(default)]
    pub features: Vec<String>,
    /// The protocols on which it is tried; empty = `http`, `tcp` and `udp`.
    #[serde(default)]
    pub protocols: Vec<String>,
}

/// A set of features, with everything that they need.
#[derive(Clone, Default)]
pub(super) struct Features(Vec<&'static Feature>);

impl Features {
    pub(super) fn named<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let find = |name: &str| {
            FEATURES
                .iter()
                .find(|feature| feature.name == name)
                .unwrap_or_else(|| panic!("no feature `{name}`"))
        };
        names.into_iter().map(find).fold(Self::default(), |features, feature| features.with(feature))
    }

    pub(super) fn with(&self, feature: &'static Feature) -> Self {
        assert!(!feature.needs.contains(&feature.name), "`{}` needs itself", feature.name);
        let needed = Self::named(feature.needs.iter().map(String::as_str));
        let mut all = [&self.0[..], &needed.0, &[feature]].concat();
        all.sort_by_key(|feature| &feature.name);
        all.dedup_by_key(|feature| &feature.name);
        Self(all)
    }

    /// Also leaves out the features that need a removed one.
    pub(super) fn without(&self, is_removed: impl Fn(&Feature) -> bool) -> Self {
        let is_kept = |feature: &&'static Feature| !Self::default().with(feature).iter().any(&is_removed);
        Self(self.iter().filter(is_kept).collect())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &'static Feature> + Clone + '_ {
        self.0.iter().copied()
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.iter().any(|feature| feature.name == name)
    }

    pub(super) fn has(&self, setup: Setup) -> bool {
        self.iter().any(|feature| feature.setup == Some(setup))
    }

    pub(super) fn is_http(&self) -> bool {
        ![Setup::Tcp, Setup::Passthrough, Setup::Udp].into_iter().any(|setup| self.has(setup))
    }

    /// Returns `None` if the features contradict each other.
    pub(super) fn draft(&self) -> Option<Draft> {
        let mut own = Table::new();
        for feature in self.iter() {
            let is_excluded = feature.excludes.iter().any(|name| self.contains(name));
            if is_excluded || !(feature.any_protocol || self.is_http()) || merge(&mut own, &feature.spec) {
                return None;
            }
        }
        let for_http = if self.is_http() { "upstream.idle_timeout = '2s'" } else { "" };
        Some(Draft((DEFAULTS.to_owned() + for_http).parse().unwrap()).with(&own))
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(|feature| feature.name.as_str()).collect::<Vec<_>>().join(","))
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An app in the notation of the catalog.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Draft(pub Table);

impl Draft {
    pub(super) fn with(mut self, changes: &Table) -> Self {
        merge(&mut self.0, changes);
        self
    }

    /// Returns the app in the notation of a spec file, still with placeholders.
    pub(super) fn table(&self) -> Table {
        let mut app = self.0.clone();
        for key in ["listen", "probe", "filter", "error_page"] {
            if let Some(single) = app.get_mut(key).filter(|value| value.is_table()) {
                *single = vec![single.clone()].into();
            }
        }
        if let Some(fallback) = app.remove("fallback") {
            merge(&mut app, &Table::from_iter([("route".to_owned(), vec![fallback].into())]));
        }
        app
    }

    pub(super) fn text(&self) -> String {
        Table::from_iter([("app".to_owned(), vec![self.table()].into())]).to_string()
    }
}

fn read<T: DeserializeOwned>(file: &str) -> T {
    let text = std::fs::read_to_string(format!("{}/testdata/generated/{file}", env!("CARGO_MANIFEST_DIR")));
    toml::from_str(&text.unwrap()).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// Lists of tables are appended, and other values replaced. Returns whether a value was changed.
fn merge(into: &mut Table, from: &Table) -> bool {
    let mut has_replaced = false;
    for (key, new) in from {
        match (into.get_mut(key), new) {
            (Some(Value::Table(old)), Value::Table(new)) => has_replaced |= merge(old, new),
            (Some(Value::Array(old)), Value::Array(new))
                if key != "targets" && old.iter().any(Value::is_table) =>
            {
                old.extend(new.iter().cloned());
            }
            (old, _) => {
                has_replaced |= old.is_some_and(|old| old != new);
                into.insert(key.clone(), new.clone());
            }
        }
    }
    has_replaced
}

/// Returns the dotted paths of all tables and values in `value`, which has the path `path`.
pub(super) fn paths(path: &str, value: &Value) -> Vec<String> {
    let below = match value {
        Value::Table(table) => {
            table.iter().flat_map(|(key, value)| paths(&format!("{path}.{key}"), value)).collect()
        }
        Value::Array(items) => items.iter().flat_map(|item| paths(path, item)).collect(),
        _ => Vec::new(),
    };
    [vec![path.to_owned()], below].concat()
}

impl Setting {
    /// Returns the path of the first value that it sets.
    pub(super) fn name(&self) -> String {
        let (mut keys, mut table) = (Vec::new(), Some(&self.set));
        while let Some((key, value)) = table.and_then(|table| table.iter().next()) {
            keys.push(if key == "fallback" { "route" } else { key });
            table = value.as_table();
        }
        keys.join(".")
    }
}
