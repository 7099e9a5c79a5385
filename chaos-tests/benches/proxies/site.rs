//! The configuration of a typical web site, for each compared proxy: 20 routes, forwarded and security headers, a rate
//! limit per client, and an access log in a file.

use std::path::Path;

const ROUTES: usize = 20;
/// The rate limit configured in the benchmarked proxies, in requests per second. No benchmark reaches it.
const RATE: u32 = 1_000_000;
/// The response headers that Flotilla adds with `security = true`.
const SECURITY_HEADERS: [(&str, &str); 3] = [
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "SAMEORIGIN"),
    ("Referrer-Policy", "strict-origin-when-cross-origin"),
];

fn for_each_route(line: impl Fn(&str) -> String) -> String {
    (0..ROUTES).map(|number| line(&format!("/section{number}")) + "\n").collect()
}

/// Returns the Flotilla app spec settings for the benchmark of a typical web site: routes, headers, a rate limit and an
/// access log.
pub(crate) fn flotilla() -> String {
    let header = "request_headers.set.x-real-ip = '{client_ip}'";
    let routes = for_each_route(|path| format!("{{ match.path_prefix = '{path}', {header} }},"));
    format!(
        "response_headers.security = true
        limits.rate.per_second = {RATE}
        log = {{ format = 'combined', output = 'file:access.log' }}
        route = [{routes} {{ {header} }}]\n"
    )
}

/// Returns the benchmark site's nginx directives for the `http` block and for the `server` block. `pass` has the
/// directives that proxy a request.
pub(crate) fn nginx(directory: &Path, pass: &str) -> [String; 2] {
    let pass = format!(
        "{pass} proxy_set_header Host $host; proxy_set_header X-Real-IP $remote_addr;
        proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Proto $scheme;"
    );
    let server = format!(
        "access_log {}/access.log combined buffer=64k flush=1s; limit_req zone=clients burst={RATE} nodelay;
        {} {} location / {{ {pass} }}",
        directory.display(),
        SECURITY_HEADERS.map(|(name, value)| format!("add_header {name} {value};")).concat(),
        for_each_route(|path| format!("location {path} {{ {pass} }}")),
    );
    [format!("limit_req_zone $binary_remote_addr zone=clients:10m rate={RATE}r/s;"), server]
}

/// Returns the benchmark site's settings for an HAProxy frontend whose backend is named `app`. It logs to stdout.
pub(crate) fn haproxy() -> String {
    format!(
        " log stdout format raw local0
        option httplog clf
        option forwardfor
        stick-table type ip size 100k expire 10s store http_req_rate(1s)
        http-request track-sc0 src
        http-request deny deny_status 429 if {{ sc_http_req_rate(0) gt {RATE} }}
        http-request set-header X-Real-IP %[src]
        http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]\n{}{}",
        SECURITY_HEADERS.map(|(name, value)| format!(" http-response set-header {name} {value}\n")).concat(),
        for_each_route(|path| format!(" use_backend app if {{ path_beg {path} }}")),
    )
}
