//! Finds the container engine, from the environment variables of the `docker` command or at a default Unix socket.

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use flotilla_node_core::config::Remote;

use crate::client::{Client, TlsSettings, read_file};

/// Default Unix socket paths of Docker and Podman.
const DEFAULT_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];
/// Default Unix socket paths of rootless Docker and Podman, relative to `XDG_RUNTIME_DIR`.
const ROOTLESS_SOCKETS: [&str; 2] = ["docker.sock", "podman/podman.sock"];
/// The default TCP port of the Docker API without TLS.
const PLAIN_PORT: u16 = 2375;
/// The default TCP port of the Docker API with TLS.
const TLS_PORT: u16 = 2376;

/// Creates a client for the container engine in `DOCKER_HOST`, or else for the first default socket that exists.
/// `variable` reads an environment variable. Blocks while it reads files.
pub(super) fn client(variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<Client> {
    let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
    let Some(host) = variable("DOCKER_HOST") else {
        return Ok(Client::unix(default_socket(variable("XDG_RUNTIME_DIR").map(PathBuf::from))));
    };
    let address = match host.split_once("://") {
        Some(("unix", socket)) => return Ok(Client::unix(socket.into())),
        Some(("tcp", address)) => address,
        Some(_) | None => bail!("DOCKER_HOST is not supported: set it to unix:///PATH or tcp://HOST:PORT"),
    };
    let url = |scheme, port| {
        let remote = Remote::parse(&format!("{scheme}://{address}"), None, Some(port));
        remote.ok().map(|remote| remote.url()).context("DOCKER_HOST is not a valid tcp://HOST:PORT")
    };
    if variable("DOCKER_TLS_VERIFY").is_none() {
        ensure!(variable("DOCKER_TLS").is_none(), "DOCKER_TLS is not supported: set DOCKER_TLS_VERIFY");
        return Client::new(&url("http", PLAIN_PORT)?, TlsSettings::default(), None);
    }
    let directory =
        PathBuf::from(variable("DOCKER_CERT_PATH").context("DOCKER_TLS_VERIFY requires DOCKER_CERT_PATH")?);
    let read = |name: &str| read_file(&directory.join(name));
    let ca = Some(read("ca.pem")?);
    let identity = match directory.join("cert.pem").exists() {
        true => Some((read("cert.pem")?, read("key.pem")?)),
        false => None,
    };
    Client::new(&url("https", TLS_PORT)?, TlsSettings { ca, identity, server_name: None }, None)
}

fn default_socket(runtime_dir: Option<PathBuf>) -> PathBuf {
    let rootless = runtime_dir.into_iter().flat_map(|dir| ROOTLESS_SOCKETS.map(|socket| dir.join(socket)));
    let mut sockets = DEFAULT_SOCKETS.iter().map(PathBuf::from).chain(rootless);
    sockets.find(|socket| socket.exists()).unwrap_or_else(|| DEFAULT_SOCKETS[0].into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_host_selects_the_engine_or_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let ca = flotilla_test_tls::Cert::self_signed(&["engine.test"]);
        std::fs::write(directory.path().join("ca.pem"), ca.pem()).unwrap();
        let tls = [("DOCKER_TLS_VERIFY", "1"), ("DOCKER_CERT_PATH", directory.path().to_str().unwrap())];
        for (host, others, expected) in [
            ("unix:///a.sock", &tls[..], "/a.sock"),
            ("tcp://engine.test:1", &[], "http://engine.test:1"),
            ("tcp://[::1]", &[], "http://[::1]:2375"),
            ("tcp://engine.test", &tls, "https://engine.test:2376"),
            ("tcp://engine.test", &tls[..1], "DOCKER_TLS_VERIFY requires DOCKER_CERT_PATH"),
            ("tcp://engine.test", &[("DOCKER_TLS", "1")], "DOCKER_TLS is not supported"),
            ("tcp://", &[], "DOCKER_HOST is not a valid"),
            ("ssh://engine.test", &[], "DOCKER_HOST is not supported"),
        ] {
            let variable = |name: &str| {
                let mut all = others.iter().copied().chain([("DOCKER_HOST", host)]);
                all.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
            };
            let found = client(variable).map_or_else(|error| error.to_string(), |client| client.to_string());
            assert!(found.starts_with(expected), "{host}: {found}");
        }
    }
}
