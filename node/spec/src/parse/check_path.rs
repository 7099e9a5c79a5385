//! Decides whether `check = { path = "/" }` in an app spec selects an HTTP health check. `/` is also the default path,
//! so only the spec's source text shows whether the user set it.
//!
//! In the `check` of an upstream pool, an explicit `/` selects an HTTP check, like any other path. In the app's
//! top-level `check`, an explicit `/` has no effect and the check stays a TCP check. This exception is for
//! compatibility with versions 0.1 and 0.2, which accepted `/`, and no other path, on a check without `type = "http"`.

use crate::{
    AppSpec, Check, CheckKind,
    document::{Node, Value},
};

const APP_WARNING: &str = "`check.path = \"/\"` has no effect, because without a type this is a TCP check: add `type = \"http\"`, or remove the path";

/// Sets the type of each pool's health check to HTTP if the spec gives it a path but no type. `source` is the app's
/// table in the parsed spec file.
pub(super) fn infer_http_in_pools(spec: &mut AppSpec, source: &Node) {
    let Some(Value::Table(pools)) = source.get("pool").map(|pools| &pools.value) else { return };
    // Looking up each pool in the source instead would take quadratic time.
    for entry in pools {
        let check = spec.pool.get_mut(&entry.key).and_then(|pool| pool.check.as_mut());
        if let Some(check) = check.filter(|check| has_untyped_path(check, &entry.value)) {
            check.kind = CheckKind::Http;
        }
    }
}

/// Returns a warning if the spec text sets a path for the app-level health check but no type, which makes it a TCP
/// check that ignores the path.
pub(super) fn warning(spec: &AppSpec, source: &Node) -> Option<String> {
    (has_untyped_path(&spec.check, source) && !spec.is_udp()).then(|| APP_WARNING.to_owned())
}

/// Whether the spec's source text sets a `path` but no `type` for a health check, and no type has been inferred for
/// that check yet.
fn has_untyped_path(check: &Check, table: &Node) -> bool {
    let is_set =
        |key| table.get("check").and_then(|check| check.get(key)).is_some_and(|value| !value.is_null());
    check.kind == CheckKind::Auto && is_set("path") && !is_set("type")
}

#[cfg(test)]
mod tests {
    use crate::{CheckKind, Format, Source, parse_specs};

    #[test]
    fn a_path_makes_an_http_check_except_for_the_root_path_on_the_app() {
        for (check, on_app, on_pool, is_warned) in [
            ("{ path = '/' }", CheckKind::Auto, CheckKind::Http, true),
            ("{ path = '/up' }", CheckKind::Http, CheckKind::Http, false),
            ("{ path = '/', type = 'http' }", CheckKind::Http, CheckKind::Http, false),
            ("{ path = '/', type = 'tcp' }", CheckKind::Auto, CheckKind::Auto, false),
            ("'/'", CheckKind::Http, CheckKind::Http, false),
            ("{ fall = 1 }", CheckKind::Auto, CheckKind::Auto, false),
        ] {
            let text = format!(
                "[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:1']\ncheck = {check}
                pool.b = {{ targets = ['b:1'], check = {check} }}\nroute = [{{ match.path = '/b', pool = 'b' }}]"
            );
            let specs = parse_specs(&[Source { name: "", text: &text, format: Format::Toml }]).unwrap();
            let app = &specs.apps[0];
            let found =
                (app.check.kind, app.pool["b"].check.as_ref().unwrap().kind, !specs.warnings.is_empty());
            assert_eq!(found, (on_app, on_pool, is_warned), "{check}");
        }
    }
}
