//! Names the route under which the differences of a request are reported.

use flotilla_node::proxy::explain;
use flotilla_spec::{ANY_HOST, AppSpec, Protocol, claims, covers, split_claim};

use super::{
    address::{Address, Scheme},
    requests::Request,
};

/// Returns `APP/ROUTE` or `APP` if one of `apps` serves the request, and otherwise its host and first directory.
pub(super) fn name(apps: &[AppSpec], request: &Request, proxy: &Address) -> String {
    let Some(app) = serving_app(apps, request, proxy) else {
        let directory = request.target.path().split('/').nth(2).and(request.target.path().split('/').nth(1));
        return format!("{}/{}", request.host, directory.map_or(String::new(), |name| format!("{name}/")));
    };
    let simulated = explain::Request {
        method: request.method.to_string(),
        url: format!("{}://{}{}", proxy.scheme_for(request).name(), request.host.host(), request.target),
        headers: Vec::new(),
        client: None,
    };
    match flotilla_node::explain(app, &simulated).ok().and_then(|explanation| explanation.route) {
        Some(route) => format!("{}/{}", app.name, route.name),
        None => app.name.to_string(),
    }
}

/// The specs may have either the spare port or the final one, so the port only decides between apps.
fn serving_app<'a>(apps: &'a [AppSpec], request: &Request, proxy: &Address) -> Option<&'a AppSpec> {
    let wanted = format!("{}{}", request.host.host().to_ascii_lowercase(), request.target.path());
    let is_tls = proxy.scheme_for(request) == Scheme::Https;
    let listeners = apps.iter().flat_map(|app| app.listen.iter().map(move |listen| (app, listen)));
    let candidates = listeners
        .filter(|(_, listen)| listen.protocol == Protocol::Http && listen.tls.is_some() == is_tls)
        .flat_map(|(app, listen)| claims(app, listen).into_iter().map(move |claim| (app, listen.port, claim)))
        .filter(|(_, _, claim)| covers(claim, &wanted));
    let best = candidates.max_by_key(|(_, port, claim)| {
        let is_exact = !split_claim(claim).0.contains('*');
        (*port == proxy.port_for(request), claim != ANY_HOST, is_exact, claim.len())
    });
    best.map(|(app, _, _)| app)
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Format, parse};
    use hyper::http::uri::Authority;

    use super::*;

    #[test]
    fn a_request_is_reported_under_the_route_that_serves_it() {
        let specs = "
            app = [
              { name = 'shop', listen = ['http:80'], hosts = ['shop.example'], targets = ['a:1'], route = [{ name = 'cart', match.path_prefix = '/cart' }] },
              { name = 'api', listen = ['http:80'], hosts = ['shop.example/api'], targets = ['a:1'] },
              { name = 'wild', listen = ['http:80'], hosts = ['*.example'], targets = ['a:1'] },
            ]";
        let apps = parse(specs, Format::Toml).unwrap();
        for (url, expected) in [
            ("http://shop.example/cart/1", "shop/cart"),
            ("http://shop.example/", "shop"),
            ("http://shop.example/api/1", "api"),
            ("http://blog.example/cart", "wild"),
            ("http://other.test/img/a/b.png", "other.test/img/"),
            ("https://shop.example/robots.txt", "shop.example/"),
        ] {
            let request = Request::parse(url, &Authority::from_static("a")).unwrap();
            assert_eq!(name(&apps, &request, &Address::parse("proxy:8080").unwrap()), expected, "{url}");
        }
    }
}
