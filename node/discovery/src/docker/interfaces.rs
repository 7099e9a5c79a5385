//! The addresses of this machine's network interfaces, which determine the container networks that the node can reach.

use std::net::IpAddr;

use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};

/// An IP address of a local network interface, with its netmask.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interface {
    pub(super) address: IpAddr,
    pub(super) netmask: IpAddr,
}

impl Interface {
    /// Whether `ip` is in the subnet of this interface.
    pub(super) fn subnet_contains(&self, ip: IpAddr) -> bool {
        match (self.address, self.netmask, ip) {
            (IpAddr::V4(own), IpAddr::V4(mask), IpAddr::V4(ip)) => own & mask == ip & mask,
            (IpAddr::V6(own), IpAddr::V6(mask), IpAddr::V6(ip)) => own & mask == ip & mask,
            _ => false,
        }
    }
}

/// Returns the addresses of all local interfaces, or none if they cannot be read.
pub(super) fn list() -> Vec<Interface> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    };
    let all = getifaddrs().into_iter().flatten();
    all.filter_map(|found| Some(Interface { address: ip(found.address?)?, netmask: ip(found.netmask?)? }))
        .collect()
}
