//! The proxy resolves host names like the C library. For several versions of `/etc/hosts` and `/etc/resolv.conf`, its
//! results are compared with those of getent.
//!
//! The test runs in its own network, PID and mount namespaces, with a private `/etc` and dnsmasq as the DNS server.

use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use flotilla_proxy::{Proxy, model::Protocol};
use flotilla_spec::{Resolve, Target};

use crate::{
    namespace::{self, run},
    support::*,
};

const NAMES: &[&str] = &[
    "db",
    "DB",
    "Db.Upper",
    "alias",
    "six",
    "dotted",
    "dotted.",
    "db.",
    "localhost",
    "web",
    "Web",
    "web.",
    "web.lan.test",
    "web.lan.test.",
    "www",
    "both",
    "only6",
    "many",
    "far.away",
    "deep.er",
    "none",
    "none.lan.test",
];

/// Pairs of contents for `/etc/hosts` and `/etc/resolv.conf`; `-` means that the file does not exist.
const FILES: &[(&str, &str)] = &[
    (
        "127.0.0.1 localhost\n::1 localhost six\n127.0.0.2 db Db.Upper\talias # db.test\n  127.0.0.3 DB\n\
         fd00::3 db\n127.0.0.4 dotted.\nno address\n",
        "-",
    ),
    ("127.0.0.1 localhost\n127.0.0.5 db\n", "nameserver 127.0.0.1\nsearch lan.test\n"),
    (
        // The first DNS server is unreachable, and the second refuses queries.
        "127.0.0.1 localhost\n",
        "nameserver 127.0.0.9\nnameserver 127.0.0.8\nnameserver 127.0.0.1\nsearch other.test lan.test\n\
         options ndots:2 timeout:1 attempts:1\n",
    ),
];

#[tokio::test]
async fn host_names_resolve_as_they_do_with_getent() {
    if namespace::is_inside(
        "resolv_conf::host_names_resolve_as_they_do_with_getent",
        &["dnsmasq", "getent", "mount"],
    ) {
        run_in_namespace().await;
    }
}

/// Replaces a file in `/etc` by renaming a new file over it, as DHCP clients do. `resolv.conf` is replaced with a
/// symbolic link to the new file.
fn replace_etc_file(name: &str, text: &str) {
    let (path, new) = (format!("/etc/{name}"), format!("/etc/{name}.{}", text.len()));
    if text == "-" {
        let _absent = fs::remove_file(path);
        return;
    }
    fs::write(&new, text).unwrap();
    if name == "resolv.conf" {
        let link = format!("{new}.link");
        std::os::unix::fs::symlink(&new, &link).unwrap();
        fs::rename(link, path).unwrap();
    } else {
        fs::rename(new, path).unwrap();
    }
}

fn start_dnsmasq(address: &str, records: &[&str]) -> Child {
    let child = Command::new("dnsmasq")
        .args([
            "--keep-in-foreground",
            "--no-resolv",
            "--no-hosts",
            "--bind-interfaces",
            "--user=root",
            "--pid-file=",
        ])
        .arg(format!("--listen-address={address}"))
        .args(["--conf-file=/dev/null", "--local-ttl=1"])
        .args(records)
        .stderr(Stdio::null())
        .spawn();
    child.unwrap()
}

/// Returns the addresses to which the C library resolves a host name.
fn getent(name: &str) -> BTreeSet<IpAddr> {
    let run = Command::new("getent").args(["ahosts", name]).output().unwrap();
    let text = String::from_utf8(run.stdout).unwrap();
    text.lines().filter_map(|line| line.split_whitespace().next()).map(|ip| ip.parse().unwrap()).collect()
}

fn resolved_addresses(proxy: &Proxy) -> Vec<BTreeSet<IpAddr>> {
    let targets = proxy.status()[0].targets.clone();
    let ips = |endpoints: &[flotilla_proxy::EndpointStatus]| {
        endpoints.iter().map(|endpoint| endpoint.address.inet().unwrap().ip()).collect()
    };
    targets.iter().map(|target| ips(&target.endpoints)).collect()
}

async fn run_in_namespace() {
    assert!(std::process::id() < 10, "not running in a separate PID namespace");
    run("ip link set lo up");
    let etc = tempfile::tempdir().unwrap();
    for name in ["passwd", "group", "nsswitch.conf", "host.conf", "ld.so.cache"] {
        if Path::new("/etc").join(name).exists() {
            fs::copy(format!("/etc/{name}"), etc.path().join(name)).unwrap();
        }
    }
    run(&format!("mount --bind {} /etc", etc.path().display()));
    let many = (1..=60).map(|n| format!("--host-record=many.lan.test,10.0.1.{n}"));
    let many: Vec<String> = many.collect();
    let mut records = vec![
        "--local=/test/",
        "--local=//",
        "--host-record=web.lan.test,10.0.0.1,fd00::1",
        "--host-record=web.other.test,10.0.0.2",
        "--cname=www.lan.test,web.lan.test",
        "--host-record=both.lan.test,10.0.0.3,fd00::3",
        "--host-record=only6.lan.test,fd00::6",
        "--host-record=far.away,10.0.0.8",
        "--host-record=deep.er.other.test,10.0.0.9",
    ];
    records.extend(many.iter().map(String::as_str));
    let _servers = [start_dnsmasq("127.0.0.1", &records), start_dnsmasq("127.0.0.8", &[])];
    replace_etc_file("hosts", "-");
    replace_etc_file("resolv.conf", "-");
    let proxy = proxy();
    let (mut app, _) = app(Protocol::Tcp, &[]);
    let pool = app.pools.get_mut("default").unwrap();
    pool.targets = NAMES.iter().map(|name| Target::new(format!("{name}:80"), 100)).collect();
    let zero = Duration::ZERO;
    pool.resolve = Resolve { min_ttl: zero, max_ttl: zero, stale: zero, ..Resolve::default() };
    serve(&proxy, &app).await;
    for (hosts, servers) in FILES {
        replace_etc_file("hosts", hosts);
        replace_etc_file("resolv.conf", servers);
        // Some names must resolve, or the comparison would be meaningless.
        let want: Vec<BTreeSet<IpAddr>> = NAMES.iter().map(|name| getent(name)).collect();
        assert!(want.iter().filter(|ips| !ips.is_empty()).count() >= 4, "{want:?}");
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let wrong: Vec<_> = NAMES
                .iter()
                .zip(resolved_addresses(&proxy))
                .zip(&want)
                .filter(|((_, got), want)| got != *want)
                .collect();
            if wrong.is_empty() {
                break;
            }
            assert!(tokio::time::Instant::now() < deadline, "with {hosts:?} and {servers:?}: {wrong:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
