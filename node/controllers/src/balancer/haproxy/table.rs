//! Parses HAProxy's server table, the response to `show servers state;show backend`.

use std::{collections::BTreeMap, net::IpAddr};

use crate::balancer::status::ObservedServerState;

/// The servers of each HAProxy backend, in the order in which HAProxy lists them.
pub(super) type Backends = BTreeMap<String, Vec<Server>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) name: String,
    /// IP address of the HAProxy backend server; `None` if HAProxy has not resolved its name.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
    /// The weight that was set for the HAProxy server; an agent check may make the effective weight lower.
    pub(super) weight: u32,
    /// The server's initial weight, as set in HAProxy's configuration file.
    pub(super) initial_weight: u32,
    /// The HAProxy server's administrative state, as the `SRV_ADMF_*` bits of HAProxy's server-t.h, which documents
    /// them as part of the server state file format.
    pub(super) admin: u32,
    /// The HAProxy server's operational state; 0 if it fails its health check.
    pub(super) operational: u32,
    /// Whether the HAProxy server has an agent check, which can change its weight and state.
    pub(super) has_agent: bool,
    /// Whether its health check goes to another address than its traffic.
    pub(super) has_check_address: bool,
}

/// The bits of HAProxy's `srv_admin_state` that mean maintenance: forced, inherited, set by the resolver, or set by a
/// host name change. 0x04 is excluded: it only means that the server is disabled in the configuration file, and stays
/// set after the server becomes ready.
const MAINT: u32 = 0x01 | 0x02 | 0x20 | 0x40;
/// The bits of HAProxy's `srv_admin_state` that mean that a server is draining, whether forced or inherited.
const DRAIN: u32 = 0x08 | 0x10;

impl Server {
    pub(super) fn observed_state(&self) -> ObservedServerState {
        match () {
            () if self.admin & MAINT != 0 => ObservedServerState::Maint,
            () if self.admin & DRAIN != 0 || self.weight == 0 => ObservedServerState::Drain,
            () if self.operational == 0 => ObservedServerState::Failing,
            () => ObservedServerState::Ready,
        }
    }
}

/// Parses the output of HAProxy's `show servers state`. The first line is the format version, and the second has the
/// column names, which later HAProxy versions extend. The final empty line is required, so that truncated output is not
/// mistaken for a complete table.
pub(super) fn parse(text: &str) -> Result<Backends, String> {
    let mut lines = text.lines();
    match lines.next() {
        Some("1") => {}
        Some(other) if other.starts_with("Unknown command") => {
            return Err(
                "unknown command; is this the address of a `stats socket` rather than the master CLI (-S)?"
                    .to_owned(),
            );
        }
        Some(other) if !other.is_empty() => {
            return Err(format!("expected table version 1, found \"{other}\""));
        }
        Some(_) | None => {
            return Err("empty response; is the socket's level \"admin\" or \"operator\"?".to_owned());
        }
    }
    let header = lines.next().and_then(|line| line.strip_prefix("# ")).ok_or("missing column names")?;
    let columns: Vec<&str> = header.split(' ').collect();
    let mut backends = Backends::new();
    loop {
        let line = match lines.next() {
            Some("") => break,
            Some(line) => line,
            None => return Err("the response is truncated".to_owned()),
        };
        let fields: Vec<&str> = line.split(' ').collect();
        let field = |name: &str| {
            let at = columns.iter().position(|column| *column == name);
            at.and_then(|at| fields.get(at).copied()).ok_or_else(|| format!("no {name} in \"{line}\""))
        };
        let number = |name: &str| {
            field(name)?.parse::<u32>().map_err(|_| format!("{name} is not a number in \"{line}\""))
        };
        let server = Server {
            name: field("srv_name")?.to_owned(),
            address: field("srv_addr")?.parse().ok(),
            // A server of another backend may have a negative offset instead.
            port: u16::try_from(number("srv_port")?).unwrap_or(0),
            weight: number("srv_uweight")?,
            initial_weight: number("srv_iweight")?,
            admin: number("srv_admin_state")?,
            operational: number("srv_op_state")?,
            has_agent: number("srv_agent_state")? != 0,
            has_check_address: field("srv_check_addr").is_ok_and(|address| address != "-"),
        };
        backends.entry(field("be_name")?.to_owned()).or_default().push(server);
    }
    // The table has no line for a backend without servers.
    for name in lines.skip_while(|line| *line != "# name").skip(1).take_while(|line| !line.is_empty()) {
        backends.entry(name.to_owned()).or_default();
    }
    Ok(backends)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The header of `show servers state` output, with the columns of HAProxy 2.6.12.
    const HEADER: &str = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr srv_agent_addr srv_agent_port\n";

    #[test]
    fn haproxy_server_states_are_mapped_to_observed_states() {
        for (row, expected) in [
            ("3 web 1 s 127.0.0.1 0 5 1 1 2 1 0 0 14 0 0 0 - 1 - 0 0 - - 0", ObservedServerState::Maint),
            ("3 web 1 s 127.0.0.5 2 4 100 1 0 1 0 2 6 0 0 0 - 8080 - 0 0 - - 0", ObservedServerState::Ready),
            ("3 web 1 s 127.0.0.5 2 0 100 1 0 1 0 2 6 0 0 0 - 8080 - 0 0 - - 0", ObservedServerState::Ready),
            ("3 web 1 s ::1 2 0 100 1 0 1 0 2 6 0 0 0 - 4294966296 - 0 0 - - 0", ObservedServerState::Ready),
            ("3 web 1 s 127.0.0.5 2 8 100 1 0 1 0 2 6 0 0 0 - 8080 - 0 0 - - 0", ObservedServerState::Drain),
            ("3 web 1 s 127.0.0.5 2 0 0 1 0 1 0 2 6 0 0 0 - 8080 - 0 0 - - 0", ObservedServerState::Drain),
            (
                "3 web 1 s 127.0.0.5 0 0 100 1 0 1 0 2 6 0 0 0 - 8080 - 0 0 - - 0",
                ObservedServerState::Failing,
            ),
        ] {
            let backends = parse(&format!("{HEADER}{row}\n\n")).unwrap();
            assert_eq!(backends["web"][0].observed_state(), expected, "{row}");
        }
    }

    #[test]
    fn malformed_and_truncated_tables_are_rejected() {
        for text in
            ["", "\n", "Permission denied\n\n", "2\n# be_id\n", "1\nbe_id\n", "1\n# be_id be_name\n3 web\n"]
        {
            parse(text).expect_err(text);
        }
        let row = "3 web 1 s 127.0.0.5 2 0 100 1 0 1 0 2 6 0 0 0 - 8080 - 0 0 - - 0\n";
        let all = format!("{HEADER}{row}{row}\n");
        assert_eq!(parse(&all).unwrap()["web"].len(), 2);
        for end in [HEADER.len(), HEADER.len() + row.len(), all.len() - 1] {
            assert_eq!(parse(&all[..end]).expect_err("a partial table"), "the response is truncated");
        }
        assert!(parse(&format!("{HEADER}\n")).unwrap().is_empty(), "a table without servers is valid");
        let with_empty = parse(&format!("{all}# name\nweb\nmail\n\n")).unwrap();
        assert_eq!((with_empty["web"].len(), with_empty["mail"].len()), (2, 0));
    }
}
