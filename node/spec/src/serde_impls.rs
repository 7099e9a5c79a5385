//! Serde implementations for the spec types: tables that omit fields with default values, and short forms such as
//! `9000`, `"http:8080"`, `"/healthz"` and `"all"`.
//!
//! Deserialization is strict: unknown keys are rejected. It never uses `untagged`, which would lose the location and
//! the cause of an error inside a table.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
    ser::SerializeMap as _,
};

use crate::{
    decode::STRING_NEWTYPE,
    spec::*,
    units::{DurationText, SizeText, StatusesText},
    wasm,
};

/// Implements serialization of the struct `$type` as a map. In the macro's field list, the fields before the `;` are
/// always written, and those after it only if they differ from the default. Omitting a field from the list is a compile
/// error.
macro_rules! table {
    ($type:ident { $($always:ident),* ; $($field:ident $([$key:literal])? $(: $wrap:ident)?),* $(,)? } $this:ident => $default:expr) => {
        impl $type {
            fn serialize_table<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let $this = self;
                let default: Self = $default;
                let Self { $($always,)* $($field,)* } = self;
                let mut map = serializer.serialize_map(None)?;
                $(map.serialize_entry(stringify!($always), $always)?;)*
                $(if *$field != default.$field {
                    map.serialize_entry(table!(@key $field $($key)?), table!(@value $field $($wrap)?))?;
                })*
                map.end()
            }
        }
    };
    (@key $field:ident) => { stringify!($field) };
    (@key $field:ident $key:literal) => { $key };
    (@value $field:ident) => { $field };
    (@value $field:ident StatusesText) => { &StatusesText($field) };
    (@value $field:ident OneOrMany) => { &OneOrMany($field) };
    (@value $field:ident MaxParallel) => { &MaxParallel::from(*$field) };
    (@value $field:ident $wrap:ident) => { &$wrap(*$field) };
}

macro_rules! always_a_table {
    ($($type:ident),*) => { $(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                self.serialize_table(serializer)
            }
        }
    )* };
}

mod jwt;
mod limits;
mod listen;
mod log;
mod overrides;
mod rollout;
mod route;

pub(crate) use self::{jwt::JwtTable, limits::LimitsTable, overrides::one_or_more, route::MatchTable};

/// Deserializes a type whose string values may be written as bare numbers in an app spec, as in `certificate: 2027`.
/// Only this crate's own deserializer converts such numbers to strings.
fn deserialize_numbers_as_strings<'de, D: Deserializer<'de>, V: Visitor<'de>>(
    deserializer: D,
    visitor: V,
) -> Result<V::Value, D::Error> {
    struct Inner<V>(V);
    impl<'de, V: Visitor<'de>> Visitor<'de> for Inner<V> {
        type Value = V::Value;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.0.expecting(f)
        }
        fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
            inner.deserialize_any(self.0)
        }
    }
    deserializer.deserialize_newtype_struct(STRING_NEWTYPE, Inner(visitor))
}

always_a_table!(
    Access,
    ApiKey,
    Oidc,
    Cache,
    Cors,
    Compression,
    ErrorPage,
    Filter,
    Log,
    Metrics,
    Trace,
    Basic,
    ForwardAuth,
    ExtAuthz,
    AppSpec,
    Outlier,
    Breaker,
    Retry,
    Hedge,
    Backoff,
    Pool,
    Probe,
    Resolve,
    Timeouts,
    Tls,
    Rate,
    UpstreamOptions,
    UpstreamTls,
    TcpKeepalive,
    SocketOptions,
    Placement,
    Autoscale,
    Rollout,
    AbortOn
);

table!(AppSpec {
    name;
    description, labels, listen, hosts, tls, redirect_https, request_headers, response_headers, targets, pool, resolve, balance, check, probe,
    outlier, breaker, retry, timeouts, limits, upstream, route, raw_paths, cancel_on_half_close,
    access, cors, cache, compression, error_page, filter, log, trace, metrics, layers, placement, rollout,
} this => Self {
    name: this.name.clone(),
    description: String::new(),
    labels: Default::default(),
    listen: Vec::new(),
    hosts: Vec::new(),
    tls: None,
    redirect_https: Default::default(),
    request_headers: Default::default(),
    response_headers: Default::default(),
    targets: Vec::new(),
    pool: Default::default(),
    resolve: Default::default(),
    balance: Default::default(),
    check: Default::default(),
    probe: Vec::new(),
    outlier: Default::default(),
    breaker: None,
    retry: Default::default(),
    timeouts: Default::default(),
    limits: Default::default(),
    upstream: Default::default(),
    route: Vec::new(),
    access: Default::default(),
    cors: None,
    cache: None,
    compression: None,
    error_page: Vec::new(),
    filter: Vec::new(),
    log: None,
    trace: None,
    metrics: Default::default(),
    raw_paths: false,
    cancel_on_half_close: false,
    layers: Vec::new(),
    placement: Default::default(),
    rollout: Default::default(),
});
table!(Listen {
    port; address, protocol, tls, proxy_protocol, trusted_proxies, hosts, max_connections, answers, socket, redirect_https, pool
} _this => Self::default());
table!(SocketOptions {
    ; backlog, nodelay, keepalive, user_timeout: DurationText, receive_buffer: SizeText, send_buffer: SizeText
} _this => Self::default());
table!(Tls { ; certificate: OneOrMany, min_version, alpn, client_ca, client_auth, client_crl, http3, acme, internal } _this => Self::default());
table!(Compression { ; level, codings, min_size: SizeText, types } _this => Self::default());
table!(ErrorPage {
    ; status: StatusesText, media_type ["type"], body, file, targets
} _this => Self::default());
table!(Filter {
    name, wasm; config, root_id, vm_config, fail, timeout: DurationText, max_memory: SizeText, enabled
} _this => Self::default());
table!(Log { ; format, output, fields, headers, sample, query } _this => Self::default());
table!(Trace { ; sample } _this => Self::default());
table!(Metrics { ; detail } _this => Self::default());
table!(Access { ; allow, deny, basic, jwt, forward, ext_authz, signer, api_key, oidc, inherit } _this => Self::default());
table!(Oidc {
    ; issuer, client_id, client_secret, ca, scopes, params, path, session_lifetime: DurationText, logout_redirect, userinfo,
    require, headers
} _this => Self::default());
table!(ApiKey { keys; header } _this => Self::default());
table!(Cache {
    ; max_object_size: SizeText, default_ttl: DurationText, heuristic_max: DurationText, stale_if_unreachable: DurationText,
    lock_timeout: DurationText
} _this => Self::default());
table!(Cors { origins; methods, headers, expose, credentials, max_age: DurationText } _this => Self::default());
table!(Basic { ; realm, users, file, timeout: DurationText } _this => Self::default());
table!(ForwardAuth { targets; path, copy, timeout: DurationText, tls, host, request_headers } _this => Self::default());
table!(ExtAuthz { targets; timeout: DurationText, tls } _this => Self::default());
table!(Target { address; weight, zone, backup } _this => Self::new("", Self::default_weight()));
table!(Balance {
    ; policy, hash_on, slow_start: DurationText, zone_aware, panic_threshold, sticky_cookie, per_datagram
} _this => Self::default());
table!(StickyCookie { name; max_age: DurationText, same_site } _this => Self::new(""));
table!(Pool { ; targets, resolve, balance, check, outlier, breaker, upstream, limits } _this => Self::default());
table!(Resolve {
    ; mode, family, min_ttl: DurationText, max_ttl: DurationText, stale: DurationText
} _this => Self::default());
table!(Check {
    ; kind ["type"], path, host, port, interval: DurationText, timeout: DurationText, rise, fall,
    expect: StatusesText, service, close_sessions, send, body, headers
} _this => Self::default());
table!(Probe {
    name;
    kind, ask ["type"], port, path, host, expect: StatusesText, send, body, service, command,
    interval: DurationText, timeout: DurationText, rise, fall
} _this => Self::default());
table!(Outlier { ; consecutive_failures, ejection: DurationText, max_ejected } _this => Self::default());
table!(Breaker {
    ; error_percent, window: DurationText, min_requests, open_for: DurationText
} _this => Self::default());
table!(Retry {
    ; attempts, on, per_try_timeout: DurationText, backoff, budget, methods, hedge
} _this => Self::default());
table!(Hedge { ; after: DurationText, max } _this => Self::default());
table!(Backoff { ; base: DurationText, max: DurationText } _this => Self::default());
table!(Timeouts {
    ; connect: DurationText, tls_handshake: DurationText, request_header: DurationText, request_body: DurationText, response_header: DurationText,
    request: DurationText, idle: DurationText, stream_idle: DurationText, tcp_idle: DurationText, udp_idle: DurationText, tunnel: DurationText
} _this => Self::default());
table!(Rate { per_second; per: DurationText, key, burst, max_keys, scope, headers, dry_run, ban_for: DurationText } _this => Self::default());
table!(UpstreamOptions { ; max_idle, warm, idle_timeout: DurationText, tcp_keepalive, send_proxy, protocol, tls, host } _this => Self::default());
table!(UpstreamTls {
    ; enabled, server_name, ca, certificate, internal, insecure_accept_any_certificate
} _this => Self::default());
table!(TcpKeepalive { ; idle: DurationText, interval: DurationText, count } _this => Self::default());
table!(Placement { ; replicas, regions, spread, require, autoscale } _this => Self::default());
table!(Autoscale {
    max; min, target_connections, target_requests_per_second, target_cpu_percent, cooldown: DurationText
} this => Self {
    min: Self::default_min(),
    max: this.max,
    target_connections: None,
    target_requests_per_second: None,
    target_cpu_percent: None,
    cooldown: Self::default_cooldown(),
});
table!(Rollout {
    ; strategy, max_parallel: MaxParallel, canary, steps, min_healthy: DurationText, min_healthy_targets,
    healthy_deadline: DurationText, progress_deadline: DurationText, drain: DurationText, auto_promote,
    auto_rollback, abort_on
} _this => Self::default());
table!(AbortOn { ; error_percent, p99: DurationText, min_requests } _this => Self::default());

impl Serialize for Listen {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let short = Self { port: self.port, protocol: self.protocol, ..Self::default() };
        let secure = Self { tls: Some(Tls::default()), ..short.clone() };
        match self.protocol {
            Protocol::Http if *self == secure => serializer.collect_str(&format_args!("https:{}", self.port)),
            _ if *self != short => self.serialize_table(serializer),
            Protocol::Tcp => serializer.serialize_u16(self.port),
            Protocol::Http => serializer.collect_str(&format_args!("http:{}", self.port)),
            Protocol::Udp => serializer.collect_str(&format_args!("udp:{}", self.port)),
        }
    }
}

impl<'de> Deserialize<'de> for Listen {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ListenVisitor;
        impl<'de> Visitor<'de> for ListenVisitor {
            type Value = Listen;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a port (0 to 65535), \"protocol:port\" or a table")
            }
            fn visit_u64<E: de::Error>(self, port: u64) -> Result<Listen, E> {
                match u16::try_from(port) {
                    Ok(port) => Ok(Listen { port, ..Listen::default() }),
                    Err(_) => Err(E::custom(format!("{port} is not a port (0 to 65535)"))),
                }
            }
            fn visit_i64<E: de::Error>(self, port: i64) -> Result<Listen, E> {
                match u64::try_from(port) {
                    Ok(port) => self.visit_u64(port),
                    Err(_) => Err(E::custom(format!("{port} is not a port (0 to 65535)"))),
                }
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Listen, E> {
                listen::parse(text)
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Listen, A::Error> {
                Listen::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(ListenVisitor)
    }
}

/// A wrapper that serializes a list of one item as that item alone, and any other list as a list.
pub(crate) struct OneOrMany<'a, T>(&'a [T]);

impl<T: Serialize> Serialize for OneOrMany<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            [one] => one.serialize(serializer),
            many => many.serialize(serializer),
        }
    }
}

pub(crate) fn one_or_many<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Certificate>, D::Error> {
    struct CertificatesVisitor;
    impl<'de> Visitor<'de> for CertificatesVisitor {
        type Value = Vec<Certificate>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a certificate name, a table with `cert` and `key`, or a list of these")
        }
        fn visit_str<E: de::Error>(self, name: &str) -> Result<Vec<Certificate>, E> {
            Ok(vec![Certificate::Named(name.to_owned())])
        }
        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Vec<Certificate>, A::Error> {
            let files = CertificateFiles::deserialize(MapAccessDeserializer::new(map))?;
            Ok(vec![Certificate::Files(files)])
        }
        fn visit_seq<A: de::SeqAccess<'de>>(self, seq: A) -> Result<Vec<Certificate>, A::Error> {
            Vec::deserialize(de::value::SeqAccessDeserializer::new(seq))
        }
    }
    deserialize_numbers_as_strings(deserializer, CertificatesVisitor)
}

impl Serialize for Certificate {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Named(name) => serializer.serialize_str(name),
            Self::Files(files) => files.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Certificate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CertificateVisitor;
        impl<'de> Visitor<'de> for CertificateVisitor {
            type Value = Certificate;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a certificate name or a table with `cert` and `key`")
            }
            fn visit_str<E: de::Error>(self, name: &str) -> Result<Certificate, E> {
                Ok(Certificate::Named(name.to_owned()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Certificate, A::Error> {
                CertificateFiles::deserialize(MapAccessDeserializer::new(map)).map(Certificate::Files)
            }
        }
        deserialize_numbers_as_strings(deserializer, CertificateVisitor)
    }
}

impl Serialize for Wasm {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::File(name) => serializer.serialize_str(name),
            Self::Module(digest) => serializer.collect_str(digest),
        }
    }
}

impl<'de> Deserialize<'de> for Wasm {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct WasmVisitor;
        impl Visitor<'_> for WasmVisitor {
            type Value = Wasm;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a file name, or `sha256:` followed by a digest")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Wasm, E> {
                match text.starts_with(wasm::DIGEST_PREFIX) {
                    true => text.parse().map(Wasm::Module).map_err(E::custom),
                    false => Ok(Wasm::File(text.to_owned())),
                }
            }
        }
        deserializer.deserialize_str(WasmVisitor)
    }
}

impl Serialize for Target {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self == Self::new(self.address.as_str(), Self::default_weight()) {
            true => serializer.serialize_str(&self.address),
            false => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Target {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TargetVisitor;
        impl<'de> Visitor<'de> for TargetVisitor {
            type Value = Target;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"host:port\" or a table")
            }
            fn visit_str<E: de::Error>(self, address: &str) -> Result<Target, E> {
                Ok(Target::new(address, Target::default_weight()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Target, A::Error> {
                Target::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(TargetVisitor)
    }
}

impl Serialize for Balance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self == (Self { policy: self.policy.clone(), ..Self::default() }) {
            true => self.policy.serialize(serializer),
            false => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Balance {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BalanceVisitor;
        impl<'de> Visitor<'de> for BalanceVisitor {
            type Value = Balance;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a policy such as \"p2c\" or a table")
            }
            fn visit_str<E: de::Error>(self, policy: &str) -> Result<Balance, E> {
                let policy = Policy::deserialize(de::value::StrDeserializer::new(policy))?;
                Ok(Balance { policy, ..Balance::default() })
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Balance, A::Error> {
                Balance::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(BalanceVisitor)
    }
}

impl Serialize for StickyCookie {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self == Self::new(self.name.as_str()) {
            true => serializer.serialize_str(&self.name),
            false => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for StickyCookie {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CookieVisitor;
        impl<'de> Visitor<'de> for CookieVisitor {
            type Value = StickyCookie;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a cookie or a table")
            }
            fn visit_str<E: de::Error>(self, name: &str) -> Result<StickyCookie, E> {
                Ok(StickyCookie::new(name))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<StickyCookie, A::Error> {
                StickyCookie::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(CookieVisitor)
    }
}

impl Serialize for Policy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Custom(name) => serializer.collect_str(&format_args!("custom:{name}")),
            policy => serializer.serialize_str(policy.name()),
        }
    }
}

impl<'de> Deserialize<'de> for Policy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PolicyVisitor;
        impl Visitor<'_> for PolicyVisitor {
            type Value = Policy;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a policy such as \"p2c\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Policy, E> {
                Policy::parse(text).ok_or_else(|| E::unknown_variant(text, &Policy::WORDS))
            }
        }
        deserializer.deserialize_any(PolicyVisitor)
    }
}

impl Serialize for RetryOn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self, Self::WORDS.iter().find(|(_, on)| on == self)) {
            (Self::Status(status), _) => serializer.serialize_u16(*status),
            (_, name) => serializer.serialize_str(name.map_or("", |(name, _)| name)),
        }
    }
}

impl<'de> Deserialize<'de> for RetryOn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RetryOnVisitor;
        impl Visitor<'_> for RetryOnVisitor {
            type Value = RetryOn;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a retry condition such as \"connect\" or a status code")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<RetryOn, E> {
                const WORDS: [&str; 6] =
                    ["connect", "refused_stream", "reset", "timeout", "gateway_error", "server_error"];
                if let Ok(code) = text.parse() {
                    return self.visit_u64(code);
                }
                let known = RetryOn::WORDS.iter().find(|(name, _)| *name == text);
                known.map(|(_, on)| *on).ok_or_else(|| E::unknown_variant(text, &WORDS))
            }
            fn visit_u64<E: de::Error>(self, code: u64) -> Result<RetryOn, E> {
                let status =
                    u16::try_from(code).map_err(|_| E::custom(format!("{code} is not a status code")))?;
                Ok(RetryOn::Status(status))
            }
            fn visit_i64<E: de::Error>(self, code: i64) -> Result<RetryOn, E> {
                match u64::try_from(code) {
                    Ok(code) => self.visit_u64(code),
                    Err(_) => Err(E::custom(format!("{code} is not a status code"))),
                }
            }
        }
        deserializer.deserialize_any(RetryOnVisitor)
    }
}

impl Serialize for RateKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::ClientIp => serializer.serialize_str("client_ip"),
            Self::Route => serializer.serialize_str("route"),
            Self::Header(name) => serializer.collect_str(&format_args!("header:{name}")),
        }
    }
}

impl<'de> Deserialize<'de> for RateKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RateKeyVisitor;
        impl Visitor<'_> for RateKeyVisitor {
            type Value = RateKey;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"client_ip\", \"route\" or \"header:NAME\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<RateKey, E> {
                match (text, text.split_once(':')) {
                    ("client_ip", _) => Ok(RateKey::ClientIp),
                    ("route", _) => Ok(RateKey::Route),
                    (_, Some(("header", name))) => Ok(RateKey::Header(name.to_owned())),
                    _ => Err(E::unknown_variant(text, &["client_ip", "route", "header:NAME"])),
                }
            }
        }
        deserializer.deserialize_str(RateKeyVisitor)
    }
}

impl Serialize for HashOn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::ClientIp => serializer.serialize_str("client_ip"),
            Self::Path => serializer.serialize_str("path"),
            Self::Header(name) => serializer.collect_str(&format_args!("header:{name}")),
            Self::Cookie(name) => serializer.collect_str(&format_args!("cookie:{name}")),
        }
    }
}

impl<'de> Deserialize<'de> for HashOn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct HashOnVisitor;
        impl Visitor<'_> for HashOnVisitor {
            type Value = HashOn;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"client_ip\", \"path\", \"header:NAME\" or \"cookie:NAME\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<HashOn, E> {
                match text.split_once(':') {
                    None if text == "client_ip" => Ok(HashOn::ClientIp),
                    None if text == "path" => Ok(HashOn::Path),
                    Some(("header", name)) => Ok(HashOn::Header(name.to_owned())),
                    Some(("cookie", name)) => Ok(HashOn::Cookie(name.to_owned())),
                    _ => Err(E::unknown_variant(text, &["client_ip", "path", "header:NAME", "cookie:NAME"])),
                }
            }
        }
        deserializer.deserialize_any(HashOnVisitor)
    }
}

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let short = Self { kind: self.kind, ..Self::default() };
        let short_path = Self { kind: CheckKind::Http, path: self.path.clone(), ..Self::default() };
        match self.kind {
            CheckKind::Http if *self == short_path && self.path.starts_with('/') => {
                serializer.serialize_str(&self.path)
            }
            CheckKind::Auto if *self == short => serializer.serialize_str("auto"),
            CheckKind::Tcp if *self == short => serializer.serialize_str("tcp"),
            CheckKind::Udp if *self == short => serializer.serialize_str("udp"),
            CheckKind::Grpc if *self == short => serializer.serialize_str("grpc"),
            CheckKind::None if *self == short => serializer.serialize_str("none"),
            CheckKind::Auto
            | CheckKind::Http
            | CheckKind::Tcp
            | CheckKind::Udp
            | CheckKind::Grpc
            | CheckKind::None => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Check {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CheckVisitor;
        impl<'de> Visitor<'de> for CheckVisitor {
            type Value = Check;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"/path\", \"tcp\", \"udp\", \"grpc\", \"none\" or a table")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Check, E> {
                let kind = match text {
                    path if path.starts_with('/') => {
                        let path = path.to_owned();
                        return Ok(Check { kind: CheckKind::Http, path, ..Check::default() });
                    }
                    "auto" => CheckKind::Auto,
                    "tcp" => CheckKind::Tcp,
                    "udp" => CheckKind::Udp,
                    "grpc" => CheckKind::Grpc,
                    "none" => CheckKind::None,
                    _ => return Err(E::unknown_variant(text, &["/path", "tcp", "udp", "grpc", "none"])),
                };
                Ok(Check { kind, ..Check::default() })
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Check, A::Error> {
                Check::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(CheckVisitor)
    }
}

impl Serialize for Replicas {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::All => serializer.serialize_str("all"),
            Self::Count(nodes) => serializer.serialize_u32(*nodes),
        }
    }
}

impl<'de> Deserialize<'de> for Replicas {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ReplicasVisitor;
        impl Visitor<'_> for ReplicasVisitor {
            type Value = Replicas;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"all\" or a number of nodes")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Replicas, E> {
                match (text, text.parse()) {
                    ("all", _) => Ok(Replicas::All),
                    (_, Ok(nodes)) => Ok(Replicas::Count(nodes)),
                    _ => Err(E::invalid_value(de::Unexpected::Str(text), &self)),
                }
            }
            fn visit_u64<E: de::Error>(self, nodes: u64) -> Result<Replicas, E> {
                match u32::try_from(nodes) {
                    Ok(nodes) => Ok(Replicas::Count(nodes)),
                    Err(_) => Err(E::invalid_value(de::Unexpected::Unsigned(nodes), &self)),
                }
            }
            fn visit_i64<E: de::Error>(self, nodes: i64) -> Result<Replicas, E> {
                match u64::try_from(nodes) {
                    Ok(nodes) => self.visit_u64(nodes),
                    Err(_) => Err(E::invalid_value(de::Unexpected::Signed(nodes), &self)),
                }
            }
        }
        deserializer.deserialize_any(ReplicasVisitor)
    }
}
