//! Explains the error codes of nodes and of this command. The codes of invalid specs (E01xx) are explained by the crate
//! that finds them; with `E0100` a node says that it found one of those.
//!
//! A code keeps its meaning forever: people search for it.

/// An error code, its meaning in a few words, and a text on what to do about it.
pub(crate) struct CodeExplanation {
    pub(crate) code: &'static str,
    pub(crate) title: &'static str,
    pub(crate) text: &'static str,
}

const fn explanation(code: &'static str, title: &'static str, text: &'static str) -> CodeExplanation {
    CodeExplanation { code, title, text }
}

/// All error codes but those of invalid specs, in rising order.
pub(crate) const CODES: &[CodeExplanation] = &[
    explanation(
        "E0100",
        "the spec is invalid",
        "The leader checked the spec again and refused it. `flotilla app validate -f FILE` shows every mistake with \
         its line and column. If it finds none, the command is of another version than the nodes: compare \
         `flotilla version` with `flotilla node list`.",
    ),
    explanation(
        "E0201",
        "the port is taken",
        "Another app holds the port on a node where this app is placed. An app keeps a port from the moment a \
         generation is placed until the last generation that uses it has left the node, so a port that was just given \
         up may still drain. `flotilla app ports` shows who has which. With `port = 0` the cluster chooses a free one.",
    ),
    explanation(
        "E0202",
        "the port is reserved",
        "The node keeps this port for something else: [ports] reserved in its node.toml, which has 22 (ssh) unless it \
         says otherwise. Choose another port, or change the list and restart the node.",
    ),
    explanation(
        "E0203",
        "no free port is left",
        "The app asks for `port = 0`, and every port of [ports] pool in node.toml is given out on that node. Delete \
         apps that are no longer used, or widen the pool.",
    ),
    explanation(
        "E0204",
        "no node can carry the app",
        "Placement found no node: the regions or labels that `placement` asks for exist nowhere, or every such node is \
         cordoned or draining. `flotilla node list -o wide` shows regions, zones, labels and states.",
    ),
    explanation(
        "E0205",
        "too many apps",
        "A region carries at most 10,000 apps. Every node knows all of them, and they all fit into its memory: that is \
         what the limit is for.",
    ),
    explanation(
        "E0206",
        "a node lacks what the app needs",
        "`layers`, `access.signer` and `balance = \"custom:NAME\"` name code of the program that the node is part of. All nodes \
         that carry the app must run a program that registers it. Put a label on those that do, and require it with \
         `placement.require`.",
    ),
    explanation(
        "E0207",
        "the module of a filter is missing",
        "The spec names a module by its digest, as `flotilla app get` prints it, and the fleet has no such module, or only a \
         part of it. Name the file instead (`wasm = \"guard.wasm\"`) and apply the spec with `flotilla app apply -f`, which \
         brings the module along. A module that no version of any app has is kept for an hour.",
    ),
    explanation(
        "E0208",
        "there is no room for the module",
        "Every node has all modules of filters in its memory, so together they may have 128 MiB. Each of the last ten \
         versions of an app keeps its modules. Delete apps that are no longer used; their modules go an hour later.",
    ),
    explanation(
        "E0209",
        "the module cannot be used",
        "What was brought is no WebAssembly module, is larger than 16 MiB, or does not fit the digest that it was announced \
         with: it was damaged on its way, or the file was changed meanwhile. Nothing of it was kept; bring it again.",
    ),
    explanation(
        "E0301",
        "there is no such app",
        "No app of this name exists, or it has just been deleted. `flotilla app list` shows those that do.",
    ),
    explanation(
        "E0302",
        "the version is another one",
        "--if-version names the version that you looked at, and somebody has changed the app since. Nothing was \
         changed now. Look at `flotilla app history APP`, make your change to the newest version \
         (`flotilla app get APP`), and apply again.",
    ),
    explanation(
        "E0303",
        "there is no such version",
        "The last ten versions of an app are kept. `flotilla app history APP` lists them.",
    ),
    explanation(
        "E0304",
        "there is no such node",
        "No node of this name or id is a member. `flotilla node list` shows the members.",
    ),
    explanation(
        "E0305",
        "the fleet changed at the same moment",
        "The change was decided on a state that was no longer the newest when it was made, so it was refused. Nothing \
         is wrong; try again.",
    ),
    explanation(
        "E0306",
        "the request is older than the last one",
        "Requests of one client are numbered, so that a repeated one happens once. This one arrived after a later one \
         of the same client and was ignored.",
    ),
    explanation(
        "E0307",
        "the rollout cannot be told that",
        "A rollout is paused, resumed, promoted or aborted only while it is on its way. One that has completed is undone \
         with `flotilla app rollback APP`; one that goes back already ends by itself; and one that promotes itself has \
         nothing to promote, except with --full, which skips the bakes and gates that are left.",
    ),
    explanation(
        "E0308",
        "it is the last node",
        "A cluster has at least one node, so the last one cannot be removed from it. To end the cluster stop the \
         process and remove its data directory.",
    ),
    explanation(
        "E0309",
        "the node is in another state",
        "A node that gives its traffic up can neither be cordoned nor uncordoned, and only such a node can be undrained. \
         `flotilla node list` shows the state of each node.",
    ),
    explanation(
        "E0310",
        "a node is too old for it",
        "Nodes of two versions run in one fleet while it is upgraded. What only the newer one knows is written to the log \
         when all members know it, because an older node could not go on. The message names those that must be upgraded \
         first; one that is away and will not return is taken out with `flotilla node remove NODE --force`. Everything \
         else can be changed as before.",
    ),
    explanation(
        "E0311",
        "there is no such target",
        "A target is named as the spec of its app has it, `host:port` for example. If the spec names a host that \
         resolves to several servers, one of them is named by its address, such as `10.0.0.11:3000`. \
         `flotilla target list APP` shows the targets.",
    ),
    explanation(
        "E0312",
        "it is the last target",
        "All other targets of the pool are drained, have the weight 0, or are down, so clients would get errors. Bring \
         another one back first (`flotilla target undrain APP ADDR`), or repeat the command with --yes if that is what \
         you want.",
    ),
    explanation(
        "E0320",
        "there is no such balancer",
        "No load balancer of this name was added, or it has been removed. `flotilla balancer list` shows those that are.",
    ),
    explanation(
        "E0321",
        "there is such a balancer already",
        "A load balancer of this name was added before, with other settings, and was left as it is. Give the new one \
         another name, or change what is there with --replace.",
    ),
    explanation(
        "E0322",
        "the balancer cannot be told with these settings",
        "The message says which setting cannot work. A unix socket needs --node, because it is on one machine; a port \
         that nodes open for a balancer must be free on all of them, and no app may have it afterwards; a check port \
         is for exactly one app. `flotilla balancer add KIND --help` explains each.",
    ),
    explanation(
        "E0400",
        "no node answers",
        "None of the addresses in --addr (or FLOTILLA_ADDR) could be reached. Traffic does not depend on this: nodes \
         serve what they last applied. Is the address the gRPC port (7400, not 7401)? Does the node run \
         (`systemctl status flotilla`)? Does it listen on an address that is reachable from here ([cluster] listen)?",
    ),
    explanation(
        "E0401",
        "no leader",
        "Changes need a leader, and a leader needs a majority of the voters. Right after the death of a leader this \
         lasts one election, a few seconds, and the command tries again by itself. If it lasts, a majority of the \
         voters is down or cut off: `flotilla cluster status` shows which. Traffic goes on all the while.",
    ),
    explanation(
        "E0402",
        "it is not known whether the change happened",
        "The answer did not arrive in time. The change may have been made, or may still be made. Look first \
         (`flotilla app list`, `flotilla rollout list`); applying the same spec twice changes nothing the second time.",
    ),
    explanation(
        "E0403",
        "the disk is nearly full",
        "The leader refuses changes before its data disk is full, because a log that cannot be written to stops the \
         node. Reads and traffic go on. Free space in its data directory.",
    ),
    explanation(
        "E0404",
        "too many changes wait",
        "The leader writes changes to its log one after the other, and as many as it can hold wait already. Nothing was changed: \
         try again in a moment. If it lasts, look at the disk of the leader.",
    ),
    explanation(
        "E0405",
        "the change is too large",
        "A change has to fit into one entry of the log. Apply fewer apps at a time, or leave large texts out of their specs.",
    ),
    explanation(
        "E0406",
        "the node takes no changes",
        "The disk under its store is full, read-only or failing. The node goes on serving what it served last, also after \
         a restart, and comes back by itself when the disk is well. `flotilla cluster status` names the disk. Other nodes \
         answer meanwhile.",
    ),
    explanation(
        "E0500",
        "the address is in use",
        "Something else listens where a node of `flotilla dev` wants to listen. Often it is another `flotilla dev`, or \
         a node that runs as a service. Stop it, or choose another app port with --port.",
    ),
    explanation(
        "E0501",
        "a cluster exists already",
        "A node belongs to one cluster for the life of its data directory. To make it part of another one, stop it, \
         move its data directory away, start it and join.",
    ),
    explanation(
        "E0502",
        "the node belongs to no cluster",
        "It was started and waits. Make a cluster with `flotilla cluster init`, once, on one node; on every other node \
         `flotilla cluster join ADDRESS` with the address of a member.",
    ),
    explanation(
        "E0503",
        "the name is taken",
        "Names of members are unique. A node that lost its data directory comes back as a new member: give it a name \
         of its own (`name` in node.toml).",
    ),
    explanation(
        "E0504",
        "the message was for another node",
        "Every message between nodes names the cluster, the sender and the receiver. A node refused one that was not \
         for it: an address was given to another machine, or two clusters were mixed up. Compare \
         `flotilla cluster status` on both sides.",
    ),
    explanation(
        "E0505",
        "the message cannot be read",
        "The command and the node, or two nodes, speak different versions. Compare `flotilla version` with \
         `flotilla node list`.",
    ),
    explanation(
        "E0506",
        "no member let the node in",
        "None of the addresses given to `cluster join` answered, or none of them knows a leader. Joining is a change \
         like any other, so a majority of the voters must be up.",
    ),
    explanation(
        "E0507",
        "the node is stopping",
        "It finishes its sessions and takes no more questions. Ask another node: --addr takes several addresses.",
    ),
    explanation(
        "E0508",
        "the demo fleet did not start",
        "`flotilla dev` starts real nodes as child processes and talks to them as anybody would. One of them did not \
         come up in time; its log, named in the message, says why.",
    ),
    explanation(
        "E0520",
        "the backup cannot be used",
        "The file is not what `flotilla cluster backup` wrote: it is cut off, damaged, of a newer version, or something \
         else altogether; the message says which. Nothing was changed. `flotilla cluster verify FILE` checks a file \
         without a cluster, so do that after each copy.",
    ),
    explanation(
        "E0521",
        "there is nothing to recover",
        "`cluster recover` gives up all nodes but one, with what only they know. It is refused while a majority of the \
         voters is there, and on a node that knows less than another one that is left. Bring machines back with their \
         disks if you can: then no command is needed.",
    ),
    explanation(
        "E0522",
        "the recovery did not happen",
        "The node could not write the new store, for example because its disk is full. Its cluster and its traffic are as \
         they were.",
    ),
    explanation(
        "E0523",
        "another node does not lead",
        "Only a voter that is there, has the whole log and has room on its disk can take over, and it has two seconds for \
         it. The node that led leads on, so nothing waits. `flotilla cluster promote` gives a node a vote.",
    ),
    explanation(
        "E0524",
        "replicas disagree",
        "`cluster recover` has split the cluster and the other side accepts changes, or this node has an outdated data \
         directory or another history than its leader. Traffic continues, and no data is deleted. `flotilla cluster status` \
         shows the alarm, with the command that resolves it.",
    ),
    explanation(
        "E0525",
        "there is no cluster to rejoin",
        "A node gives up its store only for a cluster that can admit it at once, so another node must lead a quorum without \
         it. If the node leads, run `flotilla cluster transfer-leader` first. If there is no quorum anywhere, start the \
         voters that are down, or run `flotilla cluster recover`.",
    ),
    explanation(
        "E0526",
        "the old store cannot be read",
        "`flotilla node diff` reads a directory `lost-N` in the data directory of a node. There is none of that name, or \
         the store in it is damaged. `flotilla cluster alarm list` names the node and the store of each alarm.",
    ),
    explanation(
        "E0530",
        "the recovery key is missing, wrong or cannot be used",
        "A backup restores secrets, certificates and users into a new cluster only with the recovery key that was set when \
         it was made; `flotilla cluster verify FILE` names that key. Nothing was changed. If the key is lost, `flotilla \
         cluster restore --without-keys` restores everything else. Recovery keys need a cluster with mTLS.",
    ),
    explanation(
        "E0601",
        "a certificate is needed",
        "The cluster is closed, and the call came without a certificate. An admin of the cluster gives access with `flotilla cluster \
         user add`, and `flotilla context add` keeps the certificate in ~/.config/flotilla, as `cluster init` does. On a node's own \
         machine root and the user of the node need none. A `flotilla` of version 0.1 has no certificates: use a \
         newer one, or run it on a node.",
    ),
    explanation(
        "E0602",
        "the certificate is not known",
        "The cluster knows people and nodes by their keys, and not this one: it belongs to another cluster, or was taken away. \
         `flotilla context list` shows what you have. An admin of the cluster can give you a new certificate.",
    ),
    explanation(
        "E0603",
        "the certificate has expired",
        "Certificates of people hold for a year. If it is much younger, look at the clock of the node, and at that of this \
         machine. An admin of the cluster can give you a new one; on a node's own machine root needs none.",
    ),
    explanation(
        "E0604",
        "the role is not enough",
        "A viewer sees everything, a deployer changes apps, an operator nodes and balancers, too, and an admin also who may do \
         what. An admin of the cluster can change your role.",
    ),
    explanation(
        "E0605",
        "the node was removed",
        "A node that was taken out of a closed cluster is not let in by its old key. Give it an empty data directory, and let it \
         in as a new node: `flotilla --addr NODE cluster join MEMBER`, from where somebody has a certificate.",
    ),
    explanation(
        "E0606",
        "the node is too old for a closed cluster",
        "Nodes of version 0.1 speak clear text and have no keys, so a closed cluster cannot know them. Upgrade the node, and it \
         joins.",
    ),
    explanation(
        "E0607",
        "the node is not invited",
        "A closed cluster lets nodes in that an admin has asked for, with `flotilla --addr NODE cluster join MEMBER`, and those that \
         have a token of `flotilla cluster token create` in `[join] token_file`. The nodes in [join] addresses of the very first node need nothing for \
         ten minutes after `cluster init`; `--join-window` changes that.",
    ),
    explanation(
        "E0608",
        "the cluster is open",
        "An open cluster asks nobody who they are: whoever reaches port 7400 of its nodes can change everything. So it has no users, \
         and tokens would keep nobody out.",
    ),
    explanation(
        "E0609",
        "the user cannot be made so",
        "A name has letters, digits, `-`, `_`, `.` and `@`. The roles are viewer, deployer, operator and admin, and only a \
         deployer can be limited to apps.",
    ),
    explanation(
        "E0610",
        "the token does not hold",
        "A token lets in as many as it says, until it ends; `flotilla cluster token list` shows those that are open. An admin gives \
         new ones: `flotilla cluster token create` for nodes, `flotilla cluster user add` for people. Wrong tokens are rate limited \
         per address; a valid one is always accepted.",
    ),
    explanation(
        "E0611",
        "the cluster cannot be closed or opened now",
        "`flotilla cluster secure` gives every node a certificate first, so all of them have to be there, and of version 0.2 at \
         least. Until the last step `--undo` calls it off; a closed cluster stays closed.",
    ),
    explanation(
        "E0612",
        "there is no such secret, or it cannot be changed",
        "Specs name secrets of the fleet as `secret:NAME`; `flotilla secret list` shows them, and `flotilla secret put` makes them. One \
         that an app uses stays, because its nodes could not start again without it. For the same reason new content is \
         refused if such an app cannot load it. Open clusters keep no secrets.",
    ),
    explanation(
        "E0613",
        "there is no such certificate, or it cannot be kept",
        "Certificates of the fleet are on every node; `flotilla cert list` shows them, and `flotilla cert import` brings one. A \
         certificate comes with its key, which is in PEM and has no passphrase. Their keys are sealed, so open clusters keep none: \
         `flotilla cluster secure` closes one while it serves, and certificates can be files on each node as well.",
    ),
    explanation(
        "E0614",
        "access changed while a stream was open",
        "A node ends open streams, such as those of `flotilla tap` or `events -f`, when their user is removed or gets other \
         permissions, when their token or certificate ends, and when the cluster is closed. Run the command again.",
    ),
    explanation(
        "E0615",
        "the connection is proxied",
        "An app on the node's own machine has the cluster port as its target. Such a connection never has the rights of a local \
         program: it needs a client certificate, so the cluster must be closed. Connect to the node directly instead.",
    ),
    explanation(
        "E0620",
        "the team lacks a grant",
        "An app of a team may use only the hosts, ports, target networks, secrets, certificates and resources of the nodes that the team was granted, whoever applies it. The message names each missing grant and the `flotilla team grant` command that adds it.",
    ),
    explanation(
        "E0621",
        "the resource is in use by others",
        "Members of a team and deployers who are limited with `--app` cannot take a host, an identity, a secret or a certificate that belongs to other apps or teams. An app without `hosts` takes all hosts of its port, so it needs a port that is not shared.",
    ),
    explanation(
        "E0622",
        "invalid change of a team",
        "The team does not exist, a grant is malformed, or the change does not fit what the team owns. `flotilla team describe TEAM` shows its grants, members, apps, secrets and certificates.",
    ),
    explanation(
        "E0623",
        "a quota of the team is exceeded",
        "The change would take the team beyond its quota of apps, hosts, secrets or filter memory. Delete what is unused, or have an admin raise the quota with `flotilla team grant`. Changes that do not increase the usage are always accepted.",
    ),
    explanation(
        "E0701",
        "there is no such request",
        "The HTTP API of a node has no such path, or the path does not take this verb: the header `Allow` of the answer says \
         which it takes. `/v1/openapi.json` of every node lists all of them.",
    ),
    explanation(
        "E0702",
        "the request does not fit",
        "A field has another name or another kind of value, or the body is no JSON or too long. The message names the place. \
         `/v1/openapi.json` of every node describes each request.",
    ),
    explanation(
        "E0703",
        "another website asks",
        "A page in a browser has sent the request, and it is not the dashboard of this node. Browsers say so in `Origin` and \
         `Sec-Fetch-Site`, and a node does nothing for other websites: they could use the rights of whoever looks at them.",
    ),
    explanation(
        "E0704",
        "a token is needed",
        "The HTTP API knows people and programs by the token of a user, which `flotilla cluster user add NAME --role viewer` \
         prints. It is sent as `Authorization: Bearer TOKEN`, and holds until it ends or its certificates have been taken. On the \
         machine of a node its own user and root need none, if they ask by an IP address or `localhost` and no proxy is in \
         between.",
    ),
    explanation(
        "E0705",
        "the port answers only on its machine",
        "An open cluster has no users, so the HTTP API cannot know who asks from another machine. `flotilla cluster secure` closes \
         the cluster, and then tokens let people in; with `public = true` in `[admin]` of node.toml everybody may look, and change \
         nothing.",
    ),
    explanation(
        "E0706",
        "too many streams are open",
        "A node serves 256 streams of events over HTTP at the same time. Close some, or ask another node.",
    ),
    explanation(
        "W0701",
        "few files may be open",
        "Each client that is served needs two open files: one for its connection, one for that to a target. A node takes as many as the system allows it, and turns further clients away. LimitNOFILE in its systemd unit, or `ulimit -n` of who starts it, raises that; the unit that comes with Flotilla has 1048576.",
    ),
    explanation(
        "W0702",
        "the disk is nearly full",
        "A disk that is read-only or fails gets this warning too. Below `[limits] free_space_min_bytes` a node refuses changes, because a log that cannot be written to stops it. Its traffic goes on. Free space where its data directory is, or give it a disk of its own.",
    ),
    explanation(
        "W0703",
        "few connections may wait",
        "The kernel keeps new connections until the node takes them, and at most net.core.somaxconn for each port. A burst of more clients than that is turned away, or waits a second for its next attempt. Write the setting to a file in /etc/sysctl.d to keep it.",
    ),
    explanation(
        "W0704",
        "the firewall follows too many connections",
        "Connection tracking (nf_conntrack) has a table of a fixed size. When it is full, the kernel drops new connections, and nothing in the log of the node says so. Raise net.netfilter.nf_conntrack_max, or exempt the ports of apps from tracking.",
    ),
    explanation(
        "W0705",
        "few local ports",
        "Each connection to a target takes a local port, for a minute after its end as well. With few of them a busy node runs out towards a single target. Widen net.ipv4.ip_local_port_range, and leave out the ports that apps listen on.",
    ),
    explanation(
        "W0706",
        "a certificate is about to expire",
        "Clients refuse a certificate after its end. Put a new one in the same place, or `flotilla secret put` it: nodes read it by themselves within seconds, and no connection is closed.",
    ),
    explanation(
        "W0711",
        "a port is not open",
        "The fleet asks the node to serve an app on a port, and the node does not listen there: another program has the port, or the app was refused. `flotilla app describe APP` says which. Right after a change this lasts a moment: `flotilla check --wait 30s`.",
    ),
    explanation(
        "W0712",
        "a target does not answer",
        "The health checks of a target fail, from the nodes that are named. From all of them: the server is down. From some: look at the network between them. `flotilla target list APP` has the reasons.",
    ),
    explanation(
        "W0713",
        "an app does not serve as it should",
        "Fewer nodes serve the app than have it, or its rollout has stopped or turned back. `flotilla app describe APP` and `flotilla rollout status APP` say why.",
    ),
    explanation(
        "W0714",
        "a target is drained for long",
        "Somebody took the server out by hand, and it gets nothing until that is taken back: `flotilla target undrain APP ADDR`. `flotilla events` says when, `flotilla audit` who.",
    ),
    explanation(
        "W0715",
        "an app does not verify its targets or some of its clients",
        "With `insecure_accept_any_certificate`, connections to the targets are encrypted, but anyone on the network path can pose as a target and read everything. Name the CA of the targets instead: `upstream.tls.ca`, a file on each node or a name in its directory. A self-signed certificate is its own CA, and can be named there as well. `client_ca` applies only to ports with TLS, so a plain port of the same app serves clients without a certificate. Set `redirect_https = true`, or remove that port.",
    ),
    explanation(
        "W0716",
        "an app has a placeholder that is not expanded",
        "An earlier version accepted the spec, and the app keeps serving: the placeholder is sent as literal text, and a missing group in `rewrite.replace` is empty. The next apply refuses it. Get the spec with `flotilla app get APP -o toml`, correct the field that the message names, and apply it.",
    ),
    explanation(
        "W0717",
        "the fleet fails to get or renew a certificate",
        "The message has the URL, the status and the CA's own text. The order is retried with growing pauses, and the app's other hosts are not affected. After a fix, `flotilla cert renew HOST` retries at once.",
    ),
    explanation(
        "W0720",
        "a node does not answer",
        "The node is down, or cannot be reached from the one that was asked. The others serve on. `flotilla node list` shows since when.",
    ),
    explanation(
        "W0721",
        "the cluster decides nothing",
        "Changes need a leader that a majority of the voters follows. Right after the death of one this lasts a few seconds. If it lasts, `flotilla cluster status` shows who is missing. Traffic goes on all the while.",
    ),
    explanation(
        "W0722",
        "clocks do not agree",
        "Nothing that the fleet decides depends on clocks. People read logs and events of several nodes in the wrong order, and a certificate may hold on one node and not on another. Run a time service such as chrony.",
    ),
    explanation(
        "W0723",
        "nodes run several versions",
        "That is how a fleet is upgraded, and it serves on. What only the newer version knows cannot be used before all nodes run it.",
    ),
    explanation(
        "W0724",
        "the cluster has an alarm",
        "Replicas disagree, or a node has set aside a store with changes that the cluster lacks. The message names the command to run. `flotilla cluster alarm clear` clears an alarm that has an id.",
    ),
    explanation(
        "W0730",
        "the node file cannot be used",
        "`flotilla node check -f FILE` shows everything that is wrong, with its place.",
    ),
    explanation(
        "W0731",
        "a member is not reached",
        "The node has to reach the members of its cluster on their port 7400, and they have to reach it. Look at firewalls, and at `[cluster] listen` of the member.",
    ),
    explanation(
        "W0740",
        "a limited deployer is in no team",
        "`--app` limits which apps a deployer may change, and protects the hosts, secrets and certificates that other apps use. It does not limit target addresses or the resources of the nodes. A team does: see `flotilla team add --help`.",
    ),
    explanation(
        "W0741",
        "an app or certificate of a team lacks a grant, or is in a conflict",
        "A grant was revoked with `--force`, or a host or port has since been given to others too. The app keeps serving, except that nodes no longer connect to targets outside the team's networks. Change the spec or the grants as the message says.",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_in_order_and_each_is_explained_once() {
        assert!(CODES.is_sorted_by(|a, b| a.code < b.code));
        for CodeExplanation { code, text, .. } in CODES {
            assert!(text.len() > 60 && text.ends_with(['.', ')']) || text.ends_with('?'), "{code}");
            assert_eq!(code.len(), 5, "{code}");
        }
    }
}
