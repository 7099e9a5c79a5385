//! User enrolment and role-based authorization.

use std::path::Path;

use flotilla_chaos_tests::{poll::eventually, process::SOON};

use crate::machines::{
    as_user, as_user_with_env, assert_output, setup_machines, start_nodes, wait_for_members,
};

#[tokio::test]
async fn a_user_has_the_permissions_of_the_role_and_none_after_removal() {
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 2).await;
    let token = fleet
        .cli(["cluster", "user", "add", "ann", "--role", "deployer", "--app", "shop-*"])
        .await
        .assert_exit(0);
    let file = fleet.file("ann.token", &token.stdout);
    assert_output(
        as_user(&fleet, "ann", &format!("context add fra --token-file {file}")),
        0,
        "you are ann of cluster fra",
    );
    // Another user has copied the token and tries to reuse it.
    assert_output(
        as_user(&fleet, "eve", &format!("context add fra --token-file {file}")),
        1,
        "was used or was revoked",
    );
    assert_output(
        as_user(&fleet, "eve", "app list"),
        1,
        "needs a client certificate, which a cluster admin can issue",
    );
    // An expired token.
    let token =
        fleet.cli(["cluster", "user", "add", "bob", "--role", "viewer", "--ttl", "1ms"]).await.assert_exit(0);
    let expired = fleet.file("bob.token", &token.stdout);
    assert_output(
        as_user(&fleet, "bob", &format!("context add fra --token-file {expired}")),
        1,
        "has expired",
    );

    let spec = |name: &str| {
        format!("[[app]]\nname = \"{name}\"\nlisten = [0]\ntargets = [\"127.0.0.1:9\"]\ncheck = \"none\"\n")
    };
    let own = fleet.file("own.toml", &spec("shop-web"));
    let other = fleet.file("other.toml", &spec("bank"));
    assert_output(as_user(&fleet, "ann", &format!("app apply --no-wait -f {own}")), 0, "shop-web");
    assert_output(
        as_user(&fleet, "ann", &format!("app apply --no-wait -f {other}")),
        1,
        "ann may change shop-*, but not bank",
    );
    assert_output(
        as_user(&fleet, "ann", "node cordon n2"),
        1,
        "permission denied: requires the role operator, but the caller is deployer",
    );
    let audit = fleet.cli(["audit"]).await.assert_exit(0).stdout;
    assert!(audit.contains("ann from 198.18.0.254: apply shop-web: done"), "{audit}");
    assert!(audit.contains("admin from 198.18.0.254: give user ann the role deployer: done"), "{audit}");
    // Requests that are denied before they reach the Raft log are reported to the leader shortly afterwards.
    for refused in [
        "change bank: ann may change shop-*, but not bank",
        "set node: permission denied: requires the role operator",
    ] {
        eventually("the audit log has the denied request", SOON, async || {
            let audit = fleet.cli(["audit"]).await.assert_exit(0).stdout;
            if audit.contains(&format!("ann from 198.18.0.254: {refused}")) { Ok(()) } else { Err(audit) }
        })
        .await;
    }

    fleet.cli(["cluster", "user", "remove", "ann"]).await.assert_exit(0);
    assert_output(as_user(&fleet, "ann", "app list"), 1, "the client certificate is unknown");

    // A CI job that starts with only its token each time.
    let token = fleet
        .cli(["cluster", "user", "add", "ci", "--role", "viewer", "--uses", "2"])
        .await
        .assert_exit(0)
        .stdout;
    let file = fleet.file("ci.token", &token);
    let program =
        |home: &str| as_user_with_env(&fleet, home, [("FLOTILLA_TOKEN_FILE", Path::new(&file))], "app list");
    assert_output(program("ci-1"), 0, "shop-web");
    assert_output(program("ci-1"), 0, "shop-web");
    assert_output(program("ci-2"), 0, "shop-web");
    assert_output(
        program("ci-3"),
        1,
        "a certificate with the token: the token has expired, was used or was revoked",
    );
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_token_serves_any_number_of_runners_until_it_is_revoked_or_expires() {
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(1).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    let admin = async |command: &str| fleet.cli(command.split(' ')).await.assert_exit(0);
    let leaked = admin("cluster user add ci --role deployer --app shop-* --uses 100").await.stdout;
    let audit = admin("audit").await.stdout;
    let id = audit.split_once("create token ").unwrap().1.split(' ').next().unwrap();
    let other =
        admin("cluster user add ci --role deployer").await.assert_contains("deployer of shop-*").stdout;
    let [leaked, other] =
        [("leaked", leaked), ("other", other)].map(|(name, token)| fleet.file(name, &token));
    let job = |home: &str, token: &str| {
        as_user_with_env(&fleet, home, [("FLOTILLA_TOKEN_FILE", Path::new(token))], "app list")
    };
    for runner in (0..34).chain([0]) {
        assert_output(job(&format!("runner-{runner}"), &leaked), 0, "");
    }
    assert_output(job("honest", &other), 0, "");
    admin(&format!("cluster token revoke {id}")).await;
    assert_output(job("runner-0", &leaked), 1, "revoked");
    let audit = admin("audit").await.stdout;
    let mut ids = audit.split("create token ").skip(1).filter_map(|rest| rest.split(' ').next());
    let spent = ids.find(|other| *other != id).unwrap();
    let revoked = fleet.cli(["cluster", "token", "revoke", spent]).await;
    revoked.assert_exit(1).assert_contains("cluster user remove ci");
    assert_output(job("honest", &other), 0, "");
    let brief = fleet
        .file("brief.token", &admin("cluster user add ci --role deployer --uses 9 --ttl 8s").await.stdout);
    assert_output(job("brief", &brief), 0, "");
    eventually("the token has expired", SOON, async || match job("brief", &brief) {
        (Some(1), output) if output.contains("has ended with its token") => Ok(()),
        (_, output) => Err(output),
    })
    .await;
    admin("cluster user list").await.assert_contains("shop-*");
    admin("cluster user add ci --role deployer --all-apps").await;
    assert!(!admin("cluster user list").await.stdout.contains("shop-*"));

    let spec = "[[app]]\nname = 'web'\nlisten = [0]\ntargets = ['127.0.0.1:9']\ncheck = 'none'";
    fleet.apply(spec).await.assert_exit(0);
    for (command, entry) in [
        ("target add web 127.0.0.1:19", "add target 127.0.0.1:19 to web"),
        ("node cordon n1", "cordon node n1"),
        ("cluster backup backup", "back up the cluster"),
    ] {
        admin(command).await;
        eventually(entry, SOON, async || {
            let audit = admin("audit").await.stdout;
            if audit.contains(&format!(": {entry}: done")) { Ok(()) } else { Err(audit) }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_context_is_exported_to_another_machine_and_removed_there() {
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(1).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    let file = fleet.file("fra.toml", &fleet.cli(["context", "export", "fra"]).await.assert_exit(0).stdout);
    let laptop = |arguments: &str| as_user(&fleet, "laptop", arguments);
    assert_output(laptop(&format!("context add work -f {file}")), 0, "saved as work");
    assert_output(laptop("context use work"), 0, "");
    let (_, listed) = laptop("context list");
    assert!(listed.lines().any(|line| line.contains('*') && line.contains("work")), "{listed}");
    assert_output(
        as_user_with_env(&fleet, "laptop", [("FLOTILLA_CONTEXT", "work".as_ref())], "cluster status"),
        0,
        "fra",
    );
    assert_output(laptop("context remove work"), 0, "removed context work");
    assert!(laptop("context use work").1.contains("there is no context `work`"));
    assert_ne!(laptop("app list").0, Some(0));
}
