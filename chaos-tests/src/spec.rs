//! App specs as a user would write them, with short rollout timeouts for tests.

/// Returns the TOML spec of one app. `listen` is a list such as `8080, "http:8081"`; `more` holds extra keys and tables.
pub fn app(name: &str, listen: &str, targets: &[impl ToString], more: &str) -> String {
    let targets: Vec<_> = targets.iter().map(ToString::to_string).collect();
    format!(
        r#"
[[app]]
name = "{name}"
listen = [{listen}]
targets = {targets:?}
{more}
[app.rollout]
min_healthy = "100ms"
healthy_deadline = "10s"
progress_deadline = "20s"
drain = "2s"
"#
    )
}
