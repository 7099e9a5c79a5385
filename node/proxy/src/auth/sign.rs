//! Request signing by user code: adds headers to a request just before it is sent upstream.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

/// A request that is ready to be sent upstream, as passed to a [`Sign`] implementation.
pub struct UnsignedRequest<'a> {
    /// The HTTP method of the request to be signed, such as `GET`.
    pub method: &'a [u8],
    /// The path and query of the request to be signed.
    pub target: &'a str,
    /// The host of the request, with the port if the client sent one.
    pub host: &'a str,
    /// The IP address of the client whose request is to be signed.
    pub client: IpAddr,
    pub(crate) head: &'a flotilla_http::head::Head,
}

impl UnsignedRequest<'_> {
    /// Returns the names and values of the request headers, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.head.iter().map(|field| (field.name, field.value))
    }
}

/// Signs HTTP requests before they are sent upstream. Called on the hot path of every worker thread, so it must be fast
/// and must not block.
pub trait Sign: Send + Sync {
    /// Returns the names and values of the headers to set on the request. They replace existing headers of the same
    /// name. Framing and hop-by-hop headers are ignored.
    ///
    /// # Errors
    ///
    /// Returns the reason why the request cannot be signed. The request is then not sent, and the client gets a 503.
    fn sign(&self, request: &UnsignedRequest<'_>) -> Result<Vec<(String, String)>, String>;
}

/// The registered request signers, which add headers to a request just before it is sent upstream. A configuration
/// refers to one by name, see [`flotilla_spec::Access::signer`].
#[derive(Clone, Default)]
pub struct Signers(BTreeMap<String, Arc<dyn Sign>>);

impl Signers {
    /// Registers a request signer, which adds headers to upstream requests, under a name. If the name is taken, the new
    /// signer replaces the old one in config generations that are prepared from now on.
    pub fn register(&mut self, name: impl Into<String>, signer: impl Sign + 'static) {
        self.0.insert(name.into(), Arc::new(signer));
    }

    /// Returns the names of all registered request signers.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<dyn Sign>> {
        self.0.get(name).map(Arc::clone)
    }
}
