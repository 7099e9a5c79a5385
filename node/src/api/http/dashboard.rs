//! Serves the dashboard, a web page that is embedded in the binary and gets all its data from the HTTP API.

use axum::{Router, routing::get};
use http::header;

/// The dashboard's Content Security Policy: same-origin resources only, no inline scripts, and no framing.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Expands to the entry in [`FILES`] that embeds one of the dashboard's JavaScript modules: its URL path, content type
/// and source.
macro_rules! script {
    ($name:literal) => {
        (
            concat!("/dashboard/", $name),
            "text/javascript; charset=utf-8",
            include_str!(concat!("dashboard/", $name)),
        )
    };
}

/// The URL path, content type and content of each static file of the dashboard.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("dashboard/index.html")),
    ("/dashboard/style.css", "text/css; charset=utf-8", include_str!("dashboard/style.css")),
    ("/dashboard/icon.svg", "image/svg+xml", include_str!("dashboard/icon.svg")),
    script!("actions.js"),
    script!("api.js"),
    script!("app.js"),
    script!("app_configuration.js"),
    script!("app_versions.js"),
    script!("apps.js"),
    script!("balancers.js"),
    script!("bans.js"),
    script!("certificates.js"),
    script!("domains.js"),
    script!("charts.js"),
    script!("components.js"),
    script!("dom.js"),
    script!("events.js"),
    script!("format.js"),
    script!("health.js"),
    script!("limits.js"),
    script!("list.js"),
    script!("main.js"),
    script!("nodes.js"),
    script!("overview.js"),
    script!("rollouts.js"),
    script!("state.js"),
    script!("targets.js"),
    script!("toml.js"),
    script!("traffic.js"),
];

pub(super) fn router() -> Router {
    FILES.iter().fold(Router::new(), |router, &(path, content_type, content)| {
        let headers = [
            (header::CONTENT_TYPE, content_type),
            (header::CONTENT_SECURITY_POLICY, CSP),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            // The files change when the node is upgraded.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(async move || (headers, content)))
    })
}
