//! Routes the requests of an app whose routes depend on which files exist: by `fall_through`, or by the URL of an index file.
//!
//! The route must be chosen before the access phase, so [`find_route`] predicts the file. The prediction admits nobody:
//! [`Trial::admits`] checks the file that is about to be sent against the guard that the client has passed.

use std::{path::Path, rc::Rc};

use flotilla_http::{head::Head, percent::write_encoded};
use flotilla_net::metrics::LocalCounter;
use flotilla_rules::{
    error::ProxyError,
    headers::{self, ClientInfo},
    rewrite::TemplateInput,
    route::Substitution,
};
use http::Method;

use super::{NOT_FOUND, in_time, lookup};
use crate::{
    file_server::{FilePath, Found},
    http::{
        connection::{Connection, Downstream},
        forward::{
            Exchange, RequestBuffers,
            admit::{Destination, identity, match_route, template_input},
            rate_limit::limit_replaced_route,
        },
    },
    phases::{self, ParsedRequest, RouteAction, RouteMatch, Rules},
};

/// A request as the routes see it, before guards and filters change its headers.
pub(in crate::http::forward) struct Trial {
    head: Head,
    parsed: ParsedRequest,
    missed_before: usize,
}

/// The route whose settings apply to a file.
#[derive(Clone, Copy)]
enum FileRoute {
    Admits(usize),
    /// Its redirect or fixed response replaces the file.
    Responds(usize),
}

/// Like [`match_route`], after a trial with a copy of the request.
pub(in crate::http::forward) async fn match_route_by_file<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    parsed: ParsedRequest,
) -> Result<Destination, ProxyError> {
    let config = Rc::clone(&exchange.worker_config);
    let (rules, mut head) = (config.shared.rules(), bufs.request.clone());
    phases::replace_untrusted_headers(
        rules,
        &connection.client_info,
        identity(connection, &config),
        &mut head,
    );
    let is_read = matches!(parsed.method, Method::GET | Method::HEAD);
    let missed_before = if is_read && !headers::is_upgrade(&head) { 0 } else { usize::MAX };
    let mut trial = Trial { head, parsed: parsed.clone(), missed_before };
    let stand_in = if is_read { find_route(connection, exchange, &mut trial).await? } else { None };
    let mut matched = RouteMatch { missed_before: trial.missed_before, ..RouteMatch::default() };
    let mut direct = None;
    if let Some((route, file_url)) = stand_in {
        let other = match trial.route_of_file(rules, &connection.client_info, route, &file_url)? {
            FileRoute::Admits(other) => other,
            FileRoute::Responds(other) => {
                direct = rules.router.direct_response(other);
                other
            }
        };
        if other != route {
            matched.substitute = Some((route, other));
            bufs.policy_state.get_or_insert_default().matched_path = Some(file_url);
        }
    }
    let destination = match_route(connection, exchange, bufs, parsed, matched)?;
    let Destination::Files(route, _) = destination else { return Ok(destination) };
    let is_replaced = exchange.route != Some(route);
    if is_replaced && !config.shared.is_probe_listener {
        limit_replaced_route(connection, exchange, bufs, route).await?;
    }
    Ok(match direct.filter(|_| is_replaced) {
        Some(direct) => {
            let original_path = exchange.original_path.as_deref();
            let input = TemplateInput { original_path, ..TemplateInput::new(&connection.client_info) };
            Destination::Local(direct.response_for(&bufs.request, input))
        }
        None => Destination::Files(route, Some(Box::new(trial))),
    })
}

impl Trial {
    /// Whether a client that has passed the route `checked` may get what `route` has found. `file_url` is the URL of a file that
    /// stands in for the requested path.
    pub(super) fn admits(
        &self,
        rules: Rules<'_>,
        client: &ClientInfo,
        (checked, route): (usize, usize),
        file_url: Option<String>,
    ) -> bool {
        match file_url
            .map_or(Ok(FileRoute::Admits(route)), |url| self.route_of_file(rules, client, route, &url))
        {
            Ok(FileRoute::Admits(required)) => rules.router.has_guard_of(checked, required),
            Ok(FileRoute::Responds(_)) | Err(_) => false,
        }
    }

    /// Returns the route whose settings apply if `route` serves the file with the URL `file_url`.
    fn route_of_file(
        &self,
        rules: Rules<'_>,
        client: &ClientInfo,
        route: usize,
        file_url: &str,
    ) -> Result<FileRoute, ProxyError> {
        let (mut head, mut missed_before) = (self.head.clone(), self.missed_before);
        head.set_path_before_query(file_url);
        loop {
            let mut matched = RouteMatch { missed_before, ..RouteMatch::default() };
            let action = phases::route(rules, client, &mut head, &self.parsed, &uncounted(), &mut matched);
            if let Err(error @ ProxyError::BadRequest(_)) = action {
                return Err(error);
            }
            let Some(other) = matched.route.filter(|other| *other != route) else {
                return Ok(FileRoute::Admits(route));
            };
            if let Ok(RouteAction::Respond(response)) = &action
                && let Some(alias) = redirected_alias(response, &head)
            {
                // That URL is shorter, and its route decides instead.
                if !rules.router.adds_guard(other) {
                    head.set_path_before_query(&alias);
                    continue;
                }
            } else if rules.router.direct_response(other).is_some() {
                return Ok(FileRoute::Responds(other));
            }
            let falls_through =
                rules.router.file_rule(Some(other)).is_some_and(|site| site.spec.fall_through);
            match rules.router.substitution(route, other) {
                Substitution::Adopt => return Ok(FileRoute::Admits(other)),
                Substitution::Refuse => return Err(NOT_FOUND),
                // It may lack the file, and so must not hide the guard of a later route.
                Substitution::Keep if falls_through => missed_before = other + 1,
                Substitution::Keep => return Ok(FileRoute::Admits(route)),
            }
        }
    }
}

/// Looks for the file of each route that the request would match, until one has it or does not fall through. If that file
/// stands in for the requested path, returns the route and the file's URL.
async fn find_route<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &Exchange,
    Trial { head: request, parsed, missed_before }: &mut Trial,
) -> Result<Option<(usize, String)>, ProxyError> {
    let config = &exchange.worker_config;
    let (rules, failures) = (config.shared.rules(), uncounted());
    loop {
        let mut head = request.clone();
        let mut matched = RouteMatch { missed_before: *missed_before, ..RouteMatch::default() };
        let action =
            phases::route(rules, &connection.client_info, &mut head, parsed, &failures, &mut matched);
        let Ok(RouteAction::Files(route, _)) = action else { return Ok(None) };
        let site = config.local.generation.sites.get(route).ok_or(NOT_FOUND)?;
        let url = head.path().to_owned();
        let rewritten = rules.router.route_filters(route).map(|filters| {
            let input = template_input(connection, config, None, None);
            phases::rewrite(rules, filters, input, &mut head, &mut matched.original_path)
        });
        let found = match rewritten {
            Some(Err(_)) => None,
            // The other routes must not fail with the disk.
            _ if site.spec.internal || site.spec.fall_through && site.is_hung() => None,
            _ => {
                let lookup = lookup(connection, exchange, (route, site), &head, &url);
                let has_page = site.spec.spa.is_some() || site.spec.not_found.is_some();
                if !site.spec.fall_through && !has_page && !lookup.is_directory_url {
                    return Ok(None);
                }
                match in_time(connection, exchange, site.find(lookup)).await {
                    Err(ProxyError::Aborted) => return Err(ProxyError::Aborted),
                    result => result.ok().and_then(Result::ok),
                }
            }
        };
        match found {
            Some(Found::Nothing) | None if site.spec.fall_through => *missed_before = route + 1,
            found => {
                return Ok(found
                    .and_then(|found| file_url(&found, &url, head.path()))
                    .map(|url| (route, url)));
            }
        }
    }
}

/// Returns the preferred path of a file, if the response to `request` for its own URL only names that. It would loop there.
fn redirected_alias(response: &ProxyError, request: &Head) -> Option<String> {
    let response = response.to_response();
    let lines = String::from_utf8_lossy(&response.header_lines);
    let mut fields = lines.lines().filter_map(|line| line.split_once(':'));
    let location = fields.find(|(name, _)| name.eq_ignore_ascii_case("location"));
    let host = String::from_utf8_lossy(request.get_all_named(b"host").next().unwrap_or_default());
    let (_, location) = location.filter(|_| matches!(response.status, 300..400))?;
    alias_path(location.trim(), &host, request.path_and_query()).map(str::to_owned)
}

/// Returns the path of `location`, if it is `url` without the file's name or its extension, such as `/docs/` for `/docs/index.html`.
fn alias_path<'a>(location: &'a str, host: &str, url: &str) -> Option<&'a str> {
    let (path, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let location = location.strip_suffix(query).unwrap_or(location);
    let location = match location.strip_prefix("http://").or(location.strip_prefix("https://")) {
        Some(rest) => {
            let (authority, location) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            if !headers::without_port(authority).eq_ignore_ascii_case(headers::without_port(host)) {
                return None;
            }
            location
        }
        None => location,
    };
    let (location, stem) =
        (if location.is_empty() { "/" } else { location }, location.strip_suffix('/').unwrap_or(location));
    let mut starts = ['/', '.'].into_iter().filter_map(|end| path.rsplit_once(end));
    (location.len() < path.len() && starts.any(|(start, _)| start == stem)).then_some(location)
}

/// The request is also routed outside of the trial, which counts the failures of expressions.
fn uncounted() -> LocalCounter {
    LocalCounter::new(metrics::Counter::noop())
}

/// Like [`url_of`], for the result of a lookup.
pub(super) fn file_url(found: &Found, url: &str, path: &str) -> Option<String> {
    let (Found::File(file) | Found::Page(file)) = found else { return None };
    url_of(&file.path, url, path)
}

/// Returns the URL of a `file` that stands in for `url`, which was rewritten to `path`; `None` if it has no other.
fn url_of(file: &Path, url: &str, path: &str) -> Option<String> {
    let requested = FilePath::parse(path);
    if requested.as_ref().is_some_and(|it| it.relative == file && !it.has_trailing_slash) {
        return None;
    }
    let is_index = requested.is_some_and(|it| file.parent() == Some(&it.relative));
    let (directory, name) = match url.strip_suffix('/').filter(|_| is_index) {
        Some(directory) => (directory, Path::new(file.file_name()?)),
        None => {
            // The rewrite has replaced what comes before the segments that both end with.
            let mut tails = url.match_indices('/').map(|(start, _)| &url[start..]);
            let kept = tails.find(|tail| path.ends_with(tail)).map_or(0, str::len);
            let name = match &path[..path.len() - kept] {
                "" | "/" => Some(file),
                added => FilePath::parse(added).and_then(|added| file.strip_prefix(added.relative).ok()),
            };
            match name {
                // A regex has replaced the last segment, which tells nothing about the URLs of other files.
                None if kept == 0 => ("", file),
                name => (&url[..url.len() - kept], name?),
            }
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
            ("/a/", "/a/", "a", Some("/a")),
            ("/.env", "/.env", "404.html", Some("/404.html")),
            ("/a/", "/a/", "a/index.html", Some("/a/index.html")),
            ("/a/b", "/a/b", "index.html", Some("/index.html")),
            ("/app/a/b", "/a/b", "index.html", Some("/app/index.html")),
            ("/a/b", "/site/a/b", "site/index.html", Some("/index.html")),
            ("/app/a", "/my%20site/a", "my site/a b.html", Some("/app/a%20b.html")),
            ("/app/a", "/sites/app/a", "sites/app/index.html", Some("/app/index.html")),
            ("/app", "/site", "site/index.html", Some("/app/index.html")),
            ("/a", "/site/a", "index.html", None),
            ("/a", "/a.html", "index.html", Some("/index.html")),
        ] {
            assert_eq!(url_of(file.as_ref(), url, path).as_deref(), expected, "{url} {path}");
        }
    }
}
