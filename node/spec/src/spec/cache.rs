//! App spec settings for the HTTP cache (RFC 9111).

use std::time::Duration;

use crate::{
    table::{OFF, Table, days, secs},
    template::{self, Part, Placeholder},
};

/// The cache settings of an app or a route. A response's own cache headers take precedence over the durations.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Cache {
    /// Larger responses are forwarded without being stored.
    #[setting(default = 8 << 20)]
    pub max_object_size: u64,
    /// Lifetime of a response that states none; 0s = a tenth of the time since its Last-Modified.
    pub default_ttl: Duration,
    /// Longest lifetime that is derived from Last-Modified; 0s = such responses are not stored.
    #[setting(default = secs(600))]
    pub heuristic_max: Duration,
    /// How long a stale response is served while no target responds, unless it forbids that.
    #[setting(default = secs(60))]
    pub stale_if_unreachable: Duration,
    /// How long a request waits for a concurrent one with the same URL, before it goes to a target itself.
    #[setting(default = secs(5))]
    pub lock_timeout: Duration,
    /// What tells stored responses apart, besides the URL and Vary.
    #[setting(table)]
    pub key: CacheKey,
    /// Lifetimes by status, for responses that state none; the first match applies before default_ttl.
    #[setting(table)]
    pub lifetime: Vec<StatusLifetime>,
}

/// On a route, `headers`, `cookies` and `template` are empty only where it declines the app's; see [`Cache::inherit_key`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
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

impl Cache {
    /// Completes the key of a route's own `cache`. A stored one may lack parts of the app's key without having declined
    /// them, and would then share responses between the clients that the app keeps apart.
    pub fn inherit_key(&mut self, app: Option<&Self>) {
        let (own, Some(Self { key: app, .. })) = (&mut self.key, app) else { return };
        own.headers = own.headers.take().or_else(|| app.headers.clone());
        own.cookies = own.cookies.take().or_else(|| app.cookies.clone());
        own.template = own.template.take().or_else(|| app.template.clone());
    }
}

impl StatusLifetime {
    /// These reject one client, and RFC 6585 forbids storing the last four.
    pub const fn is_never_stored(status: u16) -> bool {
        matches!(status, 401 | 407 | 428 | 429 | 431 | 511)
    }
}
