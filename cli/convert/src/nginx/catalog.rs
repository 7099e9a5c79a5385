//! Classifies every directive, so that none is dropped silently. An unknown one may be a guard, and fails closed.

use super::{
    notes::{Notes, Unconvertible},
    scope::Scope,
    syntax::Directive,
};
use crate::NoteKind;

// The lists have names separated by spaces. A `*` at the start or the end stands for any text.

/// Read by the other modules, which add the notes for their arguments.
const CONVERTED: &str = "http stream server upstream location map geo split_clients if set rewrite return break listen server_name
    root alias index autoindex gzip_static brotli_static try_files internal limit_except error_page types default_type
    proxy_pass proxy_set_header proxy_hide_header proxy_pass_header proxy_redirect proxy_pass_request_body
    proxy_pass_request_headers proxy_connect_timeout proxy_read_timeout proxy_next_upstream proxy_next_upstream_tries
    proxy_intercept_errors proxy_request_buffering proxy_ssl proxy_ssl_verify proxy_ssl_name proxy_ssl_server_name
    proxy_ssl_trusted_certificate proxy_ssl_certificate proxy_ssl_certificate_key proxy_cache proxy_cache_valid proxy_cache_key
    proxy_cache_bypass proxy_no_cache proxy_ignore_headers proxy_timeout proxy_protocol proxy_responses grpc_pass
    grpc_set_header grpc_hide_header grpc_pass_header grpc_connect_timeout grpc_read_timeout grpc_next_upstream
    grpc_next_upstream_tries grpc_ssl_verify grpc_ssl_name grpc_ssl_server_name grpc_ssl_trusted_certificate grpc_ssl_certificate
    grpc_ssl_certificate_key least_conn ip_hash hash random add_header expires allow deny satisfy auth_basic
    auth_basic_user_file auth_request auth_request_set limit_req limit_req_zone limit_req_dry_run limit_conn limit_conn_zone
    client_max_body_size client_body_timeout client_header_timeout keepalive_timeout keepalive_requests
    large_client_header_buffers gzip gzip_types gzip_comp_level gzip_min_length brotli brotli_types access_log log_format
    set_real_ip_from real_ip_header real_ip_recursive ssl ssl_certificate ssl_certificate_key ssl_protocols ssl_ciphers
    ssl_ecdh_curve ssl_verify_client ssl_client_certificate ssl_crl ssl_reject_handshake ssl_preread http2 http3
    acme_certificate proxy_cache_path";

const TUNING: &str = "user pid daemon master_process worker_* events load_module error_log env pcre_jit thread_pool
    timer_resolution lock_file working_directory debug_points sendfile* tcp_nopush tcp_nodelay aio aio_write directio* read_ahead
    output_buffers postpone_output open_file_cache* open_log_file_cache *_hash_max_size *_hash_bucket_size *_buffers *_buffer_size
    *_buffers_size *_pool_size *_temp_path *_temp_file_size *_temp_file_write_size client_body_in_* lingering_* log_not_found
    log_subrequest rewrite_log uninitialized_variable_warn reset_timedout_connection server_tokens msie_* keepalive keepalive_time
    keepalive_disable zone resolver_timeout send_timeout send_lowat *_send_timeout *_socket_keepalive proxy_http_version
    proxy_buffering proxy_force_ranges *_next_upstream_timeout proxy_ssl_session_reuse
    proxy_half_close proxy_protocol_timeout preread_timeout proxy_cache_lock*
    proxy_cache_revalidate proxy_cache_min_uses proxy_cache_background_update proxy_cache_methods proxy_cache_convert_head
    chunked_transfer_encoding gzip_vary gzip_proxied gzip_disable gzip_http_version brotli_comp_level brotli_min_length
    brotli_window ssl_session_* ssl_prefer_server_ciphers ssl_dhparam ssl_early_data ssl_stapling_* ssl_trusted_certificate
    ssl_certificate_cache ssl_engine ssl_handshake_timeout http2_* http3_* quic_* autoindex_exact_size
    autoindex_localtime charset_types recursive_error_pages limit_req_log_level limit_conn_log_level limit_rate_after
    underscores_in_headers ignore_invalid_headers max_ranges sub_filter_*
    fastcgi_* uwsgi_* scgi_* memcached_* lua_* geoip* js_import js_path js_set js_var perl_set perl_modules perl_require";

/// What directives that neither guard nor route requests become. With the argument `off`, they have no effect.
const LISTED: [(NoteKind, &str, &str); 24] = [
    (NoteKind::Difference, "limit_req_status limit_conn_status", "requests above a limit get 429"),
    (
        NoteKind::Difference,
        "charset source_charset override_charset",
        "text files get the charset UTF-8, and a target's `Content-Type` is not changed",
    ),
    (NoteKind::Difference, "ssl_verify_depth", "the length of a client's certificate chain is not limited"),
    (
        NoteKind::Difference,
        "proxy_ssl_protocols proxy_ssl_ciphers proxy_ssl_verify_depth",
        "targets may use TLS 1.2 or 1.3, any built-in cipher suite, and a certificate chain of any length",
    ),
    (
        NoteKind::Difference,
        "proxy_ignore_client_abort",
        "a request to a target may be cancelled when its client disconnects",
    ),
    (NoteKind::Difference, "resolver", "the names of targets are resolved by each node's own DNS servers"),
    (
        NoteKind::Unsupported,
        "ssl_conf_command",
        "OpenSSL's options do not apply. See `tls.min_version`, `tls.ciphers` and `tls.groups`",
    ),
    (NoteKind::Difference, "server_name_in_redirect", "redirects keep the host of the request"),
    (
        NoteKind::Difference,
        "proxy_cache_use_stale",
        "a stale response is served for a minute while no target responds; see `cache.stale_if_unreachable`",
    ),
    (NoteKind::Difference, "disable_symlinks", "a relative link that stays inside the root is followed"),
    (NoteKind::Difference, "autoindex_format", "a listing is always HTML"),
    (NoteKind::Difference, "ntlm", "connections that carry an NTLM login are always private to their client"),
    (
        NoteKind::Unsupported,
        "ssl_stapling",
        "OCSP responses are not stapled, which matters only for a certificate with Must-Staple",
    ),
    (
        NoteKind::Unsupported,
        "ssl_password_file",
        "keys must be unencrypted: convert them with `openssl pkey` before the import",
    ),
    (
        NoteKind::Unsupported,
        "acme_issuer acme_shared_zone",
        "the cluster has one ACME account: apply an `[acme]` table with `terms_agreed = true`",
    ),
    (
        NoteKind::Unsupported,
        "limit_rate proxy_limit_rate proxy_upload_rate proxy_download_rate",
        "bandwidth is not limited. Limit it at the target, or with `tc`",
    ),
    (
        NoteKind::Unsupported,
        "sub_filter subs_filter add_before_body add_after_body ssi ssi_* gunzip mp4 mp4_* flv image_filter* xslt_* pagespeed",
        "bodies are sent unchanged. Change them at the target, or in a WebAssembly filter",
    ),
    (
        NoteKind::Unsupported,
        "proxy_cookie_* add_trailer more_set_headers more_clear_headers userid userid_*",
        "the response is not changed. Use `response_headers`, `rewrite.reverse` or a WebAssembly filter",
    ),
    (
        NoteKind::Unsupported,
        "mirror mirror_request_body",
        "requests are not copied. Add a pool, and `mirror` to the route",
    ),
    (
        NoteKind::Unsupported,
        "slice proxy_store proxy_store_access",
        "the cache is in memory, and stores whole responses of up to `cache.max_object_size`",
    ),
    (
        NoteKind::Unsupported,
        "health_check match sticky queue least_time fair",
        "it is left out. See `check`, `balance` and `limits` of a pool",
    ),
    (
        NoteKind::Unsupported,
        "stub_status vhost_traffic_status*",
        "there is no status page: use the metrics or the dashboard",
    ),
    (NoteKind::Unsupported, "proxy_bind", "connections to targets use the address that the kernel chooses"),
    (
        NoteKind::Unsupported,
        "valid_referers set_escape_uri set_unescape_uri opentracing* otel_*",
        "it is left out, and what depends on its variables has a note of its own",
    ),
];

/// What differs if one of these is `off`. They are `on` by default.
const LISTED_IF_OFF: [(&str, &str); 3] = [
    (
        "absolute_redirect port_in_redirect",
        "a redirect to a path may name the scheme, host and port of the request",
    ),
    (
        "etag if_modified_since",
        "files always have an `ETag` and a `Last-Modified`, and conditional requests are evaluated",
    ),
    ("merge_slashes", "routes match the path with its slashes merged, unless the app has `raw_paths = true`"),
];

/// The reasons to reject requests.
const GUARDS: [(&str, &str); 6] = [
    (
        "fastcgi_pass uwsgi_pass scgi_pass memcached_pass",
        "the protocol is not supported. Let the application serve HTTP, or keep nginx between Flotilla and it",
    ),
    ("*_by_lua *_by_lua_block *_by_lua_file js_* perl", "scripts do not run. Write a WebAssembly filter"),
    (
        "modsecurity* secure_link* auth_* ssl_ocsp*",
        "the check is not converted. See `access` for the built-in ones, or write a WebAssembly filter",
    ),
    (
        "proxy_method proxy_set_body",
        "the method and the body of a request cannot be replaced. Write a WebAssembly filter",
    ),
    ("dav_* create_full_put_path", "files are read-only. Forward these requests to a WebDAV server"),
    ("mail", "the mail proxy is not converted. Forward its ports with a TCP app"),
];

const UNKNOWN: &str =
    "the directive is unknown, and may guard or route requests. If it does not, remove it and convert again";

fn classify(directive: &Directive) -> (NoteKind, &'static str) {
    let is_in = |names: &str| {
        let name = directive.name.as_str();
        names.split_whitespace().any(|listed| match (listed.strip_prefix('*'), listed.strip_suffix('*')) {
            (Some(end), _) => name.ends_with(end),
            (None, Some(start)) => name.starts_with(start),
            (None, None) => name == listed,
        })
    };
    let is_off = directive.args == ["off"];
    let listed = LISTED.iter().find(|(_, names, _)| is_in(names)).map(|(kind, _, message)| (*kind, *message));
    if is_in(CONVERTED) {
        (NoteKind::Converted, "")
    } else if let Some((_, message)) = LISTED_IF_OFF.iter().find(|(names, _)| is_in(names)) {
        if is_off { (NoteKind::Difference, message) } else { (NoteKind::Tuning, "") }
    } else if is_off || (is_in(TUNING) && !directive.name.ends_with("_pass")) {
        (NoteKind::Tuning, "")
    } else {
        let reason = GUARDS.iter().find(|(names, _)| is_in(names)).map_or(UNKNOWN, |(_, reason)| reason);
        listed.unwrap_or((NoteKind::FailsClosed, reason))
    }
}

pub(super) fn reason_to_close(directive: &Directive) -> Option<&'static str> {
    let (kind, reason) = classify(directive);
    (kind == NoteKind::FailsClosed).then_some(reason)
}

pub(super) fn unconvertible(directive: &Directive) -> Unconvertible<'_> {
    directive.unconvertible(classify(directive).1)
}

/// Fails if a directive in the scope may guard requests and is not converted. Content handlers are not inherited.
pub(super) fn check_guards<'a>(scope: &Scope<'a>) -> Result<(), Unconvertible<'a>> {
    let is_guard = |directive: &&Directive| {
        !directive.name.ends_with("_pass")
            && reason_to_close(directive).is_some()
            && !scope.is_off(&directive.name)
    };
    scope.directives().find(is_guard).map_or(Ok(()), |directive| Err(unconvertible(directive)))
}

/// Gives each directive its note.
pub(super) fn audit(directives: &[Directive], parent: &str, notes: &Notes) {
    for directive in directives.iter().filter(|directive| directive.name != "include") {
        let (kind, message) = match (parent, directive.name.as_str()) {
            ("upstream", "keepalive_timeout" | "keepalive_requests") => (NoteKind::Tuning, ""),
            (
                "location",
                "keepalive_timeout" | "keepalive_requests" | "set_real_ip_from" | "real_ip_header"
                | "real_ip_recursive",
            ) => (
                NoteKind::Unsupported,
                "the setting applies to a whole app, so only that of the `server` is converted",
            ),
            _ => classify(directive),
        };
        notes.add(kind, directive, message);
        // Other blocks hold data, or are described by their own note.
        if ["http", "stream", "server", "upstream", "location", "if", "limit_except"]
            .contains(&directive.name.as_str())
        {
            audit(directive.children(), &directive.name, notes);
        }
    }
}
