//! Finds the process that owns a port through `/proc` (best effort), for the error message of a failed bind.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use crate::protocol::TransportProtocol;

/// Returns the process whose socket conflicts with `address`, as `name (pid 1)`. `None` if it is not visible to this
/// process.
pub fn of_address(address: SocketAddr, transport: TransportProtocol) -> Option<String> {
    // UDP has no listening state: an unconnected socket is reported as closed (07).
    let (tables, state) = match transport {
        TransportProtocol::Tcp => (["/proc/net/tcp", "/proc/net/tcp6"], "0A"),
        TransportProtocol::Udp => (["/proc/net/udp", "/proc/net/udp6"], "07"),
    };
    let inodes: Vec<String> = tables
        .iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .flat_map(|table| {
            listeners(&table, address, state).map(|inode| format!("socket:[{inode}]")).collect::<Vec<_>>()
        })
        .collect();
    let mut processes =
        fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let pid = processes.find(|name| name.parse::<u32>().is_ok() && holds(name, &inodes))?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(format!("{} (pid {pid})", name.trim()))
}

/// Returns the inodes of the sockets with this state that overlap `address`, from a table in the format of
/// `/proc/net/tcp`. Columns: `sl local_address rem_address st tx:rx tr:when retrnsmt uid timeout inode`.
fn listeners<'a>(table: &'a str, address: SocketAddr, wanted_state: &str) -> impl Iterator<Item = &'a str> {
    let (suffix, wanted) = (format!(":{:04X}", address.port()), address.ip().to_canonical());
    table.lines().skip(1).filter_map(move |line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let (local, state, inode) = (columns.get(1)?, columns.get(3)?, columns.get(9)?);
        let ip = parse_ip(local.strip_suffix(&suffix)?)?.to_canonical();
        let overlaps = ip == wanted || ip.is_unspecified() || wanted.is_unspecified();
        (overlaps && *state == wanted_state).then_some(*inode)
    })
}

/// Parses an IP address in `/proc/net/tcp`: 32-bit words in hexadecimal, each in the machine's byte order.
fn parse_ip(text: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(text.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    if text.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let bytes: [u8; 16] = [word(0)?, word(8)?, word(16)?, word(24)?].as_flattened().try_into().ok()?;
    Some(Ipv6Addr::from(bytes).into())
}

fn holds(pid: &str, inodes: &[String]) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    let mut links = descriptors.flatten().filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    links.any(|link| inodes.iter().any(|inode| link.as_os_str() == inode.as_str()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_listening_rows_of_the_port_on_an_overlapping_address_are_found() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 111 1 0\n\
            1: 0100007F:1F90 0100007F:D2F0 01 00000000:00000000 00:00000000 00000000     0        0 222 1 0\n\
            2: 0100007F:1F91 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 333 1 0\n\
            3: 0200007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 444 1 0\n\
            4: 00000000000000000000000001000000:1F90 0:0000 0A 00000000:00000000 00:00000000 00000000 0 0 555 1 0\n";
        for (address, expected) in [
            ("127.0.0.1:8080", &["111"][..]),
            ("[::1]:8080", &["555"]),
            ("[::]:8080", &["111", "444", "555"]),
        ] {
            assert_eq!(super::listeners(table, address.parse().unwrap(), "0A").collect::<Vec<_>>(), expected);
        }
    }
}
