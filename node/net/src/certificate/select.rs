//! Ranks the certificates that cover a host. Performs no I/O. `docs/https.md` shows the rules as a table.

use flotilla_spec::TlsVersion;

/// The origin of a certificate: imported, ACME or the internal CA, in order of preference for certificate selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A certificate provided by an operator, through an import, a secret or a file.
    Imported,
    Acme,
    Internal,
}

/// The kind of certificate that an app is configured to serve: any, one from ACME, or one from the internal CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Request {
    Any,
    Acme,
    Internal,
}

/// Whether a certificate is currently valid, not yet valid or expired, in order of preference for certificate
/// selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validity {
    Valid,
    NotYetValid,
    Expired,
}

/// A certificate that is valid for a host name, and so is a candidate in certificate selection for that host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub kind: Kind,
    pub validity: Validity,
    /// Whether the certificate covers the host only through a wildcard.
    pub is_wildcard: bool,
    /// Whether the certificate's name in the certificate store is the requested host name, or the wildcard name that
    /// covers that host.
    pub is_named_for_host: bool,
    /// Whether this candidate certificate has been removed from the certificate store, which lowers its selection
    /// priority.
    pub is_removed: bool,
}

/// How well a certificate matches the kind that an app is configured to serve (such as ACME or internal CA), in order
/// of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fit {
    Requested,
    /// A publicly trusted certificate, served as a fallback for a host that is configured to use the cluster's internal
    /// CA. It is used until the leader has issued a certificate from that CA. An import of another owner is a
    /// fallback too.
    OtherKind,
    Removed,
}

/// The rank of a certificate among the candidates for one host. The lowest is served; fields compare in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub fit: Fit,
    pub validity: Validity,
    pub kind: Kind,
    pub is_wildcard: bool,
}

/// Orders TLS settings by the clients that they reject. Where one app presents its certificate for several, the lowest does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Strictness {
    requires_certificate: bool,
    is_http2_only: bool,
    min_version: TlsVersion,
    lacks_http2: bool,
}

/// Orders the apps that share a host by the clients that a handshake with them would fail. The lowest fails the fewest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandshakeRank {
    /// Whether the app has no certificate for the host, and whether it has no valid one.
    defects: (bool, bool),
    is_internal: bool,
    strictness: Strictness,
}

impl HandshakeRank {
    /// `certificate` is the app's best one for the host, and `is_internal` whether the app requests the internal CA.
    pub fn new(certificate: Option<Rank>, is_internal: bool, strictness: Strictness) -> Self {
        let defects = (certificate.is_none(), certificate.is_none_or(|it| it.validity != Validity::Valid));
        let is_internal = is_internal || certificate.is_some_and(|it| it.kind == Kind::Internal);
        Self { defects, is_internal, strictness }
    }

    /// Chooses the app for the handshakes of a host of which apps name only path prefixes; `None` without `prefixes`.
    /// Also returns whether it counts as the app of the whole host, as a wildcard does that is not of another owner.
    pub fn choose<T: Copy>(
        prefixes: impl Iterator<Item = T>,
        wildcard: Option<T>,
        catch_all: Option<T>,
        rank: impl Fn(&T) -> Self,
        is_foreign_to: impl Fn(T, T) -> bool,
    ) -> Option<(T, bool)> {
        let prefix = prefixes.min_by_key(&rank)?;
        let whole =
            wildcard.filter(|it| !is_foreign_to(*it, prefix) && rank(it).defects <= rank(&prefix).defects);
        let best = || [wildcard, Some(prefix), catch_all].into_iter().flatten().min_by_key(&rank);
        Some((whole.or_else(best)?, whole.is_some()))
    }
}

impl Strictness {
    pub fn new(requires_certificate: bool, min_version: TlsVersion, alpn: &[String]) -> Self {
        let [http1, http2] = ["http/1.1", "h2"].map(|name| alpn.iter().any(|own| own == name));
        Self {
            requires_certificate,
            is_http2_only: http2 && !http1,
            min_version,
            lacks_http2: http1 && !http2,
        }
    }
}

impl Rank {
    /// Returns the priority, for certificate selection in a TLS handshake, of a certificate that an app's spec lists
    /// explicitly. Regardless of how it was obtained, it has the same priority as a certificate that a user imported.
    pub fn listed(validity: Validity, is_wildcard: bool) -> Rank {
        Rank { fit: Fit::Requested, validity, kind: Kind::Imported, is_wildcard }
    }
}

impl Validity {
    /// Returns whether a certificate is valid, expired or not yet valid at `now`. All times are in seconds since 1970.
    pub fn at(now: i64, not_before: i64, not_after: i64) -> Validity {
        match now {
            _ if now > not_after => Validity::Expired,
            _ if now < not_before => Validity::NotYetValid,
            _ => Validity::Valid,
        }
    }
}

/// Returns the selection priority of a certificate for an app, or `None` if the app must never serve it.
pub fn rank(request: Request, candidate: Candidate) -> Option<Rank> {
    let Candidate { kind, validity, is_wildcard, is_named_for_host, is_removed } = candidate;
    let fit = match (request, kind) {
        (Request::Any, _) | (Request::Acme, Kind::Acme) | (Request::Internal, Kind::Internal) => {
            Fit::Requested
        }
        // An import replaces a managed certificate only if the operator has stored it under the host's name.
        (Request::Acme | Request::Internal, Kind::Imported) if !is_named_for_host => return None,
        (Request::Acme, Kind::Imported) => Fit::Requested,
        // Public clients would reject an internal certificate, and it may list the internal hosts of another app.
        (Request::Acme, Kind::Internal) => return None,
        // Clients of an internal host may trust nothing but the internal CA.
        (Request::Internal, Kind::Imported) if !is_wildcard => Fit::Requested,
        (Request::Internal, Kind::Imported | Kind::Acme) => Fit::OtherKind,
    };
    Some(Rank { fit: if is_removed { Fit::Removed } else { fit }, validity, kind, is_wildcard })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(words: &str) -> Candidate {
        let has = |word| words.split(' ').any(|token| token == word);
        Candidate {
            kind: match (has("acme"), has("internal")) {
                (true, _) => Kind::Acme,
                (_, true) => Kind::Internal,
                (false, false) => Kind::Imported,
            },
            validity: match (has("expired"), has("future")) {
                (true, _) => Validity::Expired,
                (_, true) => Validity::NotYetValid,
                (false, false) => Validity::Valid,
            },
            is_wildcard: has("wildcard"),
            is_named_for_host: !has("other-name"),
            is_removed: has("removed"),
        }
    }

    #[test]
    fn the_requested_kind_comes_first_then_validity_then_origin_then_the_exact_name() {
        use Request::{Acme, Any, Internal};
        for (request, served, outranked) in [
            (Acme, "acme", "internal"),
            (Acme, "acme wildcard", "internal"),
            (Acme, "acme expired", "internal wildcard"),
            (Acme, "acme", "acme wildcard"),
            (Acme, "acme wildcard", "acme expired"),
            (Acme, "import", "acme"),
            (Acme, "import wildcard", "acme"),
            (Acme, "acme", "import wildcard expired"),
            (Acme, "acme", "import other-name"),
            (Acme, "acme", "import removed"),
            (Internal, "internal", "acme"),
            (Internal, "internal", "import wildcard"),
            (Internal, "import", "internal"),
            (Internal, "internal wildcard", "internal future"),
            (Any, "import other-name", "import expired"),
            (Any, "import", "import future"),
            (Any, "import future", "import expired"),
            (Any, "import wildcard", "acme"),
            (Any, "acme wildcard", "internal"),
            (Any, "internal", "import expired"),
            (Any, "import", "import wildcard"),
        ] {
            let first = rank(request, candidate(served)).unwrap();
            let second = rank(request, candidate(outranked));
            assert!(second.is_none_or(|second| first < second), "{request:?}: {served} before {outranked}");
        }
    }

    #[test]
    fn a_managed_host_is_covered_only_by_its_own_kind_or_an_import_for_its_name() {
        for (request, words, fit) in [
            (Request::Acme, "acme wildcard", Some(Fit::Requested)),
            (Request::Acme, "internal wildcard", None),
            (Request::Acme, "internal", None),
            (Request::Acme, "internal removed", None),
            (Request::Acme, "import other-name", None),
            (Request::Internal, "acme wildcard", Some(Fit::OtherKind)),
            (Request::Internal, "import wildcard", Some(Fit::OtherKind)),
            (Request::Internal, "internal removed", Some(Fit::Removed)),
        ] {
            assert_eq!(rank(request, candidate(words)).map(|rank| rank.fit), fit, "{request:?}: {words}");
        }
    }
}
