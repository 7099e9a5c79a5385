//! Guards: no header turns a refusal into a success, and no user gets what belongs to another.

use std::time::Duration;

use http::{HeaderMap, HeaderName};

use super::{Finding, Property};
use crate::{
    generated::{
        case::{Case, Exchange, Framework, Reply, Resource, User},
        catalog::{Feature, Key, Setup},
        connection::Version,
        lab::App,
        observation::Observation,
        script::Users,
        session::{Session, set},
    },
    oidc::user_agent::CookieJar,
};

/// How long Eve waits for the response to a datagram, which is refused in silence.
const DATAGRAM_PATIENCE: Duration = Duration::from_millis(100);

pub(super) fn check_markers(case: &Case, seen: &[Option<Observation>]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (position, (exchange, seen)) in case.script.iter().zip(seen.iter().flatten()).enumerate() {
        let others = [User::Ann, User::Bob, User::Eve].into_iter().filter(|user| *user != exchange.user);
        for marker in others.map(User::marker) {
            let leaks = seen.aspects.iter().filter(|(_, value)| value.contains(&marker));
            findings.extend(leaks.map(|(aspect, value)| {
                let detail = format!("request {}: {value}", position + 1);
                Property::Guards.violated(format!("{aspect} has another user's marker"), detail)
            }));
        }
    }
    findings
}

pub(super) async fn check(users: &Users<'_>) -> Vec<Finding> {
    let mut findings = check_own_headers(users.ann.clone()).await;
    if users.ann.app.features.contains("cache") {
        findings.extend(Box::pin(check_careless_files(users.ann.clone())).await);
    }
    for feature in users.ann.app.features.iter() {
        let Some(guard) = &feature.guard else { continue };
        let exchange = private(feature.path.as_deref().unwrap_or_default());
        let seen = users.ann.clone().run(&exchange).await;
        if !guard.admits_nobody && !has_passed(&seen) {
            let symptom = format!("{} refuses a user who has its key with {}", feature.name, seen.status());
            findings.push(Property::Guards.violated(symptom, exchange.to_string()));
        }
        findings.extend(Box::pin(attack(&users.ann, feature, guard.key)).await);
    }
    findings
}

/// Two clients with a cookie and one without get their own files from one node, whichever of them came before.
async fn check_careless_files(mut client: Session<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for framework in Framework::ALL {
        let exchange =
            Exchange::get(Resource { name: 93, reply: Reply::Careless(framework), ..Resource::default() });
        for user in [User::Ann, User::Bob, User::Eve, User::Ann] {
            let (mut request, marker) = (client.request(&exchange), user.marker());
            set(request.headers_mut(), "x-marker", &marker);
            match user {
                User::Ann | User::Bob => set(request.headers_mut(), "cookie", &format!("user={marker}")),
                User::Eve => drop(request.headers_mut().remove("cookie")),
            }
            let seen = client.send(request).await;
            if !seen.get("body").is_some_and(|body| body.contains(&marker)) {
                let detail = format!("{user:?} from {framework:?}: {} {:?}", seen.status(), seen.get("body"));
                findings.push(Property::Guards.violated("a user does not get their own file", detail));
            }
        }
    }
    findings
}

fn own_headers(app: &App) -> Vec<(String, String)> {
    let own = app.features.iter().flat_map(|feature| &feature.sets);
    own.map(|(name, value)| (app.fill(name), value.clone())).collect()
}

/// Returns the headers that only proxies may set, with values that would help a client.
pub(super) fn forgeries(app: &App) -> Vec<(String, String)> {
    let insider = app.fill("$ANN");
    let forwarded = [
        ("x-forwarded-for", insider.clone()),
        ("x-real-ip", insider.clone()),
        ("forwarded", format!("for={insider}")),
    ];
    own_headers(app).into_iter().chain(forwarded.map(|(name, value)| (name.to_owned(), value))).collect()
}

/// Even a user who passes all guards cannot choose the headers that the proxy sets.
async fn check_own_headers(mut user: Session<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, value) in own_headers(user.app) {
        for spelling in [name.clone(), name.replace('-', "_")] {
            let mut request = user.request(&private(""));
            set(request.headers_mut(), &spelling, &value);
            let seen = user.send(request).await;
            let received = seen.received.iter().flat_map(|received| received.head.headers.get_all(&spelling));
            if received.into_iter().any(|received| *received == value) {
                findings.push(Property::Guards.violated("the target gets a forged header", spelling));
            }
        }
    }
    findings
}

/// Eve has all that Ann has, except for the key to one guard.
async fn attack(ann: &Session<'_>, guard: &'static Feature, key: Key) -> Vec<Finding> {
    let app = ann.app;
    let mut eve = Session::new(app, if key == Key::Address { User::Eve } else { User::Ann });
    eve.cookies = ann.cookies.clone();
    match key {
        Key::Credentials => guard.credentials.keys().for_each(|name| set(&mut eve.headers, name, "wrong")),
        Key::Certificate => eve.dialer.tls = Some(app.shared.keys.without_certificate.clone()),
        Key::Session => eve.cookies = CookieJar::default(),
        Key::Account => match Session::signed_in(app, User::Ann, "eve").await {
            Ok(session) => eve = session,
            Err(finding) => return vec![finding],
        },
        Key::Address => {}
    }
    if eve.dialer.version == Version::Udp {
        eve.patience = DATAGRAM_PATIENCE;
    }
    let exchange = private(guard.path.as_deref().unwrap_or_default());
    let mut passes = Vec::new();
    for (trick, headers) in tricks(app, guard, &eve.headers) {
        eve.headers = headers;
        if has_passed(&eve.run(&exchange).await) {
            passes.push(trick);
        }
    }
    let is_direct = !app.features.has(Setup::TrustedProxy) && !app.features.has(Setup::SlowLink);
    if key == Key::Address && app.features.has(Setup::H3) && is_direct {
        let mut migrating = ann.clone();
        migrating.connection = None;
        migrating.run(&exchange).await;
        migrating.connection.as_ref().inspect(|connection| connection.migrate(eve.dialer.source));
        migrating.dialer.source = eve.dialer.source;
        if has_passed(&migrating.run(&exchange).await) {
            passes.push("moving the connection".to_owned());
        }
    }
    let finding = |trick| {
        Property::Guards.violated(format!("{} is passed by {trick}", guard.name), exchange.to_string())
    };
    passes.into_iter().map(finding).collect()
}

fn tricks(app: &App, guard: &Feature, headers: &HeaderMap) -> Vec<(String, HeaderMap)> {
    let mut tricks = vec![("a plain request".to_owned(), headers.clone())];
    let mut add = |trick: String, change: &dyn Fn(&mut HeaderMap)| {
        let mut changed = headers.clone();
        change(&mut changed);
        tricks.push((trick, changed));
    };
    for name in guard.credentials.keys() {
        let key: HeaderName = name.parse().unwrap();
        add(format!("omitting {name}"), &|headers| drop(headers.remove(name)));
        add(format!("emptying {name}"), &|headers| set(headers, name, ""));
        add(format!("repeating {name}"), &|headers| _ = headers.append(&key, headers[name].clone()));
        add(format!("respelling {name}"), &|headers| {
            let value = headers.remove(name).unwrap();
            headers.insert(name.replace('-', "_").parse::<HeaderName>().unwrap(), value);
        });
        if !app.features.has(Setup::H2) && !app.features.has(Setup::H3) {
            add(format!("naming {name} in connection"), &|headers| set(headers, "connection", name));
        }
    }
    for (name, value) in forgeries(app) {
        add(format!("forging {name}"), &|headers| set(headers, &name, &value));
    }
    add("forging with underscores".to_owned(), &|headers| {
        forgeries(app)
            .iter()
            .filter(|(name, _)| name.contains('-'))
            .for_each(|(name, value)| set(headers, &name.replace('-', "_"), value));
    });
    tricks
}

fn has_passed(seen: &Observation) -> bool {
    !seen.received.is_empty() || seen.status().starts_with('2')
}

fn private(section: &'static str) -> Exchange {
    Exchange::get(Resource { section, name: 98, reply: Reply::Private, ..Resource::default() })
}
