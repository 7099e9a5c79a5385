//! Identifies the client whose connection or request a timer belongs to, so that banning the client can abort that
//! connection or request.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
    num::NonZeroU64,
    sync::LazyLock,
};

/// A compact id of an app within this process that needs no reference counting: the hash of the app's name, computed
/// with a random key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppId(NonZeroU64);

impl AppId {
    pub fn of(name: &str) -> AppId {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        AppId(NonZeroU64::MIN | HASHER.hash_one(name))
    }
}

/// A client's IP address and the app that it is connected to, which identify the connections and requests that a ban
/// aborts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Client {
    pub ip: IpAddr,
    /// The app that a client's connection or request belongs to; `None` if it is not known yet, or if the connection
    /// may carry requests for several apps.
    pub app: Option<AppId>,
}
