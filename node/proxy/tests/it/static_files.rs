//! Tests the file server on a real directory, and compares it with nginx.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use flotilla_proxy::{Dependency, NodeSettings, Proxy, Resolution, model::Protocol};
use futures_util::StreamExt as _;
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;

use crate::{
    any_client::{Site, VERSIONS},
    behind_haproxy_nginx, namespace,
    support::*,
};

const WEBSOCKET: &str = "connection: upgrade\nupgrade: websocket";
const MODIFIED: &str = "Sun, 09 Sep 2001 01:46:40 GMT";

/// A directory with the root `www`, beside the file `secret`.
struct Tree(TempDir);

impl Tree {
    fn new(files: &[(&str, &str)]) -> Tree {
        // `/tmp` is often a file system whose reads all go to threads.
        let tree = Tree(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
        fs::create_dir(tree.path("")).unwrap();
        tree.write("../secret", "secret");
        files.iter().for_each(|(name, content)| tree.write(name, content));
        tree
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("www").join(name).components().collect()
    }

    fn write(&self, name: &str, content: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
        set_modified(&self.path(name), 1_000_000_000);
    }

    fn fill(&self, settings: &str) -> String {
        settings.replace("ROOT", self.path("").to_str().unwrap())
    }

    /// Serves `settings` over plain HTTP, on a node that allows this tree.
    async fn serve(&self, targets: &[SocketAddr], settings: &str) -> (Proxy, SocketAddr) {
        let ((_, listen), proxy) = (app(Protocol::Http, &[]), proxy());
        serve_resolved(&proxy, &self.spec(listen, targets, settings), 1, &self.node()).await;
        (proxy, listen)
    }

    fn node(&self) -> NodeSettings {
        NodeSettings { file_roots: Some(vec![self.0.path().into()]), ..NodeSettings::default() }
    }

    fn spec(&self, listen: SocketAddr, targets: &[SocketAddr], settings: &str) -> String {
        let (targets, settings) =
            (Vec::from_iter(targets.iter().map(ToString::to_string)), self.fill(settings));
        format!(
            "[[app]]\nname = 'web'\nlisten = ['http:{listen}']\ntargets = {targets:?}\ncheck = 'none'\n{settings}"
        )
    }
}

fn set_modified(path: &Path, seconds: u64) {
    fs::File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
}

/// Sends a request line without its version, and header lines. Returns the head and the body.
async fn fetch(listen: SocketAddr, request: &str, headers: &str) -> (String, String) {
    let mut client = connect(listen).await;
    let headers = String::from_iter(headers.lines().map(|line| format!("{line}\r\n")));
    send(&mut client, format!("{request} HTTP/1.1\r\nhost: web\r\nconnection: close\r\n{headers}\r\n")).await;
    let head = read_head(&mut client).await.unwrap();
    (head, String::from_utf8_lossy(&read_to_end(&mut client).await.unwrap()).into_owned())
}

/// Each case is a path, and the status with the start of the body.
async fn expect(listen: SocketAddr, cases: &[(&str, &str)]) {
    // The first lookup of a name runs on a thread, and later ones on the worker.
    for (path, expected) in cases.iter().chain(cases) {
        let (head, body) = fetch(listen, &format!("GET {path}"), "").await;
        let seen = format!("{} {body}", status(&head));
        assert!(seen.starts_with(expected), "{path}: {seen}");
    }
}

fn root_problem(proxy: &Proxy) -> Option<Resolution> {
    let mut targets = proxy.status().into_iter().flat_map(|generation| generation.targets);
    targets.find(|target| target.dependency == Dependency::Files).map(|target| target.resolution)
}

#[tokio::test]
async fn files_pass_through_the_pipeline_in_every_version_of_http() {
    let large = "0123456789".repeat(30_000);
    let tree = Tree::new(&[("index.html", "home"), ("large.txt", &large), ("empty", "")]);
    let settings = "compression = {}\nresponse_headers.set.x-app = '1'
        route = [{ rewrite.strip_prefix = '/docs', files.root = 'ROOT', response_headers.set.x-path = '{path}' }]";
    let site = Site::with_spec(&Origin::mirror().await, "", &tree.fill(settings)).await;
    for version in VERSIONS {
        let client = site.client(version).await;
        let home = client.get("/docs/", &[]).await;
        let headers =
            ["content-type", "last-modified", "x-app", "x-path"].map(|name| home.header(name).unwrap());
        assert_eq!((&*home.body, headers), ("home", ["text/html; charset=utf-8", MODIFIED, "1", "/docs/"]));
        assert_eq!(client.get("/docs?a=%2F", &[]).await.header("location"), Some("/docs/?a=%2F"));
        assert!(client.get("/docs/large.txt", &[]).await.body == large, "{version:?}");
        assert_eq!(
            client.get("/docs/large.txt", &[("range", "bytes=65530-65541")]).await.body,
            "012345678901"
        );
        assert_eq!(client.get("/docs/empty", &[]).await.header("content-length"), Some("0"));
        let head = client.request("HEAD", "/docs/large.txt", &[], None).await;
        assert_eq!((head.header("content-length"), &*head.body), (Some("300000"), ""));
        let compressed =
            client.request("HEAD", "/docs/large.txt", &[("accept-encoding", "gzip")], None).await;
        assert_eq!(compressed.header("content-encoding"), Some("gzip"));
        let etag = [("if-none-match", compressed.header("etag").unwrap()), ("accept-encoding", "gzip")];
        assert_eq!(client.get("/docs/large.txt", &etag).await.status, 304);
        let refused = client.request("DELETE", "/docs/empty", &[], None).await;
        assert_eq!((refused.status, refused.header("allow")), (405, Some("GET, HEAD")));
    }
}

#[tokio::test]
async fn a_bundle_responds_like_its_directory_but_with_entity_tags_of_the_content() {
    let large = "0123456789".repeat(300_000);
    let files = [
        ("index.html", "home"),
        ("d/a.js", "a"),
        ("d/a.js.gz", "gz"),
        ("d/e/f", ""),
        ("d-", "a"),
        ("large", &large),
    ];
    let (tree, mut node) = (Tree::new(&files), NodeSettings::default());
    node.bundles = tree.path("../bundles");
    let pack = flotilla_bundle::Pack::of(&tree.path("")).unwrap();
    let mut bytes = vec![0; usize::try_from(pack.id.size).unwrap()];
    pack.read_at(&mut bytes, 0).unwrap();
    flotilla_bundle::Store::at(&node.bundles).slot(pack.id).append(0, &bytes).unwrap();
    let route = |source: &str| {
        format!("route = [{{ files = {{ {source}, listing = true, precompressed = ['gzip'] }} }}]")
    };
    let (_proxy, directory) = tree.serve(&[], &route("root = 'ROOT'")).await;
    let ((_, bundle), proxy) = (app(Protocol::Http, &[]), proxy());
    let spec = format!(
        "[[app]]\nname = 'web'\nlisten = ['http:{bundle}']\n{}",
        route(&format!("upload = '{}'", pack.id))
    );
    serve_resolved(&proxy, &spec, 1, &node).await;
    for path in ["/", "/d", "/d/", "/d/a.js", "/d/a.js/", "/d/e/", "/d/e/f", "/d-", "/x", "/x/", "/large"] {
        for headers in ["", "accept-encoding: gzip", "range: bytes=1-2999990", "range: bytes=-1"] {
            let observe = async |server| {
                let (head, body) = fetch(server, &format!("GET {path}"), headers).await;
                let names =
                    ["content-length", "content-type", "content-encoding", "content-range", "location"];
                (status(&head), names.map(|name| header_value(&head, name).map(str::to_owned)), body)
            };
            assert!(observe(bundle).await == observe(directory).await, "{path} {headers}");
        }
    }
    for path in ["GET /d/a.js", "GET /d-"] {
        let (head, _) = fetch(bundle, path, "if-none-match: \"ca978112ca1bbdcafac231b39a23dc4d\"").await;
        assert_eq!((status(&head), header_value(&head, "last-modified")), (304, None));
    }
}

#[tokio::test]
async fn nothing_outside_the_root_or_hidden_is_served() {
    let tree = Tree::new(&[("a/b", "b"), (".env", "secret"), (".well-known/x", "x"), ("admin/c", "secret")]);
    symlink("a/b", tree.path("inside")).unwrap();
    symlink("../secret", tree.path("relative")).unwrap();
    symlink(tree.path("../secret"), tree.path("absolute")).unwrap();
    symlink("..", tree.path("up")).unwrap();
    symlink("loop", tree.path("loop")).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(tree.path("pipe")).status().unwrap().success());
    let routes = "route = [{ match.path_prefix = '/admin', respond.status = 403 },
      { match.path_regex = '/#.*#$', respond.status = 403 },
      { match.path_regex = '^/@staff/', respond.status = 403 }, { files.root = 'ROOT' }]";
    tree.write("@staff/c", "secret");
    tree.write("a b", "b");
    let (_proxy, listen) = tree.serve(&[], routes).await;
    expect(listen, &[("/inside", "200 b"), ("/.well-known/x", "200 x"), ("/x/../a//b", "200 b")]).await;
    expect(listen, &[("/a/%23b%23", "403")]).await;
    expect(listen, &[("/%61dmin/c", "403"), ("//admin/c", "403"), ("/a/../admin/c", "403")]).await;
    expect(
        listen,
        &[("/admin%2Fc", "400"), ("/@staff/c", "403"), ("/%40staff/c", "400"), ("/a%20b", "200 b")],
    )
    .await;
    expect(listen, &[("/..%2fsecret", "400"), ("/a/..%5c..%5csecret", "400")]).await;
    let missing = "/relative /absolute /up/secret /up/www/a/b /loop /pipe /../secret /%2e%2e/secret /a/b/ \
        /.env /%2eenv /a/b%00 /a/";
    let long = format!("/{}", "a".repeat(300));
    expect(listen, &Vec::from_iter(missing.split_whitespace().chain([&*long]).map(|path| (path, "404"))))
        .await;
}

#[tokio::test]
async fn a_root_must_exist_be_allowed_and_not_lead_elsewhere() {
    let tree = Tree::new(&[("releases/1/a", "one"), ("releases/2/a", "two"), ("../other/a", "secret")]);
    let (proxy, listen) = tree.serve(&[], "route = [{ files.root = 'ROOT/current' }]").await;
    eventually("it is missing", || matches!(root_problem(&proxy), Some(Resolution::Failed(_)))).await;
    expect(listen, &[("/a", "503")]).await;
    for (target, expected) in [("releases/1", "200 one"), ("../other", "503"), ("releases/2", "200 two")] {
        symlink(tree.path(target), tree.path("next")).unwrap();
        fs::rename(tree.path("next"), tree.path("current")).unwrap();
        expect(listen, &[("/a", expected)]).await;
    }
    eventually("it is available", || root_problem(&proxy).is_none()).await;

    let (proxy, listen) = tree.serve(&[], "route = [{ files.root = '/etc' }]").await;
    expect(listen, &[("/passwd", "503")]).await;
    let is_refused =
        || matches!(root_problem(&proxy), Some(Resolution::Failed(why)) if why.contains("[files] roots"));
    eventually("it is not allowed", is_refused).await;
}

#[tokio::test]
async fn a_miss_gets_a_page_or_the_index_of_the_app_but_a_script_never_gets_that() {
    let tree = Tree::new(&[
        ("index.html", "app"),
        ("404.html", "gone"),
        ("d/<b> #.txt", ""),
        ("d/.git", ""),
        ("d/e/f", ""),
    ]);
    let routes = "error_page = [{ status = [404], body = 'sorry' }]\nroute = [
      { match.path_prefix = '/plain', files.root = 'ROOT' },
      { match.path_prefix = '/d', files = { root = 'ROOT', listing = true } },
      { files = { root = 'ROOT', spa = '/index.html', not_found = '/404.html' } }]";
    let (_proxy, listen) = tree.serve(&[], routes).await;
    let pages = ["/users/7", "/users/j.doe", "/old.html", "/v1.js/"].map(|path| (path, "200 app"));
    expect(listen, &pages).await;
    expect(
        listen,
        &[("/a.js", "404 gone"), ("/a.PNG", "404 gone"), ("/.env", "404 gone"), ("/plain", "404 sorry")],
    )
    .await;
    let (head, _) = fetch(listen, "GET /avatar/7", "sec-fetch-dest: image").await;
    assert_eq!((status(&head), header_value(&head, "cache-control")), (404, Some("no-store")));

    let (_, page) = fetch(listen, "GET /d/", "").await;
    let links = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix("<li><a href=")));
    assert_eq!(links, ["\"../\">../</a>", "\"e/\">e/</a>", "\"%3Cb%3E%20%23.txt\">&lt;b&gt; #.txt</a>"]);
}

#[tokio::test]
async fn an_index_file_gets_the_route_of_its_own_url() {
    let tree =
        Tree::new(&["index.html", "a/index.html", "b/index.html", "c/index.html"].map(|name| (name, name)));
    let routes = "route = [
      { match.path = '/index.html', files.root = 'ROOT', response_headers.set.cache-control = 'no-cache' },
      { match.path = '/a/index.html', access.allow = ['192.0.2.0/24'], files.root = 'ROOT' },
      { match.path = '/b/index.html', redirect = { status = 301, path = '/b/' } },
      { match.path = '/c/index.html', access.allow = ['127.0.0.0/8'], files.root = 'ROOT' },
      { match.path_prefix = '/c', access.deny = ['192.0.2.0/24'], files.root = 'ROOT' },
      { files = { root = 'ROOT', spa = '/index.html' }, response_headers.set.cache-control = 'max-age=60' }]";
    let (_proxy, listen) = tree.serve(&[], routes).await;
    expect(listen, &[("/a/", "403"), ("/a", "301"), ("/b/", "200 b/index.html"), ("/c/", "404")]).await;
    for headers in ["upgrade: x", WEBSOCKET] {
        assert_eq!(status(&fetch(listen, "GET /a/", headers).await.0), 403, "{headers}");
    }
    for path in ["GET /", "GET /deep/link?a", "GET /deep/"] {
        let (head, body) = fetch(listen, path, "").await;
        assert_eq!(
            (&*body, header_value(&head, "cache-control")),
            ("index.html", Some("no-cache")),
            "{path}"
        );
    }
}

#[tokio::test]
async fn the_guard_of_a_page_applies_below_an_added_prefix() {
    let tree = Tree::new(&[("site/index.html", "page"), ("site/a.js", "script")]);
    let routes = "route = [
      { match.path = '/index.html', respond.status = 403 },
      { rewrite.add_prefix = '/site', files = { root = 'ROOT', spa = '/site/index.html' } }]";
    let (_proxy, listen) = tree.serve(&[], routes).await;
    expect(listen, &[("/", "403"), ("/deep/link", "403"), ("/a.js", "200 script")]).await;
}

#[tokio::test]
async fn no_way_to_an_index_file_passes_its_guard() {
    let tree = Tree::new(&[("u/index.html", "page")]);
    let (guard, files) =
        ("match.path_regex = 'index', access.allow = ['192.0.2.0/24']", "files.root = 'ROOT'");
    let (guarded, login) = (format!("{{ name = 'g', {guard}, {files} }}"), "redirect.path = '/login'");
    let alias = "rewrite = { strip_prefix = '/home', add_prefix = '/u' },";
    let when = |condition: &str, action: &str| {
        format!("{{ match = {{ path_regex = 'index', {condition} }}, {action} }}")
    };
    let (no_cookie, allow) = ("expr = 'request.headers.cookie == \"\"'", "access.allow = ['127.0.0.0/8']");
    let own_rules = format!("match.path_regex = 'index', {allow}, access.inherit = false");
    for (earlier, rewrite, path, expected) in [
        (guarded.clone(), alias, "/home", "301"),
        (guarded.clone(), alias, "/home/", "403"),
        (guarded.clone(), "rewrite = { regex = '^/home$', replace = '/u/' },", "/home", "403"),
        // The lookup before the access phase has no request id, and so finds no file.
        (guarded.clone(), "rewrite.add_prefix = '/{request_id}',", "/", "404"),
        (
            when("", "exempt_from = ['g'], files = { root = 'ROOT/none', fall_through = true }")
                + ","
                + &guarded,
            "",
            "/u/",
            "403",
        ),
        (when(no_cookie, login), "", "/u/", "302"),
        (when(no_cookie, "respond = { status = 303, headers.location = '/login' }"), "", "/u/", "303"),
        (when("expr = 'source.ip != \"::1\"'", login), "", "/u/", "302"),
        (when("query.a = '1'", login), "", "/u/?a=1", "302"),
        (when("query.a = '1'", login), "", "/u/", "200 page"),
        (when("scheme = 'http'", "redirect.scheme = 'https'"), "", "/u/", "302"),
        (
            when("expr = 'request.path != \"/\"', host = ['web']", "redirect.path = '/u/'"),
            "",
            "/u/",
            "200 page",
        ),
        (when("expr = 'int(request.query.a) > 1'", &format!("{allow}, {files}")), "", "/u/?a=x", "400"),
        (when("", "files = { root = 'ROOT', internal = true }"), "", "/u/", "200 page"),
        (format!("{},{}", when("headers.x-ok = '1'", files), when("", login)), "", "/u/", "302"),
        (when("", "redirect.path = '/'"), "", "/u/", "302"),
        (when("", "redirect = { host = 'login', path = '/u/' }"), "", "/u/", "302"),
        (when("", "redirect.path = '/u'"), "", "/u/?a", "200 page"),
        (format!("{{ {guard}, redirect.path = '/u/' }}"), "", "/u/", "403"),
        (format!("{{ match.path = '/u/', {files} }}, {guarded}"), "", "/u/", "403"),
        (format!("{{ match.path = '/u/', {files} }}"), "access.deny = ['127.0.0.0/8'],", "/u/", "403"),
        (
            when("", &format!("exempt_from = ['g'], {files}")),
            "name = 'g', access = { inherit = false, deny = ['::1'] },",
            "/u/",
            "404",
        ),
        (format!("{{ {own_rules}, {files} }}"), "", "/u/", "200 page"),
        (format!("{{ {own_rules}, files.root = 'ROOT/other' }}"), "", "/u/", "404"),
    ] {
        let routes = format!("route = [{earlier}, {{ {rewrite} {files} }}]");
        let (_proxy, listen) = tree.serve(&[], &routes).await;
        let (head, body) = fetch(listen, &format!("GET {path}"), "x-request-id: u").await;
        assert!(format!("{} {body}", status(&head)).starts_with(expected), "{routes} {path}: {head}");
    }
}

#[tokio::test]
async fn neither_a_redirect_to_its_directory_nor_a_regex_hides_the_guard_of_a_page() {
    let tree = Tree::new(&[("app/index.html", "page")]);
    let guarded = "{ match.path_prefix = '/app', files.root = 'ROOT', access.allow = ['192.0.2.0/24'] }";
    let spa = "files = { root = 'ROOT', spa = '/app/index.html' }";
    for routes in [
        format!("{{ match.path = '/app/index.html', redirect.path = '/app/' }}, {guarded}, {{ {spa} }}"),
        format!("{guarded}, {{ rewrite = {{ regex = '^/(x)$', replace = '/$1.html' }}, {spa} }}"),
    ] {
        let (_proxy, listen) = tree.serve(&[], &format!("route = [{routes}]")).await;
        expect(listen, &[("/x", "403")]).await;
    }
}

#[tokio::test]
async fn a_page_for_a_missing_file_needs_the_guard_of_its_url_and_the_rate_limit_of_the_request() {
    let tree = Tree::new(&[("page.html", "page")]);
    for field in ["spa", "not_found"] {
        let own = "match.path = '/page.html', files.root = 'ROOT'";
        let files = format!("files = {{ root = 'ROOT', {field} = '/page.html' }}");
        let routes = format!("route = [{{ {own}, access.allow = ['192.0.2.0/24'] }}, {{ {files} }}]");
        let (_proxy, listen) = tree.serve(&[], &routes).await;
        let hidden = if field == "spa" { "404 not found" } else { "403" };
        expect(listen, &[("/x", "403"), ("/page.html/", "403"), ("/.env", hidden)]).await;

        let limit = "limits.rate = { per_second = 1, per = '1h' }";
        let (_proxy, listen) =
            tree.serve(&[], &format!("route = [{{ {own} }}, {{ {files}, {limit} }}]")).await;
        assert_eq!(fetch(listen, "GET /x", "").await.1, "page");
        expect(listen, &[("/x", "429"), ("/page.html", "200 page")]).await;
    }
}

#[tokio::test]
async fn a_page_keeps_its_url_and_its_root_under_the_settings_of_another_route() {
    let tree = Tree::new(&[("index.html", "page"), ("other/index.html", "other")]);
    let routes = r"route = [
      { match = { path = '/index.html', query.a = '1' }, redirect.path = '/login?next={uri}' },
      { match.path_regex = '(\w+)\.html$', files.root = 'ROOT/other', response_headers.set.x-seen = '$1,{uri}' },
      { rewrite.strip_prefix = '/app', files = { root = 'ROOT', spa = '/index.html' } }]";
    let (_proxy, listen) = tree.serve(&[], routes).await;
    let (head, body) = fetch(listen, "GET /app/x?b", "").await;
    assert_eq!((&*body, header_value(&head, "x-seen")), ("page", Some("index,/app/x?b")));
    let (head, _) = fetch(listen, "GET /x?a=1", "").await;
    assert_eq!(header_value(&head, "location"), Some("http://web/login?next=%2Fx%3Fa%3D1"));
}

#[tokio::test]
async fn a_response_without_a_file_gets_the_headers_of_its_route() {
    let tree = Tree::new(&[("d/index.html", "page")]);
    for (page, text) in [("", "not found\n"), ("error_page = [{ body = 'sorry' }]", "sorry")] {
        let routes = "response_headers.set.x-app = '{path}'
            route = [{ files.root = 'ROOT', response_rule = [{ status = [404], set.x-rule = '1' }] }]";
        let (_proxy, listen) = tree.serve(&[], &format!("{page}\n{routes}")).await;
        for (method, path, expected) in [("GET", "/a", 404), ("GET", "/d", 301), ("PUT", "/d/", 405)] {
            let (head, body) = fetch(listen, &format!("{method} {path}"), "").await;
            assert_eq!((status(&head), header_value(&head, "x-app")), (expected, Some(path)));
            assert_eq!(header_value(&head, "x-rule").is_some() && body == text, expected == 404);
        }
    }
}

#[tokio::test]
async fn a_rule_for_a_media_type_applies_to_a_304() {
    let tree = Tree::new(&[("index.html", "page")]);
    let routes = "response_rule = [{ type = ['text/html'], set.cache-control = 'no-cache' }]
        route = [{ files.root = 'ROOT', response_headers.set.x-route = '1' }]";
    let (_proxy, listen) = tree.serve(&[], routes).await;
    let (head, _) = fetch(listen, "GET /", &format!("if-modified-since: {MODIFIED}")).await;
    let headers = ["cache-control", "content-type"].map(|name| header_value(&head, name));
    assert_eq!((status(&head), headers), (304, [Some("no-cache"), None]));
}

#[tokio::test]
async fn requests_fall_through_while_a_root_hangs() {
    if !namespace::is_inside("static_files::requests_fall_through_while_a_root_hangs", &["mount", "umount"]) {
        return;
    }
    namespace::run("ip link set lo up");
    let (tree, origin) = (Tree::new(&[("a", "file")]), Origin::mirror().await);
    let routes = "timeouts.response_header = '2s'
        route = [{ files = { root = 'ROOT', fall_through = true } }]";
    let (proxy, listen) = tree.serve(&[origin.address], routes).await;
    expect(listen, &[("/a", "200 file")]).await;

    // A FUSE mount whose server never responds.
    let server = fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
    let mounted = Command::new("mount")
        .args([
            "--internal-only",
            "--types=fuse",
            "--options=fd=0,rootmode=40000,user_id=0,group_id=0",
            "hung",
        ])
        .arg(tree.path(""))
        .stdin(server.try_clone().unwrap())
        .status();
    assert!(mounted.unwrap().success());
    let until_noticed = async {
        while root_problem(&proxy).is_none() {
            expect(listen, &[("/a", "200 GET /a ")]).await;
        }
    };
    tokio::time::timeout(6 * TIMEOUT, until_noticed).await.unwrap();
    // Without a deadline, a request that waited for the disk would outlast the client.
    let patient = tree.spec(listen, &[origin.address], &routes.replace("2s", "1h"));
    serve_resolved(&proxy, &patient, 2, &tree.node()).await;
    expect(listen, &[("/a", "200 GET /a ")]).await;

    drop(server);
    namespace::run(&tree.fill("umount --lazy --no-canonicalize ROOT"));
    eventually("the root is back", || root_problem(&proxy).is_none()).await;
    expect(listen, &[("/a", "200 file")]).await;
}

#[tokio::test]
async fn a_precompressed_file_has_its_own_length_and_entity_tag() {
    let tree = Tree::new(&[
        ("a.js", "plain"),
        ("a.js.gz", "gz"),
        ("a.js.br", "br"),
        ("only.js.gz", "gz"),
        ("nix", "1"),
    ]);
    set_modified(&tree.path("nix"), 1);
    let routes = "compression.min_size = '1B'\nroute = [{ files = { root = 'ROOT', precompressed = ['zstd', 'br', 'gzip'] } }]";
    let (_proxy, listen) = tree.serve(&[], routes).await;
    let mut etags = Vec::new();
    for (accepted, expected) in [("identity", "plain"), ("zstd, gzip, br", "br"), ("gzip, br;q=0.5", "gz")] {
        let accepted = format!("accept-encoding: {accepted}");
        let (head, body) = fetch(listen, "GET /a.js", &accepted).await;
        assert_eq!(
            (&*body, header_value(&head, "content-type")),
            (expected, Some("text/javascript; charset=utf-8"))
        );
        let etag = header_value(&head, "etag").unwrap().to_owned();
        for (condition, expected) in [("if-none-match", 304), ("range: bytes=0-0\nif-range", 206)] {
            let (head, _) = fetch(listen, "GET /a.js", &format!("{accepted}\n{condition}: {etag}")).await;
            assert_eq!((status(&head), header_value(&head, "vary")), (expected, Some("Accept-Encoding")));
        }
        assert!(!etags.contains(&etag));
        etags.push(etag);
    }
    assert_eq!(status(&fetch(listen, "GET /only.js", "accept-encoding: gzip").await.0), 404);
    let (head, _) = fetch(listen, "GET /nix", &format!("if-modified-since: {MODIFIED}")).await;
    assert_eq!((status(&head), header_value(&head, "etag")), (200, None));
}

#[tokio::test]
async fn a_request_without_a_file_takes_the_next_route_unchanged_and_is_counted_once() {
    let (tree, origin) = (
        Tree::new(&[("one/a", "one"), ("two/a", "no"), ("two/b", "two"), ("two/d/index.html", "")]),
        Origin::mirror().await,
    );
    let routes = "route = [
      { match.path_prefix = '/admin', respond.status = 403 },
      { files = { root = 'ROOT/unmounted', fall_through = true } },
      { rewrite.add_prefix = '/one', files = { root = 'ROOT', fall_through = true } },
      { files = { root = 'ROOT/two', fall_through = true } }]";
    let (_proxy, listen) = tree.serve(&[origin.address], routes).await;
    let forwarded = [("/d", "200 GET /d "), ("/%7Ex?y", "200 GET /%7Ex?y "), ("/.env", "200 GET /.env ")];
    expect(listen, &forwarded).await;
    expect(listen, &[("/a", "200 one"), ("/b", "200 two"), ("/admin", "403"), ("/x/..%2Fadmin", "400")])
        .await;
    for (request, headers) in [("DELETE /a", ""), ("GET /d/", ""), ("GET /a", WEBSOCKET)] {
        let (_, seen) = fetch(listen, request, headers).await;
        assert!(seen.starts_with(request), "{seen}");
    }

    for headers in ["upgrade: websocket", "connection: upgrade\nupgrade: TLS/1.2"] {
        assert_eq!(fetch(listen, "GET /a", headers).await.1, "one", "{headers}");
    }

    let limited = format!("limits.rate = {{ per_second = 2, per = '1h' }}\n{routes}");
    let (_proxy, listen) = tree.serve(&[origin.address], &limited).await;
    for expected in [200, 200, 429] {
        assert_eq!(status(&fetch(listen, "GET /x", "").await.0), expected);
    }
}

#[tokio::test]
async fn only_an_allowed_pool_reaches_an_internal_route() {
    let tree = Tree::new(&[("a b.pdf", "report")]);
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let file = header_value(&head, "x-file").unwrap_or_default();
                let own = "cache-control: max-age=60\r\netag: \"own\"\r\ncontent-disposition: attachment\r\nx-own: 1";
                send(&mut stream, format!("HTTP/1.1 200 OK\r\nx-accel-redirect: {file}\r\n{own}\r\n")).await;
                send(&mut stream, "content-length: 3\r\n\r\nown").await;
            }
        })
    })
    .await;
    let settings = format!(
        "cache = {{}}\npool.own = {{ targets = ['{}'], upstream.accel_redirect = true }}\nroute = [
          {{ match.path_prefix = '/get', pool = 'own' }},
          {{ match.path_prefix = '/in', rewrite.strip_prefix = '/in', files = {{ root = 'ROOT', internal = true }} }},
          {{ match.path_prefix = '/public', rewrite.strip_prefix = '/public', files.root = 'ROOT' }}]",
        origin.address
    );
    let (_proxy, listen) = tree.serve(&[origin.address], &settings).await;
    expect(listen, &[("/in/a%20b.pdf", "404")]).await;
    for (request, headers, expected) in [
        ("GET /get", "x-file: /in/a%20b.pdf?x", "200 report"),
        ("GET /get", "x-file: /in/a b.pdf\nrange: bytes=-4", "206 port"),
        ("DELETE /get", "x-file: /in/a b.pdf\nif-match: \"own\"", "200 report"),
        ("HEAD /get", "x-file: /in/a b.pdf", "200 "),
        ("GET /get", "x-file: /in/x/../a b.pdf", "404 not found\n"),
        ("GET /get", "x-file: /in/missing", "404 not found\n"),
        (
            "GET /get",
            "x-file: /public/a b.pdf",
            "502 the target has redirected to a path without an internal route\n",
        ),
        ("GET /other", "x-file: /in/a b.pdf", "200 own"),
    ] {
        let (head, body) = fetch(listen, request, headers).await;
        assert_eq!(format!("{} {body}", status(&head)), expected, "{headers}");
        if body.ends_with("port") {
            let names = ["content-type", "content-disposition", "x-own", "x-accel-redirect"];
            let values = names.map(|name| header_value(&head, name));
            assert_eq!(values, [Some("application/pdf"), Some("attachment"), Some("1"), None]);
            assert!(!head.contains("\"own\""), "{head}");
        }
    }
}

#[tokio::test]
async fn a_file_that_changes_during_a_response_gives_a_whole_version_or_an_abort() {
    const LENGTH: usize = 64 << 20;
    let (tree, old) = (Tree::new(&[]), "a".repeat(LENGTH));
    let (_proxy, listen) = tree.serve(&[], "route = [{ files.root = 'ROOT' }]").await;
    for change in ["replace", "append", "overwrite", "copy", "truncate"] {
        tree.write("file", &old);
        let mut client = connect(listen).await;
        send(&mut client, "GET /file HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n").await;
        read_head(&mut client).await.unwrap();
        let file = fs::File::options().write(true).open(tree.path("file")).unwrap();
        match change {
            "replace" => fs::rename(tree.path("../secret"), tree.path("file")).unwrap(),
            "overwrite" => std::os::unix::fs::FileExt::write_all_at(&file, b"b", LENGTH as u64 - 1).unwrap(),
            "append" => file.set_len(LENGTH as u64 + 1).unwrap(),
            "copy" => tree.write("file", &format!("{}bb", &old[1..])),
            _ => file.set_len(LENGTH as u64 / 2).unwrap(),
        }
        let mut body = Vec::new();
        let _aborted = client.read_to_end(&mut body).await;
        assert_eq!(body.len() == LENGTH, matches!(change, "replace" | "append"), "{change}");
        assert!(old.as_bytes().starts_with(&body), "{change}");
    }
}

#[tokio::test]
async fn the_end_of_a_log_is_served_while_it_grows() {
    let tree = Tree::new(&[("log", &"a".repeat(100))]);
    let (_proxy, listen) = tree.serve(&[], "route = [{ files.root = 'ROOT' }]").await;
    let (mut log, (_stop, stopped)) =
        (fs::File::options().append(true).open(tree.path("log")).unwrap(), std::sync::mpsc::channel::<()>());
    std::thread::spawn(move || {
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            std::io::Write::write_all(&mut log, b"a").unwrap();
        }
    });
    for _ in 0..100 {
        assert_eq!(fetch(listen, "GET /log", "range: bytes=-9").await.1, "a".repeat(9));
    }
}

#[tokio::test]
async fn a_request_body_is_never_taken_for_a_request() {
    let tree = Tree::new(&[("a", "a"), ("b", "smuggled")]);
    let (_proxy, listen) = tree.serve(&[], "route = [{ files.root = 'ROOT' }]").await;
    let (mut client, body) = (connect(listen).await, "GET /b HTTP/1.1\r\nhost: web\r\n\r\n");
    let head = format!("GET /a HTTP/1.1\r\nhost: web\r\ncontent-length: {}\r\n\r\n", body.len());
    send(&mut client, format!("{head}{body}")).await;
    assert_eq!(read_response(&mut client).await.1, "a");
    send(&mut client, head).await;
    assert_eq!(read_response(&mut client).await.1, "a");
    send(&mut client, body).await;
    assert_eq!(read_to_end(&mut client).await.unwrap_or_default(), b"");
}

#[tokio::test]
async fn a_compressed_file_is_streamed() {
    let text = "compressible ".repeat(50_000);
    let tree = Tree::new(&[("a.txt", &text)]);
    let settings = "compression.codings = ['gzip']\nroute = [{ files.root = 'ROOT' }]";
    let (_proxy, listen) = tree.serve(&[], settings).await;
    let (mut sender, connection) = h2::client::handshake(connect(listen).await).await.unwrap();
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(connection);
    let request = http::Request::get("http://web/a.txt").header("accept-encoding", "gzip").body(()).unwrap();
    let mut body = sender.send_request(request, true).unwrap().0.await.unwrap().into_body();
    let chunks = futures_util::stream::poll_fn(|cx| body.poll_data(cx)).map(Result::unwrap);
    let compressed = chunks.collect::<Vec<_>>().await.concat();
    assert!(std::io::read_to_string(flate2::read::GzDecoder::new(&compressed[..])).unwrap() == text);
}

/// Leaves out the differences that `docs/files.md` lists.
#[tokio::test]
async fn generated_requests_get_the_same_responses_as_from_nginx() {
    let content = String::from_iter((0..100).map(|number| format!("{number:02} ")));
    let names = ["index.html", "a.txt", "a b+c;d.txt", "é%.txt", "d/index.html", "d/a.txt", "d/d/index.html"];
    let tree = Tree::new(&[]);
    names.iter().for_each(|name| tree.write(name, &format!("{name} {content}")));
    let (_proxy, listen) = tree.serve(&[], "route = [{ files.root = 'ROOT' }]").await;
    let config = "daemon off; master_process off; pid DIR/pid; error_log DIR/log; events {}
        http { access_log off; client_body_temp_path DIR/a; proxy_temp_path DIR/b; fastcgi_temp_path DIR/c;
        uwsgi_temp_path DIR/d; scgi_temp_path DIR/e; absolute_redirect off; server { listen LISTEN; root ROOT; } }";
    let Some(nginx) = behind_haproxy_nginx::start("nginx", &["-c"], &tree.fill(config)).await else { return };
    let (mut random, mut statuses) = (Random(1), std::collections::BTreeSet::new());
    for _ in 0..1500 {
        let directory = random.pick(&[
            "",
            "",
            "/d",
            "/d/d",
            "/%64",
            "//d",
            "/d/..",
            "/x/../d",
            "/./d",
            "/d/%2e%2E",
            "/x",
        ]);
        let name = random.pick(&[
            "/",
            "/a.txt",
            "/a%2Etxt",
            "/a%20b+c;d.txt",
            "/a%20b%2bc%3Bd.txt",
            "/%C3%a9%25.txt",
            "/a.txt/",
            "/A.txt",
            "/d",
        ]);
        let target = format!("{directory}{name}{}", random.pick(&["", "", "?a=b%2F/../c"]));
        let request = format!("{} {target}", random.pick(&["GET", "GET", "GET", "HEAD"]));
        let ranges = ["0-0", "5-", "-7", "-9999", "10-9999", "9999-", "-0", "0-"];
        let range = match request.starts_with("GET") && random.below(2) == 0 {
            true => format!("range: bytes={}\n", random.pick(&ranges)),
            false => String::new(),
        };
        let earlier = "Sat, 08 Sep 2001 01:46:40 GMT";
        let (condition, value) = random.pick(&[
            ("x-none", "1"),
            ("if-none-match", "ETAG"),
            ("if-none-match", "\"x\", W/ETAG"),
            ("if-none-match", "\"x\""),
            ("if-none-match", "*"),
            ("if-match", "ETAG"),
            ("if-match", "W/ETAG"),
            ("if-match", "*"),
            ("if-modified-since", MODIFIED),
            ("if-modified-since", earlier),
            ("if-unmodified-since", MODIFIED),
            ("if-unmodified-since", earlier),
            ("if-range", "ETAG"),
            ("if-range", "W/ETAG"),
            ("if-range", MODIFIED),
            ("if-range", earlier),
        ]);
        let observe = async |server| {
            let (plain, _) = fetch(server, &request, "").await;
            let value = value.replace("ETAG", header_value(&plain, "etag").unwrap_or("\"none\""));
            let (head, body) = fetch(server, &request, &format!("{range}{condition}: {value}")).await;
            let has_file = matches!(status(&head), 200 | 206);
            let of_file = ["content-length", "last-modified"].into_iter().filter(|_| has_file);
            let names = of_file.chain(["location", "content-range"]);
            let headers = Vec::from_iter(names.map(|name| header_value(&head, name).map(str::to_owned)));
            (status(&head), headers, has_file.then_some(body))
        };
        let (own, expected) = (observe(listen).await, observe(nginx.address).await);
        assert_eq!(own, expected, "{request}\n{range}{condition}: {value}");
        statuses.insert(own.0);
    }
    assert_eq!(Vec::from_iter(statuses), [200, 206, 301, 304, 404, 412, 416]);
}
