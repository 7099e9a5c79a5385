//! Address of an endpoint: an IP address with a port, or a Unix socket path.

use std::{
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use socket2::SockAddr;

/// Prefix that marks an upstream target address as a Unix socket path.
const UNIX_PREFIX: &str = "unix:";

/// The address of an upstream endpoint: an IP address and port, or a Unix socket path. Cloning it does not allocate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    /// An IP address and a port.
    Inet(SocketAddr),
    /// Absolute path of a Unix socket.
    Unix(Arc<Path>),
}

impl Address {
    /// Parses `unix:/path`. `None` if the prefix is missing, or if the path is not absolute or longer than the kernel
    /// allows (107 bytes, unix(7)).
    pub fn parse_unix(target: &str) -> Option<Address> {
        let path = PathBuf::from(target.strip_prefix(UNIX_PREFIX)?);
        let is_valid = path.is_absolute() && !target.contains('\0') && SockAddr::unix(&path).is_ok();
        is_valid.then(|| Address::Unix(path.into()))
    }

    /// Returns the IP address and port; `None` for a Unix socket.
    #[inline]
    pub fn inet(&self) -> Option<SocketAddr> {
        match self {
            Address::Inet(address) => Some(*address),
            Address::Unix(_) => None,
        }
    }
}

/// Whether a configured target address refers to a Unix socket.
pub fn is_unix_socket(target: &str) -> bool {
    target.starts_with(UNIX_PREFIX)
}

impl From<SocketAddr> for Address {
    #[inline]
    fn from(address: SocketAddr) -> Address {
        Address::Inet(address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Inet(address) => address.fmt(f),
            Address::Unix(path) => write!(f, "{UNIX_PREFIX}{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unix_socket_path_must_be_absolute_and_valid_for_the_kernel() {
        let longest = format!("unix:/{}", "a".repeat(106));
        for target in ["unix:/run/app.sock", "unix:/a b:80", &longest] {
            assert_eq!(
                Address::parse_unix(target).map(|address| address.to_string()).as_deref(),
                Some(target)
            );
        }
        for target in
            ["/run/app.sock", "unix:app.sock", "unix:", "unix:@name", "unix:/a\0b", &format!("{longest}a")]
        {
            assert_eq!(Address::parse_unix(target), None, "{target}");
        }
    }
}
