//! Reads and writes the session cookie and the login cookie of one OpenID Connect client (relying party). Performs no
//! I/O.
//!
//! Browsers silently drop a cookie of more than 4,096 bytes (RFC 6265 §6.1), so a long session is split across several
//! cookies. The first one starts with the number of chunks.

use crate::message::Request;

const NAME_PREFIX: &str = "flotilla-oidc-";
/// Maximum length in bytes of the value of each cookie that an OpenID Connect session is split across. It leaves room
/// for the cookie's name and attributes within the browser's size limit.
pub(crate) const CHUNK_BYTES: usize = 3_800;
/// Maximum number of cookies that one OpenID Connect session may be split across. Together, these cookies take less
/// than half of the proxy's default header size limit.
pub(crate) const CHUNKS_MAX: usize = 8;
/// Lifetime of the cookie that tracks an OpenID Connect login in progress, in seconds. A login that takes longer is
/// restarted.
pub(crate) const LOGIN_SECONDS: u64 = 15 * 60;

/// Access to the cookies in an HTTP request that belong to one OpenID Connect client (relying party).
pub(crate) struct Cookies<'a> {
    request: &'a Request<'a>,
    /// The name of the OpenID Connect session cookie. Related cookies use this name with a suffix: the additional
    /// cookies across which a large session is split, and the cookie that tracks a login in progress.
    name: String,
}

/// The content of the CSRF protection cookie for OpenID Connect logins. It binds a login's `state` parameter to the
/// browser that started the login (RFC 6749 §10.12). All logins from one browser share one such cookie, so that
/// unfinished logins do not accumulate cookies.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LoginCookie {
    /// A random value in the OIDC login cookie that identifies the browser, so that only the browser that started a
    /// login can complete it.
    pub(crate) binding: String,
    /// When this browser last completed an OpenID Connect login, in Unix seconds; 0 if it has started another login
    /// since.
    pub(crate) completed_at: u64,
}

/// Whether a cookie name is one that this crate uses for OpenID Connect sessions and unfinished logins. Such cookies
/// must not be forwarded to upstream servers.
pub fn is_own_cookie(name: &[u8]) -> bool {
    ["", "__Host-", "__Secure-"].iter().any(|prefix| {
        name.strip_prefix(prefix.as_bytes()).is_some_and(|rest| rest.starts_with(NAME_PREFIX.as_bytes()))
    })
}

/// Returns a copy of each of these `Set-Cookie` values for each path.
pub(crate) fn for_paths<'a>(cookies: impl Iterator<Item = &'a String>, paths: &[&str]) -> Vec<String> {
    let parts =
        cookies.filter_map(|cookie| Some((cookie.split_once("; ")?.0, cookie.splitn(3, "; ").nth(2)?)));
    parts
        .flat_map(|(pair, rest)| paths.iter().map(move |path| format!("{pair}; Path={path}; {rest}")))
        .collect()
}

impl<'a> Cookies<'a> {
    /// Creates the accessor for the login and session cookies that one OpenID Connect client uses in `request`. `id`
    /// goes into the cookie names, to distinguish them from those of other OpenID Connect clients on the same host.
    pub(crate) fn new(id: &str, request: &'a Request<'a>) -> Self {
        // `__Host-` keeps sibling domains from setting the cookie, but requires the path `/`.
        let prefix = match (request.is_secure(), request.base) {
            (true, "") => "__Host-",
            (true, _) => "__Secure-",
            (false, _) => "",
        };
        Self { request, name: format!("{prefix}{NAME_PREFIX}{id}") }
    }

    /// Returns the encrypted OpenID Connect session, reassembled from the cookies that it is split across; `None` if
    /// one of those cookies is missing.
    pub(crate) fn session(&self) -> Option<String> {
        let (count, first) = self.get(&self.name)?.split_once('.')?;
        let count = count.parse().ok().filter(|count| *count <= CHUNKS_MAX)?;
        (1..count)
            .try_fold(first.to_owned(), |joined, index| Some(joined + self.get(&self.chunk_name(index))?))
    }

    /// Returns the `Set-Cookie` values that store the encrypted OpenID Connect session `sealed`, split across as many
    /// cookies as its size requires. Surplus cookies from an earlier, larger session are deleted.
    pub(crate) fn set_session(&self, sealed: &str, max_age: u64) -> Vec<String> {
        let count = sealed.len().div_ceil(CHUNK_BYTES);
        let chunks = sealed.as_bytes().chunks(CHUNK_BYTES).map(String::from_utf8_lossy).enumerate();
        let set = chunks.map(|(index, chunk)| match index {
            0 => self.set(&self.name, &format!("{count}.{chunk}"), max_age),
            _ => self.set(&self.chunk_name(index), &chunk, max_age),
        });
        set.chain(self.delete_chunks(count)).collect()
    }

    /// Returns the `Set-Cookie` values that delete all cookies of this OpenID Connect client: those that store the
    /// session, and the one that tracks a login in progress.
    pub(crate) fn delete_all(&self) -> Vec<String> {
        let always = [self.set(&self.login_name(), "", 0), self.set(&self.name, "", 0)];
        always.into_iter().chain(self.delete_chunks(1)).collect()
    }

    pub(crate) fn login(&self) -> Option<LoginCookie> {
        let (binding, completed_at) = self.get(&self.login_name())?.split_once('.')?;
        let is_valid = (16..=64).contains(&binding.len())
            && binding.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        is_valid
            .then_some(LoginCookie { binding: binding.to_owned(), completed_at: completed_at.parse().ok()? })
    }

    pub(crate) fn set_login(&self, LoginCookie { binding, completed_at }: &LoginCookie) -> String {
        self.set(&self.login_name(), &format!("{binding}.{completed_at}"), LOGIN_SECONDS)
    }

    fn delete_chunks(&self, from: usize) -> impl Iterator<Item = String> {
        let names = (from..CHUNKS_MAX).map(|index| self.chunk_name(index));
        names.filter(|name| self.get(name).is_some()).map(|name| self.set(&name, "", 0))
    }

    fn chunk_name(&self, index: usize) -> String {
        format!("{}-{index}", self.name)
    }

    fn login_name(&self) -> String {
        format!("{}-login", self.name)
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        // In bytes, because the cookies of the site itself need not be UTF-8.
        let headers = self.request.headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(b"cookie"));
        let mut pairs = headers.flat_map(|(_, value)| value.split(|byte| *byte == b';'));
        let value =
            pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
        std::str::from_utf8(value).ok()
    }

    fn set(&self, name: &str, value: &str, max_age: u64) -> String {
        let path = if self.request.base.is_empty() { "/" } else { self.request.base };
        let secure = if self.request.is_secure() { "; Secure" } else { "" };
        format!("{name}={value}; Path={path}; Max-Age={max_age}; HttpOnly; SameSite=Lax{secure}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::tests::request;

    /// Returns the `Cookie` header that a browser sends after it has received these `Set-Cookie` values.
    fn cookie_header(set: &[String]) -> Vec<u8> {
        let pairs = set.iter().map(|cookie| cookie.split(';').next().unwrap().as_bytes());
        [&b"site=\xff"[..]].into_iter().chain(pairs).collect::<Vec<_>>().join(&b"; "[..])
    }

    #[test]
    fn a_session_of_any_size_fits_into_cookies_that_browsers_accept() {
        for length in [1, CHUNK_BYTES, CHUNK_BYTES + 1, CHUNK_BYTES * CHUNKS_MAX] {
            let sealed: String = ('a'..='z').cycle().take(length).collect();
            let set = Cookies::new("1234abcd", &request(&[])).set_session(&sealed, 86_400);
            assert!(set.iter().all(|cookie| cookie.len() <= 4_096 && is_own_cookie(cookie.as_bytes())));
            let (all, partial) = (cookie_header(&set), cookie_header(&set[..set.len() - 1]));
            assert_eq!(Cookies::new("1234abcd", &request(&[(b"Cookie", &all)])).session(), Some(sealed));
            assert_eq!(Cookies::new("1234abcd", &request(&[(b"Cookie", &partial)])).session(), None);
            assert_eq!(Cookies::new("other", &request(&[(b"Cookie", &all)])).session(), None);
        }
    }

    #[test]
    fn a_shorter_session_deletes_the_chunks_of_the_longer_one() {
        let long =
            cookie_header(&Cookies::new("a", &request(&[])).set_session(&"x".repeat(2 * CHUNK_BYTES), 9));
        assert_eq!(
            Cookies::new("a", &request(&[(b"cookie", &long)])).set_session("y", 9),
            [
                "__Host-flotilla-oidc-a=1.y; Path=/; Max-Age=9; HttpOnly; SameSite=Lax; Secure",
                "__Host-flotilla-oidc-a-1=; Path=/; Max-Age=0; HttpOnly; SameSite=Lax; Secure"
            ]
        );
    }

    #[test]
    fn a_site_below_a_path_prefix_keeps_its_cookies_there() {
        assert_eq!(
            Cookies::new("a", &Request { base: "/wiki", ..request(&[]) }).set_session("y", 9),
            ["__Secure-flotilla-oidc-a=1.y; Path=/wiki; Max-Age=9; HttpOnly; SameSite=Lax; Secure"]
        );
    }
}
