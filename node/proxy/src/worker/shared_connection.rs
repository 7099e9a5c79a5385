//! A connection on a shared port. It counts for the port at first, and then for each app that gets a request on it.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
};

use flotilla_net::close::CloseReason;
use tokio::sync::Mutex;

use super::{
    Worker,
    admit::{self, RejectReason},
    generation::WorkerConfig,
    port::LocalBinding,
    session::AdmittedConnection,
};
use crate::{
    app_group::Membership,
    limit::admission::{ConnectionLimit, ConnectionPermit},
};

/// The permits of a connection that may carry HTTP requests.
pub(crate) enum ConnectionGuard {
    /// The only app of the port has admitted it at accept.
    App(AdmittedConnection),
    Shared(Rc<SharedConnection>),
}

pub(crate) struct SharedConnection {
    permit: ConnectionPermit,
    first: OnceCell<(Rc<LocalBinding>, RefCell<AdmittedConnection>)>,
    /// By the id of the app's binding.
    others: RefCell<BTreeMap<u64, AdmittedConnection>>,
    /// Of the apps that have admitted the connection. It counts once for each group.
    memberships: RefCell<Vec<Arc<Membership>>>,
    /// Keeps concurrent streams from each waiting for a permit of their own.
    turn: Mutex<()>,
    was_rejected: Cell<bool>,
    /// Whether a trusted proxy uses the connection for several apps. Its requests then hold the apps' permits, or each
    /// app would be charged for the whole pool of that proxy.
    pub(crate) is_pooled: Cell<bool>,
}

impl ConnectionGuard {
    pub(crate) fn new_shared(permit: ConnectionPermit) -> Self {
        let (first, others, memberships, turn, was_rejected, is_pooled) = Default::default();
        Self::Shared(Rc::new(SharedConnection {
            permit,
            first,
            others,
            memberships,
            turn,
            was_rejected,
            is_pooled,
        }))
    }

    pub(crate) fn shared(&self) -> Option<&Rc<SharedConnection>> {
        match self {
            Self::App(_) => None,
            Self::Shared(shared) => Some(shared),
        }
    }

    /// Returns the guard of a TCP session, which has one app; `None` if none has admitted it.
    pub(crate) fn into_session(self) -> Option<AdmittedConnection> {
        match self {
            Self::App(admitted) => Some(admitted),
            Self::Shared(shared) => {
                let SharedConnection { permit, first, .. } = Rc::into_inner(shared)?;
                Some(first.into_inner()?.1.into_inner().holding(permit))
            }
        }
    }

    pub(crate) fn set_close_reason(&mut self, reason: CloseReason) {
        match self {
            Self::App(admitted) => admitted.set_close_reason(reason),
            Self::Shared(shared) => {
                shared.first.get().inspect(|(_, first)| first.borrow_mut().set_close_reason(reason));
                shared.others.borrow_mut().values_mut().for_each(|other| other.set_close_reason(reason));
            }
        }
    }
}

impl SharedConnection {
    pub(crate) fn first_app(&self) -> Option<&Rc<LocalBinding>> {
        self.first.get().map(|(binding, _)| binding)
    }

    pub(crate) fn only_app(&self) -> Option<&Rc<LocalBinding>> {
        self.first_app().filter(|_| self.others.borrow().is_empty())
    }

    /// Whether an app has rejected the connection, and none has admitted it.
    pub(crate) fn is_rejected(&self) -> bool {
        self.was_rejected.get() && self.first.get().is_none()
    }

    #[inline]
    pub(crate) fn is_admitted(&self, binding: &LocalBinding) -> bool {
        let id = binding.shared.id;
        self.first_app().is_some_and(|first| first.shared.id == id) || self.others.borrow().contains_key(&id)
    }

    /// Takes the connection out of the port's share, which the clients of all other hosts need for their handshakes.
    pub(crate) async fn admit_handshake(
        &self,
        worker: &Worker,
        binding: &Rc<LocalBinding>,
        worker_config: &WorkerConfig,
        peer: SocketAddr,
        unassigned: Option<Arc<ConnectionLimit>>,
    ) -> Result<(), RejectReason> {
        match unassigned {
            Some(share) => Ok(self.permit.assign(&share)?),
            None => self.admit(worker, binding, worker_config, peer).await,
        }
    }

    /// Applies an app's connection limits and access rules, unless it has admitted the connection before.
    pub(crate) async fn admit(
        &self,
        worker: &Worker,
        binding: &Rc<LocalBinding>,
        worker_config: &WorkerConfig,
        peer: SocketAddr,
    ) -> Result<(), RejectReason> {
        let _turn = self.turn.lock().await;
        if self.is_admitted(binding) {
            return Ok(());
        }
        let membership = &worker_config.shared.generation.membership;
        let is_new_to_group = !self.memberships.borrow().iter().any(|other| other.shares_group(membership));
        let admitted =
            admit::admit_to_app_or_wait(worker, binding, worker_config, &self.permit, peer, is_new_to_group)
                .await;
        let admitted = admitted.inspect_err(|_| self.was_rejected.set(true))?;
        self.memberships.borrow_mut().push(Arc::clone(membership));
        if let Err((_, admitted)) = self.first.set((Rc::clone(binding), RefCell::new(admitted))) {
            if worker_config.shared.trusts(peer.ip()) {
                self.is_pooled.set(true);
                admitted.borrow_mut().permits.0.take();
                self.first.get().and_then(|(_, first)| first.borrow_mut().permits.0.take());
            }
            self.others.borrow_mut().insert(binding.shared.id, admitted.into_inner());
        }
        Ok(())
    }
}
