//! Translates an app's access rules. External auth services become pools of the app.

use flotilla_proxy::config as proxy;
use flotilla_spec as spec;

use super::{NodeSettings, accepts_any, file, path, upstream_tls};

/// Name of the pool for forward auth. Pool names in a spec cannot contain a colon, so it cannot collide with them.
const FORWARD_POOL: &str = "access:forward";
const GRPC_POOL: &str = "access:ext_authz";

pub(super) fn access(access: &spec::Access, settings: &NodeSettings) -> proxy::AccessConfig {
    let spec::Access { allow, deny, basic, jwt, forward, ext_authz, signer } = access;
    proxy::AccessConfig {
        allow: allow.clone(),
        deny: deny.clone(),
        basic: basic.as_ref().map(|basic| self::basic(basic, settings)),
        jwt: jwt.as_ref().map(|jwt| self::jwt(jwt, settings)),
        forward: forward.as_ref().map(|forward| proxy::ForwardAuthConfig {
            pool: FORWARD_POOL.to_owned(),
            path: forward.path.clone(),
            copy: forward.copy.iter().map(|name| name.to_ascii_lowercase()).collect(),
            timeout: forward.timeout,
        }),
        grpc: ext_authz
            .as_ref()
            .map(|service| proxy::GrpcAuthConfig { pool: GRPC_POOL.to_owned(), timeout: service.timeout }),
        signer: signer.clone(),
    }
}

/// Returns the pools of the external auth services. Their targets get a TCP health check, regardless of the check for
/// the app's own targets.
pub(super) fn pools(app: &spec::AppSpec, settings: &NodeSettings) -> Vec<(String, proxy::PoolConfig)> {
    let pool = |targets: &[spec::Target], tls: Option<&spec::UpstreamTls>| proxy::PoolConfig {
        targets: targets.to_vec(),
        resolve: app.resolve.clone(),
        tls: tls.and_then(|tls| upstream_tls(tls, settings)),
        accepts_any_certificate: accepts_any(tls),
        ..proxy::PoolConfig::default()
    };
    let spec::Access { forward, ext_authz, .. } = &app.access;
    let forward = forward
        .as_ref()
        .map(|service| (FORWARD_POOL.to_owned(), pool(&service.targets, service.tls.as_ref())));
    let grpc = ext_authz.as_ref().map(|service| {
        let pool = pool(&service.targets, service.tls.as_ref());
        let protocol = proxy::UpstreamProtocol::Http2;
        (GRPC_POOL.to_owned(), proxy::PoolConfig { protocol, ..pool })
    });
    forward.into_iter().chain(grpc).collect()
}

fn basic(basic: &spec::Basic, settings: &NodeSettings) -> proxy::BasicConfig {
    let spec::Basic { realm, users, file, timeout } = basic;
    proxy::BasicConfig {
        realm: realm.clone(),
        users: users.clone(),
        file: file.as_ref().map(|file| path(file, settings)),
        timeout: *timeout,
    }
}

fn jwt(jwt: &spec::Jwt, settings: &NodeSettings) -> proxy::JwtConfig {
    proxy::JwtConfig {
        // A path or a URL.
        jwks: path(&jwt.jwks, settings).to_string_lossy().into_owned(),
        ca: jwt.ca.as_ref().map(|ca| file(ca, settings)),
        issuer: jwt.issuer.clone(),
        audience: jwt.audience.clone(),
        algorithms: jwt.algorithms.clone(),
        header: jwt.header.to_ascii_lowercase(),
        leeway: jwt.leeway,
        refresh: jwt.refresh,
        refresh_floor: jwt.refresh_floor,
        timeout: jwt.timeout,
    }
}
