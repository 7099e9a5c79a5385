//! Generates deployments from a catalog of features, runs them on real nodes, and checks properties that hold for all.
//!
//! | Variable | Effect |
//! |---|---|
//! | `CASE=…` | `manual_one_case` runs and shrinks the case that a failure has printed |
//! | `MINUTES=120` | each `manual_search_…` covers triples of features for this long |
//! | `SEED=7` | the seed of these searches, which each prints at its start |

mod case;
mod catalog;
mod connection;
mod coverage;
mod files;
mod lab;
#[expect(dead_code, reason = "the tests of the proxy use the rest")]
#[path = "../../../node/proxy/tests/it/network.rs"]
mod network;
mod observation;
mod properties;
mod script;
mod search;
mod session;
mod target;
mod teams;

use std::{collections::BTreeSet, env, hash::BuildHasher as _, time::Duration};

use flotilla_chaos_tests::{peers, simulation::random::Random};
use tokio::time::Instant;

use self::{
    case::{Case, Load, Values},
    catalog::{FEATURES, Features, SETTINGS, Setup},
    coverage::Coverage,
    lab::Lab,
    properties::{bounds, effect},
    search::{Check, Search},
};
use crate::production::env_number;

/// How long a failure is shrunk. `SHRINK_SECONDS` overrides it.
const SHRINK_TIME: Duration = Duration::from_secs(180);
/// Few features hide few faults, and many cover many combinations.
const SIZES: [usize; 6] = [4, 8, 12, 16, 20, 28];

#[test]
fn every_field_of_the_app_schema_is_generated() {
    let features = FEATURES.iter().map(|feature| Features::default().with(feature).draft().unwrap());
    let settings = SETTINGS
        .settings
        .iter()
        .map(|setting| Features::default().draft().unwrap().with(&setting.with).with(&setting.set));
    let paths = features.chain(settings).flat_map(|draft| catalog::paths("app", &draft.table().into()));
    let pool_name = regex::Regex::new(r"^app\.pool\.[^.]+").unwrap();
    let used: BTreeSet<_> =
        paths.map(|path| pool_name.replace(&path, "app.pool.canary").into_owned()).collect();
    let fields = schema_fields();
    assert!(fields.len() > 300, "failed to parse the schema: {fields:?}");
    let is_excused =
        |field: &str| SETTINGS.unused.keys().any(|name| format!("{field}.").starts_with(&format!("{name}.")));
    let unknown: Vec<_> =
        fields.iter().filter(|field| !used.contains(*field) && !is_excused(field)).collect();
    assert!(
        unknown.is_empty(),
        "no generated app has {unknown:?}: see \"Generated tests\" in docs/development.md"
    );
    let outdated: Vec<_> =
        SETTINGS.unused.keys().filter(|name| used.contains(*name) || !fields.contains(*name)).collect();
    assert!(outdated.is_empty(), "remove {outdated:?} from `unused`");
}

/// Returns the dotted paths of the tables and fields that `flotilla app schema` prints.
fn schema_fields() -> BTreeSet<String> {
    let (mut table, mut fields) = ("", BTreeSet::new());
    for line in flotilla_spec::REFERENCE.lines().map(|line| line.strip_prefix('#').unwrap_or(line)) {
        if line.starts_with('[') {
            table = line.trim_start_matches('[').split(']').next().unwrap();
            fields.insert(table.to_owned());
        } else if line.starts_with(char::is_lowercase)
            && !["app.labels", "app.placement.require"].contains(&table)
        {
            fields.insert(format!("{table}.{}", line.split(' ').next().unwrap()));
        }
    }
    fields
}

#[test]
fn every_feature_is_valid_and_every_setting_is_tried() {
    for feature in FEATURES.iter() {
        Features::named(feature.excludes.iter().map(String::as_str));
        let is_routed = feature.path.as_ref().is_none_or(|path| {
            feature.spec.get("route").is_some_and(|routes| routes.to_string().contains(path))
        });
        assert!(is_routed, "{}: no route has its `path`", feature.name);
        let draft = Features::default().with(feature).draft().unwrap();
        lab::validate(&draft, Values::default())
            .unwrap_or_else(|errors| panic!("{}: {errors}", feature.name));
    }
    let trials = effect::trials();
    let is_tried = |name: &String| trials.iter().any(|trial| trial.name.starts_with(&format!("{name} on ")));
    let untried: Vec<_> =
        SETTINGS.settings.iter().map(catalog::Setting::name).filter(|name| !is_tried(name)).collect();
    assert!(untried.is_empty(), "`validate` reports these on every protocol: {untried:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn every_pair_of_features_has_the_properties() {
    let (mut search, mut coverage, random) = (search(), coverage(2), Random::new(1));
    for _ in 0..300 {
        let Some(features) = coverage.next(18, &random) else { break };
        if search.run(Check::Requests, &features, random.next()).await {
            coverage.record(&features);
        }
    }
    eprintln!("covered {} of {} pairs", coverage.covered(), coverage.total);
    search.finish();
    assert_eq!(coverage.covered(), coverage.total, "some pairs of features never serve");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn changes_are_harmless_and_loads_are_bounded() {
    let (mut search, mut coverage, random) = (search(), coverage(2), Random::new(2));
    for check in [Check::Change, Check::Bounds].repeat(3) {
        let features = coverage.next(16, &random).unwrap();
        search.run(check, &features, random.next()).await;
        coverage.record(&features);
    }
    search.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn uploads_over_many_http3_connections_are_bounded() {
    // With HTTP/1.1, the kernel's buffers towards the target would hold the bodies.
    let features = Features::named(["https", "h3-client", "upstream-h2"]);
    let case = Case { load: Load::Uploads, ..case::generate(&features, 1).current() };
    let findings = Box::pin(bounds::check(&mut Lab::new(bounds::BUDGET), &case)).await.unwrap();
    assert!(findings.is_empty(), "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn every_setting_has_an_effect_or_is_reported() {
    let mut search = search();
    for finding in effect::check(search.lab(), effect::trials()).await {
        search.fail(&finding);
    }
    search.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs for MINUTES"]
async fn manual_search_of_requests() {
    Box::pin(search_triples(Check::Requests)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs for MINUTES"]
async fn manual_search_of_changes() {
    Box::pin(search_triples(Check::Change)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs for MINUTES"]
async fn manual_search_of_bounds() {
    Box::pin(search_triples(Check::Bounds)).await;
}

/// Each check needs a runtime of its own: a load would otherwise keep the other checks' clients from running.
async fn search_triples(check: Check) {
    let deadline = Instant::now() + Duration::from_secs(60 * env_number("MINUTES").unwrap_or(1));
    let seed = env_number("SEED").unwrap_or_else(|| std::hash::RandomState::new().hash_one(0));
    eprintln!("{check:?}: SEED={seed}");
    let (mut search, mut coverage, random) = (search(), coverage(3), Random::new(seed ^ check as u64));
    while Instant::now() < deadline {
        let Some(features) = coverage.next(random.pick(&SIZES), &random) else { break };
        if search.run(check, &features, random.next()).await {
            coverage.record(&features);
        }
    }
    eprintln!("{check:?}: covered {} of {} triples", coverage.covered(), coverage.total);
    search.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs CASE"]
async fn manual_one_case() {
    let case = env::var("CASE").unwrap_or_default();
    let [check, seed, features] = Vec::from_iter(case.split(':'))[..] else {
        panic!("set CASE=CHECK:SEED:FEATURES, such as CASE=Requests:1:cache,https")
    };
    let check = [Check::Requests, Check::Change, Check::Bounds]
        .into_iter()
        .find(|known| format!("{known:?}") == check);
    let mut search = search();
    search
        .run(
            check.expect("Requests, Change or Bounds"),
            &Features::named(features.split_terminator(',')),
            seed.parse().expect("the seed in CASE is a number"),
        )
        .await;
    search.finish();
}

fn search() -> Search {
    // Loads open thousands of connections.
    let (_, files) = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE).unwrap();
    nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE, files, files).unwrap();
    Search::new(env_number("SHRINK_SECONDS").map_or(SHRINK_TIME, Duration::from_secs))
}

fn coverage(strength: usize) -> Coverage {
    let has_provider = peers::node_with("oidc-provider").is_some();
    Coverage::new(strength, move |features| {
        let is_valid = features.draft().is_some_and(|draft| lab::validate(&draft, Values::default()).is_ok());
        is_valid && (has_provider || !features.has(Setup::Login))
    })
}
