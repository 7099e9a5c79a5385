//! The dashboard: a page that is a part of this program, and asks the API for everything that it shows.

use axum::{Router, routing::get};
use http::header;

/// Nothing comes from elsewhere, nothing in the page itself runs, and no other page shows this one in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, kind and content.
const FILES: [(&str, &str, &str); 13] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/dashboard/style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("/dashboard/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/dashboard/main.js", SCRIPT, include_str!("page/main.js")),
    ("/dashboard/api.js", SCRIPT, include_str!("page/api.js")),
    ("/dashboard/ask.js", SCRIPT, include_str!("page/ask.js")),
    ("/dashboard/dom.js", SCRIPT, include_str!("page/dom.js")),
    ("/dashboard/feed.js", SCRIPT, include_str!("page/feed.js")),
    ("/dashboard/model.js", SCRIPT, include_str!("page/model.js")),
    ("/dashboard/parts.js", SCRIPT, include_str!("page/parts.js")),
    ("/dashboard/reach.js", SCRIPT, include_str!("page/reach.js")),
    ("/dashboard/regions.js", SCRIPT, include_str!("page/regions.js")),
    ("/dashboard/sheet.js", SCRIPT, include_str!("page/sheet.js")),
];

pub(super) fn router() -> Router {
    FILES.into_iter().fold(Router::new(), |router, (path, kind, content)| {
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            // An upgraded node has another one.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(async move || (headers, content)))
    })
}
