//! ACME state (RFC 8555): the ACME server, the fleet's account on it, and the orders in progress.
//!
//! It includes everything that a new leader needs to resume an order where the previous leader stopped.

use std::sync::Arc;

use flotilla_spec::{Acme, ChallengeKind};
use serde::{Deserialize, Serialize};

use super::{
    ApplyResult, Blob, Fleet, LogPosition, Origin, Timestamp, migration::wire::certificates::empty_as_none,
};
use crate::{Rejection, Reply};

/// The ACME server that certificates are ordered from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issuer {
    pub settings: Acme,
    /// The ACME account and its key, encrypted with the cluster's data key; empty if there is no account yet.
    #[serde(default, skip_serializing_if = "Blob::is_empty")]
    pub account: Blob,
}

/// The state of ordering a host's next certificate through ACME.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Order {
    /// The ACME order in progress, if any.
    pub open: Option<OpenOrder>,
    /// Number of consecutive ACME orders for the host that have failed.
    pub failures: u32,
    /// Why the last attempt to order the certificate failed, including the ACME server's error if there was one.
    /// `None` if nothing has failed since the last request for a renewal.
    #[serde(with = "empty_as_none")]
    pub problem: Option<String>,
    /// Earliest time for the next ACME order attempt, on the cluster's monotonic clock.
    pub not_before: Timestamp,
    /// Whether an ACME renewal was requested even though the current certificate is still valid.
    pub is_asked_for: bool,
    /// When the first attempt to order this host's certificate failed, on the cluster's monotonic clock. From then on,
    /// an app that needs this certificate no longer waits for it before serving its other hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_failed_at: Option<Timestamp>,
}

/// An order that has been created on the ACME server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenOrder {
    #[serde(default, skip_serializing_if = "Authority::is_first")]
    pub authority: Authority,
    pub url: String,
    /// The private key for the new certificate in PEM, encrypted with the cluster's data key.
    pub key: Blob,
    /// The ACME challenge to respond to; `None` if the ACME server already has a valid authorization for the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<Challenge>,
}

/// One of the CAs in `[acme]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Authority {
    #[default]
    First,
    Fallback,
}

/// An ACME challenge with the response that every node serves for it. It is not secret: any client can fetch it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Challenge {
    pub kind: ChallengeKind,
    pub token: String,
    /// The key authorization that answers the ACME challenge (RFC 8555 §8.1).
    pub answer: String,
}

/// A change to the cluster's replicated ACME state, such as its CA settings or certificate orders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OrderChange {
    /// Sets the ACME server. If it differs from the previous one, open orders are restarted on the new server.
    Issuer {
        settings: Acme,
    },
    /// Switches to another ACME server, and renews all certificates that the previous one issued.
    SwitchIssuer {
        settings: Acme,
    },
    /// Stores the fleet's ACME account. An empty `account` records that the ACME server no longer recognizes the
    /// previous account or its orders.
    Account {
        account: Blob,
    },
    Begin {
        host: String,
        order: OpenOrder,
    },
    /// Records a failed ACME order attempt. If `ends` is set, the order is abandoned and the next attempt creates a new
    /// one.
    Fail {
        host: String,
        problem: String,
        not_before: Timestamp,
        ends: bool,
    },
    /// Records a failed ACME order attempt like the `Fail` variant, but also sets [`Order::first_failed_at`], the time
    /// of the first failure.
    RecordFailure {
        host: String,
        problem: String,
        not_before: Timestamp,
        ends: bool,
    },
    /// Requests the immediate renewal of a host's ACME certificate.
    Ask {
        host: String,
    },
    /// Removes the ACME order state of a host that no longer needs a certificate.
    Forget {
        host: String,
    },
}

impl Authority {
    pub const ALL: [Self; 2] = [Self::First, Self::Fallback];

    fn is_first(&self) -> bool {
        *self == Self::First
    }
}

impl Order {
    pub(super) fn record_failure(&mut self, problem: &str, not_before: Timestamp, ends: bool) {
        self.problem = Some(problem.to_owned());
        self.failures = self.failures.saturating_add(u32::from(ends));
        self.not_before = not_before;
        self.open.take_if(|_| ends);
    }
}

impl Fleet {
    pub(super) fn change_orders(&mut self, at: LogPosition, change: &OrderChange) -> ApplyResult {
        match change {
            OrderChange::Issuer { settings } => self.set_issuer(at, settings),
            OrderChange::SwitchIssuer { settings } => {
                self.set_issuer(at, settings);
                let ordered =
                    self.certificates.iter().filter(|(_, existing)| existing.origin == Origin::Ordered);
                let renewal = Arc::new(Order { is_asked_for: true, ..Order::default() });
                self.orders.extend(ordered.map(|(host, _)| (host.clone(), renewal.clone())));
            }
            OrderChange::Account { account } => {
                let issuer = self.issuer.as_mut().ok_or_else(|| stale("no ACME server is configured"))?;
                Arc::make_mut(issuer).account = account.clone();
                if account.is_empty() {
                    self.abandon_open_orders();
                }
            }
            OrderChange::Begin { host, order } => {
                let existing =
                    self.orders.get(host).map(|existing| Order::clone(existing)).unwrap_or_default();
                if existing.open.is_some() {
                    return Err(stale(&format!("a certificate for {host} is already being ordered")));
                }
                self.orders.insert(host.clone(), Arc::new(Order { open: Some(order.clone()), ..existing }));
            }
            OrderChange::Fail { host, problem, not_before, ends }
            | OrderChange::RecordFailure { host, problem, not_before, ends } => {
                let mut order =
                    self.orders.get(host).map(|existing| Order::clone(existing)).unwrap_or_default();
                let mut event = format!("failed to obtain a certificate for {host}: {problem}");
                if matches!(change, OrderChange::RecordFailure { .. }) {
                    order.first_failed_at.get_or_insert(at.time);
                    if self.certificates.get(host).is_some_and(|existing| existing.origin == Origin::Ordered)
                    {
                        event = format!("failed to renew the certificate for {host}: {problem}");
                    }
                }
                if order.problem.as_ref() != Some(problem) {
                    self.record_event(at, None, None, event);
                }
                order.record_failure(problem, *not_before, *ends);
                self.orders.insert(host.clone(), Arc::new(order));
            }
            OrderChange::Ask { host } => {
                let open = self.orders.get(host).and_then(|existing| existing.open.clone());
                let order = Order { open, is_asked_for: true, ..Order::default() };
                self.orders.insert(host.clone(), Arc::new(order));
            }
            OrderChange::Forget { host } => drop(self.orders.remove(host)),
        }
        Ok(Reply::Done)
    }

    /// Drops all open ACME orders, because they are valid only for the ACME account that created them.
    fn abandon_open_orders(&mut self) {
        let orders: Vec<_> = self.orders.iter().map(|(host, order)| (host.clone(), order.clone())).collect();
        for (host, order) in orders {
            self.orders.insert(host, Arc::new(Order { open: None, ..Order::clone(&order) }));
        }
    }

    fn set_issuer(&mut self, at: LogPosition, settings: &Acme) {
        let before = self.issuer.as_ref().map(|issuer| Issuer::clone(issuer));
        if before.as_ref().is_some_and(|before| before.settings == *settings) {
            return;
        }
        let is_same_account = |before: &&Issuer| {
            let Acme { directory, external_account, .. } = &before.settings;
            (directory, external_account) == (&settings.directory, &settings.external_account)
        };
        let account = before.as_ref().filter(is_same_account).map(|before| before.account.clone());
        let fallback =
            |settings: &Acme| settings.fallback.clone().map(|it| (it.directory, it.external_account));
        let keeps_open = account.is_some()
            && before.is_some_and(|before| fallback(&before.settings) == fallback(settings));
        let orders: Vec<_> = self.orders.iter().map(|(host, order)| (host.clone(), order.clone())).collect();
        for (host, order) in orders {
            // Orders of another account are useless, and failed orders may be retried immediately.
            let open = order.open.clone().filter(|_| keeps_open);
            let order = Order { open, is_asked_for: order.is_asked_for, ..Order::default() };
            self.orders.insert(host, Arc::new(order));
        }
        self.domains.restart_orders(keeps_open);
        self.record_event(at, None, None, format!("ACME directory set to {}", settings.directory));
        let issuer = Issuer { settings: settings.clone(), account: account.unwrap_or_default() };
        self.issuer = Some(Arc::new(issuer));
    }
}

fn stale(reason: &str) -> Rejection {
    Rejection::Stale { why: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, Certificate, CertificateChange, Change, ClusterId, Command, Trust, codec};

    fn write(fleet: &mut Fleet, change: CertificateChange) -> ApplyResult {
        let command = Command { request: None, time: Timestamp(9), change: Change::Certificate(change) };
        let decoded = codec::decode_batch(&codec::encode_batch(&Batch(vec![command]))).unwrap();
        fleet.apply(fleet.index + 1, &decoded.0[0])
    }

    fn order(fleet: &mut Fleet, change: OrderChange) -> ApplyResult {
        write(fleet, CertificateChange::Order(change))
    }

    fn begin(url: &str) -> OrderChange {
        let challenge =
            Challenge { kind: ChallengeKind::Http, token: "t".to_owned(), answer: "a".to_owned() };
        let order = OpenOrder {
            authority: Authority::First,
            url: url.to_owned(),
            key: Blob(vec![1]),
            proof: Some(challenge),
        };
        OrderChange::Begin { host: "shop.example".to_owned(), order }
    }

    fn fail(ends: bool) -> OrderChange {
        let problem = "no such host".to_owned();
        OrderChange::Fail { host: "shop.example".to_owned(), problem, not_before: Timestamp(50), ends }
    }

    fn fleet() -> Fleet {
        let mut fleet = Fleet { trust: Some(Arc::new(Trust::default())), ..Fleet::default() };
        fleet.cluster.id = ClusterId("c1".to_owned());
        let settings = Acme { directory: "https://one.example/dir".to_owned(), ..Acme::default() };
        order(&mut fleet, OrderChange::Issuer { settings }).unwrap();
        order(&mut fleet, OrderChange::Account { account: Blob(vec![7]) }).unwrap();
        fleet
    }

    #[test]
    fn the_open_order_of_a_domain_ends_with_its_ca() {
        let (mut fleet, OrderChange::Begin { order: open, .. }) = (fleet(), begin("one")) else { panic!() };
        let domain = crate::Domain::new(flotilla_spec::AppName::parse("web").unwrap(), Timestamp(0));
        let open = Some(Order { open: Some(open), ..Order::default() }.into());
        fleet.domains.insert("a.test", crate::Domain { order: open, ..domain });
        for (directory, challenges) in [("https://one.example/dir", 1), ("https://two.example/dir", 0)] {
            let settings = Acme { directory: directory.to_owned(), http_port: 81, ..Acme::default() };
            order(&mut fleet, OrderChange::Issuer { settings }).unwrap();
            assert_eq!(fleet.domains.challenges().len(), challenges);
        }
    }

    #[test]
    fn a_host_has_one_open_order_at_a_time_and_it_survives_a_snapshot() {
        let mut fleet = fleet();
        order(&mut fleet, begin("one")).unwrap();
        order(&mut fleet, begin("two")).unwrap_err();
        order(&mut fleet, fail(false)).unwrap();
        let decoded = codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap();
        assert_eq!(decoded, fleet, "snapshot round trip");
        let existing = &fleet.orders["shop.example"];
        assert_eq!((existing.open.as_ref().unwrap().url.as_str(), existing.failures), ("one", 0));
        order(&mut fleet, fail(true)).unwrap();
        let count_events = |fleet: &Fleet| {
            fleet.events.iter().filter(|event| event.message.contains("no such host")).count()
        };
        assert_eq!(count_events(&fleet), 1, "a repeated error is recorded once");
        order(&mut fleet, begin("two")).unwrap();
        let certificate = Certificate {
            chain: String::new(),
            key: Blob(vec![1]),
            origin: Origin::Ordered,
            directory: None,
            since: Timestamp(0),
        };
        write(&mut fleet, CertificateChange::put("shop.example".to_owned(), certificate)).unwrap();
        assert!(fleet.orders.is_empty(), "storing the certificate removes the order");
        assert_eq!(fleet.certificates["shop.example"].since, Timestamp(9));
    }

    #[test]
    fn switching_to_another_ca_reorders_only_acme_certificates() {
        let mut fleet = fleet();
        let certificate = |origin| Certificate {
            chain: String::new(),
            key: Blob(vec![1]),
            origin,
            directory: None,
            since: Timestamp(0),
        };
        let certificates =
            [("shop.example", Origin::Ordered), ("a", Origin::Imported), ("b", Origin::Internal)];
        let certificates = certificates.map(|(name, origin)| (name.to_owned(), certificate(origin))).into();
        write(&mut fleet, CertificateChange::PutAll { certificates }).unwrap();
        order(&mut fleet, OrderChange::SwitchIssuer { settings: Acme::default() }).unwrap();
        let (host, problem) = ("shop.example".to_owned(), "CAA".to_owned());
        order(
            &mut fleet,
            OrderChange::RecordFailure { host, problem, not_before: Timestamp(50), ends: true },
        )
        .unwrap();
        let orders: Vec<_> =
            fleet.orders.values().map(|order| (order.is_asked_for, order.first_failed_at)).collect();
        assert_eq!(orders, [(true, Some(Timestamp(9)))]);
        assert!(fleet.events.iter().any(|event| event.message.starts_with("failed to renew")));
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap(), fleet);
    }

    #[test]
    fn changing_the_acme_server_drops_the_account_and_open_orders() {
        let mut fleet = fleet();
        order(&mut fleet, begin("one")).unwrap();
        order(&mut fleet, fail(false)).unwrap();
        let mut settings = fleet.issuer.clone().unwrap().settings.clone();
        settings.contact = vec!["ops@shop.example".to_owned()];
        order(&mut fleet, OrderChange::Issuer { settings: settings.clone() }).unwrap();
        let state = |fleet: &Fleet| {
            let order = &fleet.orders["shop.example"];
            let has_account = !fleet.issuer.as_ref().unwrap().account.is_empty();
            (has_account, order.open.is_some(), order.not_before)
        };
        assert_eq!(state(&fleet), (true, true, Timestamp(0)), "the order is retried immediately");
        settings.directory = "https://two.example/dir".to_owned();
        order(&mut fleet, OrderChange::Issuer { settings }).unwrap();
        assert_eq!(state(&fleet), (false, false, Timestamp(0)));
    }

    #[test]
    fn another_account_with_the_fallback_ends_open_orders() {
        let mut fleet = fleet();
        for (directory, id, is_kept) in
            [("a", "1", false), ("a", "1", true), ("b", "1", false), ("b", "2", false)]
        {
            drop(order(&mut fleet, begin("one")));
            let fallback =
                serde_json::json!({ "directory": directory, "external_account": { "id": id, "key": "k" } });
            let mut settings = fleet.issuer.clone().unwrap().settings.clone();
            settings.fallback = Some(serde_json::from_value(fallback).unwrap());
            settings.http_port += 1;
            order(&mut fleet, OrderChange::Issuer { settings }).unwrap();
            assert_eq!(fleet.orders["shop.example"].open.is_some(), is_kept, "{directory} {id}");
        }
    }
}
