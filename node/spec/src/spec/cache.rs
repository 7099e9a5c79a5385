//! App spec settings for the HTTP cache (RFC 9111).

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    AppSpec, Override, Route,
    table::{OFF, Table, days, secs},
    template::{self, Part, Placeholder},
};

/// The `cache` table as it is written. [`Cache`] is released and cannot grow, so [`CacheRules`] holds the newer keys.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub(crate) struct CacheTable {
    /// Larger responses are forwarded without being stored.
    #[setting(default = 8 << 20)]
    max_object_size: u64,
    /// Lifetime of a response that states none; 0s = a tenth of the time since its Last-Modified.
    default_ttl: Duration,
    /// Longest lifetime that is derived from Last-Modified; 0s = such responses are not stored.
    #[setting(default = secs(600))]
    heuristic_max: Duration,
    /// How long a stale response is served while no target responds, unless it forbids that.
    #[setting(default = secs(60))]
    stale_if_unreachable: Duration,
    /// How long a request waits for a concurrent one with the same URL, before it goes to a target itself.
    #[setting(default = secs(5))]
    lock_timeout: Duration,
    /// What tells stored responses apart, besides the URL and Vary.
    #[setting(table)]
    key: CacheKey,
    /// Lifetimes by status, for responses that state none; the first match applies before default_ttl.
    #[setting(table)]
    lifetime: Vec<StatusLifetime>,
}

/// The cache settings of an app or a route. A response's own cache headers take precedence over the durations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cache {
    pub max_object_size: u64,
    pub default_ttl: Duration,
    pub heuristic_max: Duration,
    pub stale_if_unreachable: Duration,
    pub lock_timeout: Duration,
}

/// The rest of a `cache` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct CacheRules {
    pub key: CacheKey,
    pub lifetime: Vec<StatusLifetime>,
}

/// On a route, `headers`, `cookies` and `template` are empty only where it declines the app's; see [`AppSpec::cache_key`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[non_exhaustive]
pub struct CacheKey {
    /// The only query parameters that count; one `*` stands for any text; default: all.
    #[setting(example = r#"["page", "sort"]"#)]
    pub keep_query: Option<Vec<String>>,
    /// Query parameters that do not count.
    #[setting(example = r#"["utm_*", "gclid"]"#)]
    pub drop_query: Vec<String>,
    /// Request headers that count.
    #[setting(example = r#"["accept-language"]"#)]
    pub headers: Option<Vec<String>>,
    /// Cookies that count.
    #[setting(example = r#"["currency"]"#)]
    pub cookies: Option<Vec<String>>,
    /// Any other placeholders that count.
    #[setting(example = r#""{protocol} {port}""#)]
    pub template: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[non_exhaustive]
pub struct StatusLifetime {
    /// Status codes.
    #[setting(no_default, example = "[404]")]
    pub status: Vec<(u16, u16)>,
    /// How long such a response is fresh; 0s = it is not stored.
    #[setting(no_default, range = OFF..=days(3650), example = r#""1m""#)]
    pub ttl: Duration,
}

impl CacheKey {
    /// Returns the headers, the cookies and the placeholders of the template.
    #[doc(hidden)]
    pub fn parts(&self) -> Vec<Placeholder> {
        let of_template = template::parse(self.template(), None).into_iter().filter_map(|part| match part {
            Part::Placeholder(placeholder) => Some(placeholder),
            Part::Text(_) | Part::Group(_) => None,
        });
        let headers =
            self.headers.iter().flatten().map(|name| Placeholder::Header(name.to_ascii_lowercase()));
        headers
            .chain(self.cookies.iter().flatten().cloned().map(Placeholder::Cookie))
            .chain(of_template)
            .collect()
    }

    pub fn template(&self) -> &str {
        self.template.as_deref().unwrap_or_default()
    }

    /// Whether it declines a part of the app's key.
    pub fn has_empty_part(&self) -> bool {
        self.headers.iter().chain(&self.cookies).any(Vec::is_empty) || self.template.as_deref() == Some("")
    }

    /// Leaves a part empty where `app` has one that this merged key lacks, and nowhere else.
    pub(crate) fn mark_declined(&mut self, app: &Self) {
        fn mark<T: Default + PartialEq>(own: &mut Option<T>, app: &Option<T>) {
            *own = own.take().filter(|own| *own != T::default()).or(app.as_ref().map(|_| T::default()));
        }
        mark(&mut self.headers, &app.headers);
        mark(&mut self.cookies, &app.cookies);
        mark(&mut self.template, &app.template);
    }
}

impl AppSpec {
    /// Returns the key of a route's own `cache`. A stored one may lack parts of the app's key without having declined
    /// them, and would then share responses between the clients that the app keeps apart.
    pub fn cache_key(&self, route: &Route) -> CacheKey {
        let (own, app) = (route.cache_rules.key.clone(), &self.cache_rules.key);
        match route.cache {
            Override::Set(_) => CacheKey {
                headers: own.headers.or_else(|| app.headers.clone()),
                cookies: own.cookies.or_else(|| app.cookies.clone()),
                template: own.template.or_else(|| app.template.clone()),
                ..own
            },
            Override::Inherit | Override::Off => own,
        }
    }
}

impl StatusLifetime {
    /// These reject one client, and RFC 6585 forbids storing the last four.
    pub const fn is_never_stored(status: u16) -> bool {
        matches!(status, 401 | 407 | 428 | 429 | 431 | 511)
    }
}

impl CacheTable {
    fn new(cache: &Cache, rules: &CacheRules) -> Self {
        let Cache { max_object_size, default_ttl, heuristic_max, stale_if_unreachable, lock_timeout } =
            *cache;
        let CacheRules { key, lifetime } = rules.clone();
        Self {
            max_object_size,
            default_ttl,
            heuristic_max,
            stale_if_unreachable,
            lock_timeout,
            key,
            lifetime,
        }
    }

    fn split(self) -> (Cache, CacheRules) {
        let Self {
            max_object_size,
            default_ttl,
            heuristic_max,
            stale_if_unreachable,
            lock_timeout,
            key,
            lifetime,
        } = self;
        let cache = Cache { max_object_size, default_ttl, heuristic_max, stale_if_unreachable, lock_timeout };
        (cache, CacheRules { key, lifetime })
    }

    pub(crate) fn read_option<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<(Option<Cache>, CacheRules), D::Error> {
        let (cache, rules) = Option::deserialize(deserializer)?.map(Self::split).unzip();
        Ok((cache, rules.unwrap_or_default()))
    }

    pub(crate) fn read_override<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<(Override<Cache>, CacheRules), D::Error> {
        let table = Override::<Self>::deserialize(deserializer)?;
        let rules = table.resolve(None).map(|table| table.clone().split().1);
        Ok((table.map(|table| table.clone().split().0), rules.unwrap_or_default()))
    }

    pub(crate) fn write_option(cache: &Option<Cache>, rules: &CacheRules) -> Option<Self> {
        cache.as_ref().map(|cache| Self::new(cache, rules))
    }

    pub(crate) fn write_override(cache: &Override<Cache>, rules: &CacheRules) -> Override<Self> {
        cache.map(|cache| Self::new(cache, rules))
    }
}

impl Default for Cache {
    fn default() -> Self {
        CacheTable::default().split().0
    }
}

impl Serialize for Cache {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        CacheTable::new(self, &CacheRules::default()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Cache {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match CacheTable::deserialize(deserializer)?.split() {
            (cache, rules) if rules == CacheRules::default() => Ok(cache),
            _ => Err(serde::de::Error::custom("a `Cache` cannot hold `key` or `lifetime`")),
        }
    }
}
