//! Writes the cookies that keep a client on an endpoint or in a pool. Pure.

use flotilla_http::head::Head;
use flotilla_spec::{SameSite, StickyCookie};

/// Adds a `Set-Cookie` header with the proxy's sticky session cookie to a response.
pub fn add_set_cookie(cookie: &StickyCookie, value: &str, is_secure: bool, response: &mut Head) {
    let StickyCookie { name, max_age, same_site } = cookie;
    let seconds = max_age.as_millis().div_ceil(1000);
    let max_age = if seconds == 0 { String::new() } else { format!("; Max-Age={seconds}") };
    let same_site = match same_site {
        // Browsers reject `SameSite=None` without `Secure`.
        Some(SameSite::None) if !is_secure => "",
        None => "",
        Some(SameSite::Strict) => "; SameSite=Strict",
        Some(SameSite::Lax) => "; SameSite=Lax",
        Some(SameSite::None) => "; SameSite=None",
    };
    let secure = if is_secure { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Path=/; HttpOnly{secure}{same_site}{max_age}");
    response.add("Set-Cookie", &[cookie.as_bytes()]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_age_is_rounded_up() {
        for (millis, seconds) in [(1, 1), (999, 1), (1_000, 1), (1_001, 2), (2_500, 3), (600_000, 600)] {
            let setting = std::time::Duration::from_millis(millis);
            let mut response = Head::default();
            let mut cookie = StickyCookie::new("a");
            cookie.max_age = setting;
            add_set_cookie(&cookie, "b", false, &mut response);
            let header = response.get_all_named(b"set-cookie").next().unwrap();
            assert!(header.ends_with(format!("Max-Age={seconds}").as_bytes()), "{setting:?}");
        }
    }
}
