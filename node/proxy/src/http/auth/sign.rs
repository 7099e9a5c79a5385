//! Signatures by the user's own code: header fields that are added to a request right before it is sent.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

/// A request that is ready to be sent, for a [`Sign`] to look at.
pub struct UnsignedRequest<'a> {
    /// The method, such as `GET`.
    pub method: &'a [u8],
    /// The path and query.
    pub target: &'a str,
    /// The host that the request is for, with its port if the client named one.
    pub host: &'a str,
    /// The address of the client.
    pub client: IpAddr,
    pub(crate) head: &'a crate::http::head::Head,
}

impl UnsignedRequest<'_> {
    /// The names and values of the request's header fields, in their order.
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.head.iter().map(|field| (field.name, field.value))
    }
}

/// Signs requests. Called on the hot path of every worker, so it must neither wait nor take long.
pub trait Sign: Send + Sync {
    /// Returns the names and values of the fields to put on the request. They replace fields of the same names. Names
    /// that frame the message or concern the connection are left out.
    ///
    /// # Errors
    ///
    /// Why the request cannot be signed. It is then not sent, and the client gets a 503.
    fn sign(&self, request: &UnsignedRequest<'_>) -> Result<Vec<(String, String)>, String>;
}

/// The signers that a configuration can name, see [`crate::config::AccessConfig::signer`].
#[derive(Clone, Default)]
pub struct Signers(BTreeMap<String, Arc<dyn Sign>>);

impl Signers {
    /// Adds a signer under a name. If the name is taken, the new signer replaces the old one in generations that are
    /// prepared from now on.
    pub fn register(&mut self, name: impl Into<String>, signer: impl Sign + 'static) {
        self.0.insert(name.into(), Arc::new(signer));
    }

    /// Returns the names of all signers.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<dyn Sign>> {
        self.0.get(name).map(Arc::clone)
    }
}
