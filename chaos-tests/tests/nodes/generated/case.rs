//! A generated case: an app, the app beside it, and the requests of its users. A case shrinks towards fewer features and
//! fewer, plainer requests.

use std::fmt;

use proptest::{
    bool::weighted,
    collection::vec,
    prelude::*,
    sample::{select, subsequence},
    strategy::ValueTree,
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};

use super::catalog::{FEATURES, Feature, Features, Role, SETTINGS, Setting};

/// Names that other proxies give the header with a user's identity.
const IDENTITY_HEADERS: [&str; 5] =
    ["x-user", "remote-user", "x-auth-request-user", "x-forwarded-user", "x-real"];
/// Special-purpose networks (RFC 6890, RFC 4291), none of which has a client.
const NETWORKS: [&str; 6] =
    ["198.18.0.0/15", "2001:db8::/32", "fc00::/7", "::/8", "::ffff:10.0.0.0/104", "240.0.0.0/4"];

const OTHER_NAMES: [&str; 2] = ["other", "another"];

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub features: Features,
    pub values: Values,
    /// What the other app has, as far as it is valid.
    pub other_features: Vec<&'static Feature>,
    pub other_settings: Vec<&'static Setting>,
    pub script: Vec<Exchange>,
    pub change: Change,
    pub load: Load,
}

/// The values that differ between cases.
#[derive(Clone, Copy, Debug)]
pub(super) struct Values {
    pub identity_header: &'static str,
    pub network: &'static str,
    /// The start of the other app's name, which decides the order of the two apps.
    pub other_name: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Description,
    Header,
    Upgrades(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    LongPolls,
    Uploads,
    StalledDownloads,
    Crawl,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Exchange {
    pub user: User,
    pub method: Method,
    pub resource: Resource,
    pub headers: Vec<Headers>,
    /// The target fails in the middle of this response.
    pub is_cut: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum User {
    #[default]
    Ann,
    Bob,
    /// Lacks what one guard asks for.
    Eve,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Method {
    #[default]
    Get,
    Head,
    Put(usize),
    Post(usize),
    Preflight,
    WebSocket,
}

/// A URL, whose query says how the target responds.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Resource {
    /// The path prefix of a route, or empty.
    pub section: &'static str,
    pub name: usize,
    pub reply: Reply,
    pub size: usize,
    pub framing: Framing,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reply {
    /// The same for all users, with a lifetime.
    #[default]
    Public,
    /// The same for all users, without `Cache-Control`.
    Plain,
    /// The same for all users, and validated for each request.
    Validated,
    Private,
    /// Differs between users, who send a cookie for it, but has the same validators for all.
    Careless(Framework),
    /// Sets a cookie for the host that the target was given, and redirects to that host.
    Redirect,
    Error,
}

/// Software whose default headers do not show that a file is personal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framework {
    Apache,
    Express,
    Nginx,
    Symfony,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Framing {
    #[default]
    Length,
    Chunked,
    Close,
}

/// A group of request headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Headers {
    Browser,
    Origin,
    AcceptEncoding(&'static str),
    Range(&'static str),
    IfRange,
    IfNoneMatch,
    /// The headers in which proxies describe the client, with values of the client's choice.
    Forwarded,
    XForwarded,
}

impl Default for Values {
    fn default() -> Self {
        Self { identity_header: IDENTITY_HEADERS[0], network: NETWORKS[0], other_name: OTHER_NAMES[0] }
    }
}

impl Framework {
    pub(super) const ALL: [Self; 4] = [Self::Apache, Self::Express, Self::Nginx, Self::Symfony];

    /// Returns what it sends with a file, apart from the validators.
    pub(super) fn headers(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Apache => &[],
            Self::Express => &[("cache-control", "public, max-age=0")],
            // With `expires epoch`.
            Self::Nginx => &[("cache-control", "no-cache"), ("expires", "Thu, 01 Jan 1970 00:00:01 GMT")],
            Self::Symfony => &[("cache-control", "public")],
        }
    }
}

impl Resource {
    pub(super) fn uri(&self) -> String {
        let Self { section, name, reply, size, framing } = self;
        format!("{section}/page-{name}?reply={reply:?}&size={size}&framing={framing:?}")
    }
}

impl Exchange {
    pub(super) fn get(resource: Resource) -> Self {
        Self { resource, ..Self::default() }
    }

    pub(super) fn has_range(&self) -> bool {
        self.headers.iter().any(|headers| matches!(headers, Headers::Range(_)))
    }
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { user, method, resource, headers, is_cut } = self;
        write!(f, "{user:?}: {method:?} {} {headers:?}", resource.uri())?;
        f.write_str(if *is_cut { ", cut off by the target" } else { "" })
    }
}

/// Returns the case that `seed` gives for an app with `features`, and all simpler ones.
pub(super) fn generate(features: &Features, seed: u64) -> Box<dyn ValueTree<Value = Case>> {
    let random = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
    Box::new(case(features).new_tree(&mut TestRunner::new_with_rng(Config::default(), random)).unwrap())
}

fn case(features: &Features) -> impl Strategy<Value = Case> + use<> {
    let all = features.clone();
    let kept = all_of(features.iter().map(Just).collect())
        .prop_map(move |kept| all.without(|feature| !kept.iter().any(|other| other.name == feature.name)));
    let values = (select(&IDENTITY_HEADERS[..]), select(&NETWORKS[..]), select(&OTHER_NAMES[..]))
        .prop_map(|(identity_header, network, other_name)| Values { identity_header, network, other_name });
    let policies: Vec<_> = FEATURES.iter().filter(|feature| feature.role != Role::Neighbour).collect();
    let other = (subsequence(policies, 0..6), subsequence(Vec::from_iter(&SETTINGS.settings), 0..80));
    let change = select(&[Change::Description, Change::Header, Change::Upgrades(1), Change::Upgrades(2)][..]);
    let load = select(&[Load::LongPolls, Load::Uploads, Load::StalledDownloads, Load::Crawl][..]);
    (weighted(1.0), kept, other, script(features), values, change, load).prop_map(
        |(has_script, features, (other_features, other_settings), mut script, values, change, load)| {
            // Many findings need no script, so shrinking tries that first.
            script.retain(|_| has_script);
            let has_route = |section| features.iter().any(|feature| feature.path.as_deref() == Some(section));
            for exchange in script.iter_mut().filter(|exchange| !has_route(exchange.resource.section)) {
                exchange.resource.section = "";
            }
            Case { features, values, other_features, other_settings, script, change, load }
        },
    )
}

/// Starts with one value of each strategy, and shrinks by leaving some out.
fn all_of<S: Strategy>(items: Vec<S>) -> impl Strategy<Value = Vec<S::Value>> {
    (vec![weighted(1.0); items.len()], items).prop_map(|(kept, items)| {
        items.into_iter().zip(kept).filter_map(|(item, is_kept)| is_kept.then_some(item)).collect()
    })
}

/// Users visit every route, and request each URL several times, so that caches and connections are reused.
fn script(features: &Features) -> impl Strategy<Value = Vec<Exchange>> + use<> {
    let routes = features.iter().filter_map(|feature| feature.path.as_deref());
    let visits: Vec<_> =
        routes.chain([""; 4]).enumerate().map(|(name, section)| visit(section, name)).collect();
    all_of(visits).prop_shuffle().prop_map(|visits| visits.concat())
}

fn visit(section: &'static str, name: usize) -> impl Strategy<Value = Vec<Exchange>> {
    let reply = prop_oneof![
        4 => Just(Reply::Public),
        5 => select(&[Reply::Plain, Reply::Validated, Reply::Private, Reply::Redirect, Reply::Redirect, Reply::Error][..]),
        // A route may declare that its responses are the same for all users.
        2 => select(&Framework::ALL[..]).prop_map(|it| if section.is_empty() { Reply::Careless(it) } else { Reply::Validated }),
    ];
    let size = select(&[2_000, 2_000, 0, 2_000, 70_000, 70_000, 70_000, 1_200_000][..]);
    let framing = select(&[Framing::Length, Framing::Length, Framing::Chunked, Framing::Close][..]);
    let requests = vec(request(), 1..=if section.is_empty() { 6 } else { 3 });
    (requests, reply, size, framing).prop_map(move |(mut requests, reply, size, framing)| {
        let resource = Resource { section, name, reply, size, framing };
        // Brotli is too slow without optimisation.
        let is_affordable = |headers: &Headers| size < 100_000 || *headers != Headers::AcceptEncoding("br");
        requests.iter_mut().for_each(|request| request.headers.retain(is_affordable));
        requests.into_iter().map(|request| Exchange { resource: resource.clone(), ..request }).collect()
    })
}

fn request() -> impl Strategy<Value = Exchange> {
    let upload = || select(&[10, 0, 20_000, 300_000][..]);
    let method = prop_oneof![
        12 => Just(Method::Get),
        1 => Just(Method::Head),
        2 => upload().prop_map(Method::Put),
        1 => upload().prop_map(Method::Post),
        1 => Just(Method::Preflight),
        1 => Just(Method::WebSocket),
    ];
    let group = prop_oneof![
        2 => Just(vec![Headers::Browser]),
        1 => Just(vec![Headers::Origin]),
        2 => select(&["gzip", "zstd", "br"][..]).prop_map(|coding| vec![Headers::AcceptEncoding(coding)]),
        2 => (select(&["0-", "-100", "10-99"][..]), any::<bool>())
            .prop_map(|(range, is_conditional)| [Headers::Range(range), Headers::IfRange][..=usize::from(is_conditional)].to_vec()),
        1 => Just(vec![Headers::IfNoneMatch]),
        1 => Just(vec![Headers::Forwarded]),
        1 => Just(vec![Headers::XForwarded]),
    ];
    (select(&[User::Ann, User::Bob][..]), method, vec(group, 0..3), weighted(0.12)).prop_map(
        |(user, method, headers, is_cut)| {
            let headers = headers.concat();
            // A 304 has no body to cut. The cache would repeat the request for the body, and the next client share its failure.
            let is_cut = is_cut && method == Method::Get && !headers.contains(&Headers::IfNoneMatch);
            Exchange { user, method, headers, is_cut, ..Exchange::default() }
        },
    )
}
