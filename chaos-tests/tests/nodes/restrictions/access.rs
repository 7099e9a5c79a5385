//! Tests authorization for banning clients, pausing apps and turning on maintenance mode, through the CLI and the HTTP
//! API and in different kinds of fleet.

use std::fs;

use flotilla_chaos_tests::{origin::Http, peers, process::Cli, spec};
use serde_json::json;
use tokio::process::Command;

use super::*;
use crate::PROGRAM;

async fn user(fleet: &TestFleet, name: &str, flags: &str) -> Cli {
    let token = run(fleet, 0, &format!("cluster user add {name} {flags}")).await.assert_exit(0).stdout;
    let home = fleet.directory().join(name);
    fs::create_dir(&home).unwrap();
    let user = Cli::new(PROGRAM, home, &fleet.node(0).cluster_address().to_string());
    user.run(["context", "add", "test", "--token-file", &fleet.file("token", &token)]).await.assert_exit(0);
    user
}

#[tokio::test]
#[ignore = "long scenario"]
async fn deployers_and_teams_restrict_only_their_own_apps() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = Http::start("web");
    let specs =
        spec::app("shop", WEB, &[web.address()], "") + &spec::app("bank", "9000", &[web.address()], "");
    fleet.apply(&specs).await.assert_exit(0);
    for command in [
        "team add shop --port 8080 --target-net 127.0.0.1",
        "team assign shop --app shop",
        "ban add 192.0.2.1",
        "ban add 192.0.2.2 --app bank",
    ] {
        run(&fleet, 0, command).await.assert_exit(0);
    }
    let viewer = user(&fleet, "viv", "--role viewer").await;
    let deployer = user(&fleet, "dan", "--role deployer --app bank").await;
    let member = user(&fleet, "ann", "--role operator --team shop").await;
    let operator = user(&fleet, "olga", "--role operator").await;
    for (user, command, exit) in [
        (&viewer, "ban list", 0),
        (&viewer, "ban add 192.0.2.3 --app shop", 1),
        (&viewer, "app pause shop", 1),
        (&deployer, "ban add 192.0.2.3", 1),
        (&deployer, "ban remove --all", 1),
        (&deployer, "ban add 192.0.2.3 --app shop", 1),
        (&deployer, "app maintenance shop on", 1),
        (&deployer, "ban add 192.0.2.3 --app bank", 0),
        (&member, "ban add 192.0.2.4", 1),
        (&member, "ban remove 192.0.2.2 --app bank", 1),
        (&member, "ban list --app bank", 6),
        (&member, "app pause bank", 1),
        (&member, "app resume bank", 1),
        (&member, "ban add 192.0.2.4 --app shop", 0),
        (&operator, "ban add 192.0.2.8 --app bank", 0),
        (&deployer, "ban remove 192.0.2.8 --app bank", 1),
        (&deployer, "ban add 192.0.2.8 --app bank --for 1s", 1),
        (&deployer, "ban remove --all --app bank", 0),
        (&deployer, "ban remove 192.0.2.3 --app bank", 6),
        (&operator, "ban remove 192.0.2.8 --app bank", 0),
        (&deployer, "ban add 192.0.2.3 --app bank", 0),
        (&member, "app pause shop", 0),
        (&member, "app resume shop", 0),
        (&operator, "ban add 192.0.2.5", 0),
    ] {
        user.run(command.split(' ')).await.assert_exit(exit);
    }
    let seen = member.run(["ban", "list", "-o", "json"]).await.json();
    assert_eq!((&seen["total"], &seen["items"][0]["network"]), (&json!(1), &json!("192.0.2.4/32")));
    let hint = member.run("ban remove 192.0.2.2 --app shop".split(' ')).await.assert_exit(6);
    assert!(!hint.stderr.contains("bank"), "{hint}");
    assert_eq!(json(&fleet, 0, "ban list").await["total"], 5);
    eventually("the audit log names the callers", SOON, async || {
        let audit = run(&fleet, 0, "audit").await.stdout;
        let has = |who: &str, what: &str| audit.lines().any(|line| line.contains(who) && line.contains(what));
        (has("ann", "pause shop for at most 30s")
            && has("olga", "ban 192.0.2.5/32")
            && has("viv", "add bans"))
        .then_some(())
        .ok_or(audit.clone())
    })
    .await;

    // The role that the author had at the time counts.
    operator.run("ban add 192.0.2.6 --app shop".split(' ')).await.assert_exit(0);
    let successor = user(&fleet, "sue", "--role deployer --team shop").await;
    for command in ["cluster user remove ann", "cluster user add olga --role viewer"] {
        run(&fleet, 0, command).await.assert_exit(0);
    }
    successor.run("ban remove 192.0.2.4 --app shop".split(' ')).await.assert_exit(0);
    successor.run("ban remove 192.0.2.6 --app shop".split(' ')).await.assert_exit(1);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn deployers_cannot_use_up_the_bans_of_the_fleet() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = Http::start("web");
    let apps = [("shop", "9000"), ("cart", "9001"), ("bank", "9002")];
    let specs = apps.map(|(name, port)| spec::app(name, port, &[web.address()], "")).concat();
    fleet.apply(&specs).await.assert_exit(0);
    for command in [
        "team add shop --port 9000 --port 9001 --target-net 127.0.0.1",
        "team assign shop --app shop",
        "team assign shop --app cart",
    ] {
        run(&fleet, 0, command).await.assert_exit(0);
    }
    let member = user(&fleet, "ann", "--role deployer --team shop").await;
    let deployer = user(&fleet, "dan", "--role deployer --app bank").await;
    let list = |count: u32| {
        let lines: Vec<_> = (0..count).map(|host| Ipv4Addr::from_bits(10 << 24 | host).to_string()).collect();
        fleet.file(&format!("list{count}"), &lines.join("\n"))
    };
    member.run(["ban", "add", "--app", "shop", "-f", &list(10_000)]).await.assert_exit(0);
    member.run("ban add 192.0.2.1 --app cart".split(' ')).await.assert_exit(1).assert_contains("its team");
    deployer.run("ban add 192.0.2.1 --app bank".split(' ')).await.assert_exit(0);
    run(&fleet, 0, &format!("ban add --app cart -f {}", list(40_000))).await.assert_exit(0);
    deployer.run("ban add 192.0.2.2 --app bank".split(' ')).await.assert_exit(1).assert_contains("in total");
    run(&fleet, 0, "ban add 192.0.2.2 --app bank").await.assert_exit(0);
}

#[tokio::test]
async fn the_http_api_bans_pauses_and_turns_on_maintenance() {
    let Some(curl) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = Http::start("web");
    fleet.apply(&spec::app("web", WEB, &[web.address()], "")).await.assert_exit(0);
    let call = async |method: &str, path: &str, body: Value| -> Value {
        let mut command = Command::new(&curl);
        command.args(["-s", "-X", method, &format!("http://{}/v1/{path}", fleet.node(0).admin_address())]);
        command.args(["--oauth2-bearer", &fleet.node(0).api_token().await]);
        if !body.is_null() {
            command.args(["-H", "Content-Type: application/json", "-d", &body.to_string()]);
        }
        serde_json::from_slice(&command.output().await.unwrap().stdout).unwrap()
    };
    let networks = json!([CLIENT.to_string()]);
    assert_eq!(call("POST", "bans", json!({ "networks": networks })).await["code"], "E0330");
    assert_eq!(
        call("POST", "bans", json!({ "networks": networks, "durationMs": 600_000 })).await["count"],
        1
    );
    assert_all(&fleet, CLIENT, "reset").await;
    assert_eq!(call("GET", "bans?app=web", Value::Null).await["bans"][0]["network"], "127.0.0.201/32");
    assert_eq!(call("POST", "bans/remove", json!({ "networks": networks })).await["count"], 1);

    assert_eq!(call("POST", "apps/web/abort", json!({})).await["code"], "E0334");
    assert_eq!(call("POST", "apps/web/pause", json!({})).await["suspension"]["pause"]["queueMax"], 10_000);
    assert_eq!(call("GET", "apps/web/activity", Value::Null).await["nodes"][0]["paused"], true);
    assert_eq!(call("POST", "apps/web/resume", json!({})).await["wasActive"], true);
    call("PUT", "apps/web/maintenance", json!({ "enabled": true })).await;
    assert_all(&fleet, CLIENT, "down for maintenance").await;
}
