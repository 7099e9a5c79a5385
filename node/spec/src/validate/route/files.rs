//! Validates the `files` action of a route, and the pools that may redirect to one.

use std::time::Duration;

use super::{Findings, validate_regex};
use crate::{
    Access, AppSpec, Files, HeaderEdits, Match, Override, Route, Upload,
    diagnostic::{CONTRADICTION, MISSING, NOT_SUPPORTED, WRONG_VALUE},
    table::Table as _,
    template::Placeholder,
};

const MAX_HASHED: usize = 16;
const MAX_INDEX_FILES: usize = 8;
const MAX_TYPES: usize = 200;
const MAX_PATH_BYTES: usize = 1024;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    for (index, route) in spec.route.iter().enumerate() {
        let Some(files) = &route.files else { continue };
        let path = format!("route[{index}]");
        validate_table(&format!("{path}.files"), files, findings);
        validate_other_fields(&path, route, findings);
        if spec.raw_paths {
            let message =
                "with `raw_paths`, another spelling of a file's path could evade the routes before it";
            findings
                .add(&format!("{path}.files"), CONTRADICTION, message)
                .help("serve the files from another app");
        }
        if files.fall_through {
            validate_fall_through(&path, (route, files), spec.route.get(index + 1), findings);
        }
        if files.internal {
            validate_internal(&path, (route, files), findings);
        }
    }
    let has_internal = spec.route.iter().flat_map(|route| &route.files).any(|files| files.internal);
    if !has_internal && let Some(pool) = spec.pools().find(|pool| pool.upstream.accel_redirect) {
        let path = match spec.upstream.accel_redirect {
            true => "upstream.accel_redirect".to_owned(),
            false => format!("pool.{}.upstream.accel_redirect", pool.name),
        };
        findings
            .add(&path, MISSING, "`accel_redirect` needs an internal route, but this app has none")
            .help("add a route with `files = { root = \"/srv/downloads\", internal = true }`");
    }
}

fn validate_table(path: &str, files: &Files, findings: &mut Findings) {
    let (Files { types, spa, not_found, precompressed, .. }, index) =
        (files, Vec::from_iter(files.indexes()));
    validate_source(path, files, findings);
    findings.check_range(&format!("{path}.hashed"), files.hashed.len(), 0..=MAX_HASHED);
    for pattern in files.hashed_patterns().take(MAX_HASHED) {
        validate_regex(&format!("{path}.hashed"), &pattern, findings);
    }
    files.check_ranges(path, findings);
    let is_visible = |name: &str| is_segment(name) && !name.starts_with('.') && name.len() <= 255;
    findings.check_range(&format!("{path}.index"), index.len(), 0..=MAX_INDEX_FILES);
    for (at, name) in index.iter().enumerate().filter(|(_, name)| !is_visible(name) || name.contains('/')) {
        let message = format!("`{name}` is not the name of a visible file");
        findings.add(&format!("{path}.index[{at}]"), WRONG_VALUE, message);
    }
    for (field, file) in [("spa", spa), ("not_found", not_found)] {
        let is_valid = |file: &&String| {
            file.len() <= MAX_PATH_BYTES
                && file.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_visible))
        };
        if let Some(file) = file.as_ref().filter(|file| !is_valid(file)) {
            findings
                .add(
                    &format!("{path}.{field}"),
                    WRONG_VALUE,
                    format!("`{file}` is not the path of a visible file"),
                )
                .help("write it from the root, such as `/index.html`");
        }
    }
    findings.check_range(&format!("{path}.precompressed"), precompressed.len(), 0..=3);
    findings.check_range(&format!("{path}.types"), types.len(), 0..=MAX_TYPES);
    for (extension, media_type) in types {
        let path = format!("{path}.types.{extension}");
        if extension.is_empty() || extension.contains(['.', '/']) {
            findings
                .add(&path, WRONG_VALUE, format!("`{extension}` is not an extension"))
                .help("write only what follows the last dot");
        }
        let is_printable = media_type.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if !is_printable || !media_type.contains('/') || media_type.len() > 255 {
            findings.add(&path, WRONG_VALUE, format!("`{media_type}` is not a media type"));
        }
    }
}

fn validate_source(path: &str, files: &Files, findings: &mut Findings) {
    let is_absolute = |root: &str| {
        let segments = root.strip_suffix('/').unwrap_or(root).strip_prefix('/');
        root.len() <= MAX_PATH_BYTES && segments.is_some_and(|rest| rest.split('/').all(is_segment))
    };
    let default = Files::default();
    match (&files.root, &files.upload) {
        (None, None) => findings
            .add(path, MISSING, "`files` needs `root` or `upload`")
            .help("`root` is a directory on the nodes, and `upload` one beside the spec"),
        (Some(_), Some(_)) => {
            findings.add(
                &format!("{path}.upload"),
                CONTRADICTION,
                "`root` and `upload` are mutually exclusive",
            );
        }
        (Some(root), None) if !is_absolute(root) => findings
            .add(
                &format!("{path}.root"),
                WRONG_VALUE,
                format!("`{root}` is not the absolute path of a directory"),
            )
            .help("write it from `/`, without `.` and `..`, such as `/srv/www`"),
        (Some(_), None) if (&files.hashed, files.keep_hashed) != (&default.hashed, default.keep_hashed) => {
            findings.add(path, CONTRADICTION, "`hashed` and `keep_hashed` apply only to `upload`");
        }
        (None, Some(_))
            if files.hashed.is_empty()
                && ![Duration::ZERO, default.keep_hashed].contains(&files.keep_hashed) =>
        {
            findings
                .add(&format!("{path}.keep_hashed"), MISSING, "`keep_hashed` needs `hashed`")
                .help("name the directory of the assets, such as `hashed = \"/assets/\"`");
        }
        (None, Some(Upload::Directory(_))) => findings
            .add(
                &format!("{path}.upload"),
                NOT_SUPPORTED,
                "the directory was not uploaded: the client that applies the spec reads it",
            )
            .help("apply it with `flotilla app apply -f`"),
        (Some(_), None) | (None, Some(Upload::Bundle(_))) => {}
    }
}

fn is_segment(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(char::is_control)
}

fn validate_other_fields(path: &str, route: &Route, findings: &mut Findings) {
    for (field, is_set) in [
        ("request_headers", route.request_headers != HeaderEdits::default()),
        ("forward_body", !route.forward_body),
        ("mirror", route.mirror.is_some()),
        ("retry", route.retry.is_some()),
        ("cache", matches!(route.cache, Override::Set(_))),
        ("share_cache", route.share_cache),
        ("connect", route.connect),
        ("rewrite.reverse", route.rewrite.reverse),
    ] {
        if is_set {
            let message = format!("`{field}` applies only to routes that forward requests to targets");
            findings.add(&format!("{path}.{field}"), CONTRADICTION, message);
        }
    }
}

fn validate_fall_through(
    path: &str,
    (route, files): (&Route, &Files),
    next: Option<&Route>,
    findings: &mut Findings,
) {
    let others = [
        ("spa", files.spa.is_some()),
        ("not_found", files.not_found.is_some()),
        ("internal", files.internal),
    ];
    for (other, _) in others.into_iter().filter(|(_, is_set)| *is_set) {
        let message = format!("`fall_through` and `{other}` are mutually exclusive");
        findings.add(&format!("{path}.files.{other}"), CONTRADICTION, message);
    }
    let has_guard = Access { inherit: true, ..route.access.clone() } != Access::default()
        || route.filter.as_ref().is_some_and(|filters| !filters.is_empty());
    let is_repeated = |next: &Route| {
        (&next.matches, &next.access, &next.filter) == (&route.matches, &route.access, &route.filter)
    };
    if has_guard && !next.is_some_and(is_repeated) {
        findings
            .add(
                &format!("{path}.files.fall_through"),
                CONTRADICTION,
                "a request for a missing file would pass this route's `access` and `filter` unchecked",
            )
            .help("add a route directly after it, with the same `match`, `access` and `filter`");
    }
    let texts = route.rewrite.add_prefix.iter().chain([&route.rewrite.replace]);
    let mut placeholders = texts.flat_map(|text| crate::find_placeholders(text));
    if let Some((_, name)) =
        placeholders.find(|(_, it)| Placeholder::parse(it).is_some_and(|it| it.is_identity()))
    {
        let message = format!("`fall_through` looks for the file before `{name}` is known");
        findings.add(&format!("{path}.rewrite"), CONTRADICTION, message);
    }
}

fn validate_internal(path: &str, (route, files): (&Route, &Files), findings: &mut Findings) {
    let Match { path: exact, path_prefix, path_regex, .. } = route.matches.clone();
    let plain = Route {
        name: route.name.clone(),
        matches: Match { path: exact, path_prefix, path_regex, ..Match::default() },
        rewrite: route.rewrite.clone(),
        files: Some(files.clone()),
        ..Route::default()
    };
    if *route != plain {
        findings
            .add(
                &format!("{path}.files.internal"),
                CONTRADICTION,
                "an internal route can have only a `name`, a `match` on the path, `rewrite` and `files`",
            )
            .help("the response gets the settings of the route that has forwarded the request");
    }
}
