//! One certificate, from its order to its arrival in the fleet. Each step is in the log before the next one, so another
//! leader goes on where this one stops.

use std::{
    path::PathBuf,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_proxy::certificate;
use flotilla_raft_store::{
    Availability, Blob, Certificate, CertificateChange, Change, Fleet, Issuer, OpenOrder, OrderChange,
    Origin, Proof, Timestamp,
};
use flotilla_spec::{Acme, AppName, ChallengeKind, KeyKind};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use sha2::{Digest as _, Sha256};
use tokio::{sync::Mutex, time::Instant};
use tracing::info;

use super::{authority::Http, challenge, plan};
use crate::{balancer::status::Seen, config::Config, replica::Replica, trust};

/// How often the authority is asked how far it is, and for how long.
const POLLS: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(250))
    .backoff(1.5)
    .timeout(Duration::from_secs(120));
/// How long to wait for nodes that do not show the proof yet. The authority may ask one that does.
const SHOW_TIMEOUT: Duration = Duration::from_secs(10);
/// How often balancers are checked while an order waits for them.
const BALANCER_POLL: Duration = Duration::from_millis(200);
/// How long the operator's program may take until the DNS tells the whole world what it was given.
const DNS_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause after the authority was not reached, or something here went wrong. The order stays.
const AWAY: Duration = Duration::from_secs(10);

/// Why there is no certificate yet.
pub(super) enum Trouble {
    /// The authority has refused, in its own words. The order is over.
    Refused(String),
    /// The authority is not there, or something here is not.
    Away(String),
    /// The authority does not know the account of the fleet any more.
    Forgotten,
}

impl Trouble {
    pub(super) fn words(&self) -> &str {
        match self {
            Self::Refused(words) | Self::Away(words) => words,
            Self::Forgotten => "the authority has forgotten the fleet's account: another one is made",
        }
    }
}

/// What all orders of a leader share.
pub(super) struct Work {
    pub(super) replica: Arc<Replica>,
    pub(super) config: Arc<Config>,
    /// The account, with what the fleet knew when it was opened.
    account: Mutex<Option<(Arc<Issuer>, Account)>>,
    silence_seconds: Arc<AtomicU64>,
}

impl Work {
    pub(super) fn new(replica: Arc<Replica>, config: Arc<Config>) -> Self {
        Self { replica, config, account: Mutex::default(), silence_seconds: Arc::default() }
    }

    /// Gets a certificate for `host`, or writes down why there is none.
    pub(super) async fn pursue(&self, host: &str) {
        let Err(trouble) = self.obtain(host).await else { return };
        let failures = self.order(host).map_or(0, |order| order.failures) + 1;
        let (problem, pause, ends) = match trouble {
            Trouble::Refused(problem) => {
                let silence = Duration::from_secs(self.silence_seconds.swap(0, Relaxed));
                (problem, plan::pause(failures).max(silence), true)
            }
            Trouble::Away(problem) => (problem, AWAY, false),
            Trouble::Forgotten => (Trouble::Forgotten.words().to_owned(), AWAY, true),
        };
        info!(host, problem, ?pause, "no certificate yet");
        let pause = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        let not_before = Timestamp(self.replica.now().0.saturating_add(pause));
        // If this is lost with the leader, the next one finds out for itself.
        let _lost =
            self.propose(OrderChange::Fail { host: host.to_owned(), problem, not_before, ends }).await;
    }

    async fn obtain(&self, host: &str) -> Result<(), Trouble> {
        let (settings, account) = self.account().await?;
        let obtained = self.go_on(&settings, &account, host).await;
        if matches!(obtained, Err(Trouble::Forgotten)) {
            self.forget(&account).await;
        }
        obtained
    }

    async fn go_on(&self, settings: &Acme, account: &Account, host: &str) -> Result<(), Trouble> {
        let open = match self.order(host).and_then(|order| order.open.clone()) {
            Some(open) => open,
            None => self.begin(settings, account, host).await?,
        };
        let mut order = account.order(open.url.clone()).await.map_err(|error| self.judged(error))?;
        if order.state().status == OrderStatus::Pending {
            let proven = self.prove(&mut order, &open, settings, host).await;
            if let Some(proof) = open.proof.as_ref().filter(|proof| proof.kind == ChallengeKind::Dns) {
                // What stays there does no harm.
                let _stays = self.tell_dns("unset", host, proof).await;
            }
            proven?;
        }
        let key = self.unseal(&open.key)?;
        if order.state().status == OrderStatus::Ready {
            let request = request(&key, host).map_err(|error| Trouble::Away(error.to_string()))?;
            order.finalize_csr(&request).await.map_err(|error| self.judged(error))?;
        }
        if order.state().status == OrderStatus::Invalid {
            return Err(Trouble::Refused(why_invalid(&mut order).await));
        }
        let chain = order.poll_certificate(&POLLS).await.map_err(|error| self.judged(error))?;
        self.keep(host, chain, key, open.key).await
    }

    async fn keep(&self, host: &str, chain: String, key: String, sealed: Blob) -> Result<(), Trouble> {
        let checked = certificate::check(chain.into_bytes(), key.into_bytes()).map_err(Trouble::Refused)?;
        if !checked.facts.covers(host) {
            return Err(Trouble::Refused(format!("the certificate that came is not for {host}")));
        }
        let certificate = Certificate {
            chain: checked.chain,
            key: sealed,
            origin: Origin::Ordered,
            since: Timestamp::default(),
        };
        let put = CertificateChange::Put { name: host.to_owned(), certificate };
        propose(&self.replica, put).await?;
        info!(host, issuer = checked.facts.issuer, "a certificate has come");
        Ok(())
    }

    /// The account with the authority. The first leader that needs one makes it.
    async fn account(&self) -> Result<(Acme, Account), Trouble> {
        let mut known = self.account.lock().await;
        let fleet = self.replica.fleet();
        let issuer = fleet.issuer.clone().ok_or_else(|| away("no authority is named"))?;
        if let Some((_, account)) = known.as_ref().filter(|(of, _)| *of == issuer) {
            return Ok((issuer.settings.clone(), account.clone()));
        }
        let Issuer { settings, account: sealed } = issuer.as_ref();
        let roots = if settings.ca.is_empty() { None } else { Some(self.file(&fleet, &settings.ca)?) };
        let tls = certificate::client(roots).map_err(Trouble::Away)?;
        let http = Http { tls, silence_seconds: self.silence_seconds.clone() };
        let builder = Account::builder_with_http(Box::new(http));
        let account = if sealed.is_empty() {
            let contact: Vec<String> = settings.contact.iter().map(|contact| mail(contact)).collect();
            let contact: Vec<&str> = contact.iter().map(String::as_str).collect();
            let new = NewAccount {
                contact: &contact,
                terms_of_service_agreed: settings.terms_agreed,
                only_return_existing: false,
            };
            let external = self.external(&fleet, settings)?;
            let made = builder.create(&new, settings.directory.clone(), external.as_ref()).await;
            let (account, credentials) = made.map_err(|error| self.judged(error))?;
            let credentials =
                serde_json::to_vec(&credentials).map_err(|error| Trouble::Away(error.to_string()))?;
            let account_of_fleet = self.seal(&fleet, &credentials)?;
            self.propose(OrderChange::Account { account: account_of_fleet }).await?;
            account
        } else {
            let credentials = trust::unseal(&fleet, sealed).map_err(|error| away(&format!("{error:#}")))?;
            let credentials =
                serde_json::from_slice(&credentials).map_err(|error| Trouble::Away(error.to_string()))?;
            builder.from_credentials(credentials).await.map_err(|error| self.judged(error))?
        };
        *known = self.replica.fleet().issuer.clone().map(|issuer| (issuer, account.clone()));
        Ok((settings.clone(), account))
    }

    /// Lets the next one make another account, unless somebody has already.
    async fn forget(&self, account: &Account) {
        let mut known = self.account.lock().await;
        if let Some((of, _)) = known.take_if(|(_, known)| known.id() == account.id())
            && self.replica.fleet().issuer == Some(of)
        {
            let _next_time = self.propose(OrderChange::Account { account: Blob::default() }).await;
        }
    }

    /// When the authority would like to renew a certificate, and how long it wants to hear nothing more of that.
    pub(super) async fn window(&self, name: &str) -> Option<((Timestamp, Timestamp), Duration)> {
        let fleet = self.replica.fleet();
        fleet.issuer.as_ref()?;
        let chain = CertificateDer::from_pem_slice(fleet.certificates.get(name)?.chain.as_bytes()).ok()?;
        let id = CertificateIdentifier::try_from(&chain).ok()?;
        let (_, account) = self.account().await.ok()?;
        let (told, again) = account.renewal_info(&id).await.ok()?;
        let ms = |at: i64| Timestamp(u64::try_from(at).unwrap_or(0).saturating_mul(1000));
        let window = told.suggested_window;
        Some(((ms(window.start.unix_timestamp()), ms(window.end.unix_timestamp())), again))
    }

    fn external(&self, fleet: &Fleet, settings: &Acme) -> Result<Option<ExternalAccountKey>, Trouble> {
        let Some(external) = &settings.external_account else { return Ok(None) };
        let written = self.file(fleet, &external.key)?;
        let key = mac_key(&written).ok_or_else(|| away(&format!("{} is no base64url", external.key)))?;
        Ok(Some(ExternalAccountKey::new(external.id.clone(), &key)))
    }

    async fn begin(&self, settings: &Acme, account: &Account, host: &str) -> Result<OpenOrder, Trouble> {
        let identifiers = [Identifier::Dns(host.to_owned())];
        let mut wanted = NewOrder::new(&identifiers);
        if !settings.profile.is_empty() {
            wanted = wanted.profile(&settings.profile);
        }
        let mut order = account.new_order(&wanted).await.map_err(|error| self.judged(error))?;
        let proof = self.choose_proof(&mut order, settings, host).await?;
        let algorithm = match settings.key {
            KeyKind::P256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            KeyKind::P384 => &rcgen::PKCS_ECDSA_P384_SHA384,
        };
        let key = KeyPair::generate_for(algorithm).map_err(|error| Trouble::Away(error.to_string()))?;
        let key = self.seal(&self.replica.fleet(), key.serialize_pem().as_bytes())?;
        let open = OpenOrder { url: order.url().to_owned(), key, proof };
        self.propose(OrderChange::Begin { host: host.to_owned(), order: open.clone() }).await?;
        info!(host, "a certificate is ordered");
        Ok(open)
    }

    async fn choose_proof(
        &self,
        order: &mut Order,
        settings: &Acme,
        host: &str,
    ) -> Result<Option<Proof>, Trouble> {
        let failures = self.order(host).map_or(0, |order| order.failures);
        let challenges = challenge::by_preference(&self.replica.fleet(), settings);
        let ways = plan::ways(
            &Acme { challenges, ..settings.clone() },
            host,
            failures,
            self.config.dns_command.is_some(),
        );
        let mut authorizations = order.authorizations();
        let authorization = authorizations.next().await.ok_or_else(|| away("the order is empty"))?;
        let mut authorization = authorization.map_err(|error| self.judged(error))?;
        if authorization.status == AuthorizationStatus::Valid {
            return Ok(None);
        }
        let is_offered = |kind: &ChallengeKind| {
            authorization.challenges.iter().any(|known| known.r#type == type_of(*kind))
        };
        let Some(kind) = ways.into_iter().find(is_offered) else {
            return Err(Trouble::Refused(match host.starts_with("*.") {
                true => "a wildcard is proven by the DNS: name a program in `[certificates] dns_command` of every node"
                    .to_owned(),
                false => "the authority takes none of the ways that `challenges` of `[acme]` names".to_owned(),
            }));
        };
        let challenge =
            authorization.challenge(type_of(kind)).ok_or_else(|| away("the challenge is gone"))?;
        let answer = challenge.key_authorization().as_str().to_owned();
        Ok(Some(Proof { kind, token: challenge.token.clone(), answer }))
    }

    /// Shows that the host is ours, and waits for the authority to believe it.
    async fn prove(
        &self,
        order: &mut Order,
        open: &OpenOrder,
        settings: &Acme,
        host: &str,
    ) -> Result<(), Trouble> {
        if let Some(proof) = &open.proof {
            match challenge::port_of(settings, proof.kind) {
                None => self.tell_dns("set", host, proof).await?,
                Some(port) => {
                    self.wait_for_balancers(host, port).await;
                    self.all_show(self.replica.fleet().index).await;
                }
            }
            let mut authorizations = order.authorizations();
            let authorization = authorizations.next().await.ok_or_else(|| away("the order is empty"))?;
            let mut authorization = authorization.map_err(|error| self.judged(error))?;
            if authorization.status == AuthorizationStatus::Pending {
                let challenge = authorization.challenge(type_of(proof.kind));
                let mut challenge = challenge.ok_or_else(|| away("the challenge is gone"))?;
                if challenge.status == ChallengeStatus::Pending {
                    challenge.set_ready().await.map_err(|error| self.judged(error))?;
                }
            }
        }
        match order.poll_ready(&POLLS).await {
            Ok(OrderStatus::Invalid) => Err(Trouble::Refused(why_invalid(order).await)),
            Ok(_) => Ok(()),
            Err(error) => Err(self.judged(error)),
        }
    }

    /// Waits until load balancers forward `port` to the apps that wait for the first certificate of `host`. The CA
    /// validates only once, and a failure delays the next order by a minute or more.
    async fn wait_for_balancers(&self, host: &str, port: u16) {
        let apps = challenge::apps_to_route(&self.replica.fleet(), host, port);
        let is_routed = |app: &AppName| {
            challenge::is_routed(&self.replica.fleet(), app, self.replica.now(), |balancer| {
                let servers = self.replica.board.of(balancer).unwrap_or_default().servers;
                let mut ready = servers.iter().filter(|server| server.seen == Seen::Ready);
                ready.any(|server| server.app == *app && server.address.port() == port)
            })
        };
        let deadline = Instant::now() + challenge::BALANCER_TIMEOUT;
        while !apps.iter().all(is_routed) && Instant::now() < deadline {
            tokio::time::sleep(BALANCER_POLL).await;
        }
    }

    /// Waits until every node that is there has acted on the log up to `index`: the authority may ask any of them.
    async fn all_show(&self, index: u64) {
        let shown = async {
            let mut reports = self.replica.reports.changes();
            loop {
                reports.borrow_and_update();
                let fleet = self.replica.fleet();
                let present =
                    fleet.members.iter().filter(|(_, member)| member.availability != Availability::Left);
                let is_behind = |node| {
                    let is_live = self.replica.reports.is_live(node);
                    is_live && self.replica.reports.of(node).is_none_or(|(_, report)| report.applied < index)
                };
                let is_late = present.map(|(node, _)| *node).any(is_behind);
                if !is_late || reports.changed().await.is_err() {
                    return;
                }
            }
        };
        let _late = tokio::time::timeout(SHOW_TIMEOUT, shown).await;
    }

    /// Runs the operator's program: `PROGRAM set|unset _acme-challenge.HOST VALUE`.
    async fn tell_dns(&self, what: &str, host: &str, proof: &Proof) -> Result<(), Trouble> {
        let program: &PathBuf =
            self.config.dns_command.as_ref().ok_or_else(|| away("this node has no `dns_command`"))?;
        let name = format!("_acme-challenge.{}", host.trim_start_matches("*."));
        let value = URL_SAFE_NO_PAD.encode(Sha256::digest(&proof.answer));
        let run = tokio::process::Command::new(program)
            .args([what, &name, &value])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let shown = program.display();
        match tokio::time::timeout(DNS_TIMEOUT, run).await {
            Ok(Ok(output)) if output.status.success() => Ok(()),
            Ok(Ok(output)) => {
                let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
                Err(away(&format!("{shown} {what} {name}: {}: {said}", output.status)))
            }
            Ok(Err(error)) => Err(away(&format!("{shown}: {error}"))),
            Err(_) => Err(away(&format!("{shown} {what} {name} does not end"))),
        }
    }

    fn order(&self, host: &str) -> Option<Arc<flotilla_raft_store::Order>> {
        self.replica.fleet().orders.get(host).cloned()
    }

    /// A secret of the fleet, or a file of this node.
    fn file(&self, fleet: &Fleet, name: &str) -> Result<Vec<u8>, Trouble> {
        if let Some(secret) = name.strip_prefix(trust::PREFIX) {
            let sealed = fleet.trust.as_ref().and_then(|trust| trust.secrets.get(secret));
            let sealed = sealed.ok_or_else(|| away(&format!("there is no secret `{secret}`")))?;
            return trust::unseal(fleet, sealed).map_err(|error| away(&format!("{error:#}")));
        }
        let path = match name.contains('/') {
            true => PathBuf::from(name),
            false => self.config.certificates.join(format!("{name}.pem")),
        };
        std::fs::read(&path).map_err(|error| away(&format!("{}: {error}", path.display())))
    }

    fn seal(&self, fleet: &Fleet, content: &[u8]) -> Result<Blob, Trouble> {
        trust::seal(fleet, content, "certificates").map_err(|status| away(status.message()))
    }

    fn unseal(&self, sealed: &Blob) -> Result<String, Trouble> {
        let opened = trust::unseal(&self.replica.fleet(), sealed);
        let opened = opened.map_err(|error| away(&format!("{error:#}")))?;
        String::from_utf8(opened).map_err(|_| away("the key of the order is damaged"))
    }

    async fn propose(&self, change: OrderChange) -> Result<(), Trouble> {
        propose(&self.replica, CertificateChange::Order(change)).await
    }

    /// What an error of the library means for the order.
    fn judged(&self, error: Error) -> Trouble {
        match error {
            Error::Api(problem) => match kind(&problem) {
                "badNonce" | "serverInternal" => Trouble::Away(words(&problem)),
                "accountDoesNotExist" => Trouble::Forgotten,
                _ => Trouble::Refused(words(&problem)),
            },
            Error::Timeout(_) => away("the authority takes its time"),
            error => Trouble::Away(error.to_string()),
        }
    }
}

pub(super) async fn propose(replica: &Replica, change: CertificateChange) -> Result<(), Trouble> {
    match replica.propose(None, Change::Certificate(change)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(rejection)) => Err(Trouble::Away(rejection.to_string())),
        Err(refusal) => Err(Trouble::Away(refusal.to_string())),
    }
}

fn away(why: &str) -> Trouble {
    Trouble::Away(why.to_owned())
}

/// Decodes the MAC key of an external account binding (RFC 8555 §7.3.4).
pub(super) fn mac_key(written: &[u8]) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(String::from_utf8_lossy(written).trim().trim_end_matches('=')).ok()
}

fn mail(contact: &str) -> String {
    if contact.starts_with("mailto:") { contact.to_owned() } else { format!("mailto:{contact}") }
}

fn type_of(kind: ChallengeKind) -> ChallengeType {
    match kind {
        ChallengeKind::Http => ChallengeType::Http01,
        ChallengeKind::Tls => ChallengeType::TlsAlpn01,
        ChallengeKind::Dns => ChallengeType::Dns01,
    }
}

/// The last part of a problem's type: `unauthorized`.
fn kind(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next()).unwrap_or_default()
}

/// What the authority says, and nothing else.
fn words(problem: &Problem) -> String {
    let mut words = problem.detail.clone().unwrap_or_else(|| kind(problem).to_owned());
    for part in &problem.subproblems {
        words.extend(part.detail.iter().flat_map(|detail| ["; ", detail]));
    }
    words
}

/// Why the authority does not believe that the host is ours.
async fn why_invalid(order: &mut Order) -> String {
    if let Some(problem) = &order.state().error {
        return words(problem);
    }
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        // What was read before the proof does not have the outcome.
        let Ok(state) = authorization.refresh().await else { continue };
        if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()) {
            return words(problem);
        }
    }
    "the authority calls the order invalid".to_owned()
}

/// The request for a certificate (RFC 2986) in DER.
fn request(key: &str, host: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::from_pem(key)?)?.der().to_vec())
}
