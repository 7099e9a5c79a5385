//! Tests the life of a bundle in a fleet: its upload, its copies, backups and quotas.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_chaos_tests::{
    client, network,
    poll::eventually,
    process::{NodeSettings, Output, SOON, TestFleet},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{PROGRAM, teams::User};

const APP: &str = "[[app]]\nname = 'site'\nlisten = ['http:8080']\nrollout.min_healthy = '0s'
    route = [{ files = { upload = 'dist', listing = true, hashed = ['/a/', '-[0-9]{8}[.]'] } }]";

fn build(fleet: &TestFleet, files: &[(&str, &str)]) {
    let dist = fleet.directory().join("dist");
    drop(fs::remove_dir_all(&dist));
    for (name, content) in files {
        fs::create_dir_all(dist.join(name).parent().unwrap()).unwrap();
        fs::write(dist.join(name), content).unwrap();
    }
}

/// Adds a file of zeroes.
fn pad(fleet: &TestFleet, bytes: u64) {
    fs::File::create(fleet.directory().join("dist/video.mp4")).unwrap().set_len(bytes).unwrap();
}

async fn run(fleet: &TestFleet, command: &str) -> Output {
    fleet.cli(command.split(' ')).await
}

fn copies(fleet: &TestFleet, node: usize) -> Vec<PathBuf> {
    let files = fs::read_dir(fleet.node(node).data_dir().join("bundles")).into_iter().flatten();
    files.map(|file| file.unwrap().path()).collect()
}

async fn get(fleet: &TestFleet, node: usize, path: &str) -> Result<String, String> {
    client::get(fleet.node(node).port(8080), path)
        .await
        .map(|(status, body)| format!("{} {body}", status.as_str()))
}

async fn wait_for(fleet: &TestFleet, node: usize, path: &str, expected: &str) {
    eventually(&format!("{path} is {expected}"), SOON, async || match get(fleet, node, path).await? {
        seen if seen.starts_with(expected) => Ok(()),
        seen => Err(seen),
    })
    .await;
}

fn damage_last_byte(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"!", file.metadata().unwrap().len() - 1).unwrap();
}

#[tokio::test]
async fn a_bundle_rolls_out_and_back_and_outlives_the_quorum() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let old = [
        ("index.html", "one"),
        ("a/app-Bx3_k9aQ.js", "old"),
        ("old-12345678.html", "page"),
        ("b/a/salaries-internal.pdf", ""),
    ];
    build(&fleet, &old);
    fleet.apply(APP).await.assert_exit(0).assert_contains("(4 files)");
    build(&fleet, &old);
    let again = fleet.apply(APP).await.assert_contains("unchanged");
    assert!(!again.stderr.contains("uploaded"), "{again}");

    fleet.node_mut(2).kill();
    build(&fleet, &[("index.html", "two"), ("a/app-00000000.js", "new")]);
    run(&fleet, "app apply -f apply.toml --no-wait").await.assert_exit(0);
    assert_eq!(
        [0, 1].map(|node| copies(&fleet, node).len()),
        [2, 2],
        "a majority has it before the apply ends"
    );
    fleet.node_mut(2).start().await;
    for node in 0..3 {
        wait_for(&fleet, node, "/", "200 two").await;
        assert_eq!(get(&fleet, node, "/a/app-Bx3_k9aQ.js").await.unwrap(), "200 old");
        for gone in ["/old-12345678.html", "/b/a/salaries-internal.pdf"] {
            assert_eq!(get(&fleet, node, gone).await.unwrap(), "404 not found\n");
        }
        let listing = get(&fleet, node, "/a/").await.unwrap();
        assert!(listing.contains("app-00000000.js") && !listing.contains("Bx3"), "{listing}");
    }
    run(&fleet, "rollout status site --watch").await.assert_exit(0);
    run(&fleet, "app rollback site").await.assert_exit(0);
    assert_eq!(get(&fleet, 0, "/a/app-00000000.js").await.unwrap(), "200 new");

    fleet.node_mut(0).stop().await;
    (1..3).for_each(|node| fleet.node_mut(node).kill());
    fleet.node_mut(0).start().await;
    wait_for(&fleet, 0, "/", "200 one").await;
    assert_eq!(get(&fleet, 0, "/a/app-00000000.js").await.unwrap(), "200 new");
}

#[tokio::test]
async fn no_file_outlives_an_aborted_version_or_one_without_declared_assets() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    build(&fleet, &[("a/app-11111111.js", "one")]);
    fleet.apply(APP).await.assert_exit(0);
    build(&fleet, &[("a/app-22222222.js", "two")]);
    let canary = format!("{APP}\nrollout.strategy = 'canary'\nrollout.auto_promote = false");
    fleet.cli(["app", "apply", "-f", &fleet.file("canary.toml", &canary), "--no-wait"]).await.assert_exit(0);
    wait_for(&fleet, 0, "/a/app-22222222.js", "200 two").await;
    run(&fleet, "rollout abort site").await.assert_exit(0);
    assert_eq!(get(&fleet, 0, "/a/app-22222222.js").await.unwrap(), "404 not found\n");

    build(&fleet, &[("index.html", "three")]);
    fleet.apply(&APP.replace(", hashed = ['/a/', '-[0-9]{8}[.]']", "")).await.assert_exit(0);
    assert_eq!(get(&fleet, 0, "/a/app-11111111.js").await.unwrap(), "404 not found\n");
}

#[tokio::test]
async fn a_node_that_joins_opens_its_port_once_it_has_the_bundles_that_serve_and_lend() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    for (name, content, padding) in [("app-11111111.js", "old", 20 << 20), ("index.html", "one", 0)] {
        build(&fleet, &[(name, content)]);
        pad(&fleet, padding);
        fleet.apply(APP).await.assert_exit(0);
        let node = fleet.add(NodeSettings::default()).await;
        let first = eventually("the port opens", SOON, async || get(&fleet, node, "/app-11111111.js").await);
        assert_eq!(tokio::join!(first, fleet.join(node, 0)).0, "200 old");
    }
}

#[tokio::test]
async fn the_old_process_of_a_reload_follows_domains_and_lends_assets() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { drain: "5m".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let app = format!("{APP}\nhosts = ['site.test']\ndomains = {{}}\ntimeouts.idle = '5m'");
    build(&fleet, &[("app-11111111.js", "old")]);
    fleet.apply(&app).await.assert_exit(0);
    let is_found = async |stream: &mut TcpStream, host: &str| {
        let request = format!("HEAD /app-11111111.js HTTP/1.1\r\nhost: {host}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        head.starts_with(b"HTTP/1.1 200")
    };
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(TcpStream::connect(fleet.node(0).port(8080)).await.unwrap());
        assert!(is_found(idle.last_mut().unwrap(), "site.test").await);
    }
    let config = fleet.directory().join(fleet.node(0).name()).join("node.toml");
    run(&fleet, &format!("node upgrade -f {}", config.display())).await.assert_exit(0);
    build(&fleet, &[("app-22222222.js", "new")]);
    fleet.apply(&app).await.assert_exit(0);
    run(&fleet, "domain add shop.test --app site").await.assert_exit(0);
    let mut interval = tokio::time::interval(Duration::from_millis(200));
    while !is_found(&mut idle.pop().expect("an idle connection gets the asset"), "shop.test").await {
        interval.tick().await;
    }
}

#[tokio::test]
async fn a_later_version_lends_no_file_that_an_earlier_one_has_guarded() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    build(&fleet, &[("app-12345678.js", "old"), ("private/pay-20261231.csv", "secret")]);
    let guard = "[{ match.path_prefix = '/private', access.allow = ['192.0.2.0/24'], files.upload = 'dist' }, { files";
    fleet
        .apply(&format!("{}\naccess.allow = ['127.0.0.0/8']", APP.replace("[{ files", guard)))
        .await
        .assert_exit(0);
    build(&fleet, &[("index.html", "")]);
    fleet.apply(&format!("{APP}\naccess.allow = ['127.0.0.0/8', '::1']")).await.assert_exit(0);
    wait_for(&fleet, 0, "/app-12345678.js", "200 old").await;
    for path in ["/private/pay-20261231.csv", "/%70rivate//pay-20261231.csv"] {
        assert_eq!(get(&fleet, 0, path).await.unwrap(), "404 not found\n");
    }
}

#[tokio::test]
async fn a_damaged_or_lost_copy_is_never_served_and_is_replaced() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    build(&fleet, &[("a", "intact"), ("z", "last")]);
    fleet.apply(APP).await.assert_exit(0);
    fleet.node_mut(1).kill();
    damage_last_byte(&copies(&fleet, 1)[0]);
    fleet.node_mut(1).start().await;
    let first = eventually("the copy is repaired", SOON, async || match get(&fleet, 1, "/z").await? {
        seen if seen.starts_with("503") => Err(seen),
        seen => Ok(seen),
    });
    assert_eq!(first.await, "200 last");

    for node in 0..3 {
        fleet.node_mut(node).kill();
        damage_last_byte(&copies(&fleet, node)[0]);
    }
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    eventually("the status reports it", SOON, async || {
        let output = run(&fleet, "status").await;
        if output.stdout.contains("no reachable node has an intact one") { Ok(()) } else { Err(output) }
    })
    .await;
    wait_for(&fleet, 2, "/a", "200 intact").await;
    wait_for(&fleet, 2, "/z", "503").await;
    eventually("all nodes know of the damage", SOON, async || {
        let output = run(&fleet, "cluster backup fra.flotilla").await;
        assert_ne!(output.code, Some(0), "{output}");
        if output.stderr.contains("--allow-stale") { Ok(()) } else { Err(output) }
    })
    .await;
    fleet.apply(APP).await.assert_exit(0).assert_contains("uploaded");
    for node in 0..3 {
        wait_for(&fleet, node, "/z", "200 last").await;
    }
}

#[tokio::test]
async fn a_leader_that_cannot_store_a_bundle_backs_up_that_of_another_node() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    build(&fleet, &[("index.html", "one")]);
    pad(&fleet, 3 << 20);
    fleet.apply(APP).await.assert_exit(0);
    let directory = fleet.node(fleet.leader().await).data_dir().join("bundles");
    // A link to nowhere cannot be created as a directory.
    std::os::unix::fs::symlink("none/none", directory.with_extension("link")).unwrap();
    let (link, cwd) = (directory.with_extension("link"), rustix::fs::CWD);
    rustix::fs::renameat_with(cwd, link, cwd, &directory, rustix::fs::RenameFlags::EXCHANGE).unwrap();
    let backup = run(&fleet, "cluster backup fra.flotilla -o json").await.assert_exit(0).json();
    assert_eq!((&backup["complete"], &backup["missingBundles"]), (&true.into(), &serde_json::json!([])));
    assert!(fleet.directory().join("fra.flotilla").metadata().unwrap().len() > 3 << 20);
}

#[tokio::test]
async fn a_backup_restores_the_bundles_of_all_versions_into_a_new_cluster() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    for version in ["one", "two"] {
        build(&fleet, &[("index.html", version)]);
        pad(&fleet, 3 << 20);
        fleet.apply(APP).await.assert_exit(0);
    }
    run(&fleet, "cluster backup fra.flotilla").await.assert_exit(0);
    let [backup, copy] = ["fra.flotilla", "copy"].map(|name| fleet.directory().join(name));
    fs::copy(&backup, &copy).unwrap();
    damage_last_byte(&copy);
    run(&fleet, "cluster verify copy").await.assert_exit(2).assert_contains("video.mp4");
    fs::File::options().write(true).open(&copy).unwrap().set_len(4 << 20).unwrap();
    run(&fleet, "cluster verify copy").await.assert_exit(2).assert_contains("is truncated");

    let spec = run(&fleet, "app get site -o toml").await.assert_exit(0).stdout;
    let fleet = TestFleet::start(PROGRAM, 1).await;
    fleet.apply(&spec).await.assert_exit(1).assert_contains("is not on a majority");
    run(&fleet, &format!("cluster restore {} --yes", copy.with_file_name("fra.flotilla").display()))
        .await
        .assert_exit(0);
    assert_eq!(get(&fleet, 0, "/").await.unwrap(), "200 two");
    run(&fleet, "app rollback site").await.assert_exit(0);
    assert_eq!(get(&fleet, 0, "/").await.unwrap(), "200 one");
}

#[tokio::test]
async fn a_team_uploads_only_within_its_quota_and_its_own_directory() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    run(&fleet, "team add shop --port 8080 --max-bundle-size 1MiB").await.assert_exit(0);
    let user = User::add(&fleet, "ann", "--role deployer --team shop", 0).await;
    build(&fleet, &[("index.html", "one")]);
    pad(&fleet, 1 << 20);
    let apply = format!("app apply -f {}", fleet.file("site.toml", APP));
    user.run(&apply).await.assert_exit(1).assert_contains("quota exceeded");
    assert_eq!(copies(&fleet, 0), [] as [PathBuf; 0]);
    let team = run(&fleet, "team grant shop --max-bundle-size 2MiB").await.assert_exit(0);
    assert!(team.stdout.contains("max-bundle-size    2") && !team.stdout.contains("file"), "{team}");
    user.run(&apply).await.assert_exit(0);
    run(&fleet, "team grant shop --max-bundle-size 1KiB").await.assert_exit(0);
    pad(&fleet, 1 << 19);
    user.run(&apply).await.assert_exit(0);
    run(&fleet, "cluster backup backup").await.assert_exit(0);
    run(&fleet, "app delete site --yes").await.assert_exit(0);
    run(&fleet, "cluster restore backup --yes").await.assert_exit(0);
    run(&fleet, "team release shop --app site").await.assert_exit(0);
    run(&fleet, "team assign shop --app site").await.assert_exit(1).assert_contains("quota exceeded");
    let team = run(&fleet, "team grant shop --max-bundle-size 0").await.assert_exit(0);
    assert!(team.stdout.contains("quotas: none"), "{team}");
    run(&fleet, "team assign shop --app site").await.assert_exit(0);

    run(&fleet, "team add blog --port 8081").await.assert_exit(0);
    let other = User::add(&fleet, "bob", "--role deployer --team blog", 0).await;
    let spec = user.run("app get site -o toml").await.stdout.replace("site", "blog").replace("8080", "8081");
    let apply = format!("app apply -f {}", fleet.file("blog.toml", &spec));
    other.run(&apply).await.assert_exit(1).assert_contains("has not uploaded");
    let limited = User::add(&fleet, "lee", "--role deployer --app blog", 0).await;
    let on_free_port = fleet.file("free.toml", &spec.replace("8081", "8082"));
    limited
        .run(&format!("app apply -f {on_free_port}"))
        .await
        .assert_exit(1)
        .assert_contains("has not uploaded");
    let same_files = fleet.file("same.toml", &APP.replace("site", "blog").replace("8080", "8081"));
    other.run(&format!("app apply -f {same_files}")).await.assert_exit(0);

    fleet
        .apply(&APP.replace("listing = true", "spa = '/app.html'"))
        .await
        .assert_exit(2)
        .assert_contains("has no file /app.html");
    std::os::unix::fs::symlink("/etc", fleet.directory().join("link")).unwrap();
    for directory in ["link", "/etc", "../x"] {
        fleet.apply(&APP.replace("dist", directory)).await.assert_exit(2).assert_contains("inside");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_upload_continues_after_an_interruption_and_the_bundle_ends_with_its_app() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    build(&fleet, &[("index.html", "one")]);
    pad(&fleet, 200 << 20);
    let leader = fleet.leader().await;
    let cli = fleet.cli_with_program(PROGRAM.as_ref(), &[0, 1, 2]);
    let apply = ["app", "apply", "-f", &fleet.file("site.toml", APP), "--timeout", "60s"];
    let stored = |fleet: &TestFleet| {
        copies(fleet, leader).iter().filter_map(|it| it.metadata().ok()).map(|it| it.len()).sum::<u64>()
    };
    let (mut first, _) = cli.spawn(&apply);
    eventually("the upload has begun", SOON, async || {
        (stored(&fleet) > 1 << 20).then_some(()).ok_or("not yet")
    })
    .await;
    first.kill().await.unwrap();
    let (part, (mut second, _stdout)) = (stored(&fleet), cli.spawn(&apply));
    eventually("the upload continues", SOON, async || {
        assert!(stored(&fleet) >= part);
        (stored(&fleet) > part + (4 << 20)).then_some(()).ok_or("not yet")
    })
    .await;
    fleet.node_mut(leader).kill();
    fleet.node_mut(leader).start().await;
    assert!(second.wait().await.unwrap().success());
    wait_for(&fleet, leader, "/", "200 one").await;

    run(&fleet, "app delete site --yes").await.assert_exit(0);
    eventually("all copies are deleted", 3 * SOON, async || {
        let left = Vec::from_iter((0..3).flat_map(|node| copies(&fleet, node)));
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn full_disks_refuse_a_bundle_and_keep_room_for_changes() {
    let mounts = "ip link set lo up; mount -t tmpfs none /mnt; mkdir /mnt/1 /mnt/2
        mount -t tmpfs -o size=160m none /mnt/1; mount -t tmpfs -o size=160m none /mnt/2";
    if !network::enter_namespace(mounts) {
        return;
    }
    let mut fleet = TestFleet::empty(PROGRAM);
    for node in 0..3 {
        let data_dir = (node > 0).then(|| format!("/mnt/{node}/data").into());
        fleet.add(NodeSettings { data_dir, ..NodeSettings::default() }).await;
        if node == 0 { fleet.init(0).await } else { fleet.join(node, 0).await }
    }
    fleet.wait_until_settled().await;
    build(&fleet, &[("index.html", "one")]);
    pad(&fleet, 40 << 20);
    fleet.apply(APP).await.assert_exit(1).assert_contains("more free space").assert_contains("E0531");
    pad(&fleet, 1 << 20);
    fleet.apply(APP).await.assert_exit(0);
    // tmpfs has no reads that fail rather than wait.
    assert_eq!(get(&fleet, 2, "/video.mp4").await.unwrap().len(), 4 + (1 << 20));
}

#[tokio::test]
async fn the_node_with_the_only_copy_is_not_removed() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    build(&fleet, &[("index.html", "one")]);
    fleet.apply(APP).await.assert_exit(0);
    let directory = fleet.node(1).data_dir().join("bundles");
    // A link to nowhere cannot be created as a directory.
    std::os::unix::fs::symlink("none/none", directory.with_extension("link")).unwrap();
    let (link, cwd) = (directory.with_extension("link"), rustix::fs::CWD);
    rustix::fs::renameat_with(cwd, link, cwd, &directory, rustix::fs::RenameFlags::EXCHANGE).unwrap();
    run(&fleet, "node remove n1 --yes --no-wait").await.assert_exit(1).assert_contains("have not fetched");
    fs::remove_file(directory).unwrap();
    eventually("the removal begins", SOON, async || {
        let output = run(&fleet, "node remove n1 --yes --no-wait").await;
        if output.code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
    assert_eq!(copies(&fleet, 1).len(), 1);
}
