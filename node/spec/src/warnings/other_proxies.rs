//! Warns about notation that is valid here, but means something else than in the proxy that it was copied from.

use crate::{AppSpec, HashOn, RateKey, ValueMatch, resource::SECRET_PREFIX};

pub(super) fn warnings(spec: &AppSpec) -> Vec<String> {
    let mut warnings = Vec::from_iter(interpolated_secret(spec));
    for (index, route) in spec.route.iter().enumerate() {
        let path = route.redirect.as_ref().and_then(|redirect| redirect.path.as_ref());
        let texts =
            [&route.rewrite.replace].into_iter().chain(path).chain(route.request_headers.set.values());
        let has_groups = route.rewrite.regex.is_some() || route.matches.path_regex.is_some();
        let mut groups =
            texts.flat_map(|text| text.split('\\').skip(1)).filter_map(|rest| rest.chars().next());
        if let Some(group) = groups.find(|group| has_groups && group.is_ascii_digit()) {
            warnings.push(format!(
                "`\\{group}` in route `{}` is sent as it is: write `${{{group}}}` for the capture group",
                route.label(index)
            ));
        }
    }
    for (path, access) in spec.access_tables() {
        let is_cancelled = |all: &&ipnet::IpNet| {
            all.prefix_len() == 0 && access.allow.iter().any(|allowed| all.contains(allowed))
        };
        if let Some(all) = access.deny.iter().find(is_cancelled) {
            warnings.push(format!(
                "`{path}.deny` has {all}, and wins over `allow`: remove it, since `allow` alone rejects all other clients"
            ));
        }
        let required =
            access.jwt.iter().map(|jwt| &jwt.require).chain(access.oidc.iter().map(|oidc| &oidc.require));
        let values =
            required.flatten().flat_map(|(claim, values)| values.iter().map(move |value| (claim, value)));
        warnings.extend(values.filter(|(_, value)| value.starts_with(['*', '@'])).map(|(claim, value)| {
            format!("`{path}` requires `{claim}` to be exactly `{value}`, which is no pattern: list the values, or require a group")
        }));
    }
    let rates = spec.limits.rates().chain(spec.route.iter().flat_map(|route| &route.limits.rate));
    let mut keys: Vec<String> = Vec::new();
    for rate in rates {
        if let RateKey::Header(name) = &rate.key {
            keys.push(name.to_ascii_lowercase());
        }
    }
    let sticky = spec.route.iter().filter_map(|route| route.sticky.clone());
    for key in spec.pools().map(|pool| pool.balance.hash_on.clone()).chain(sticky) {
        if let HashOn::Header(name) = key {
            keys.push(name.to_ascii_lowercase());
        }
    }
    for name in ["x-forwarded-for", "x-real-ip", "forwarded"] {
        if keys.iter().any(|key| key == name) {
            warnings.push(format!(
                "`header:{name}` does not identify a client, because it can be missing or partly the client's own: write `client_ip`"
            ));
        }
    }
    warnings
}

fn interpolated_secret(spec: &AppSpec) -> Option<String> {
    let is_inside = |value: &String| value.find(SECRET_PREFIX).is_some_and(|at| at > 0);
    let in_match = spec.route.iter().map(|route| &route.matches).any(|it| {
        it.expr.iter().any(is_inside)
            || it.headers.values().chain(it.query.values()).any(|value| match value {
                ValueMatch::Exact(value) => is_inside(value),
                ValueMatch::Regex(pattern) => pattern.contains(SECRET_PREFIX),
                ValueMatch::Present(_) => false,
            })
    });
    let edits = spec.route.iter().map(|route| &route.request_headers).chain([&spec.request_headers]);
    (in_match || edits.flat_map(|it| it.set.values().chain(it.add.values())).any(is_inside)).then(|| {
        "`secret:NAME` is plain text in a longer value, a `regex` or an `expr`: put the whole value into the secret".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, parse};

    #[test]
    fn the_notation_of_other_proxies_is_pointed_out() {
        let jwt = "access.jwt.jwks = 'https://id.example/keys'\naccess.jwt.require.email";
        for (more, expected) in [
            (
                "[[app.route]]\nrewrite = { regex = '^/a/(.*)', replace = '/b/\\1' }".to_owned(),
                "write `${1}`",
            ),
            ("[[app.route]]\nrewrite = { regex = '^/a/(.*)', replace = '/b/${1}' }".to_owned(), ""),
            ("access = { allow = ['10.0.0.0/8'], deny = ['0.0.0.0/0'] }".to_owned(), "wins over `allow`"),
            ("access = { allow = ['2001:db8::/32'], deny = ['0.0.0.0/0'] }".to_owned(), ""),
            ("balance = { policy = 'maglev', hash_on = 'header:X-Real-IP' }".to_owned(), "write `client_ip`"),
            (
                "limits.rate = { key = 'header:x-forwarded-for', per_second = 1 }".to_owned(),
                "write `client_ip`",
            ),
            ("[[app.route]]\nmatch.headers.a = 'Bearer secret:a'".to_owned(), "is plain text"),
            ("[[app.route]]\nmatch.query.a.regex = 'secret:a'".to_owned(), "is plain text"),
            ("[[app.route]]\nmatch.expr = 'request.query.a == \"secret:a\"'".to_owned(), "is plain text"),
            ("request_headers.set.a = 'Bearer secret:a'".to_owned(), "is plain text"),
            ("[[app.route]]\nmatch.headers.a = 'secret:a'".to_owned(), ""),
            (format!("{jwt} = ['*@example.com']"), "is no pattern"),
            (format!("{jwt} = ['ann@example.com']"), ""),
        ] {
            let text = format!("[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:1']\n{more}");
            let found = warnings(&parse(&text, Format::Toml).unwrap()[0]);
            assert_eq!(found.len(), usize::from(!expected.is_empty()), "{text}: {found:?}");
            assert!(found.iter().all(|warning| warning.contains(expected)), "{found:?}");
        }
    }

    #[test]
    fn a_file_or_directive_of_another_proxy_leads_to_the_migration_guide() {
        for (text, format) in [
            ("server {\n  listen 80;\n  location / { proxy_pass http://a; }\n}\n", Format::Toml),
            ("server\n{\n  listen 80;\n}\n", Format::Toml),
            ("global\n  daemon\nfrontend web\n  bind :80\n", Format::Yaml),
            ("[[app]]\nname = 'web'\nlisten = ['http:80']\nproxy_pass = 'http://a'\n", Format::Toml),
        ] {
            let errors = parse(text, format).unwrap_err();
            assert!(errors[0].help.as_ref().unwrap().contains("docs/migrate.md"), "{errors:?}");
        }
        let broken = "app:\n- name: web\n  description: |\n    backend api\n  listen: 7\n  target: 1\n";
        assert!(!format!("{:?}", parse(broken, Format::Yaml).unwrap_err()).contains("HAProxy"));
    }
}
