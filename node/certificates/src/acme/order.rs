//! Runs one ACME order, from its creation until the certificate is stored in the fleet.

use std::time::Duration;

use anyhow::Context as _;
use flotilla_node_core::telemetry::metrics;
use flotilla_proxy::certificate::{self, CertificateInfo, CertifiedPem, select::Validity};
use flotilla_raft_store::{
    Authority, Availability, Certificate, CertificateChange, Challenge, Change, DomainChange, OpenOrder,
    OrderChange, Origin, Timestamp,
};
use flotilla_spec::{Acme, AppName, ChallengeKind, KeyKind};
use instant_acme::{
    AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::Instant;
use tracing::{info, warn};

use super::{
    AcmeClient, Cause, Failure, Subject,
    account::{AccountSession, issuer_of},
    propose, propose_change, renewal_info,
};
use crate::{budget::Attempt, challenge, clock, desired, domains, later, plan};

/// How often the ACME server is polled for the status of an order, and for how long.
const POLL_POLICY: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(250))
    .backoff(1.5)
    .timeout(Duration::from_secs(120));
/// How long to wait for all nodes to serve the ACME challenge response. Validation then proceeds anyway, since the CA
/// may reach a node that is ready.
const NODES_TIMEOUT: Duration = Duration::from_secs(10);
/// Polling interval while an ACME order waits for load balancers to forward the challenge port.
const BALANCER_POLL_INTERVAL: Duration = Duration::from_millis(200);
const FIRST_WINDOW_TIMEOUT: Duration = Duration::from_secs(1);

impl AcmeClient {
    /// Orders a certificate, or resumes the open order. On failure, records the error and the time of the next attempt.
    pub(crate) async fn order(&self, subject: Subject<'_>, authority: Authority) -> Attempt {
        let (host, before) = (subject.host(), self.order_state(subject));
        let mut is_created = before.open.is_some();
        let (failure, has_account) = match self.existing_or_new_account(authority).await {
            Err(failure) => (failure, false),
            Ok(session) => match self.obtain(&session, subject, &mut is_created).await {
                Ok(()) => {
                    self.forget_failure(before.open.as_ref()).await;
                    return Attempt::Ordered;
                }
                Err(failure) => (self.check_account(&session, failure).await, true),
            },
        };
        let is_domain = matches!(subject, Subject::Domain(_));
        if is_domain && !has_account && !is_created {
            warn!(error = failure.message, "failed to get an ACME account");
            // The domain keeps its place in the queue, and the ledger pauses the CA.
            return Attempt::NoAccount(failure);
        }
        let (fleet, order, now) = (self.replica.fleet(), self.order_state(subject), self.replica.now());
        let has_two = issuer_of(&fleet, Authority::Fallback).is_some();
        let plan::Retry { after, ends_order } = match is_created {
            true => plan::retry_open(&failure, &order, self.failing_for(order.open.as_ref()).await, has_two),
            false => plan::retry_refused(&failure, &order, is_domain, has_two.then_some(authority)),
        };
        let is_abandoned = issuer_of(&fleet, authority).is_none() && order.open.is_some();
        let ends = ends_order || is_abandoned || plan::ends_resumed_order(&failure, &before);
        let is_renewal = subject.certificate(&fleet).is_some();
        metrics::record_acme_order_failure(if is_renewal { "renewal" } else { "first" });
        warn!(host, is_renewal, error = failure.message, retry_after = ?after, "failed to get a certificate");
        if let Some(open) = order.open.as_ref().filter(|_| ends) {
            self.unset_record(host, open).await;
            self.forget_failure(Some(open)).await;
        }
        let (host, problem, not_before) = (host.to_owned(), failure.message.clone(), later(now, after));
        let change = match subject {
            Subject::Domain(_) => DomainChange::FailOrder { host, problem, not_before, ends }.into(),
            Subject::Host(_) => Change::Certificate(CertificateChange::Order(OrderChange::RecordFailure {
                host,
                problem,
                not_before,
                ends,
            })),
        };
        // If the proposal is lost in a leader change, the new leader retries and sees the failure itself.
        let _lost = propose_change(&self.replica, change).await;
        if is_created { Attempt::Interrupted(failure) } else { Attempt::Refused(failure) }
    }

    /// The failures in the record of the host may be those of earlier orders.
    async fn failing_for(&self, order: Option<&OpenOrder>) -> Duration {
        let Some(order) = order else { return Duration::ZERO };
        self.failing_since.lock().await.entry(order.url.clone()).or_insert_with(Instant::now).elapsed()
    }

    async fn forget_failure(&self, order: Option<&OpenOrder>) {
        if let Some(order) = order {
            self.failing_since.lock().await.remove(&order.url);
        }
    }

    async fn obtain(
        &self,
        session: &AccountSession,
        subject: Subject<'_>,
        is_created: &mut bool,
    ) -> Result<(), Failure> {
        let host = subject.host();
        let (mut order, open) = match self.order_state(subject).open {
            Some(open) => {
                let order = session.account.order(open.url.clone()).await;
                (order.map_err(|error| Failure::from_acme_error(&open.url, error))?, open)
            }
            None => {
                let mut order = self.new_order(session, subject).await?;
                *is_created = true;
                let open = self.start_order(session, subject, &mut order).await?;
                (order, open)
            }
        };
        let failed = |error| Failure::from_acme_error(&open.url, error);
        if order.state().status == OrderStatus::Pending {
            self.request_validation(&mut order, &open, session.settings(), host).await?;
            await_validation(&mut order, &POLL_POLICY).await?;
        }
        if order.state().status == OrderStatus::Invalid {
            return Err(invalid_order_failure(&mut order).await);
        }
        let key = self.replica.credentials.unseal(&self.replica.fleet(), &open.key)?;
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(&signing_request(&key, host)?).await.map_err(failed)?;
        }
        let chain = order.poll_certificate(&POLL_POLICY).await.map_err(failed)?;
        // If the leader fails before the certificate is stored, the next one finds the order valid and resumes here.
        self.unset_record(host, &open).await;
        let checked = certificate::check(chain.into_bytes(), key)
            .map_err(|reason| unusable_certificate(&open.url, &reason))?;
        match subject {
            Subject::Host(_) => self.store_certificate(session, host, checked, &open).await,
            Subject::Domain(_) => self.store_in_domain(session, host, checked, &open).await,
        }
    }

    async fn store_in_domain(
        &self,
        session: &AccountSession,
        host: &str,
        checked: CertifiedPem,
        open: &OpenOrder,
    ) -> Result<(), Failure> {
        let current = Subject::Domain(host).certificate(&self.replica.fleet()).and_then(CertificateInfo::of);
        check_issued(host, &open.url, &checked.facts, current.as_ref(), clock::unix_seconds())?;
        let mut certificate = domains::tasks::certificate(
            &checked.chain,
            open.key.clone(),
            Some(&session.settings().directory),
        )?;
        // A handshake may be waiting. Without a window, the first poll gets it.
        certificate.renewal =
            tokio::time::timeout(FIRST_WINDOW_TIMEOUT, self.domain_window(&certificate)).await.ok().flatten();
        propose_change(
            &self.replica,
            DomainChange::Issue { certificates: vec![(host.to_owned(), certificate)] }.into(),
        )
        .await?;
        info!(host, issuer = checked.facts.issuer, "certificate issued");
        Ok(())
    }

    async fn store_certificate(
        &self,
        session: &AccountSession,
        host: &str,
        checked: CertifiedPem,
        open: &OpenOrder,
    ) -> Result<(), Failure> {
        let fleet = self.replica.fleet();
        let name = desired::name_for_order(&fleet, host);
        let current = fleet.certificates.get(&name).filter(|existing| existing.origin != Origin::Internal);
        let current = current.and_then(|existing| CertificateInfo::of(&existing.chain));
        check_issued(host, &open.url, &checked.facts, current.as_ref(), clock::unix_seconds())?;
        // An import or a change of CA may have cancelled the order in the meantime.
        let is_current = issuer_of(&fleet, session.authority)
            .is_some_and(|now| now.settings.directory == session.settings().directory);
        if !is_current || !fleet.orders.contains_key(host) {
            return Ok(());
        }
        let (key, since) = (open.key.clone(), Timestamp::default());
        let directory = issuer_of(&fleet, Authority::Fallback).map(|_| session.settings().directory.clone());
        let certificate =
            Certificate { chain: checked.chain, key, origin: Origin::Ordered, directory, since };
        propose(&self.replica, CertificateChange::put(name.clone(), certificate)).await?;
        if name != host {
            propose(&self.replica, CertificateChange::Order(OrderChange::Forget { host: host.to_owned() }))
                .await?;
        }
        info!(host, issuer = checked.facts.issuer, "certificate issued");
        Ok(())
    }

    async fn start_order(
        &self,
        session: &AccountSession,
        subject: Subject<'_>,
        order: &mut Order,
    ) -> Result<OpenOrder, Failure> {
        let challenge = self
            .choose_challenge(order, session.settings(), subject)
            .await
            .map_err(Failure::for_unstored_order)?;
        let algorithm = match session.settings().key {
            KeyKind::P256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            KeyKind::P384 => &rcgen::PKCS_ECDSA_P384_SHA384,
        };
        let key = KeyPair::generate_for(algorithm).context("failed to generate a key")?;
        let key =
            self.replica.credentials.seal_content(&self.replica.fleet(), key.serialize_pem().as_bytes())?;
        let open =
            OpenOrder { authority: session.authority, url: order.url().to_owned(), key, proof: challenge };
        let (host, stored) = (subject.host().to_owned(), open.clone());
        match subject {
            Subject::Host(_) => self.propose(OrderChange::Begin { host, order: stored }).await?,
            Subject::Domain(_) => {
                propose_change(&self.replica, DomainChange::BeginOrder { host, order: stored }.into()).await?
            }
        }
        info!(host = subject.host(), order = order.url(), "certificate ordered");
        Ok(open)
    }

    /// Creates an order at the CA. A renewal at the same CA identifies the certificate that it replaces (RFC 9773 §5),
    /// which exempts it from rate limits.
    async fn new_order(&self, session: &AccountSession, subject: Subject<'_>) -> Result<Order, Failure> {
        let (settings, host) = (session.settings(), subject.host());
        let identifiers = [host.parse().map_or_else(|_| Identifier::Dns(host.to_owned()), Identifier::Ip)];
        let request = || match settings.profile.as_str() {
            "" => NewOrder::new(&identifiers),
            profile => NewOrder::new(&identifiers).profile(profile),
        };
        let failed = |error| Failure::from_acme_error(&settings.directory, error);
        let fleet = self.replica.fleet();
        let replaced = subject
            .certificate(&fleet)
            .filter(|_| subject.directory(&fleet) == Some(&settings.directory))
            .and_then(renewal_info::identifier);
        if let Some(replaced) = replaced {
            let unless_due_to_replaces = |error| Failure::unless_due_to_replaces(&settings.directory, error);
            match session
                .account
                .new_order(&request().replaces(replaced))
                .await
                .map_err(unless_due_to_replaces)
            {
                // Retry without `replaces`: the certificate may belong to another CA or account or be replaced already,
                // or the CA ignores the field.
                Err(None) => {}
                Err(Some(failure)) => return Err(failure),
                Ok(order) => return Ok(order),
            }
        }
        session.account.new_order(&request()).await.map_err(failed)
    }

    async fn choose_challenge(
        &self,
        order: &mut Order,
        settings: &Acme,
        subject: Subject<'_>,
    ) -> Result<Option<Challenge>, Failure> {
        let (host, failures) = (subject.host(), self.order_state(subject).failures);
        let mut allowed = challenge::by_preference(&self.replica.fleet(), settings);
        allowed.retain(|kind| *kind != ChallengeKind::Dns || self.config.dns_command.is_some());
        if matches!(subject, Subject::Domain(_)) && allowed.len() > 1 {
            // The zone is the customer's.
            allowed.retain(|kind| *kind != ChallengeKind::Dns);
        }
        let url = order.url().to_owned();
        let mut authorizations = order.authorizations();
        // RFC 8555 §7.4: a CA may need no authorization at all.
        let Some(authorization) = authorizations.next().await else { return Ok(None) };
        let mut authorization = authorization.map_err(|error| Failure::from_acme_error(&url, error))?;
        if authorization.status == AuthorizationStatus::Valid {
            return Ok(None);
        }
        allowed.retain(|kind| {
            authorization.challenges.iter().any(|offered| offered.r#type == to_challenge_type(*kind))
        });
        let Some(kind) = plan::challenge_type(&allowed, host, failures) else {
            let reason = match host.starts_with("*.") {
                true => {
                    "a wildcard certificate requires dns-01: set `[certificates] dns_command` on every node"
                }
                false => "the CA offers none of the challenge types listed in `[acme] challenges`",
            };
            return Err(Failure::new(Cause::Rejected, reason));
        };
        let challenge = authorization
            .challenge(to_challenge_type(kind))
            .context("the CA no longer offers the challenge")?;
        let key_authorization = challenge.key_authorization().as_str().to_owned();
        Ok(Some(Challenge { kind, token: challenge.token.clone(), answer: key_authorization }))
    }

    /// Publishes the ACME challenge response and requests validation from the CA, unless an earlier attempt already
    /// did.
    async fn request_validation(
        &self,
        order: &mut Order,
        open: &OpenOrder,
        settings: &Acme,
        host: &str,
    ) -> Result<(), Failure> {
        let failed = |error| Failure::from_acme_error(&open.url, error);
        let mut authorizations = order.authorizations();
        let (Some(selected), Some(authorization)) = (&open.proof, authorizations.next().await) else {
            return Ok(());
        };
        let mut authorization = authorization.map_err(failed)?;
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(());
        }
        let challenge = authorization.challenge(to_challenge_type(selected.kind));
        let mut challenge = challenge
            .ok_or_else(|| Failure::new(Cause::Rejected, "the CA no longer offers the challenge"))?;
        if challenge.status != ChallengeStatus::Pending {
            return Ok(());
        }
        match challenge::port_of(settings, selected.kind) {
            None => self.set_record(host, selected).await?,
            Some(port) => {
                self.wait_for_balancers(host, port).await;
                self.wait_for_nodes(self.replica.fleet().index).await;
            }
        }
        challenge.set_ready().await.map_err(failed)
    }

    /// Waits until external load balancers forward the ACME challenge port `port` to the nodes of the apps that still
    /// need a certificate for `host`. Without this wait, the CA's single validation attempt could fail, which delays
    /// the next order by a minute or more.
    async fn wait_for_balancers(&self, host: &str, port: u16) {
        let apps = challenge::apps_to_route(&self.replica.fleet(), host, port);
        let is_routed = |app: &AppName| {
            challenge::is_routed(&self.replica.fleet(), app, self.replica.now(), |balancer| {
                (self.routes_to)(balancer, app, port)
            })
        };
        let deadline = Instant::now() + challenge::BALANCER_TIMEOUT;
        while !apps.iter().all(is_routed) && Instant::now() < deadline {
            tokio::time::sleep(BALANCER_POLL_INTERVAL).await;
        }
    }

    /// Waits until every live node has applied the Raft log up to `index`, because the CA may validate an ACME
    /// challenge against any node.
    async fn wait_for_nodes(&self, index: u64) {
        let all_applied = async {
            let mut heartbeats = self.replica.liveness.changes();
            loop {
                heartbeats.borrow_and_update();
                let fleet = self.replica.fleet();
                let present =
                    fleet.members.iter().filter(|(_, member)| member.availability != Availability::Left);
                let is_behind = |node| {
                    self.replica.liveness.current(node).is_some_and(|heartbeat| heartbeat.applied < index)
                };
                let is_any_behind = present.map(|(node, _)| *node).any(is_behind);
                if !is_any_behind || heartbeats.changed().await.is_err() {
                    return;
                }
            }
        };
        let _timed_out = tokio::time::timeout(NODES_TIMEOUT, all_applied).await;
    }

    fn order_state(&self, subject: Subject<'_>) -> flotilla_raft_store::Order {
        subject.order(&self.replica.fleet()).unwrap_or_default()
    }
}

/// Checks whether the certificate issued for the ACME order at `url` may replace the host's current certificate. `now`
/// is in seconds since the Unix epoch. Performs no I/O.
fn check_issued(
    host: &str,
    url: &str,
    issued: &CertificateInfo,
    current: Option<&CertificateInfo>,
    now: i64,
) -> Result<(), Failure> {
    if !issued.covers(host) {
        return Err(unusable_certificate(url, &format!("it does not cover {host}")));
    }
    let validity = |info: &CertificateInfo| Validity::at(now, info.not_before, info.not_after);
    if !current.is_some_and(|current| current.covers(host) && validity(current) == Validity::Valid) {
        return Ok(());
    }
    match validity(issued) {
        Validity::Valid => Ok(()),
        Validity::Expired => Err(unusable_certificate(url, "it has expired; check the system clock")),
        Validity::NotYetValid => Err(Failure::temporary(format!(
            "the certificate issued for order {url} is not valid yet; keeping the current one"
        ))),
    }
}

fn unusable_certificate(url: &str, reason: &str) -> Failure {
    Failure::new(Cause::Rejected, format!("the certificate issued for order {url} is unusable: {reason}"))
}

fn to_challenge_type(kind: ChallengeKind) -> ChallengeType {
    match kind {
        ChallengeKind::Http => ChallengeType::Http01,
        ChallengeKind::Tls => ChallengeType::TlsAlpn01,
        ChallengeKind::Dns => ChallengeType::Dns01,
    }
}

async fn await_validation(order: &mut Order, policy: &RetryPolicy) -> Result<(), Failure> {
    let error = match order.poll_ready(policy).await {
        Ok(_) => return Ok(()),
        // The challenge has a more specific error than the order; the caller fetches it.
        Err(Error::Api(_)) if order.state().status != OrderStatus::Pending => return Ok(()),
        Err(error) => error,
    };
    // A CA may keep a failed challenge open for retries (RFC 8555 §8.2).
    let failure = if matches!(error, Error::Timeout(_)) { challenge_failure(order).await } else { None };
    Err(failure.unwrap_or_else(|| Failure::from_acme_error(order.url(), error)))
}

async fn challenge_failure(order: &mut Order) -> Option<Failure> {
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        // The cached authorization predates the validation and lacks its result.
        let Ok(state) = authorization.refresh().await else { continue };
        let mut failed =
            state.challenges.iter().filter_map(|challenge| Some((&challenge.url, challenge.error.as_ref()?)));
        if let Some((url, problem)) = failed.find(|(_, it)| it.r#type.is_some() || it.detail.is_some()) {
            return Some(Failure::from_problem(url, problem));
        }
    }
    None
}

async fn invalid_order_failure(order: &mut Order) -> Failure {
    let url = order.url().to_owned();
    match (challenge_failure(order).await, &order.state().error) {
        (Some(failure), _) => failure,
        (None, Some(problem)) => Failure::from_problem(&url, problem),
        (None, None) => {
            Failure::new(Cause::Rejected, format!("the CA has marked {url} invalid, without a reason"))
        }
    }
}

/// Builds a DER-encoded certificate signing request (RFC 2986) for `host`, with the PEM private key `key`.
fn signing_request(key: &[u8], host: &str) -> anyhow::Result<Vec<u8>> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::from_pem(std::str::from_utf8(key)?)?)?.der().to_vec())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use instant_acme::{Account, BodyWrapper, BytesResponse, HttpClient};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_invalid_certificate_never_replaces_a_valid_one() {
        let info = |host: &str, not_before, not_after| CertificateInfo {
            hosts: vec![host.to_owned()],
            not_before,
            not_after,
            ..CertificateInfo::default()
        };
        let (valid, expired, future) =
            (info("a.test", 0, 200), info("a.test", 0, 99), info("a.test", 101, 300));
        let other_host = info("b.test", 0, 200);
        for (issued, current, expected) in [
            (&valid, Some(&valid), Ok(())),
            (&expired, Some(&valid), Err(Cause::Rejected)),
            // The same order is fetched again until its certificate is valid.
            (&future, Some(&valid), Err(Cause::Temporary)),
            (&future, Some(&expired), Ok(())),
            (&future, Some(&other_host), Ok(())),
            (&future, None, Ok(())),
            (&other_host, None, Err(Cause::Rejected)),
        ] {
            let result = check_issued("a.test", "url", issued, current, 100).map_err(|failure| failure.cause);
            assert_eq!(result, expected, "{issued:?} in place of {current:?}");
        }
    }

    /// A CA that responds with one document, which is a directory, an order and an authorization at once.
    struct FixedCa(Value);

    impl HttpClient for FixedCa {
        fn request(
            &self,
            _: http::Request<BodyWrapper<Bytes>>,
        ) -> futures_util::future::BoxFuture<'static, Result<BytesResponse, Error>> {
            let body = http_body_util::Full::new(Bytes::from(self.0.to_string()));
            Box::pin(async {
                Ok(http::Response::builder().header("replay-nonce", "n").body(body).unwrap().into())
            })
        }
    }

    #[tokio::test]
    async fn a_challenge_that_stays_open_with_an_error_ends_its_order() {
        for (error, cause) in [
            (json!({ "detail": "blocked" }), Cause::Rejected),
            (json!({}), Cause::Temporary),
            (json!(null), Cause::Temporary),
        ] {
            let (url, key) = (
                "https://ca.test/",
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_der(),
            );
            let ca = FixedCa(json!({
                "newNonce": url, "newAccount": url, "newOrder": url, "finalize": url, "authorizations": [url],
                "status": "pending", "identifier": { "type": "dns", "value": "a.test" },
                "challenges": [{ "type": "http-01", "url": url, "token": "t", "status": "processing", "error": error }],
            }));
            let account =
                Account::builder_with_http(Box::new(ca)).from_parts(url.into(), key.into(), url.into());
            let mut order = account.await.unwrap().order(url.into()).await.unwrap();
            let policy = RetryPolicy::new().initial_delay(Duration::from_millis(1)).timeout(Duration::ZERO);
            assert_eq!(await_validation(&mut order, &policy).await.unwrap_err().cause, cause);
        }
    }
}
