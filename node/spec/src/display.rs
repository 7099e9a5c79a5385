//! Formats a listener in short form, for summaries.

use std::net::SocketAddr;

use crate::{AppSpec, Listen, Protocol, Target, port_sharing::DEFAULT_POOL};

impl AppSpec {
    /// Whether every port of the app is UDP.
    pub fn is_udp(&self) -> bool {
        !self.listen.is_empty() && self.listen.iter().all(|listen| listen.protocol == Protocol::Udp)
    }

    /// Whether any of the app's host entries is limited to a URL path prefix, as in `shop.example/api`.
    pub fn has_path_prefix(&self) -> bool {
        self.listen
            .iter()
            .flat_map(|listen| &listen.hosts)
            .any(|claim| !crate::split_claim(claim).1.is_empty())
    }

    /// Returns a (listener, target) pair for every target of every listener that names its own upstream pool. This
    /// includes targets written as `HOST:*`, where `*` stands for the listener's port.
    pub fn listener_targets(&self) -> impl Iterator<Item = (&Listen, &Target)> {
        let pools =
            self.listen.iter().filter_map(|listen| Some((listen, self.pool.get(listen.pool.as_ref()?)?)));
        pools.flat_map(|(listen, pool)| pool.targets.iter().map(move |target| (listen, target)))
    }

    /// Whether the upstream pool with this name receives only UDP traffic: either all of the app's ports are UDP, or
    /// all ports that forward to this pool are.
    pub fn is_udp_pool(&self, name: &str) -> bool {
        let mut ports = self.listen.iter().filter(|listen| listen.pool.as_deref() == Some(name)).peekable();
        self.is_udp()
            || name != DEFAULT_POOL
                && ports.peek().is_some()
                && ports.all(|listen| listen.protocol == Protocol::Udp)
    }
}

impl Listen {
    /// Returns the scheme that clients use on the port: `tcp`, `tls`, `http`, `https` or `udp`.
    pub fn scheme(&self) -> &'static str {
        match (self.protocol, &self.tls) {
            (Protocol::Tcp, None) => "tcp",
            (Protocol::Tcp, Some(_)) => "tls",
            (Protocol::Http, None) => "http",
            (Protocol::Http, Some(_)) => "https",
            (Protocol::Udp, _) => "udp",
        }
    }

    /// Formats a listener briefly, such as `https:8443`, or `tcp:127.0.0.1:9000` if it does not listen on every
    /// address.
    pub fn short(&self) -> String {
        let (scheme, port) = (self.scheme(), self.port);
        match self.address == Self::default().address {
            true => format!("{scheme}:{port}"),
            false => format!("{scheme}:{}", SocketAddr::new(self.address, port)),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Format, parse};

    #[test]
    fn the_short_form_of_a_listener_starts_with_its_scheme() {
        let keys = "certificate = { cert = '/c', key = '/k' }";
        for (listen, short) in [
            ("25".to_owned(), "tcp:25"),
            ("'http:8080'".to_owned(), "http:8080"),
            ("'udp:53'".to_owned(), "udp:53"),
            (format!("{{ port = 993, tls = {{ {keys} }} }}"), "tls:993"),
            (format!("{{ port = 8443, protocol = 'http', tls = {{ {keys} }} }}"), "https:8443"),
            ("{ port = 80, protocol = 'http', address = '127.0.0.1' }".to_owned(), "http:127.0.0.1:80"),
            ("{ port = 80, address = '::1' }".to_owned(), "tcp:[::1]:80"),
        ] {
            let text = format!("[[app]]\nname = 'a'\ntargets = ['t:1']\nlisten = [{listen}]\n");
            let apps = parse(&text, Format::Toml).unwrap();
            assert_eq!(apps[0].listen[0].short(), short);
        }
    }
}
