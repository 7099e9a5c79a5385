//! Explanations of the error codes of nodes and of the CLI. The spec validation codes (E01xx) are explained in
//! `flotilla_spec`; a node reports any of them as `E0100`.
//!
//! A code never changes its meaning, because users search for it.

/// An error code with a short title and an explanation of what to do about it.
pub(crate) struct CodeExplanation {
    pub(crate) code: &'static str,
    pub(crate) title: &'static str,
    pub(crate) text: &'static str,
}

const fn explanation(code: &'static str, title: &'static str, text: &'static str) -> CodeExplanation {
    CodeExplanation { code, title, text }
}

/// The explanations of all Flotilla error codes except those for app spec validation, in ascending order of code.
pub(crate) const CODES: &[CodeExplanation] = &[
    explanation(
        "E0100",
        "the spec is invalid",
        "The leader validated the spec again and rejected it. `flotilla app validate -f FILE` shows every error with \
         its line and column. If it finds none, the CLI and the nodes run different versions: compare \
         `flotilla version` with `flotilla node list`.",
    ),
    explanation(
        "E0201",
        "the port is taken",
        "Another app holds the port on a node where this app is placed. An app holds a port from the moment a \
         generation is placed until the last generation that uses it has left the node, so a port that was just \
         released may still be draining. `flotilla app ports` shows the owner of each port. With `port = 0` the \
         cluster chooses a free one.",
    ),
    explanation(
        "E0202",
        "the port is reserved",
        "The port is listed in [ports] reserved in the node's node.toml, which contains 22 (ssh) by default. Choose \
         another port, or change the list and reload the node.",
    ),
    explanation(
        "E0203",
        "no free port is left",
        "The app requests `port = 0`, and every port of [ports] pool in node.toml is already assigned on that node. \
         Delete apps that are no longer used, or enlarge the pool.",
    ),
    explanation(
        "E0204",
        "no node is eligible for the app",
        "Placement found no node: no node has the regions or labels that `placement` requires, or every such node is \
         cordoned or draining. `flotilla node list -o wide` shows regions, zones, labels and states.",
    ),
    explanation(
        "E0205",
        "too many apps",
        "A region supports at most 10,000 apps. The limit exists because every node keeps all apps of the region in \
         memory.",
    ),
    explanation(
        "E0206",
        "a node lacks an extension that the app needs",
        "`layers`, `access.signer` and `balance = \"custom:NAME\"` refer to code that is compiled into the node's \
         binary. Every node that runs the app must use a binary that registers this code. Label the nodes that do, \
         and require that label with `placement.require`.",
    ),
    explanation(
        "E0207",
        "the filter module is missing",
        "The spec refers to a module by its digest, as `flotilla app get` prints it, but the fleet does not have that \
         module or has only a part of it. Refer to the file instead (`wasm = \"guard.wasm\"`) and apply the spec with \
         `flotilla app apply -f`, which uploads the module. A module that no app version uses is kept for an hour.",
    ),
    explanation(
        "E0208",
        "the module storage is full",
        "Every node keeps all filter modules in memory, so their total size is limited to 128 MiB. The modules of the \
         last ten versions of each app are retained. Delete apps that are no longer used; their modules are removed \
         an hour later.",
    ),
    explanation(
        "E0209",
        "the module is invalid",
        "The upload is not a WebAssembly module, is larger than 16 MiB, or does not match its declared digest because \
         it was corrupted in transit or the file changed during the upload. Nothing was stored; upload it again.",
    ),
    explanation(
        "E0301",
        "there is no such app",
        "No app with this name exists, or it has just been deleted. `flotilla app list` shows the existing apps.",
    ),
    explanation(
        "E0302",
        "version conflict",
        "The app is not at the version given with --if-version, because it was modified in the meantime. Nothing was \
         changed. Check `flotilla app history APP`, make your change to the newest version \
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
        "No member of the cluster has this name or id. `flotilla node list` shows the members.",
    ),
    explanation(
        "E0305",
        "concurrent modification",
        "The change was based on a state that was already outdated when the change was applied, so it was rejected. \
         This is harmless; try again.",
    ),
    explanation(
        "E0306",
        "the request is out of order",
        "The requests of each client have sequence numbers, so that a retried request is applied only once. This \
         request arrived after a later one from the same client and was ignored.",
    ),
    explanation(
        "E0307",
        "the action is not valid in the rollout's current state",
        "A rollout can be paused, resumed, promoted or aborted only while it is in progress. Undo a completed rollout \
         with `flotilla app rollback APP`. A rollout that is already rolling back finishes automatically. A rollout \
         with automatic promotion can be promoted only with --full, which shifts all ready nodes at once. \
         An abort needs --force while the nodes or a dependency of the old version are down, and the new one works.",
    ),
    explanation(
        "E0308",
        "the last node cannot be removed",
        "A cluster needs at least one node, so the last one cannot be removed. To delete the cluster, stop the \
         process and remove its data directory.",
    ),
    explanation(
        "E0309",
        "the action is not valid in the node's current state",
        "A node that is draining or being removed cannot be cordoned or uncordoned, and a cordoned node cannot be \
         undrained: use `flotilla node uncordon`. Undraining an active node succeeds and changes nothing. \
         `flotilla node list` shows the state of each node.",
    ),
    explanation(
        "E0310",
        "an upgrade is not complete",
        "While the nodes run two versions, applies are refused. The message lists the nodes to upgrade; remove one \
         that is permanently down with `flotilla node remove NODE --force`. Afterwards, a few changes wait for \
         `flotilla cluster finalize`, because the previous release could not read them. The CLI of 0.5 cannot send a spec whose \
         tables inherit fields.",
    ),
    explanation(
        "E0311",
        "there is no such target",
        "Specify a target as it is written in its app's spec, for example `host:port`. If a host name in the spec \
         resolves to several servers, select one of them by its address, such as `10.0.0.11:3000`. \
         `flotilla target list APP` shows the targets.",
    ),
    explanation(
        "E0312",
        "this is the last available target",
        "All other targets of the pool are drained, have weight 0, or are down, so clients would get errors. Restore \
         another target first (`flotilla target undrain APP ADDR`), or repeat a drain with --yes to proceed \
         anyway.",
    ),
    explanation(
        "E0313",
        "a new target fails its check",
        "`target set` has changed nothing, because a new target does not resolve or fails its health check on the named \
         node. Start the server, or check the network between them. If it only needs longer than 30 seconds to start, \
         raise --timeout.",
    ),
    explanation(
        "E0320",
        "there is no such balancer",
        "No load balancer with this name was added, or it has been removed. `flotilla balancer list` lists them.",
    ),
    explanation(
        "E0321",
        "the balancer already exists",
        "A load balancer with this name but different settings already exists, and was left unchanged. Give the new \
         one another name, or update the existing one with --replace.",
    ),
    explanation(
        "E0322",
        "invalid balancer settings",
        "The message names the invalid setting. A Unix socket requires --node, because it exists on only one machine. \
         A port that nodes open for a balancer must be free on all of them, and no app may use it afterwards. A check \
         port serves exactly one app. `flotilla balancer add KIND --help` explains each setting.",
    ),
    explanation(
        "E0324",
        "a load balancer would serve the clients wrongly",
        "Nothing was changed. A load balancer that proxies hides the clients' addresses from rules such as `access.allow`, \
         unless the port accepts its PROXY header: declare that in a `[[port]]` table, or accept the loss with \
         --hide-clients. It also cannot tell the apps of a port apart, so all its nodes must have the same ones: choose \
         one group of nodes with --label.",
    ),
    explanation(
        "E0330",
        "invalid ban, pause or maintenance",
        "The message names the invalid address, network, duration or text. Nothing was changed. `flotilla ban add \
         --help`, `flotilla app pause --help` and `flotilla app maintenance --help` explain the settings.",
    ),
    explanation(
        "E0331",
        "the ban would affect a node, a load balancer or a trusted proxy",
        "Such an address carries the traffic of many clients, so nothing was banned. If it appears as the client in \
         the access log, configure `trusted_proxies` so that the real client addresses are known. With --force the \
         network is banned, including any nodes in it; load balancers and trusted proxies stay exempt.",
    ),
    explanation(
        "E0332",
        "too many bans",
        "A fleet holds up to 200,000 bans. Deployers and members of teams can add up to 10,000 per team, or per app \
         without a team. Above 50,000 manual bans with --app, only operators can add more. \
         Remove bans with `flotilla ban remove`, or ban fewer and larger networks.",
    ),
    explanation(
        "E0333",
        "no such ban",
        "A ban is removed with the same network and the same --app with which it was added. It may also have \
         expired. `flotilla ban list ADDRESS` shows the bans that affect an address.",
    ),
    explanation(
        "E0334",
        "the app is not paused",
        "Requests and sessions can be aborted only while their app is paused. The pause may have ended after --max. \
         Pause the app again with `flotilla app pause`.",
    ),
    explanation(
        "E0335",
        "the paused app has not become idle",
        "After --wait, a node still had requests or sessions in flight, or had not responded. The app stays paused \
         until --max or `flotilla app resume`. Database connections and WebSockets rarely end by themselves: \
         --sessions keep leaves them open, and --sessions close aborts them.",
    ),
    explanation(
        "E0400",
        "failed to connect",
        "None of the addresses in --addr (or FLOTILLA_ADDR) could be reached, or responded in time. Traffic does not depend \
         on this: nodes keep serving their last applied state. Is the address the gRPC port (7400, not 7401)? Is the \
         node running (`systemctl status flotilla`)? Does it listen on an address that is reachable from here \
         ([cluster] listen)?",
    ),
    explanation(
        "E0401",
        "no leader",
        "Changes need a leader, and a leader needs a majority of the voters. After a leader fails, the election takes \
         a few seconds, and the command retries automatically. If the error persists, a majority of the voters is \
         down or partitioned: `flotilla cluster status` shows which. Traffic continues in the meantime.",
    ),
    explanation(
        "E0402",
        "the outcome of the change is unknown",
        "The response did not arrive in time. The change may have been applied, or may still be applied. Check first \
         (`flotilla app list`, `flotilla rollout list`); applying the same spec again is idempotent.",
    ),
    explanation(
        "E0403",
        "the disk is nearly full",
        "The leader rejects changes while its data disk has less than `[limits] free_space_min_bytes` free, and \
         transfers leadership to a node with free space if there is one. Reads and traffic continue, even if the disk \
         fills up completely (E0406). Free up space in its data directory.",
    ),
    explanation(
        "E0404",
        "too many pending changes",
        "The leader writes changes to the Raft log sequentially, and its queue is full. Nothing was changed: try \
         again in a moment. If the error persists, check the leader's disk.",
    ),
    explanation(
        "E0405",
        "the change is too large",
        "A change must fit into one Raft log entry of 3 MiB. Apply fewer apps at a time, or remove large inline texts \
         from their specs.",
    ),
    explanation(
        "E0406",
        "the node's store is not writable",
        "The disk that holds the node's store is full, read-only or failing. The node keeps serving its last applied \
         state, even after a restart, and recovers automatically once the disk works again. `flotilla cluster status` \
         names the disk. Other nodes handle requests in the meantime.",
    ),
    explanation(
        "E0500",
        "the address is in use",
        "Another process is listening on an address that a node of `flotilla dev` needs. Often it is another \
         `flotilla dev`, or a node that runs as a service. Stop it, or choose another app port with --port.",
    ),
    explanation(
        "E0501",
        "the node already belongs to a cluster",
        "A node belongs to one cluster for the lifetime of its data directory. To move it to another cluster, stop \
         it, move its data directory away, start it again and join.",
    ),
    explanation(
        "E0502",
        "the node belongs to no cluster",
        "The node is running, but has not created or joined a cluster yet. Run `flotilla cluster init` once, on one \
         node. On every other node, run `flotilla cluster join ADDRESS` with the address of a member.",
    ),
    explanation(
        "E0503",
        "the name is taken",
        "Member names must be unique. A node that lost its data directory comes back as a new member: give it a new \
         name (`name` in node.toml).",
    ),
    explanation(
        "E0504",
        "the message was for another node",
        "Every message between nodes names the cluster, the sender and the receiver. A node rejected a message that \
         was not addressed to it: an address was reassigned to another machine, or two clusters were mixed up. \
         Compare `flotilla cluster status` on both sides.",
    ),
    explanation(
        "E0505",
        "the message cannot be decoded",
        "The CLI and the node, or two nodes, run incompatible versions. Compare `flotilla version` with \
         `flotilla node list`.",
    ),
    explanation(
        "E0506",
        "no member admitted the node",
        "None of the addresses given to `cluster join` responded, or none of those members knows a leader. A join is \
         committed like any other change, so a majority of the voters must be up.",
    ),
    explanation(
        "E0507",
        "the node is starting or stopping",
        "The node is still starting, is catching up after it joined, or is draining its sessions before it stops. Try \
         again or use another node: --addr accepts several addresses.",
    ),
    explanation(
        "E0508",
        "the demo fleet did not start",
        "`flotilla dev` starts real nodes as child processes and manages them through the normal API. One of them did \
         not start in time; its log, named in the message, shows why.",
    ),
    explanation(
        "E0520",
        "the backup cannot be used",
        "The file is not an intact backup from `flotilla cluster backup`: it is truncated, corrupted, from a newer \
         version, or not a backup at all; the message says which. Nothing was changed. \
         `flotilla cluster verify FILE` checks a file without a cluster, so run it after each copy.",
    ),
    explanation(
        "E0521",
        "there is nothing to recover",
        "`cluster recover` abandons all nodes but one, along with any changes that only they have. It is refused \
         while a majority of the voters is available, and on a node whose log is behind that of another survivor. If \
         possible, bring the machines back with their disks instead: then no command is needed.",
    ),
    explanation(
        "E0522",
        "the recovery failed",
        "The node failed to write the new store, for example because its disk is full. Its cluster and its traffic \
         are unchanged.",
    ),
    explanation(
        "E0523",
        "the leadership transfer failed",
        "Only a voter that is reachable, has the complete log and has free disk space can become the leader, and it \
         must do so within two seconds. Before that, changes in progress have five seconds to commit. New changes \
         wait, and continue afterwards, if necessary after an election. `flotilla cluster promote` makes a node a \
         voter.",
    ),
    explanation(
        "E0524",
        "replicas have diverged",
        "`cluster recover` has split the cluster and the other side accepts changes, or this node has an outdated \
         data directory or a different history than its leader. Traffic continues, and no data is deleted. \
         `flotilla cluster status` shows the alarm, with the command that resolves it.",
    ),
    explanation(
        "E0525",
        "there is no cluster to rejoin",
        "A node archives its Raft data only if a cluster can admit it immediately, so another node must lead a quorum \
         without it. If the node is the leader, run `flotilla cluster transfer-leader` first. If there is no quorum \
         anywhere, start the voters that are down, or run `flotilla cluster recover`.",
    ),
    explanation(
        "E0526",
        "the old store cannot be read",
        "`flotilla node diff` reads a directory `lost-N` in a node's data directory. That directory does not exist, \
         or the store in it is corrupted. `flotilla cluster alarm list` names the node and the store of each alarm.",
    ),
    explanation(
        "E0527",
        "there is no such alarm",
        "No alarm has this id; it may have been cleared already. `flotilla cluster alarm list` shows the alarms and \
         their ids. An alarm without an id cannot be cleared: it ends when its cause is resolved.",
    ),
    explanation(
        "E0530",
        "the recovery key is missing, wrong or cannot be used",
        "A backup restores secrets, certificates and users into a new cluster only with the recovery key that was set when \
         it was made; `flotilla cluster verify FILE` names that key. The command that created it wrote it to \
         ~/.config/flotilla/recovery-keys. Nothing was changed. If the key is lost, `flotilla \
         cluster restore --without-keys` restores everything else. Recovery keys need a secured (mTLS) cluster.",
    ),
    explanation(
        "E0531",
        "a bundle is not stored",
        "The files of `files.upload` must be on the disks of a majority before an app can use them. Nothing was changed. Free \
         space on the nodes that are named, and apply the spec with its directory again: the upload continues where it ended.",
    ),
    explanation(
        "E0601",
        "a client certificate is required",
        "The cluster is secured (mTLS), and the request had no client certificate. A cluster admin grants access with \
         `flotilla cluster user add`, and `flotilla context add` saves the certificate in ~/.config/flotilla, as \
         `cluster init` does. On a node's own machine, root and the node's user need no certificate, if they run \
         `flotilla` 0.6 or later with the node's own address, and not that of a proxy or tunnel.",
    ),
    explanation(
        "E0602",
        "the certificate is not recognized",
        "The cluster identifies users and nodes by their public keys, and does not recognize this key: it belongs to \
         another cluster, was revoked, or has ended with its token. `flotilla context list` shows your certificates. A cluster admin can issue \
         you a new one.",
    ),
    explanation(
        "E0603",
        "the certificate has expired",
        "User certificates are valid for one year. If yours is much newer, check the clocks of the node and of this \
         machine. A cluster admin can issue you a new one; on a node's own machine, root needs no certificate.",
    ),
    explanation(
        "E0604",
        "permission denied for this role",
        "A viewer can read everything, a deployer can change apps, an operator can also change nodes and balancers, \
         and an admin can also manage users and roles. A cluster admin can change your role.",
    ),
    explanation(
        "E0605",
        "the node was removed",
        "A node that was removed from a secured (mTLS) cluster cannot rejoin with its old key. Give it an empty data \
         directory and add it as a new node: run `flotilla --addr NODE cluster join MEMBER` on a machine that has a \
         user certificate.",
    ),
    explanation(
        "E0606",
        "the node is too old",
        "A node works only beside nodes of the previous release, and takes over only from a process of that release. \
         Upgrade an older fleet through each release in turn, or stop all nodes and start them on the new version.",
    ),
    explanation(
        "E0607",
        "the node is not invited, or a change to users, tokens or the CA was rejected",
        "The message has the reason. A secured (mTLS) cluster admits the nodes that an admin adds with \
         `flotilla --addr NODE cluster join MEMBER`, and those that have a token from `flotilla cluster token create` \
         in `[join] token_file`. The nodes in the first node's [join] addresses need neither for ten minutes after \
         `cluster init`; `--join-window` changes that period.",
    ),
    explanation(
        "E0608",
        "the cluster is insecure",
        "An insecure cluster does not authenticate clients: anyone who can reach port 7400 of its nodes can change \
         everything. It therefore has no users, and tokens would have no effect.",
    ),
    explanation(
        "E0609",
        "invalid user settings",
        "A user name may contain letters, digits, `-`, `_`, `.` and `@`. The roles are viewer, deployer, operator and \
         admin, and only a deployer can be limited to specific apps.",
    ),
    explanation(
        "E0610",
        "the token is not valid",
        "A token is valid for a limited number of uses, until it expires; `flotilla cluster token list` shows the \
         valid ones. An admin creates new tokens with `flotilla cluster token create` for nodes and \
         `flotilla cluster user add` for users. Invalid tokens are rate limited per address; a valid one is always \
         accepted.",
    ),
    explanation(
        "E0611",
        "mTLS cannot be enabled or cancelled now",
        "`flotilla cluster secure` first issues a certificate to every node, so all nodes must be reachable. \
         `--undo` cancels the process until its last step; a secured (mTLS) cluster cannot be \
         made insecure again.",
    ),
    explanation(
        "E0612",
        "there is no such secret, or it cannot be changed",
        "Specs refer to the fleet's secrets as `secret:NAME`; `flotilla secret list` shows them, and \
         `flotilla secret put` creates them. A secret that an app uses cannot be removed, because the app's nodes \
         could not restart without it. For the same reason, new content is rejected if such an app cannot load it. \
         Insecure clusters cannot store secrets.",
    ),
    explanation(
        "E0613",
        "there is no such certificate, or it cannot be stored",
        "The fleet's certificates are stored on every node; `flotilla cert list` shows them, and \
         `flotilla cert import` uploads one. A certificate needs its private key, in PEM and without a passphrase. \
         The keys are stored encrypted, so insecure clusters cannot store certificates: enable mTLS without downtime \
         with `flotilla cluster secure`, or use certificate files on each node.",
    ),
    explanation(
        "E0614",
        "access changed while a stream was open",
        "A node closes open streams, such as those of `flotilla tap` or `events -f`, when their user is removed or \
         gets different permissions, when their token or certificate expires, and when the cluster becomes secured \
         (mTLS). Run the command again.",
    ),
    explanation(
        "E0620",
        "the team lacks a grant",
        "A team's app may use only the hosts, ports, target networks, secrets, certificates and node resources that \
         were granted to the team, regardless of who applies it. The message names each missing grant and the \
         `flotilla team grant` command that adds it.",
    ),
    explanation(
        "E0621",
        "the resource is in use by others",
        "Members of a team and deployers who are limited with `--app` cannot take a host, an identity, a secret or a certificate that belongs to other apps or teams. An app without `hosts` takes all hosts of its port, so it needs a port that is not shared.",
    ),
    explanation(
        "E0622",
        "invalid team change",
        "The team does not exist, a grant is malformed, or the change conflicts with what the team owns. \
         `flotilla team describe TEAM` shows its grants, members, apps, secrets and certificates.",
    ),
    explanation(
        "E0623",
        "team quota exceeded",
        "The change would take the team beyond its quota of apps, hosts, secrets, filter memory or bundles. Delete what is unused, or have an admin raise the quota with `flotilla team grant`. Changes that do not increase the usage are always accepted.",
    ),
    explanation(
        "E0630",
        "there is no such domain, or its name is invalid",
        "A customer's domain is one DNS name such as `shop.example`, without a wildcard, a scheme or a port. A request \
         has up to 1,000. Members of a team see only the domains of its apps.",
    ),
    explanation(
        "E0631",
        "the domain conflicts with an app",
        "Only an app with `domains` in its spec takes domains, and a name belongs to one app, as a domain or in its \
         `hosts`. `flotilla domain add --move` gives a domain to another app. An app with domains cannot be deleted, \
         because ordering their certificates again can take weeks.",
    ),
    explanation(
        "E0701",
        "unknown path or method",
        "The node's HTTP API has no such path, or the path does not support this method: the `Allow` response header \
         lists the methods that it supports. `/v1/openapi.json` on every node lists all paths and methods.",
    ),
    explanation(
        "E0702",
        "invalid request",
        "A field is unknown or has the wrong type, or the body is not JSON or is too large. The message gives the \
         location. `/v1/openapi.json` on every node describes each request.",
    ),
    explanation(
        "E0703",
        "cross-origin request refused",
        "The request was sent by a web page other than this node's dashboard, according to its `Origin` or \
         `Sec-Fetch-Site` header. Nodes reject cross-origin requests, because another website could otherwise act \
         with the permissions of its visitors (CSRF). A single sign-on session is accepted only from the page at \
         `external_url` in `[admin.oidc]`.",
    ),
    explanation(
        "E0704",
        "a token is required",
        "The HTTP API authenticates users and programs with a user token, which \
         `flotilla cluster user add NAME --role viewer` prints. Send it as `Authorization: Bearer TOKEN`. It is valid \
         until it expires or has issued all of its certificates. `flotilla dashboard --token` prints one with \
         your own permissions, for ten minutes.",
    ),
    explanation(
        "E0705",
        "a token is required in an insecure cluster",
        "An insecure cluster has no users, so its HTTP API accepts only the tokens of `flotilla dashboard`. Once the \
         cluster is secured (mTLS) with `flotilla cluster secure`, users' tokens grant access. With `public = true` in \
         `[admin]` of node.toml, everyone gets read-only access.",
    ),
    explanation(
        "E0706",
        "too many streams are open",
        "A node serves at most 256 concurrent event streams over HTTP, and 64 to one team. Close some, or use another node.",
    ),
    explanation(
        "E0707",
        "the user has no role",
        "The user has signed in with OpenID Connect, but `roles` in `[admin.oidc]` of node.toml names none of the \
         user's groups, or the first entry that does names a team that does not exist. If the provider sends no groups \
         at all, check `scopes` and `groups_claim`. Sign in again to get the current groups.",
    ),
    explanation(
        "E0708",
        "single sign-on is unavailable",
        "The dashboard's single sign-on needs a secured (mTLS) cluster, a node that has finished starting, and the \
         `client_secret` of `[admin.oidc]`: a readable file, or a secret that no team owns. Tokens still work.",
    ),
    explanation(
        "W0701",
        "the open file limit is low",
        "Each proxied client needs two file descriptors: one for its connection and one for the connection to a \
         target. A node uses as many as the system allows, and rejects further clients. Raise the limit with \
         LimitNOFILE in its systemd unit, or with `ulimit -n` in the shell that starts it; the unit that comes with \
         Flotilla sets 1048576.",
    ),
    explanation(
        "W0702",
        "the disk is nearly full or not writable",
        "Below `[limits] free_space_min_bytes` a node proposes no changes (E0403) and gives up leadership. If the disk \
         is full, read-only or failing, the node also stops applying changes until the disk works again (E0406). Its \
         traffic continues in both cases. Free up space on the disk that holds its data directory, or give it a \
         dedicated disk.",
    ),
    explanation(
        "W0703",
        "the listen backlog is small",
        "The kernel queues new connections until the node accepts them, up to net.core.somaxconn per port. In a \
         larger burst, further clients are rejected or wait a second for their next attempt. Write the setting to a \
         file in /etc/sysctl.d to make it persistent.",
    ),
    explanation(
        "W0704",
        "conntrack table is nearly full",
        "The connection tracking table (nf_conntrack) has a fixed size. When it is full, the kernel drops new \
         connections, and nothing appears in the node's log. Raise net.netfilter.nf_conntrack_max, or exempt the \
         ports of apps from tracking.",
    ),
    explanation(
        "W0705",
        "the ephemeral port range is small",
        "Each connection to a target uses a local port, which stays in TIME_WAIT for a minute after the connection \
         closes. With a small range, a busy node runs out of ports for a single target. Widen \
         net.ipv4.ip_local_port_range, and exclude the ports that apps listen on.",
    ),
    explanation(
        "W0706",
        "a certificate is about to expire",
        "Clients reject a certificate once it has expired. Replace the file with a new certificate, or upload one \
         with `flotilla secret put`: nodes reload it automatically within seconds, and no connection is closed.",
    ),
    explanation(
        "W0711",
        "a port is not open",
        "The node is assigned to serve an app on a port, but is not listening there: another program holds the port, \
         or the node rejected the app. `flotilla app describe APP` shows which. This is normal for a moment after a \
         change: use `flotilla check --wait 30s`.",
    ),
    explanation(
        "W0712",
        "a target is unreachable",
        "A target fails its health checks from the listed nodes. If it fails from all nodes, the server is down. If \
         it fails from only some, check the network between them and the target. `flotilla target list APP` shows \
         the reasons.",
    ),
    explanation(
        "W0713",
        "an app is not healthy",
        "Not all nodes that the app is placed on are serving it, they use different targets of a failover pool, or its \
         rollout has stopped or was rolled back. `flotilla app describe APP` and `flotilla rollout status APP` show why.",
    ),
    explanation(
        "W0714",
        "a target has been drained for a long time",
        "The target was drained manually, and receives no traffic until you run `flotilla target undrain APP ADDR`. \
         `flotilla events` shows when it was drained, and `flotilla audit` shows by whom.",
    ),
    explanation(
        "W0715",
        "a spec has a risky setting",
        "The message names the setting and its effect. With `insecure_accept_any_certificate`, for example, anyone on the network path can pose as a target. Name the CA of the targets instead: `upstream.tls.ca`, a file on each node or a name in its directory. A self-signed certificate can be named there as well, if it has `CA:FALSE`; `openssl req -x509` sets `CA:TRUE` by default.",
    ),
    explanation(
        "W0716",
        "a stored spec is no longer valid",
        "An earlier version accepted the spec, and the app keeps serving, but the next apply refuses it. Get the spec with `flotilla app get APP`, correct the field that the message names, and apply it.",
    ),
    explanation(
        "W0717",
        "the fleet fails to get or renew a certificate",
        "The message contains the URL, the status and the CA's own error text. The order is retried with backoff, and \
         the app's other hosts are not affected. After a fix, `flotilla cert renew HOST` retries immediately.",
    ),
    explanation(
        "W0718",
        "a load balancer is not in sync",
        "The leader fails to update the load balancer, or its state differs from the desired one. It keeps its current \
         servers, and drains wait for it. `flotilla balancer describe NAME` shows the error and each server.",
    ),
    explanation(
        "W0720",
        "a node is unreachable",
        "The node is down, or cannot be reached from the node that handled the request. The other nodes keep serving. \
         `flotilla node list` shows for how long it has been unreachable.",
    ),
    explanation(
        "W0721",
        "the cluster cannot commit changes",
        "Changes need a leader that a majority of the voters follows. After a leader fails, the election takes a few \
         seconds. If the problem persists, `flotilla cluster status` shows which voters are missing. Traffic \
         continues in the meantime.",
    ),
    explanation(
        "W0722",
        "clock skew between nodes",
        "The fleet's decisions do not depend on clocks. However, logs and events from several nodes appear out of \
         order, and a certificate may be valid on one node but not on another. Run an NTP service such as chrony.",
    ),
    explanation(
        "W0723",
        "nodes run several versions",
        "This is normal during a rolling upgrade, and the fleet keeps serving. Features of the newer version cannot \
         be used until all nodes run it.",
    ),
    explanation(
        "W0724",
        "the cluster has an alarm",
        "Replicas have diverged, or a node has set aside a store with changes that the cluster lacks. The message \
         names the command to run. `flotilla cluster alarm clear` clears an alarm that has an id.",
    ),
    explanation(
        "W0725",
        "a node is overloaded",
        "The node is low on memory and rejects new connections until enough is free again. Give it more memory, or \
         add nodes. `flotilla top nodes` shows how the traffic is spread.",
    ),
    explanation(
        "W0726",
        "a node has had a panic",
        "A thread or task of the node has failed because of a bug, and its log has the details. Run `flotilla debug dump` \
         for a bug report. The warning lasts until the node is reloaded or restarted.",
    ),
    explanation(
        "W0727",
        "a load balancer checks too slowly",
        "A node that stops closes its ports after `[traffic] balancer_delay`. A load balancer that needs longer to notice \
         still sends it clients then. Raise the setting, or check more often. Monitoring should use `/livez`.",
    ),
    explanation(
        "W0728",
        "a health check has an unknown parameter",
        "`/readyz` ignores the parameter, so the check is about the whole node instead of the port or app that was \
         meant. The warning ends two minutes after the last such check.",
    ),
    explanation(
        "W0729",
        "something on a node needs attention",
        "A file has failed to reload, a log cannot be written, or a setting is on disk but not in effect. The message has \
         the cause. The warning ends when the node finds it repaired.",
    ),
    explanation(
        "W0730",
        "the node's configuration file is invalid",
        "`flotilla check --pre -f FILE` shows every error in the file, with its location.",
    ),
    explanation(
        "W0731",
        "a member is unreachable",
        "The node must be able to reach the members of its cluster on port 7400, and they must be able to reach it. \
         Check the firewalls and the member's `[cluster] listen` setting.",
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
