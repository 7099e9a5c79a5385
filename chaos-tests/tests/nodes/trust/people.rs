//! What users may do, and how they become known.

use std::path::Path;

use flotilla_chaos_tests::{poll::eventually, process::SOON};

use crate::machines::{as_user, check, machines, members, nodes, with};

#[tokio::test]
async fn each_user_may_what_his_role_says_and_nothing_once_he_is_removed() {
    if !machines() {
        return;
    }
    let fleet = nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.exits(0);
    members(&fleet, 2).await;
    let token =
        fleet.cli(["cluster", "user", "add", "ann", "--role", "deployer", "--app", "shop-*"]).await.exits(0);
    let file = fleet.file("ann.token", &token.stdout);
    check(
        as_user(&fleet, "ann", &format!("context add fra --token-file {file}")),
        0,
        "you are ann of cluster fra",
    );
    // The same token again: somebody has copied it.
    check(
        as_user(&fleet, "eve", &format!("context add fra --token-file {file}")),
        1,
        "was used or was revoked",
    );
    check(
        as_user(&fleet, "eve", "app list"),
        1,
        "needs a certificate, which an admin of the cluster can give",
    );
    // One whose time is over.
    let token =
        fleet.cli(["cluster", "user", "add", "bob", "--role", "viewer", "--ttl", "1ms"]).await.exits(0);
    let late = fleet.file("bob.token", &token.stdout);
    check(as_user(&fleet, "bob", &format!("context add fra --token-file {late}")), 1, "has expired");

    let spec = |name: &str| {
        format!("[[app]]\nname = \"{name}\"\nlisten = [0]\ntargets = [\"127.0.0.1:9\"]\ncheck = \"none\"\n")
    };
    let own = fleet.file("own.toml", &spec("shop-web"));
    let other = fleet.file("other.toml", &spec("bank"));
    check(as_user(&fleet, "ann", &format!("app apply --no-wait -f {own}")), 0, "shop-web");
    check(
        as_user(&fleet, "ann", &format!("app apply --no-wait -f {other}")),
        1,
        "ann may change shop-*, and not bank",
    );
    check(
        as_user(&fleet, "ann", "node cordon n2"),
        1,
        "this needs the role operator, and the caller is deployer",
    );
    let audit = fleet.cli(["audit"]).await.exits(0).stdout;
    assert!(audit.contains("ann from 198.18.0.254: apply shop-web: done"), "{audit}");
    assert!(audit.contains("admin from 198.18.0.254: make ann deployer: done"), "{audit}");
    // What she was refused before it came to the log is told to the leader a moment later.
    for refused in
        ["change bank: ann may change shop-*, and not bank", "set node: this needs the role operator"]
    {
        eventually("the audit has what was refused", SOON, async || {
            let audit = fleet.cli(["audit"]).await.exits(0).stdout;
            if audit.contains(&format!("ann from 198.18.0.254: {refused}")) { Ok(()) } else { Err(audit) }
        })
        .await;
    }

    fleet.cli(["cluster", "user", "remove", "ann"]).await.exits(0);
    check(as_user(&fleet, "ann", "app list"), 1, "does not know the certificate of this call");

    // A program that begins with nothing but its token each time.
    let token =
        fleet.cli(["cluster", "user", "add", "ci", "--role", "viewer", "--uses", "2"]).await.exits(0).stdout;
    let file = fleet.file("ci.token", &token);
    let program = |home: &str| with(&fleet, home, [("FLOTILLA_TOKEN_FILE", Path::new(&file))], "app list");
    check(program("ci-1"), 0, "shop-web");
    check(program("ci-1"), 0, "shop-web");
    check(program("ci-2"), 0, "shop-web");
    check(program("ci-3"), 1, "and with the token: the token has expired, was used or was revoked");
}

#[tokio::test]
async fn a_context_goes_to_another_machine_and_is_forgotten_there() {
    if !machines() {
        return;
    }
    let fleet = nodes(1).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.exits(0);
    let file = fleet.file("fra.toml", &fleet.cli(["context", "export", "fra"]).await.exits(0).stdout);
    let laptop = |arguments: &str| as_user(&fleet, "laptop", arguments);
    check(laptop(&format!("context add work -f {file}")), 0, "kept as work");
    check(laptop("context use work"), 0, "");
    let (_, listed) = laptop("context list");
    assert!(listed.lines().any(|line| line.contains('*') && line.contains("work")), "{listed}");
    check(with(&fleet, "laptop", [("FLOTILLA_CONTEXT", "work".as_ref())], "cluster status"), 0, "fra");
    check(laptop("context remove work"), 0, "work is forgotten");
    assert!(laptop("context use work").1.contains("there is no context `work`"));
    assert_ne!(laptop("app list").0, Some(0));
}
