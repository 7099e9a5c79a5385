//! The cipher suites and key exchange groups of rustls, with their IANA and OpenSSL names.

use crate::Tls;

/// The code point, and the names. The first name is IANA's.
type Algorithm = (u16, &'static [&'static str]);

pub(crate) const TLS_1_3_SUITES: [Algorithm; 3] = [
    (0x1301, &["TLS_AES_128_GCM_SHA256"]),
    (0x1302, &["TLS_AES_256_GCM_SHA384"]),
    (0x1303, &["TLS_CHACHA20_POLY1305_SHA256"]),
];
pub(crate) const TLS_1_2_SUITES: [Algorithm; 6] = [
    (0xc02b, &["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "ECDHE-ECDSA-AES128-GCM-SHA256"]),
    (0xc02c, &["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "ECDHE-ECDSA-AES256-GCM-SHA384"]),
    (0xcca9, &["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-ECDSA-CHACHA20-POLY1305"]),
    (0xc02f, &["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "ECDHE-RSA-AES128-GCM-SHA256"]),
    (0xc030, &["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", "ECDHE-RSA-AES256-GCM-SHA384"]),
    (0xcca8, &["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-RSA-CHACHA20-POLY1305"]),
];
/// The first is only for TLS 1.3.
pub(crate) const GROUPS: [Algorithm; 4] = [
    (0x11ec, &["X25519MLKEM768"]),
    (0x001d, &["x25519"]),
    (0x0017, &["secp256r1", "prime256v1", "P-256"]),
    (0x0018, &["secp384r1", "P-384"]),
];

/// A set of cipher suites and groups. No suite has the code point of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Algorithms(u16);

impl Algorithms {
    /// Returns what a listener allows. As in OpenSSL, the suites of each TLS version are restricted separately.
    pub fn allowed_by(tls: &Tls) -> Self {
        let lists: [(&[Algorithm], _); 3] =
            [(&TLS_1_3_SUITES, &tls.ciphers), (&TLS_1_2_SUITES, &tls.ciphers), (&GROUPS, &tls.groups)];
        Self::of(lists.into_iter().flat_map(|(all, names)| {
            let is_restricted = all.iter().any(|one| is_listed(one, names));
            all.iter().filter(move |one| !is_restricted || is_listed(one, names)).map(|(code, _)| *code)
        }))
    }

    pub fn of(codes: impl IntoIterator<Item = u16>) -> Self {
        let all = || TLS_1_3_SUITES.iter().chain(&TLS_1_2_SUITES).chain(&GROUPS);
        let indexes = codes.into_iter().filter_map(|code| all().position(|(known, _)| *known == code));
        Self(indexes.fold(0, |bits, index| bits | 1 << index))
    }

    pub fn includes(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }
}

pub(crate) fn is_listed((_, own): &Algorithm, names: &[String]) -> bool {
    names.iter().any(|name| own.iter().any(|own| own.eq_ignore_ascii_case(name)))
}
