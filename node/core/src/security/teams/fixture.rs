//! A cluster with teams, for the tests of authorization and of restores.
#![allow(clippy::unwrap_used, reason = "a test should panic on failure")]

use std::collections::BTreeSet;

use flotilla_raft_store::{
    ApplyApp, ApplyResult, Blob, Certificate, CertificateChange, Change, ClusterId, NodeId, Origin,
    TeamChange, Timestamp, Trust, TrustChange, codec,
};
use flotilla_spec::AppSpec;
use serde_json::{Value, json};

use super::*;
use crate::testing::{TestLog, member};

/// A test cluster with mTLS and the teams `shop` and `bank`. Each team has one resource of every kind, named after the
/// team. Resources named `nobody` are neither owned by nor granted to any team.
pub struct TestFleet(pub TestLog);

/// A test case for one way in which an app spec can refer to a resource that a team owns. It consists of a label, and a
/// function that takes the owning team's name and returns the spec fields with the reference.
pub type ResourceUse = (&'static str, fn(&str) -> Value);

pub fn net(owner: &str) -> usize {
    ["shop", "bank", "nobody"].iter().position(|name| *name == owner).unwrap() + 1
}

pub fn https(tls: &Value) -> Value {
    json!({ "listen": [{ "port": 443, "protocol": "http", "hosts": ["new.shop.test"], "tls": tls }] })
}

pub fn route(fields: Value) -> Value {
    json!({ "route": [merged(json!({ "name": "r" }), fields)] })
}

#[rustfmt::skip]
pub const USES: &[ResourceUse] = &[
    ("port", |of| json!({ "listen": [8000 + net(of)] })),
    ("UDP port", |of| json!({ "listen": [format!("udp:{}", 8000 + net(of))] })),
    ("host", |of| json!({ "listen": [{ "port": 80, "protocol": "http", "hosts": [format!("A.{of}.test.")] }] })),
    ("wildcard", |of| json!({ "listen": [{ "port": 80, "protocol": "http", "hosts": [format!("*.eu.{of}.test")] }] })),
    ("host of a route", |of| merged(route(json!({ "match": { "host": [format!("a.{of}.test")] }, "respond": { "status": 204 } })), json!({ "targets": [] }))),
    ("server certificate", |of| https(&json!({ "certificate": [of] }))),
    ("certificate in a secret", |of| https(&json!({ "certificate": [format!("secret:{of}")] }))),
    ("certificate files", |of| https(&json!({ "certificate": [{ "cert": "/etc/shop/a", "key": format!("/etc/{of}/a") }] }))),
    ("client CA", |of| https(&json!({ "client_ca": format!("{of}-ca") }))),
    ("CRL", |of| https(&json!({ "client_ca": "shop-ca", "client_crl": format!("secret:{of}") }))),
    ("client certificate", |of| json!({ "upstream": { "tls": { "certificate": of } } })),
    ("CA of targets", |of| json!({ "upstream": { "tls": { "ca": format!("/etc/{of}/ca") } } })),
    ("password secret", |of| json!({ "access": { "basic": { "file": format!("secret:{of}") } } })),
    ("password file", |of| json!({ "access": { "basic": { "file": format!("/etc/{of}/users") } } })),
    ("JWKS file", |of| json!({ "access": { "jwt": { "jwks": format!("/etc/{of}/keys") } } })),
    ("JWKS server", |of| json!({ "access": { "jwt": { "jwks": format!("http://10.{}.0.1/keys", net(of)) } } })),
    ("request header", |of| route(json!({ "request_headers": { "add": { "a": format!("secret:{of}") } } }))),
    ("header condition", |of| route(json!({ "match": { "headers": { "a": format!("secret:{of}") } } }))),
    ("response header", |of| json!({ "response_headers": { "set": { "a": format!("secret:{of}") } } })),
    ("header of a direct response", |of| route(json!({ "respond": { "status": 204, "headers": { "a": format!("secret:{of}") } } }))),
    ("root of files", |of| route(json!({ "files": { "root": format!("/etc/{of}/www") } }))),
    ("target", |of| json!({ "targets": [format!("10.{}.0.1:80", net(of))] })),
    ("mapped target", |of| json!({ "targets": [format!("[::ffff:10.{}.0.1]:80", net(of))] })),
    ("target of a pool", |of| json!({ "pool": { "p": { "targets": [format!("10.{}.0.1:80", net(of))] } } })),
    ("forward auth", |of| json!({ "access": { "forward": { "targets": [format!("10.{}.0.1:80", net(of))] } } })),
    ("ext_authz identity", |of| json!({ "access": { "ext_authz": { "targets": ["10.1.0.1:80"], "tls": { "certificate": of } } } })),
    ("Unix socket", |of| json!({ "targets": [format!("unix:/run/{of}/a")] })),
    ("containers", |of| json!({ "targets": [format!("docker:app=web,team={of}:80")] })),
    ("Kubernetes service", |of| json!({ "targets": [format!("k8s:{of}/web:http")] })),
    ("Consul service", |of| json!({ "targets": [format!("consul:{of}?tag=a")] })),
    ("command", |of| json!({ "probe": [{ "name": "p", "type": "command", "command": [of] }] })),
    ("log file", |of| json!({ "log": { "output": format!("file:{of}.log") } })),
    ("syslog socket", |of| json!({ "log": { "output": format!("syslog:unix:/run/{of}/log") } })),
    ("layer", |of| json!({ "layers": [of] })),
    ("signer", |of| json!({ "access": { "signer": of } })),
    ("source of targets", |of| json!({ "targets": [format!("custom:{of}:web")] })),
    ("nodes", |of| json!({ "placement": { "require": { "pool": of } } })),
];

pub fn merged(mut base: Value, fields: Value) -> Value {
    let Value::Object(fields) = fields else { panic!("{fields}") };
    base.as_object_mut().unwrap().extend(fields);
    base
}

/// Returns a test app spec that uses only resources which the team `shop` is permitted to use, with the given fields
/// replaced.
pub fn spec(name: &str, fields: Value) -> AppSpec {
    let base = json!({ "name": name, "listen": ["http:0"], "targets": ["10.1.0.1:80"], "placement": { "require": { "pool": "shop" } } });
    let json = merged(base, fields).to_string();
    AppSpec::from_json(json.as_bytes()).unwrap_or_else(|error| panic!("{json}: {error}"))
}

pub fn http_listener(port: u16, hosts: &[&str]) -> Value {
    json!({ "listen": [{ "port": port, "protocol": "http", "hosts": hosts }] })
}

pub fn team(name: &str) -> Scope {
    Scope { user: "ann".to_owned(), team: Some(name.to_owned()), apps: Vec::new() }
}

pub fn limited(pattern: &str) -> Scope {
    Scope { user: "ann".to_owned(), team: None, apps: vec![pattern.to_owned()] }
}

pub fn put_secret(name: &str) -> Change {
    Change::Trust(TrustChange::PutSecret { name: name.to_owned(), sealed: Blob(vec![1]) })
}

pub fn put_certificate(name: &str, host: &str, origin: Origin) -> Change {
    let params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
    let chain = params
        .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem();
    let certificate = Certificate { chain, key: Blob(vec![1]), origin, directory: None, since: Timestamp(0) };
    Change::Certificate(CertificateChange::put(name.to_owned(), certificate))
}

pub fn apply(spec: AppSpec) -> Change {
    Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }] }
}

impl TestFleet {
    pub fn without_teams() -> Self {
        let mut log = TestLog::default();
        let (id, name) = (ClusterId("c1".to_owned()), "fra".to_owned());
        log.apply(Change::FoundCluster { id, name, member: member("n1"), trust: Trust::default() }).unwrap();
        Self(log)
    }

    pub fn with_teams() -> Self {
        let mut fixture = Self::without_teams();
        for owner in ["shop", "bank"] {
            let (port, net) = (8000 + net(owner), net(owner));
            fixture.grant(
                owner,
                &format!(
                    "host=*.{owner}.test port=80 port=443 port={port} target-net=10.{net}.0.0/16 cert={owner}-ca"
                ),
            );
            fixture.grant(
                owner,
                &format!("file=/etc/{owner}/* unix=/run/{owner}/* docker=team={owner} command={owner} extension={owner}"),
            );
            fixture.grant(
                owner,
                &format!("log=file:{owner}.* log=syslog:unix:/run/{owner}/* node-label=pool={owner} k8s={owner}/* consul={owner}"),
            );
        }
        for owner in ["shop", "bank", "nobody"] {
            for change in
                [put_secret(owner), put_certificate(owner, &format!("*.{owner}.test"), Origin::Imported)]
            {
                fixture.write(Some(owner).filter(|owner| *owner != "nobody"), change).unwrap();
            }
        }
        fixture
    }

    pub fn update(&mut self, name: &str, grant: BTreeSet<Grant>, quotas: BTreeMap<Quota, u64>) {
        let change = TeamChange::Update { name: name.to_owned(), grant, revoke: BTreeSet::new(), quotas };
        self.write(None, Change::Team(change)).unwrap();
    }

    pub fn grant(&mut self, name: &str, grants: &str) {
        let parse = |text: &str| {
            text.split_once('=').map(|(kind, value)| Grant::parse(kind, value).unwrap()).unwrap()
        };
        self.update(name, grants.split(' ').map(parse).collect(), BTreeMap::new());
    }

    /// Test helper that encodes and decodes a cluster state change as the Raft log would, and applies it. Also checks
    /// that the teams in the resulting state survive being written to a snapshot and read back.
    pub fn write(&mut self, team: Option<&str>, change: Change) -> ApplyResult {
        let change = change.in_team(team, self.0.fleet.index);
        let batch = flotilla_raft_store::Batch(vec![flotilla_raft_store::Command {
            request: None,
            time: Timestamp(0),
            change,
        }]);
        let result =
            self.0.apply(codec::decode_batch(&codec::encode_batch(&batch)).unwrap().0.remove(0).change);
        assert_eq!(
            codec::decode_fleet(&codec::encode_fleet(&self.0.fleet)).unwrap().teams,
            self.0.fleet.teams
        );
        result
    }

    pub fn deploy(&mut self, team: Option<&str>, spec: AppSpec) {
        self.write(team, apply(spec)).unwrap();
    }
}
