//! `flotilla check --pre`: validates a node's config file against the local host before the node is started.
//!
//! All problems are reported at once, and nothing is modified: no directory is created, and ports are only bound
//! briefly to test that they are available.

use std::{
    fs, io,
    net::{SocketAddr, TcpListener, ToSocketAddrs as _},
    ops::Range,
    path::Path,
};

use flotilla_raft_store::Store;
use flotilla_spec::{Diagnostic, decode_text};
use nix::unistd::{AccessFlags, access};

use crate::{
    config::{ClientSecretSource, Config, ConfigFile, OidcConfig, Problems},
    host::token_file,
};

/// Maximum number of parse errors reported. A file with more is probably not a node config.
const PARSE_ERRORS_MAX: usize = 50;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// One-line summary of the node's main settings; empty if the config file cannot be read.
    pub summary: String,
    /// Errors that prevent the node from starting or from running as intended.
    pub problems: Vec<String>,
    /// Informational findings of the node config check that are not errors.
    pub notes: Vec<String>,
}

pub fn check(path: &Path) -> CheckReport {
    let mut report = CheckReport::default();
    let Some(file) = parse(path, &mut report.problems) else { return report };
    let has_certificates = file.certificates.directory.is_some();
    let mut problems = Problems::default();
    let config = file.resolve_with_fallbacks(&mut problems);
    report.problems.append(&mut problems.0);
    report.summary = format!(
        "{} in {}/{}: cluster on {}, admin on {}, data in {}",
        config.name,
        config.region,
        config.zone,
        config.cluster_listen,
        config.admin_listen,
        config.data_dir.display()
    );
    let is_running = check_data_dir(&config, &mut report);
    check_addresses(&config, is_running, &mut report.problems);
    // A member does not need its join token any more.
    if let Some(file) = &config.join_token_file
        && !matches!(Store::read_identity(&config.data_dir), Ok(Some(_)))
        && let Err(error) =
            fs::read(file).map_err(anyhow::Error::from).and_then(|bytes| token_file::parse(&bytes))
    {
        report.problems.push(format!("[join] token_file = {file:?}: {error}"));
    }
    for (setting, file) in [
        ("[kubernetes] kubeconfig", &config.kubernetes.kubeconfig),
        ("[consul] token_file", &config.consul.token_file),
        ("[consul] ca", &config.consul.ca),
        ("[consul] certificate", &config.consul.certificate),
        ("[consul] key", &config.consul.key),
    ] {
        if let Some(file) = file
            && let Err(error) = fs::read(file)
        {
            report.problems.push(format!("{setting} = {file:?}: {error}"));
        }
    }
    if let Some(oidc) = &config.admin_oidc {
        check_oidc(oidc, &mut report);
    }
    let mut dirs = Vec::new();
    dirs.extend(has_certificates.then_some(("[certificates] directory", &config.certificates)));
    dirs.extend(config.probe_commands.as_ref().map(|commands| ("[probes] commands", commands)));
    for (setting, dir) in dirs {
        if !dir.is_dir() {
            report.problems.push(format!("{setting} = {dir:?}: no such directory"));
        }
    }
    report
}

/// Parses a node's config file. After each error is recorded, its lines are blanked out and parsing is repeated to find
/// the next one. Returns `None` if the file is unusable.
fn parse(path: &Path, problems: &mut Vec<String>) -> Option<ConfigFile> {
    let name = path.display();
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(err) => {
            problems.push(format!("failed to read {name}: {err}"));
            return None;
        }
    };
    let mut text = match decode_text(&bytes) {
        Ok(text) => text,
        Err(Diagnostic { line, column, message, .. }) => {
            problems.push(format!("{name}:{line}:{column}: {message}"));
            return None;
        }
    };
    let is_toml = toml::from_str::<toml::Table>(&text).map(drop);
    for _ in 0..PARSE_ERRORS_MAX {
        let error = match is_toml.clone().and_then(|()| toml::from_str::<ConfigFile>(&text)) {
            Ok(file) => {
                let resolved = file.with_paths_relative_to(path);
                return resolved.map_err(|problem| problems.push(format!("{name}: {problem}"))).ok();
            }
            Err(error) => error,
        };
        let span = error.span().unwrap_or(0..0);
        let before = text.get(..span.start).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
        problems.push(format!("{name}:{line}:{column}: {}", error.message().trim_end()));
        if is_toml.is_err() || !blank_out_lines(&mut text, &span) {
            return None;
        }
    }
    None
}

/// Replaces the config file lines in the byte range `span` with spaces, preserving line numbers. Returns false if they
/// were already blank.
fn blank_out_lines(text: &mut String, span: &Range<usize>) -> bool {
    let begin = text.get(..span.start).and_then(|before| before.rfind('\n')).map_or(0, |at| at + 1);
    let end = text.get(span.end..).and_then(|after| after.find('\n')).map_or(text.len(), |at| span.end + at);
    let Some(lines) = text.get(begin..end).filter(|lines| !lines.trim().is_empty()) else { return false };
    let blank: String = lines.chars().map(|c| if c == '\n' { '\n' } else { ' ' }).collect();
    text.replace_range(begin..end, &blank);
    true
}

/// Checks the data directory. Returns whether a running node is using it.
fn check_data_dir(config: &Config, report: &mut CheckReport) -> bool {
    let dir = &config.data_dir;
    // The node creates the directory at startup, so check the nearest existing ancestor.
    let nearest = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let permissions = AccessFlags::W_OK | AccessFlags::X_OK;
    if !nearest.is_dir() {
        report.problems.push(format!("data_dir = {dir:?}: {} is not a directory", nearest.display()));
    } else if access(nearest, permissions).is_err() {
        report
            .problems
            .push(format!("data_dir = {dir:?}: {} is not writable by the current user", nearest.display()));
    } else if let Some(free) = free_bytes(nearest).filter(|free| *free < config.free_space_min_bytes) {
        let needed = config.free_space_min_bytes;
        let detail = format!("only {free} bytes are free; changes are rejected below {needed}");
        report.problems.push(format!("data_dir = {dir:?}: {detail} ([limits] free_space_min_bytes)"));
    }
    match Store::read_identity(dir) {
        // Already reported above.
        Err(_) if !nearest.is_dir() => {}
        Ok(Some(identity)) => {
            let (node, cluster) = (&identity.node_name, &identity.cluster_name);
            report.notes.push(format!("{} belongs to node {node} of cluster {cluster}", dir.display()));
        }
        Ok(None) => {}
        Err(err) => report.problems.push(format!("data_dir = {dir:?}: {err}")),
    }
    let is_running = Store::is_open(dir);
    if is_running {
        report.notes.push("a running node uses this data directory; its ports were not checked".to_owned());
    }
    is_running
}

/// Checks that the files of the dashboard's single sign-on are readable, and notes URLs without TLS.
fn check_oidc(oidc: &OidcConfig, report: &mut CheckReport) {
    let secret = match &oidc.client_secret {
        ClientSecretSource::File(path) => Some(path).filter(|path| path.is_absolute()),
        ClientSecretSource::Cluster(_) => None,
    };
    for (setting, file) in [("client_secret", secret), ("ca", oidc.ca.as_ref())] {
        if let Some(file) = file
            && let Err(error) = fs::read(file)
        {
            report.problems.push(format!("[admin.oidc] {setting} = {file:?}: {error}"));
        }
    }
    for (setting, url) in [("external_url", &oidc.origin), ("issuer", &oidc.issuer)] {
        if url.starts_with("http:") {
            report
                .notes
                .push(format!("[admin.oidc] {setting} is not https: credentials are sent in clear text"));
        }
    }
}

fn check_addresses(config: &Config, is_running: bool, problems: &mut Vec<String>) {
    let (cluster, admin) = (config.cluster_listen, config.admin_listen);
    let ips_overlap =
        cluster.ip() == admin.ip() || cluster.ip().is_unspecified() || admin.ip().is_unspecified();
    if cluster.port() == admin.port() && ips_overlap {
        problems.push(format!("[cluster] listen and [admin] listen both use port {}", cluster.port()));
    }
    for (setting, address) in [("[cluster] listen", cluster), ("[admin] listen", admin)] {
        // A running node holds its ports, so bind port 0 to test only that the address is local.
        let bind_address = if is_running { SocketAddr::new(address.ip(), 0) } else { address };
        if let Err(err) = TcpListener::bind(bind_address) {
            problems.push(format!("{setting} = \"{address}\": {}", describe_bind_error(&err, address)));
        }
    }
    if let Some(traffic) = config.traffic_address
        && let Err(err) = TcpListener::bind((traffic, 0))
    {
        let reason = describe_bind_error(&err, SocketAddr::new(traffic, 0));
        problems.push(format!("[traffic] address = \"{traffic}\": {reason}"));
    }
    for member in &config.join {
        if let Err(err) = member.to_socket_addrs() {
            let reason = match err.kind() {
                io::ErrorKind::InvalidInput => "expected host:port".to_owned(),
                _ => format!("failed to resolve the address: {err}"),
            };
            problems.push(format!("[join] addresses: \"{member}\": {reason}"));
        }
    }
}

fn describe_bind_error(err: &io::Error, address: SocketAddr) -> String {
    match err.kind() {
        io::ErrorKind::AddrNotAvailable => format!("this machine has no address {}", address.ip()),
        io::ErrorKind::AddrInUse => format!("port {} is already in use", address.port()),
        io::ErrorKind::PermissionDenied => format!("permission denied to bind port {}", address.port()),
        _ => err.to_string(),
    }
}

fn free_bytes(dir: &Path) -> Option<u64> {
    let stat = nix::sys::statvfs::statvfs(dir).ok()?;
    // The types differ between platforms.
    #[allow(clippy::useless_conversion)]
    Some(u64::from(stat.blocks_available()) * u64::from(stat.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_text(text: &str) -> CheckReport {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        fs::write(&path, text.replace("HERE", dir.path().to_str().unwrap())).unwrap();
        let mut report = check(&path);
        let here = format!("{}/", dir.path().display());
        report.problems.iter_mut().for_each(|problem| *problem = problem.replace(&here, ""));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "the check must not create files");
        report
    }

    #[test]
    fn a_valid_config_has_no_problems() {
        let text = "name = \"n1\"\ndata_dir = \"HERE/data\"\n[cluster]\nlisten = \"127.0.0.1:0\"\n\
                    [admin]\nlisten = \"127.0.0.2:0\"\n[join]\naddresses = [\"127.0.0.1:7400\"]";
        let CheckReport { summary, problems, notes } = check_text(text);
        assert_eq!((problems, notes), (Vec::new(), Vec::new()));
        assert!(summary.starts_with("n1 in default/default: cluster on 127.0.0.1:0"), "{summary}");
    }

    #[test]
    fn all_problems_are_reported_at_once_with_their_location() {
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = other.local_addr().unwrap().port();
        let text = format!(
            "nme = \"n1\"\nname = \"n 1\"\nweight = \"much\"\ndata_dir = \"/dev/null/data\"\n\
             [cluster]\nlisten = \"127.0.0.1:{taken}\"\n[admin]\nlisten = \"192.0.2.1:7401\"\n\
             [join]\ntoken_file = \"join.token\"\naddresses = [\"127.0.0.1:http\"]\n[probes]\ncommands = \"/nowhere\""
        );
        let problems = check_text(&text).problems;
        let expected = [
            "node.toml:1:1: unknown field `nme`",
            "node.toml:3:10: invalid type: string \"much\"",
            "name = \"n 1\": must consist of 1 to 63 letters",
            "data_dir = \"/dev/null/data\": /dev/null is not a directory",
            &format!("port {taken} is already in use"),
            "this machine has no address 192.0.2.1",
            "[join] addresses: \"127.0.0.1:http\": ",
            "[join] token_file = \"join.token\": No such file",
            "[probes] commands = \"/nowhere\": no such directory",
        ];
        for message in expected {
            assert!(
                problems.iter().any(|problem| problem.contains(message)),
                "{message} is not in {problems:#?}"
            );
        }
        assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    }

    #[test]
    fn invalid_toml_is_reported_as_one_problem() {
        let problems = check_text("name = \n[cluster\n").problems;
        assert!(matches!(&problems[..], [one] if one.starts_with("node.toml:")), "{problems:?}");
    }
}
