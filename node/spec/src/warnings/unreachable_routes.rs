//! Finds routes that never match, because one earlier route matches all of their requests.
//!
//! Regular expressions and CEL expressions are compared only as text, so some unreachable routes are not found.

use std::path::Path;

use crate::{Access, Files, Match, Route};

pub(super) fn warnings(routes: &[Route]) -> impl Iterator<Item = String> {
    let falls_through = |route: &Route| route.files.as_ref().is_some_and(|files| files.fall_through);
    routes.iter().enumerate().filter_map(move |(index, route)| {
        let earlier = routes[..index].iter().position(|earlier| !falls_through(earlier) && covers(earlier, route))?;
        Some(format!(
            "route `{}` never matches, because route `{}` comes first and matches all of its requests: swap them",
            route.label(index),
            routes[earlier].label(earlier)
        ))
    })
}

pub(super) fn internal_warnings(routes: &[Route]) -> impl Iterator<Item = String> {
    (0..routes.len()).filter_map(|index| {
        let earlier = routes_before_internal(routes, index).next()?;
        Some(format!(
            "route `{}` comes first and may serve clients the files of the internal route `{}`: swap them",
            routes[earlier].label(earlier),
            routes[index].label(index)
        ))
    })
}

/// Returns an earlier route that serves every client the files of the internal route at `index`.
pub(crate) fn route_that_publishes(routes: &[Route], index: usize) -> Option<usize> {
    let is_open = |route: &Route| route.access == Access::default() && route.filter.is_none();
    routes_before_internal(routes, index)
        .find(|&it| is_open(&routes[it]) && covers(&routes[it], &routes[index]))
}

/// Returns the earlier routes that may match the paths of the internal route at `index`, and may have its files. One for a
/// longer prefix or a single path below it is a deliberate exception.
fn routes_before_internal(routes: &[Route], index: usize) -> impl Iterator<Item = usize> {
    let share_files =
        |a: &Files, b: &Files| match (a.root.as_ref().map(Path::new), b.root.as_ref().map(Path::new)) {
            (Some(a), Some(b)) => a.starts_with(b) || b.starts_with(a),
            _ => a.upload == b.upload,
        };
    let internal = routes[index].files.as_ref().filter(|files| files.internal);
    let candidates = if internal.is_some() { 0..index } else { 0..0 };
    candidates.filter(move |&earlier| {
        let Route { files, matches, .. } = &routes[earlier];
        let is_unanchored = matches.path_regex.as_ref().is_some_and(|regex| !regex.starts_with("^/"));
        files
            .as_ref()
            .zip(internal)
            .is_some_and(|(own, internal)| !own.internal && share_files(own, internal))
            && (is_unanchored || covers_path(matches, &routes[index].matches))
    })
}

/// Whether the route `earlier` matches every request that the route `later` matches, which makes `later` unreachable.
fn covers(earlier: &Route, later: &Route) -> bool {
    let (wide, narrow) = (&earlier.matches, &later.matches);
    let covers_host = |wide: &String, narrow: &String| match wide.strip_prefix('*') {
        Some(suffix) => narrow.ends_with(suffix),
        None => wide == narrow,
    };
    covers_path(wide, narrow)
        && covers_list(&wide.host, &narrow.host, covers_host)
        && covers_list(&wide.methods, &narrow.methods, String::eq)
        && wide.headers.iter().all(|(name, value)| narrow.headers.get(name) == Some(value))
        && wide.query.iter().all(|(name, value)| narrow.query.get(name) == Some(value))
        && (wide.expr.is_none() || wide.expr == narrow.expr)
        && (wide.scheme.is_none() || wide.scheme == narrow.scheme)
        && (earlier.connect || !later.connect)
}

/// Whether the route condition `wide` matches everything that `narrow` matches. Each is a list of alternatives, and an
/// empty list matches everything.
fn covers_list(wide: &[String], narrow: &[String], covers: impl Fn(&String, &String) -> bool) -> bool {
    wide.is_empty()
        || !narrow.is_empty() && narrow.iter().all(|one| wide.iter().any(|other| covers(other, one)))
}

fn covers_path(wide: &Match, narrow: &Match) -> bool {
    if wide.path_prefix.is_none() {
        let has_condition = wide.path.is_some() || wide.path_regex.is_some();
        return !has_condition || wide.path == narrow.path && wide.path_regex == narrow.path_regex;
    }
    let is_covered = |path: &str| {
        let mut rests =
            wide.path_prefixes().filter_map(|prefix| path.strip_prefix(prefix.trim_end_matches('/')));
        rests.any(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let mut paths = narrow.path.iter().chain(narrow.path_prefixes()).peekable();
    if paths.peek().is_none() { is_covered("/") } else { paths.all(|path| is_covered(path)) }
}

#[cfg(test)]
mod tests {
    use crate::{Format, parse};

    #[test]
    fn a_route_after_one_that_falls_through_is_reachable() {
        let text = "[[app]]\nname = 'a'\nlisten = ['http:80']
            route = [{ files = { root = '/a', fall_through = true } }, { respond.status = 404 }]";
        assert_eq!(crate::warnings(&parse(text, Format::Toml).unwrap()[0]), [""; 0]);
    }

    #[test]
    fn an_internal_route_must_precede_a_route_with_the_same_files() {
        for (earlier, root, expected) in [
            ("", "/srv", "error"),
            ("match.path_prefix = '/in',", "/srv/www", "error"),
            ("match.host = ['a.test'],", "/srv/www", "warning"),
            ("match.path_regex = 'pdf$',", "/srv/www", "warning"),
            ("match.path_prefix = '/in/public',", "/srv/www", ""),
            ("", "/srv/public", ""),
        ] {
            let text = format!(
                "[[app]]\nname = 'a'\nlisten = ['http:80']\ntargets = ['a:1']\nroute = [
                  {{ {earlier} files = {{ root = '{root}', fall_through = true }} }},
                  {{ match.path_prefix = '/in', files = {{ root = '/srv/www', internal = true }} }}]"
            );
            let outcome = match parse(&text, Format::Toml) {
                Ok(specs) if crate::warnings(&specs[0]).is_empty() => "",
                Ok(_) => "warning",
                Err(_) => "error",
            };
            assert_eq!(outcome, expected, "{text}");
        }
    }

    #[test]
    fn a_route_is_unreachable_only_if_an_earlier_one_matches_all_of_its_requests() {
        for (earlier, later, is_unreachable) in [
            ("", "path = '/a'", true),
            ("path_prefix = '/a'", "path_prefix = '/a/b', methods = ['GET']", true),
            ("path_prefix = ['/a', '/b/']", "path_prefix = ['/b', '/a/c']", true),
            ("path_prefix = '/'", "path_regex = 'x'", true),
            ("host = ['*.a.test']", "host = ['x.a.test'], path = '/'", true),
            ("path_regex = 'x'", "path_regex = 'x', headers = { a = '1' }", true),
            ("path_prefix = '/a'", "path_prefix = '/ab'", false),
            ("path_prefix = '/a'", "path_prefix = ['/a', '/b']", false),
            ("path_prefix = '/a'", "", false),
            ("path = '/a'", "path_prefix = '/a'", false),
            ("host = ['*.a.test']", "host = ['a.test']", false),
            ("methods = ['GET']", "path = '/a'", false),
            ("scheme = 'http'", "path = '/a'", false),
            ("scheme = 'http'", "scheme = 'http', path = '/a'", true),
            ("query = { a = '1' }", "query = { a = '2' }", false),
        ] {
            let text = format!(
                "[[app]]\nname = 'a'\nlisten = ['http:80']\ntargets = ['a:1']\n\
                 route = [{{ match = {{ {earlier} }} }}, {{ match = {{ {later} }} }}]"
            );
            let warnings = crate::warnings(&parse(&text, Format::Toml).unwrap()[0]);
            assert_eq!(warnings.len(), usize::from(is_unreachable), "{earlier} before {later}: {warnings:?}");
        }
    }
}
