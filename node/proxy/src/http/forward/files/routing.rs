//! Routes the requests of an app whose routes depend on which files exist: by `fall_through`, or by the URL of an index file.

use std::path::Path;

use flotilla_http::{head::Head, percent::write_encoded};
use http::Method;

use super::{NOT_FOUND, in_time, lookup};
use crate::{
    http::{
        connection::{Connection, Downstream},
        forward::{
            Exchange, RequestBuffers,
            admit::{Destination, identity, match_route, template_input},
        },
    },
    metrics::LocalCounter,
    rules::{
        error::ProxyError,
        phases::{self, ParsedRequest, RouteAction, RouteMatch},
        route::Substitution,
    },
    static_files::{FilePath, Found},
};

/// Like [`match_route`], after a trial with a copy of the request.
pub(in crate::http::forward) async fn match_route_by_file<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    parsed: ParsedRequest,
) -> Result<Destination, ProxyError> {
    let is_upgrade = bufs.request.get_all_named(b"upgrade").any(|protocol| protocol != b"h2c");
    let missed_before = match parsed.method {
        Method::GET | Method::HEAD if !is_upgrade => {
            find_route(connection, exchange, &mut bufs.request, &parsed).await?
        }
        _ => usize::MAX,
    };
    match_route(connection, exchange, bufs, parsed, missed_before)
}

/// Looks for the file of each route that the request would match, until one has it or does not fall through. Gives the request
/// the URL of its file if that has a route of its own. Returns the value for [`RouteMatch::missed_before`].
async fn find_route<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &Exchange,
    request: &mut Head,
    parsed: &ParsedRequest,
) -> Result<usize, ProxyError> {
    let (config, mut missed_before) = (&exchange.worker_config, 0);
    // The request is routed again afterwards, which counts the failures.
    let (rules, failures) = (config.shared.rules(), LocalCounter::new(metrics::Counter::noop()));
    let trial = |connection: &Connection<C>, request: &Head, missed_before| {
        let mut head = request.clone();
        phases::replace_untrusted_headers(
            rules,
            &connection.client_info,
            identity(connection, config),
            &mut head,
        );
        (head, RouteMatch { missed_before, ..RouteMatch::default() })
    };
    loop {
        let (mut head, mut matched) = trial(connection, request, missed_before);
        let action =
            phases::route(rules, &connection.client_info, &mut head, parsed, &failures, &mut matched);
        let (Ok(RouteAction::Files(site)), Some(route)) = (action, matched.route) else {
            return Ok(missed_before);
        };
        let url = head.path().to_owned();
        if !site.spec.fall_through && site.spec.spa.is_none() && !url.ends_with('/') {
            return Ok(missed_before);
        }
        let rewritten = rules.router.route_filters(route).map(|filters| {
            let input = template_input(connection, config, None, None);
            phases::rewrite(rules, filters, input, &mut head, &mut matched.original_path)
        });
        let found = match rewritten {
            Some(Err(_)) => None,
            // The other routes must not fail with the disk.
            _ if site.spec.fall_through && site.is_hung() => None,
            _ => {
                let lookup = lookup(connection, exchange, (route, site), &head, &url);
                match in_time(connection, exchange, site.find(lookup)).await {
                    Err(ProxyError::Aborted) => return Err(ProxyError::Aborted),
                    result => result.ok().and_then(Result::ok),
                }
            }
        };
        let file_url = match found {
            Some(Found::File(file)) => url_of(&file.path, &url, head.path()),
            Some(Found::Page(_) | Found::Listing(_) | Found::Directory) => None,
            Some(Found::Nothing) | None if site.spec.fall_through => {
                missed_before = route + 1;
                continue;
            }
            Some(Found::Nothing) | None => None,
        };
        let Some(file_url) = file_url else { return Ok(missed_before) };
        let (mut head, mut matched) = trial(connection, request, missed_before);
        head.set_path(&file_url);
        drop(phases::route(rules, &connection.client_info, &mut head, parsed, &failures, &mut matched));
        match matched
            .route
            .filter(|other| *other < route)
            .map(|other| rules.router.substitution(route, other))
        {
            Some(Substitution::Redirect) => request.set_path(&file_url),
            Some(Substitution::Refuse) => return Err(NOT_FOUND),
            Some(Substitution::Keep) | None => {}
        }
        return Ok(missed_before);
    }
}

/// Returns the URL of a `file` that stands in for `url`, which was rewritten to `path`; `None` if it has no other.
fn url_of(file: &Path, url: &str, path: &str) -> Option<String> {
    let requested = FilePath::parse(path).map(|it| it.relative).filter(|requested| requested != file)?;
    let (directory, name) = match url.strip_suffix('/').filter(|_| file.parent() == Some(&requested)) {
        Some(directory) => (directory, Path::new(file.file_name()?)),
        None => {
            // The rewrite has replaced what comes before the segments that both end with.
            let mut tails = url.match_indices('/').map(|(start, _)| &url[start..]);
            let kept = tails.find(|tail| path.ends_with(tail)).map_or(0, str::len);
            let name = match &path[..path.len() - kept] {
                "" | "/" => file,
                added => file.strip_prefix(FilePath::parse(added)?.relative).ok()?,
            };
            (&url[..url.len() - kept], name)
        }
    };
    let mut own = format!("{directory}/").into_bytes();
    write_encoded(
        name.as_os_str().as_encoded_bytes(),
        |byte| byte.is_ascii_graphic() && !b"%?#\"<>`".contains(&byte),
        &mut own,
    );
    String::from_utf8(own).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_a_file_undoes_the_prefixes_of_the_rewrite() {
        for (url, path, file, expected) in [
            ("/a", "/a", "a", None),
            ("/a/", "/a/", "a/index.html", Some("/a/index.html")),
            ("/a/b", "/a/b", "index.html", Some("/index.html")),
            ("/app/a/b", "/a/b", "index.html", Some("/app/index.html")),
            ("/a/b", "/site/a/b", "site/index.html", Some("/index.html")),
            ("/app/a", "/my%20site/a", "my site/a b.html", Some("/app/a%20b.html")),
            ("/app/a", "/sites/app/a", "sites/app/index.html", Some("/app/index.html")),
            ("/app", "/site", "site/index.html", Some("/app/index.html")),
            ("/a", "/site/a", "index.html", None),
        ] {
            assert_eq!(url_of(file.as_ref(), url, path).as_deref(), expected, "{url} {path}");
        }
    }
}
