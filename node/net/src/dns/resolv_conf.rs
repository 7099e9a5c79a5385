//! Parses `/etc/hosts` and `/etc/resolv.conf` as glibc does (hosts(5), resolv.conf(5)), so that a name resolves the
//! same here as in every other program on the machine. Pure, except for looking up the interface index of an IPv6 zone
//! ID; [`super::files`] reads the files.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
    time::Duration,
};

use flotilla_spec::Family;

/// Maximum number of DNS servers that are queried (`MAXNS` of resolv.h).
const SERVERS_MAX: usize = 3;
const DNS_PORT: u16 = 53;

/// The system's resolver configuration: `/etc/hosts` and `/etc/resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SystemConfig {
    pub hosts: Hosts,
    pub servers: ResolvConf,
}

/// The entries of `/etc/hosts`: each name with its addresses, in file order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts(HashMap<String, Vec<IpAddr>>);

impl Hosts {
    pub fn parse(text: &str) -> Hosts {
        let mut hosts: HashMap<String, Vec<IpAddr>> = HashMap::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
            // Lines that do not begin with an address are skipped.
            let Some(Ok(ip)) = words.next().map(str::parse::<IpAddr>) else { continue };
            for name in words {
                let addresses = hosts.entry(name.to_ascii_lowercase()).or_default();
                if !addresses.contains(&ip) {
                    addresses.push(ip);
                }
            }
        }
        Hosts(hosts)
    }

    /// Returns the addresses of all `/etc/hosts` lines with this name, ignoring case. For an IPv4 lookup, `::1` counts
    /// as 127.0.0.1.
    pub fn find(&self, name: &str, family: Family) -> Vec<IpAddr> {
        let of_family = |ip: &IpAddr| match (family, ip.to_canonical()) {
            (Family::V4, IpAddr::V6(Ipv6Addr::LOCALHOST)) => Some(Ipv4Addr::LOCALHOST.into()),
            (Family::V4, IpAddr::V6(_)) | (Family::V6, IpAddr::V4(_)) => None,
            (Family::Any | Family::V4 | Family::V6, ip) => Some(ip),
        };
        let mut found = Vec::new();
        let all = self.0.get(&name.to_ascii_lowercase());
        for ip in all.into_iter().flatten().filter_map(of_family) {
            if !found.contains(&ip) {
                found.push(ip);
            }
        }
        found
    }
}

/// The settings of `/etc/resolv.conf`: DNS servers, search list and options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvConf {
    /// The DNS servers in the order in which they are queried; never empty.
    pub addresses: Vec<SocketAddr>,
    /// The DNS search list: domains that are appended to a short name to resolve it.
    search: Vec<String>,
    /// Minimum number of dots in a host name for it to be looked up as an absolute name before the DNS search list is
    /// applied (`ndots`).
    ndots: usize,
    /// How long to wait for a response from one DNS server.
    pub timeout: Duration,
    /// Number of times that an unresponsive DNS server is queried.
    pub attempts: u32,
    /// Whether lookups rotate through the DNS servers round robin, instead of always starting with the first.
    pub rotate: bool,
    /// Whether DNS queries use TCP only (the `use-vc` option of `/etc/resolv.conf`).
    pub(crate) use_tcp: bool,
    /// Whether DNS queries for AAAA records are suppressed (the `no-aaaa` option of `/etc/resolv.conf`).
    pub no_aaaa: bool,
    /// Whether a name without a dot is only tried with the search list, never as an absolute name (`no-tld-query`).
    no_tld_query: bool,
}

/// The settings when there is no `/etc/resolv.conf`: the DNS server is 127.0.0.1.
impl Default for ResolvConf {
    fn default() -> ResolvConf {
        ResolvConf {
            addresses: vec![SocketAddr::new(Ipv4Addr::LOCALHOST.into(), DNS_PORT)],
            search: Vec::new(),
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            rotate: false,
            use_tcp: false,
            no_aaaa: false,
            no_tld_query: false,
        }
    }
}

/// The environment variables and host name that complement `/etc/resolv.conf`.
#[derive(Clone, Debug, Default)]
pub struct ResolverEnv {
    /// The environment variable `LOCALDOMAIN`, which replaces the `search` list of `/etc/resolv.conf`.
    pub(crate) local_domain: Option<String>,
    /// The environment variable `RES_OPTIONS`, which is applied after the `options` lines of `/etc/resolv.conf`.
    pub options: Option<String>,
    /// The machine's host name. The part after its first dot is the DNS search domain if no other is configured.
    pub(crate) host_name: String,
}

impl ResolvConf {
    pub fn with_servers(addresses: Vec<SocketAddr>) -> ResolvConf {
        ResolvConf { addresses, ..ResolvConf::default() }
    }

    pub fn parse(text: &str, env: &ResolverEnv) -> ResolvConf {
        let mut servers = ResolvConf::default();
        let mut addresses = Vec::new();
        let domains = |words: &str| -> Vec<String> { words.split_whitespace().map(str::to_owned).collect() };
        let mut search = None;
        for line in text.trim_start_matches('\u{feff}').lines() {
            // A keyword is at the beginning of its line; comments have none.
            let Some((keyword, rest)) = line.split_once([' ', '\t']) else { continue };
            match keyword {
                "nameserver" => addresses.extend(rest.split_whitespace().next().and_then(parse_nameserver)),
                "search" => search = Some(domains(rest)),
                "domain" => search = Some(domains(rest).into_iter().take(1).collect()),
                "options" => servers.apply_options(rest),
                _ => {}
            }
        }
        if !addresses.is_empty() {
            addresses.truncate(SERVERS_MAX);
            servers.addresses = addresses;
        }
        let hostname_domain = || env.host_name.trim().split_once('.').map(|(_, domain)| domains(domain));
        servers.search =
            env.local_domain.as_deref().map(domains).or(search).or_else(hostname_domain).unwrap_or_default();
        servers.apply_options(env.options.as_deref().unwrap_or_default());
        servers
    }

    /// Applies DNS resolver options from an `options` line of `/etc/resolv.conf` or from `RES_OPTIONS`. Unknown and
    /// irrelevant options are ignored.
    fn apply_options(&mut self, options: &str) {
        for option in options.split_whitespace() {
            let (name, number) = option.split_once(':').unwrap_or((option, ""));
            let number = |max: u32| number.parse::<u32>().unwrap_or(0).min(max);
            match name {
                "ndots" => self.ndots = number(15) as usize,
                "timeout" => self.timeout = Duration::from_secs(number(30).max(1).into()),
                "attempts" => self.attempts = number(5).max(1),
                "rotate" => self.rotate = true,
                "use-vc" => self.use_tcp = true,
                "no-aaaa" => self.no_aaaa = true,
                "no-tld-query" => self.no_tld_query = true,
                _ => {}
            }
        }
    }

    /// Returns the fully qualified names to query for `name`, in the order in which to try them.
    pub fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let dots = name.matches('.').count();
        let searched = self.search.iter().map(|domain| match domain.trim_matches('.') {
            "" => name.to_owned(),
            domain => format!("{name}.{domain}"),
        });
        let as_is = (dots > 0 || !self.no_tld_query).then(|| name.to_owned());
        let mut all: Vec<String> = if dots >= self.ndots {
            as_is.into_iter().chain(searched).collect()
        } else {
            searched.chain(as_is).collect()
        };
        let mut seen = Vec::new();
        all.retain(|name| {
            !seen.contains(name) && {
                seen.push(name.clone());
                true
            }
        });
        all
    }
}

/// Parses the address of a DNS server; an IPv6 address may have a zone ID, as in `fe80::1%eth0`.
fn parse_nameserver(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, DNS_PORT));
    };
    let read_ifindex = || std::fs::read_to_string(format!("/sys/class/net/{interface}/ifindex")).ok();
    let scope = interface.parse().ok().or_else(|| read_ifindex()?.trim().parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_of_the_hosts_file_has_the_addresses_of_all_its_lines() {
        let hosts = Hosts::parse(
            "\u{feff}127.0.0.1 localhost\r\n::1\tlocalhost six  # behind this nothing counts: no\n\n\
             127.0.0.2 db Db.Test alias\n  127.0.0.3 DB\nfd00::3 db\n127.0.0.2 db db\n::ffff:10.0.0.9 mapped\n\
             127.1 short\nno address\n127.0.0.4 dotted.\n#127.0.0.5 db\n",
        );
        for (name, all, v4, v6) in [
            ("db", "127.0.0.2 127.0.0.3 fd00::3", "127.0.0.2 127.0.0.3", "fd00::3"),
            ("DB.test", "127.0.0.2", "127.0.0.2", ""),
            ("alias", "127.0.0.2", "127.0.0.2", ""),
            ("localhost", "127.0.0.1 ::1", "127.0.0.1", "::1"),
            ("six", "::1", "127.0.0.1", "::1"),
            ("mapped", "10.0.0.9", "10.0.0.9", ""),
            ("dotted.", "127.0.0.4", "127.0.0.4", ""),
            ("dotted", "", "", ""),
            ("db.", "", "", ""),
            ("short", "", "", ""),
            ("address", "", "", ""),
            ("no", "", "", ""),
        ] {
            for (family, want) in [(Family::Any, all), (Family::V4, v4), (Family::V6, v6)] {
                let want: Vec<IpAddr> = want.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
                assert_eq!(hosts.find(name, family), want, "{name}, {family:?}");
            }
        }
    }

    #[track_caller]
    fn check(text: &str, want: &ResolvConf) {
        assert_eq!(&ResolvConf::parse(text, &ResolverEnv::default()), want, "{text:?}");
    }

    #[test]
    fn resolv_conf_sets_servers_search_domains_and_options() {
        let at = |text: &str| -> Vec<SocketAddr> { text.split(' ').map(|at| at.parse().unwrap()).collect() };
        let search = |text: &str| -> Vec<String> { text.split(' ').map(str::to_owned).collect() };
        let none = ResolvConf::default();
        check("", &none);
        check("# nameserver 10.0.0.1\n;nameserver 10.0.0.2\n nameserver 10.0.0.3\nnameserver x\n", &none);
        check(
            "nameserver 10.0.0.1 # the first\r\nnameserver\t10.0.0.2\nnameserver fd00::3\nnameserver 10.0.0.4\n",
            &ResolvConf { addresses: at("10.0.0.1:53 10.0.0.2:53 [fd00::3]:53"), ..none.clone() },
        );
        check("nameserver fe80::1%7", &ResolvConf { addresses: at("[fe80::1%7]:53"), ..none.clone() });
        check("search a.test b.test", &ResolvConf { search: search("a.test b.test"), ..none.clone() });
        check(
            "search a.test\ndomain b.test c.test",
            &ResolvConf { search: search("b.test"), ..none.clone() },
        );
        check(
            "options ndots:5 timeout:2 attempts:3 rotate edns0 use-vc no-aaaa no-tld-query trust-ad future:7",
            &ResolvConf {
                ndots: 5,
                timeout: Duration::from_secs(2),
                attempts: 3,
                rotate: true,
                use_tcp: true,
                no_aaaa: true,
                no_tld_query: true,
                ..none.clone()
            },
        );
        check(
            "options ndots:99 timeout:99 attempts:99\n",
            &ResolvConf { ndots: 15, timeout: Duration::from_secs(30), attempts: 5, ..none.clone() },
        );
        check(
            "options ndots:x timeout:0 attempts:0",
            &ResolvConf { ndots: 0, timeout: Duration::from_secs(1), attempts: 1, ..none },
        );
    }

    #[test]
    fn the_environment_replaces_the_search_list_and_adds_options() {
        let parse = |text: &str, local_domain: Option<&str>, host_name: &str| {
            let options = Some("ndots:2".to_owned());
            let host_name = host_name.to_owned();
            let env = ResolverEnv { local_domain: local_domain.map(str::to_owned), options, host_name };
            let ResolvConf { search, ndots, .. } = ResolvConf::parse(text, &env);
            format!("{} {ndots}", search.join(","))
        };
        assert_eq!(parse("search a\noptions ndots:3", None, "n1.b.test\n"), "a 2");
        assert_eq!(parse("", None, "n1.b.test\n"), "b.test 2");
        assert_eq!(parse("", None, "n1\n"), " 2");
        assert_eq!(parse("search a", Some("c d"), "n1.b.test"), "c,d 2");
    }

    #[test]
    fn short_names_are_searched_first_and_long_ones_last() {
        for (options, name, want) in [
            ("", "db", "db.a.test db.b db"),
            ("", "db.c", "db.c db.c.a.test db.c.b"),
            ("", "db.", "db"),
            ("", "db.c.", "db.c"),
            ("ndots:2", "db.c", "db.c.a.test db.c.b db.c"),
            ("ndots:0", "db", "db db.a.test db.b"),
            ("no-tld-query", "db", "db.a.test db.b"),
            ("no-tld-query", "db.c", "db.c db.c.a.test db.c.b"),
        ] {
            let text = format!("search a.test b. \noptions {options}");
            let servers = ResolvConf::parse(&text, &ResolverEnv::default());
            assert_eq!(servers.candidates(name).join(" "), want, "{name} with {options}");
        }
        let root = ResolvConf::parse("search . a\n", &ResolverEnv::default());
        assert_eq!(root.candidates("db").join(" "), "db db.a");
    }
}
