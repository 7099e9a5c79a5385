//! Translates an app's access rules. External auth services become pools of the app.

use flotilla_proxy::config as proxy;
use flotilla_spec as spec;

use super::{NodeSettings, accepts_any, file, path, upstream_tls};
use crate::{security::app_certificates::client_identity, withdrawal::AUTH_POOL_PREFIX};

const FORWARD: &str = "forward";
const EXT_AUTHZ: &str = "ext_authz";

/// Returns the name of the upstream pool for an external auth service. The name contains a colon, so it cannot collide
/// with a pool name in a spec. `route` is the label of the route that uses the service; `None` if the service is
/// configured for the whole app.
fn pool_name(service: &str, route: Option<&str>) -> String {
    route.map_or_else(
        || format!("{AUTH_POOL_PREFIX}{service}"),
        |route| format!("{AUTH_POOL_PREFIX}{service}:{route}"),
    )
}

/// Translates access control settings into the proxy's configuration. `route` is the label of the route that they
/// belong to; `None` for the app-wide settings.
pub(super) fn access(
    app: &spec::AppSpec,
    access: &spec::Access,
    settings: &NodeSettings,
    route: Option<&str>,
) -> proxy::AccessConfig {
    let spec::Access { allow, deny, basic, jwt, forward, ext_authz, signer, api_key, oidc, inherit: _ } =
        access;
    proxy::AccessConfig {
        allow: allow.clone(),
        deny: deny.clone(),
        basic: basic.as_ref().map(|basic| self::basic(basic, settings)),
        jwt: jwt.as_ref().map(|jwt| self::jwt(jwt, settings)),
        forward: forward.as_ref().map(|forward| proxy::ForwardAuthConfig {
            pool: pool_name(FORWARD, route),
            path: forward.path.clone(),
            copy: forward.copy.iter().map(|name| name.to_ascii_lowercase()).collect(),
            timeout: forward.timeout,
        }),
        grpc: ext_authz.as_ref().map(|service| proxy::GrpcAuthConfig {
            pool: pool_name(EXT_AUTHZ, route),
            timeout: service.timeout,
        }),
        signer: signer.clone(),
        oidc: oidc.as_ref().map(|oidc| self::oidc(app, oidc, settings)),
        api_key: api_key.as_ref().map(|spec::ApiKey { keys, header }| proxy::ApiKeyConfig {
            file: path(keys, settings),
            header: header.to_ascii_lowercase(),
        }),
    }
}

/// Returns the pools of the external auth services. Their targets get a TCP health check and no concurrency limit,
/// whatever the app's own targets have.
pub(super) fn pools(app: &spec::AppSpec, settings: &NodeSettings) -> Vec<(String, proxy::PoolConfig)> {
    // A rollout waits for the identity, but an app that version 0.4 has rolled out must start without one.
    let has_identity = || settings.store.get(&client_identity(&app.name)).is_some();
    let available = |tls: &spec::UpstreamTls| spec::UpstreamTls {
        internal: tls.internal && has_identity(),
        ..tls.clone()
    };
    let pool = |targets: &[spec::Target], tls: Option<&spec::UpstreamTls>| proxy::PoolConfig {
        targets: targets.to_vec(),
        resolve: app.resolve.clone(),
        tls: tls.and_then(|tls| upstream_tls(app, &available(tls), settings)),
        accepts_any_certificate: accepts_any(tls),
        target_soft: Some(0),
        target_hard: Some(0),
        ..proxy::PoolConfig::default()
    };
    let routes = app.route.iter().enumerate().map(|(index, route)| (&route.access, Some(route.label(index))));
    let mut pools = Vec::new();
    for (spec::Access { forward, ext_authz, .. }, route) in routes.chain([(&app.access, None)]) {
        if let Some(service) = forward {
            let mut config = pool(&service.targets, service.tls.as_ref());
            match &service.host {
                spec::UpstreamHost::Client => {}
                spec::UpstreamHost::Target => config.sends_target_host = true,
                spec::UpstreamHost::Literal(host) => config.host = Some(host.clone()),
            }
            pools.push((pool_name(FORWARD, route.as_deref()), config));
        }
        if let Some(service) = ext_authz {
            let mut config = pool(&service.targets, service.tls.as_ref());
            config.protocol = proxy::UpstreamProtocol::Http2;
            config.host = service
                .tls
                .as_ref()
                .and_then(|tls| tls.server_name.clone())
                .filter(|name| !name.contains(':'));
            // A socket path or a discovery query is no authority.
            let is_host = |it: &spec::Target| {
                it.address.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
            };
            config.sends_target_host = config.host.is_none() && service.targets.iter().all(is_host);
            pools.push((pool_name(EXT_AUTHZ, route.as_deref()), config));
        }
    }
    pools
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

fn oidc(app: &spec::AppSpec, oidc: &spec::Oidc, settings: &NodeSettings) -> proxy::OidcConfig {
    let client = oidc.client(app);
    proxy::OidcConfig {
        client: proxy::OidcClientConfig {
            issuer: client.issuer.clone(),
            client_id: client.client_id.clone(),
            client_secret: path(&client.client_secret, settings),
            ca: client.ca.as_ref().map(|ca| file(ca, settings)),
            scopes: client.scopes.clone(),
            params: client.params.clone(),
            path: client.path.clone(),
            session_lifetime: client.session_lifetime,
            logout_redirect: client.logout_redirect.clone(),
            uses_userinfo: client.userinfo,
            key: settings.sticky_key.clone(),
        },
        require: oidc.require.clone(),
        headers: oidc
            .headers
            .iter()
            .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()))
            .collect(),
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
        cookie: jwt.cookie.clone(),
        require: jwt.require.clone(),
    }
}
