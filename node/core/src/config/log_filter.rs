//! Validates the log filter in the node's settings.

use tracing_subscriber::EnvFilter;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Module name prefixes, such as `hyper`, that a log filter may name as a log target without giving a level.
const KNOWN_TARGETS: [&str; 11] =
    ["flotilla", "cel", "h2", "hickory", "hyper", "openraft", "rustls", "sled", "tokio", "tonic", "tower"];

/// Validates a log filter and returns it in normalized form. A filter is a level, or levels per target
/// (`flotilla_node=debug,info`); an empty filter means `info`.
///
/// Without this check, a misspelled level would be parsed as a target name, and nothing would be logged.
///
/// # Errors
///
/// Fails if the filter is invalid. For an unknown level, the error names it and lists the valid levels.
pub fn log_filter(input: &str) -> Result<String, String> {
    let parts = input.split(',').map(str::trim).filter(|part| !part.is_empty());
    // Span and field filters contain commas, so they cannot be split.
    let filter = match input.contains(['[', '{']) {
        true => input.to_owned(),
        false => parts.map(directive).collect::<Result<Vec<_>, _>>()?.join(","),
    };
    let filter = if filter.is_empty() { "info".to_owned() } else { filter };
    match EnvFilter::try_new(&filter) {
        Ok(_) => Ok(filter),
        Err(error) => Err(format!("`{input}` is not a log filter: {error}")),
    }
}

fn directive(part: &str) -> Result<String, String> {
    let (target, word) = match part.rsplit_once('=') {
        Some((target, word)) => (Some(target.trim()), word.trim()),
        None => (None, part),
    };
    let level = match word.to_ascii_lowercase().as_str() {
        "warning" => Some("warn".to_owned()),
        "0" | "1" | "2" | "3" | "4" | "5" => Some(word.to_owned()),
        level => LEVELS.contains(&level).then(|| level.to_owned()),
    };
    match (target, level) {
        (None, Some(level)) => Ok(level),
        (Some(target), Some(level)) => Ok(format!("{target}={level}")),
        (None, None)
            if word.contains("::") || KNOWN_TARGETS.iter().any(|target| word.starts_with(target)) =>
        {
            Ok(word.to_owned())
        }
        (_, None) => Err(format!(
            "`{word}` is not a log level: write one of {}, or a level per module, as in \"flotilla_node=debug,info\"",
            LEVELS.join(", ")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_log_levels_are_accepted() {
        for (input, filter) in [
            ("info", "info"),
            (" WARN ", "warn"),
            ("warning", "warn"),
            ("", "info"),
            ("flotilla_node=Debug, warning", "flotilla_node=debug,warn"),
            ("info,openraft=off,", "info,openraft=off"),
            ("flotilla_proxy", "flotilla_proxy"),
            ("info,[session{app=web}]=debug", "info,[session{app=web}]=debug"),
        ] {
            assert_eq!(log_filter(input).as_deref(), Ok(filter), "{input}");
        }
        for (input, word) in
            [("verbose", "verbose"), ("info,loud", "loud"), ("flotilla_node=all", "all"), ("wran", "wran")]
        {
            let error = log_filter(input).unwrap_err();
            let expected =
                format!("`{word}` is not a log level: write one of off, error, warn, info, debug, trace");
            assert!(error.starts_with(&expected), "{error}");
        }
    }
}
