use std::{net::SocketAddr, sync::Arc, time::Duration};

use flotilla_rules::model::App;
use tokio_util::task::TaskTracker;

use super::*;
use crate::{
    generation::{filters::Filters, layers::Layers},
    upstream::{balance::Strategies, pool::RunningPool},
};

static NO_SIGNERS: std::sync::LazyLock<crate::Signers> = std::sync::LazyLock::new(Default::default);
const HORIZON: Duration = Duration::from_secs(64);

fn first_port(config: &App) -> PortKey {
    config.ports[0].key()
}

/// A test fixture with the proxy's port and config generation state and its dependencies, but without worker threads.
struct Fixture {
    state: ControlState,
    strategies: Strategies,
    tasks: TaskTracker,
    now: Instant,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            state: ControlState::default(),
            strategies: Strategies::default(),
            tasks: TaskTracker::new(),
            now: Instant::now(),
        }
    }

    fn prepare(&mut self, config: &App) {
        let runtime = tokio::runtime::Handle::current();
        let compiler = compiler(&self.strategies, &self.tasks, &runtime);
        self.state
            .prepare(
                &check(
                    config.clone(),
                    &self.strategies,
                    &Layers::default(),
                    &Filters::new(crate::limit::memory::MemoryBudget::unlimited().into()),
                    1,
                )
                .unwrap(),
                &compiler,
            )
            .unwrap();
        self.reconcile();
    }

    fn serve(&mut self, config: &App) {
        self.prepare(config);
        let runtime = tokio::runtime::Handle::current();
        let compiler = compiler(&self.strategies, &self.tasks, &runtime);
        self.state.serve(&config.app, config.generation, &compiler).unwrap();
        self.reconcile();
    }

    /// Runs one reconciliation pass over the config generations and ports of the proxy under test, and returns the
    /// ports that must be closed.
    fn reconcile(&mut self) -> Vec<PortKey> {
        let effects = self.state.reconcile(self.now, HORIZON);
        let closes = effects.into_iter().filter_map(|effect| match effect {
            Effect::Close { key, .. } => Some(key),
            Effect::Listen { .. }
            | Effect::ForceClose { .. }
            | Effect::AbortBinding { .. }
            | Effect::AbortUdpSessions { .. } => None,
        });
        closes.collect()
    }

    fn advance(&mut self, time: Duration) -> Vec<PortKey> {
        self.now += time;
        self.reconcile()
    }

    fn active_config(&self, config: &App) -> Arc<ActiveConfig> {
        let key = first_port(config);
        self.state.ports[&key].owner(&config.app).unwrap().binding.active.load_full().unwrap()
    }
}

fn compiler<'a>(
    strategies: &'a Strategies,
    tasks: &'a TaskTracker,
    runtime: &'a tokio::runtime::Handle,
) -> Compiler<'a> {
    let (signers, _guard) = (&NO_SIGNERS, runtime.enter());
    static CACHES: std::sync::LazyLock<crate::Caches> =
        std::sync::LazyLock::new(|| crate::Caches::new(None, None));
    static SESSIONS: std::sync::LazyLock<Arc<flotilla_oidc::SessionStore>> =
        std::sync::LazyLock::new(Arc::default);
    Compiler {
        sessions: &SESSIONS,
        caches: &CACHES,
        workers: 1,
        strategies,
        signers,
        ticket_keys: Arc::default(),
        names: flotilla_rules::model::NamesPolicy::default(),
        zone: None,
        pool_services: crate::upstream::PoolServices::new(crate::upstream::Resolver::system()),
        preconnect: Arc::new(|_: Weak<RunningPool>| ()),
        tasks,
        runtime,
        on_change: Arc::new(|_, _| ()),
    }
}

fn config(app: &str) -> App {
    let listen: SocketAddr = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    App::tcp(app, listen, ["127.0.0.1:1"])
}

fn next_generation(config: &App) -> App {
    App { generation: config.generation + 1, ..config.clone() }
}

#[tokio::test]
async fn a_change_to_one_app_does_not_rebuild_another_app() {
    let mut fixture = Fixture::new();
    let (a, b) = (config("a"), config("b"));
    fixture.serve(&a);
    fixture.serve(&b);
    let (before, generation) = (fixture.active_config(&b), fixture.state.generation("b", 1).unwrap());
    fixture.serve(&next_generation(&a));
    fixture.state.remove("a", 1, None).unwrap();
    fixture.reconcile();
    fixture.prepare(&b);
    assert!(Arc::ptr_eq(&before, &fixture.active_config(&b)));
    assert!(Arc::ptr_eq(&generation, &fixture.state.generation("b", 1).unwrap()));
}

#[tokio::test]
async fn an_unchanged_pool_is_shared_by_the_next_generation() {
    let mut fixture = Fixture::new();
    let first = config("a");
    fixture.serve(&first);
    let mut second = next_generation(&first);
    second.timeouts.connect = Duration::from_secs(9);
    fixture.serve(&second);
    let upstream = |number| Arc::clone(&fixture.state.generation("a", number).unwrap().pools[0].upstream);
    assert!(Arc::ptr_eq(&upstream(1), &upstream(2)));
}

#[tokio::test]
async fn a_port_closes_exactly_one_close_horizon_after_it_was_last_needed() {
    let mut fixture = Fixture::new();
    let first = config("a");
    let key = first_port(&first);
    fixture.serve(&first);
    fixture.state.drain("a", 1).unwrap();
    assert_eq!(fixture.reconcile(), []);
    assert!(fixture.active_config(&first).closing);
    assert_eq!(fixture.advance(HORIZON - Duration::from_millis(1)), []);
    // The port is needed again and then released again, which restarts the close horizon.
    fixture.prepare(&next_generation(&first));
    assert!(!fixture.active_config(&first).closing);
    fixture.state.remove("a", 2, None).unwrap();
    assert_eq!(fixture.reconcile(), []);
    assert_eq!(fixture.advance(HORIZON - Duration::from_millis(1)), []);
    assert_eq!(fixture.state.next_due(), Some(fixture.now + Duration::from_millis(1)));
    assert_eq!(fixture.advance(Duration::from_millis(1)), [key]);
    assert_eq!(fixture.reconcile(), [], "the port is closed only once");
    fixture.state.remove_closed_port(key, fixture.now);
    assert!(!fixture.state.has_ports());
}

#[tokio::test]
async fn health_checks_stop_when_a_drained_generation_is_unreachable() {
    let mut fixture = Fixture::new();
    let first = config("a");
    let key = first_port(&first);
    fixture.serve(&first);
    let running = |fixture: &Fixture| fixture.state.entry("a", 1).unwrap().pools.len();
    fixture.state.drain("a", 1).unwrap();
    fixture.reconcile();
    assert_eq!(running(&fixture), 1, "the port still accepts sessions");
    fixture.advance(HORIZON);
    fixture.state.remove_closed_port(key, fixture.now);
    fixture.reconcile();
    assert_eq!(running(&fixture), 0);
    fixture.serve(&first);
    assert_eq!(running(&fixture), 1, "serving again restarts the health checks");
}

#[tokio::test]
async fn a_port_moves_to_another_app_without_closing_but_not_while_it_is_served() {
    let mut fixture = Fixture::new();
    let a = config("a");
    let b = App { app: "b".into(), ..a.clone() };
    fixture.serve(&a);
    let runtime = tokio::runtime::Handle::current();
    let result = fixture.state.prepare(
        &check(
            b.clone(),
            &fixture.strategies,
            &Layers::default(),
            &Filters::new(crate::limit::memory::MemoryBudget::unlimited().into()),
            1,
        )
        .unwrap(),
        &compiler(&fixture.strategies, &fixture.tasks, &runtime),
    );
    assert!(matches!(result, Err(PrepareError::Taken(reason)) if reason.contains("belongs to app `a`")));
    fixture.state.remove("a", 1, None).unwrap();
    fixture.reconcile();
    fixture.serve(&b);
    assert_eq!(fixture.advance(HORIZON * 2), []);
    assert_eq!(&*fixture.active_config(&b).generation.config.app, "b");
    assert!(fixture.state.generation("a", 1).is_none(), "the old app's generation is released");
}

#[tokio::test]
async fn a_generation_is_force_closed_at_its_deadline_and_only_if_still_in_use() {
    for pins in [0, 1] {
        let mut fixture = Fixture::new();
        let first = config("a");
        fixture.serve(&first);
        let generation = fixture.state.generation("a", 1).unwrap();
        let local = std::rc::Rc::new(crate::worker::generation::LocalUserCount::new(&generation, 0));
        let _pins: Vec<_> = (0..pins).map(|_| local.acquire()).collect();
        fixture.serve(&next_generation(&first));
        let after = Duration::from_secs(5);
        fixture.state.remove("a", 1, Some(fixture.now + after)).unwrap();
        fixture.reconcile();
        assert!(fixture.state.generation("a", 1).is_none());
        let force_closes = |effects: Vec<Effect>| {
            effects.iter().filter(|one| matches!(one, Effect::ForceClose { .. })).count()
        };
        assert_eq!(force_closes(fixture.state.reconcile(fixture.now, HORIZON)), 0);
        assert_eq!(force_closes(fixture.state.reconcile(fixture.now + after, HORIZON)), pins);
    }
}

#[tokio::test]
async fn sockets_have_the_options_of_the_serving_generation() {
    let mut fixture = Fixture::new();
    let first = config("a");
    fixture.serve(&first);
    let key = first_port(&first);
    let timeout = |fixture: &Fixture| {
        let listener = fixture.state.ports[&key].sockets.tcp_listener(0).unwrap();
        socket2::SockRef::from(&listener).tcp_user_timeout().unwrap()
    };
    assert_eq!(timeout(&fixture), None);
    let mut second = next_generation(&first);
    second.ports[0].listen.socket.user_timeout = Duration::from_secs(7);
    fixture.prepare(&second);
    assert_eq!(timeout(&fixture), None, "the prepared generation does not serve yet");
    fixture.serve(&second);
    assert_eq!(timeout(&fixture), Some(Duration::from_secs(7)));
    fixture.serve(&first);
    assert_eq!(timeout(&fixture), None);
}
