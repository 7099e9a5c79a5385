use std::path::Path;

use flotilla_spec::Format;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixListener},
    task::JoinSet,
};

use super::*;

fn apps(text: &str) -> Vec<AppSpec> {
    flotilla_spec::parse(text, Format::Toml).unwrap_or_else(|errors| panic!("{errors:?}"))
}

/// A server that sends its greeting to every client and closes the connection.
fn greeter(path: &Path, greeting: &'static str) -> JoinSet<()> {
    let listener = UnixListener::bind(path).unwrap();
    let mut task = JoinSet::new();
    task.spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            // Health checks disconnect without reading.
            let _closed = stream.write_all(greeting.as_bytes()).await;
        }
    });
    task
}

/// Starts a test server that responds to each request with `name`.
async fn web(name: &'static str) -> (String, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut sessions = JoinSet::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            sessions.spawn(async move {
                let mut head = Vec::new();
                while let Ok(byte) = stream.read_u8().await {
                    head.push(byte);
                    if head.ends_with(b"\r\n\r\n") {
                        head.clear();
                        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{name}");
                        stream.write_all(response.as_bytes()).await.unwrap();
                    }
                }
            });
        }
    });
    (address, tasks)
}

/// Sends a request for `host` on a new connection. Returns the status and the one-byte body of the test servers.
async fn http_get(port: u16, host: &str) -> (String, String) {
    request_after("", port, host).await
}

/// Sends `preamble` and then an HTTP request on a new connection. Returns the response status and the one-byte response
/// body.
async fn request_after(preamble: &str, port: u16, host: &str) -> (String, String) {
    let exchange = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let request = format!("{preamble}GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        (response[9..12].to_owned(), response[response.len() - 1..].to_owned())
    };
    tokio::time::timeout(Duration::from_secs(20), exchange).await.expect("a response in time")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_moves_from_one_app_to_another_in_one_step() {
    let ((a, _a), (b, _b)) = (web("a").await, web("b").await);
    let port = flotilla_panics::free_addr().port();
    let app = |name: &str, hosts: &str, target: &str| {
        format!(
            "[[app]]\nname = \"{name}\"\ntargets = [\"{target}\"]\ncheck = \"none\"\n\
             listen = [{{ port = {port}, address = \"127.0.0.1\", protocol = \"http\", hosts = [{hosts}] }}]\n"
        )
    };
    let config = ProxyConfig { workers: 1, ..ProxyConfig::default() };
    let mut proxy = Standalone::start(config, "/certificates".into(), "/logs".into()).unwrap();
    let before = app("a", "\"a.test\", \"x.test\"", &a) + &app("b", "\"b.test\"", &b);
    let after = app("a", "\"a.test\"", &a) + &app("b", "\"b.test\", \"x.test\"", &b);
    let alone = app("c", "\"a.test\", \"b.test\", \"x.test\"", &a);
    proxy.apply(apps(&before)).await.unwrap();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut clients = JoinSet::new();
    for (host, expected) in [("x.test", "ab"), ("a.test", "a"), ("b.test", "ab")] {
        let stopped = stopped.clone();
        clients.spawn(async move {
            let mut requests = 0;
            while !*stopped.borrow() {
                let (status, response) = http_get(port, host).await;
                assert!(status == "200" && expected.contains(&response), "{host}: {status} {response}");
                requests += 1;
            }
            requests
        });
    }
    for round in 0..10 {
        for (spec, want) in [(&after, "b"), (&before, "a")] {
            proxy.apply(apps(spec)).await.unwrap();
            assert_eq!(http_get(port, "x.test").await, ("200".into(), want.into()), "in round {round}");
        }
        // Removed apps hand their hosts over to a new app.
        let applied = proxy.apply(apps(&alone)).await.unwrap();
        assert_eq!((applied.changed.len(), applied.removed.len()), (1, 2));
        proxy.apply(apps(&before)).await.unwrap();
    }
    stop.send_replace(true);
    assert!(clients.join_all().await.iter().sum::<u32>() > 30);
    // Swapping hosts takes two steps, so this is rejected and changes nothing.
    let exchange = app("a", "\"b.test\", \"x.test\"", &a) + &app("b", "\"a.test\"", &b);
    let error = proxy.apply(apps(&exchange)).await.unwrap_err().to_string();
    assert!(error.contains("belongs to app"), "{error}");
    for (host, want) in [("a.test", "a"), ("b.test", "b"), ("x.test", "a")] {
        assert_eq!(http_get(port, host).await, ("200".into(), want.into()));
    }
    proxy.stop(Duration::ZERO).await;
}

#[tokio::test]
async fn the_apps_of_a_port_change_its_settings_in_one_reload() {
    const HEADER: &str = "PROXY TCP4 192.0.2.1 192.0.2.2 1000 80\r\n";
    let (target, _target) = web("t").await;
    let port = flotilla_panics::free_addr().port();
    let app = |name: &str, settings: &str| {
        apps(&format!(
            "[[app]]\nname = '{name}'\ntargets = ['{target}']\ncheck = 'none'\n\
             listen = [{{ port = {port}, address = '127.0.0.1', protocol = 'http', hosts = ['{name}.test'], {settings} }}]"
        ))
        .remove(0)
    };
    let (plain, proxied) =
        ("socket.backlog = 100", "proxy_protocol = 'require', trusted_proxies = ['127.0.0.0/8']");
    let config = ProxyConfig { workers: 1, ..ProxyConfig::default() };
    let mut proxy = Standalone::start(config, "/certificates".into(), "/logs".into()).unwrap();
    proxy.apply(["a", "b", "c"].map(|name| app(name, plain)).into()).await.unwrap();

    let partial = vec![app("a", proxied), app("b", proxied), app("c", plain)];
    let error = proxy.apply(partial).await.unwrap_err().to_string();
    assert!(error.starts_with("app `c`") && error.contains("belongs to app `a`"), "{error}");
    assert_eq!(http_get(port, "a.test").await.0, "200");

    // The removed apps sort first by name, and have the old settings.
    for (names, settings, preamble) in
        [(&["a", "b", "c"][..], proxied, HEADER), (&["b", "c"], plain, ""), (&["d"], proxied, HEADER)]
    {
        proxy.apply(names.iter().map(|name| app(name, settings)).collect()).await.unwrap();
        for name in names {
            assert_eq!(
                request_after(preamble, port, &format!("{name}.test")).await.0,
                "200",
                "{name}: {settings}"
            );
        }
    }
    proxy.stop(Duration::ZERO).await;
}

#[tokio::test]
async fn an_app_can_switch_from_one_unix_socket_target_to_another() {
    let directory = tempfile::TempDir::new().unwrap();
    let paths = ["one.sock", "two.sock"].map(|name| directory.path().join(name));
    let [one, two] = &paths;
    let _origins = [greeter(one, "one"), greeter(two, "two")];
    let port = flotilla_panics::free_addr().port();
    let spec = |path: &Path| {
        let path = path.display();
        apps(&format!(
            "[[app]]\nname = \"files\"\nlisten = [{{ port = {port}, address = \"127.0.0.1\" }}]\n\
             targets = [\"unix:{path}\"]\ncheck = \"tcp\"\n"
        ))
    };
    let config = ProxyConfig { workers: 1, ..ProxyConfig::default() };
    let mut proxy = Standalone::start(config, directory.path().to_owned(), "/logs".into()).unwrap();
    for (path, greeting) in [(one, "one"), (two, "two")] {
        proxy.apply(spec(path)).await.unwrap();
        let greeted = async {
            loop {
                let mut received = String::new();
                // Until the first health check completes there is no target, and the connection is reset.
                if let Ok(mut client) = TcpStream::connect(("127.0.0.1", port)).await
                    && client.read_to_string(&mut received).await.is_ok()
                    && !received.is_empty()
                {
                    break received;
                }
            }
        };
        let received =
            tokio::time::timeout(Duration::from_secs(20), greeted).await.expect("a greeting in time");
        assert_eq!(received, greeting);
    }
    proxy.stop(Duration::ZERO).await;
}

#[tokio::test]
async fn a_secret_in_a_header_is_refused() {
    let mut proxy = Standalone::start(ProxyConfig::default(), "certificates".into(), "logs".into()).unwrap();
    let route = "route = [{ match.headers.x-key = 'secret:gate' }]";
    let text = format!("[[app]]\nname = 'web'\nlisten = ['http:1']\ntargets = ['a:1']\n{route}");
    let error = proxy.apply(apps(&text)).await.err().unwrap();
    assert!(error.to_string().contains("only a cluster has secrets"), "{error}");
}

#[tokio::test]
async fn login_sessions_do_not_survive_the_process_that_knows_their_logouts() {
    let [first, second] = [(); 2].map(|()| {
        let config = ProxyConfig { workers: 1, ..ProxyConfig::default() };
        let proxy = Standalone::start(config, PathBuf::new(), PathBuf::new()).unwrap();
        proxy.settings.sticky_key.derive_from(b"the id of the machine");
        proxy.settings.login_key.current()
    });
    assert_ne!(first, second);
}

#[test]
fn the_first_calls_of_a_filter_are_awaited_for_longer_than_a_lookup() {
    let check = |pool: &str, waited| {
        let (dependency, resolution) = (flotilla_proxy::Dependency::from_name(pool), Resolution::Pending);
        is_awaited(
            &TargetStatus { dependency, target: "a".into(), resolution, endpoints: Vec::new() },
            waited,
        )
    };
    assert!(check("default", Duration::ZERO));
    assert!(!check("default", INITIAL_CHECK_TIMEOUT));
    assert!(check("filter:keys", 4 * INITIAL_CHECK_TIMEOUT));
}
