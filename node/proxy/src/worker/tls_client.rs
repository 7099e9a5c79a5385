//! Checks that the client of an open TLS connection still satisfies the client certificate (mTLS) policies of the apps
//! that it uses.
//!
//! The handshake verifies the client against the policy of one app at one point in time. The policy may change while
//! the connection is open, and on a shared port the connection may carry requests for other apps. So each request is
//! checked against the current policy of its app, and each worker periodically aborts the requests that no longer
//! pass.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeSet,
    rc::Rc,
    sync::Arc,
};

use flotilla_net::runtime::clock::{AbortHandle, Timer};
use flotilla_rules::identity::Identity;
use flotilla_spec::{TlsVersion, tls_algorithms::Algorithms};
use rustls::pki_types::CertificateDer;

use crate::{
    generation::state::ActiveConfig,
    port::PortBinding,
    tls::{Tls, client_auth::Policy},
    worker::Worker,
};

pub(crate) struct TlsClient {
    version: TlsVersion,
    /// The cipher suite and the group; with QUIC, which does not report them, all that the handshake could use.
    algorithms: Algorithms,
    /// The certificate chain that the client presented, leaf first.
    chain: Box<[CertificateDer<'static>]>,
    /// Whether the server requested a client certificate in the handshake.
    certificate_requested: bool,
    /// The admission of the most recent request.
    last: Cell<Admission>,
    /// The apps that have admitted this TLS connection, starting with the one that handled the handshake.
    apps: RefCell<Vec<(Arc<PortBinding>, Admission)>>,
    abort_handle: RefCell<Option<AbortHandle>>,
    identity: OnceCell<Box<Identity>>,
}

/// An app's acceptance of the client of one connection.
#[derive(Clone, Copy, Default)]
struct Admission {
    /// Unique on the worker.
    id: u64,
    binding: u64,
    /// The id of the policy against which the client was last verified.
    policy: u64,
}

impl Admission {
    fn new(binding: &PortBinding, policy: &Policy) -> Self {
        thread_local!(static LAST_ID: Cell<u64> = const { Cell::new(0) });
        LAST_ID.set(LAST_ID.get() + 1);
        Self { id: LAST_ID.get(), binding: binding.id, policy: policy.id }
    }
}

impl TlsClient {
    /// Registers a TLS client whose handshake with an app has satisfied that app's client certificate policy, so that
    /// the client can be checked again when the policy changes.
    pub(crate) fn register(
        worker: &Worker,
        binding: &Arc<PortBinding>,
        policy: &Policy,
        (version, algorithms): (TlsVersion, Algorithms),
        chain: Vec<CertificateDer<'static>>,
    ) -> Rc<TlsClient> {
        let admission = Admission::new(binding, policy);
        let client = Rc::new(TlsClient {
            version,
            algorithms,
            chain: chain.into(),
            certificate_requested: policy.requests_certificate(),
            last: Cell::new(admission),
            apps: RefCell::new(if policy.is_deferred() {
                Vec::new()
            } else {
                vec![(Arc::clone(binding), admission)]
            }),
            abort_handle: RefCell::default(),
            identity: OnceCell::new(),
        });
        worker.sweep_lists.tls_clients.push(Rc::downgrade(&client));
        client
    }

    /// Registers the timer that is used to abort this TLS connection if a changed client certificate policy no longer
    /// allows the client.
    pub(crate) fn set_abort_timer(&self, timer: &Timer) {
        self.abort_handle.replace(Some(timer.abort_handle()));
    }

    /// Whether the client certificate policy in the app's active configuration allows a request on this TLS connection.
    /// The request's `timer` is aborted when that changes.
    #[inline]
    pub(crate) fn is_admitted(
        &self,
        binding: &Arc<PortBinding>,
        active: &ActiveConfig,
        timer: &Timer,
    ) -> bool {
        let (Some(tls), last) = (active.tls(), self.last.get()) else { return true };
        let is_admitted =
            (last.binding, last.policy) == (binding.id, tls.policy_id()) || self.admit(binding, tls);
        timer.set_admission(self.last.get().id);
        is_admitted
    }

    #[cold]
    fn admit(&self, binding: &Arc<PortBinding>, tls: &Tls) -> bool {
        let policy = &tls.current().policy;
        let mut apps = self.apps.borrow_mut();
        let known = apps.iter().position(|(app, _)| Arc::ptr_eq(app, binding));
        // A separate handshake with this app would enforce its TLS version and algorithms, and request a certificate.
        let needs_own_handshake = self.version < tls.config.spec.min_version
            || !Algorithms::allowed_by(&tls.config.spec).includes(self.algorithms)
            || policy.requests_certificate() && !self.certificate_requested;
        match known {
            Some(index) if apps[index].1.policy == policy.id || policy.admits(&self.chain) => {
                apps[index].1.policy = policy.id
            }
            None if !needs_own_handshake && policy.admits(&self.chain) => {
                apps.push((Arc::clone(binding), Admission::new(binding, policy)))
            }
            Some(_) | None => return false,
        }
        self.last.set(apps[known.unwrap_or(apps.len() - 1)].1);
        true
    }

    /// Aborts the requests on this worker whose app no longer admits their client.
    pub(crate) async fn revalidate_all(worker: &Worker) {
        let (clients, ended) = (&worker.sweep_lists.tls_clients, RefCell::new(BTreeSet::new()));
        clients
            .sweep(|client| client.upgrade().is_some_and(|it| it.revalidate(&mut ended.borrow_mut())))
            .await;
        if !ended.borrow().is_empty() {
            worker.clock.abort_admissions(|id| ended.borrow().contains(&id));
        }
    }

    /// Rechecks the client against every app that has admitted it, and adds the admissions that end to `ended`. Closes
    /// the connection if none is left, and returns whether it stays open.
    ///
    /// If an app's traffic is split between two config generations, it is enough that one generation accepts the
    /// certificate.
    fn revalidate(&self, ended: &mut BTreeSet<u64>) -> bool {
        let mut apps = self.apps.borrow_mut();
        if apps.is_empty() {
            return true;
        }
        for (binding, admission) in &mut *apps {
            let active = binding.active.load();
            let Some(active) = active.as_deref() else { continue };
            let generations = [Some(active), active.split.as_ref().map(|split| &*split.older)];
            let mut settings = generations.into_iter().flatten().map(ActiveConfig::tls);
            if settings.clone().any(|tls| tls.is_none_or(|tls| tls.policy_id() == admission.policy)) {
                continue;
            }
            match settings
                .find_map(|tls| Some(tls?.current()).filter(|latest| latest.policy.admits(&self.chain)))
            {
                Some(latest) => admission.policy = latest.policy.id,
                None => {
                    tracing::debug!(app = %binding.app, "a client is no longer admitted");
                    ended.insert(admission.id);
                    self.last.take();
                }
            }
        }
        apps.retain(|(_, admission)| !ended.contains(&admission.id));
        if apps.is_empty() {
            self.abort_handle.borrow().iter().for_each(AbortHandle::abort);
        }
        !apps.is_empty()
    }

    /// The details of the client certificate, if the app that accepted the request has verified one.
    pub(crate) fn identity(&self, active: &ActiveConfig) -> Option<&Identity> {
        let certificate = self.chain.first().filter(|_| active.verifies_clients())?;
        Some(self.identity.get_or_init(|| Box::new(Identity::from_der(certificate))))
    }
}
