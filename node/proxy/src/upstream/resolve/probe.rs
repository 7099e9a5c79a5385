//! Looks up what the DNS says about a name, for a report. Nothing is cached, and neither the search list nor `/etc/hosts` applies.

use std::net::{IpAddr, SocketAddr};

use flotilla_net::dns::{
    files,
    resolv_conf::{ResolvConf, SystemConfig},
};
use hickory_proto::rr::{RData, RecordType};
use tokio::{sync::Semaphore, time::timeout};

use super::{LOOKUP_TIMEOUT, SOCKETS_MAX, lookup::search};

pub struct DnsProbe {
    config: SystemConfig,
    sockets: Semaphore,
}

impl DnsProbe {
    /// Without `servers`, it uses those of `/etc/resolv.conf`.
    pub async fn new(servers: Vec<SocketAddr>) -> Self {
        let mut config = SystemConfig::default();
        match servers.is_empty() {
            true => config = tokio::task::spawn_blocking(|| files::read(None)).await.unwrap_or(config),
            false => config.servers = ResolvConf::with_servers(servers),
        }
        Self { config, sockets: Semaphore::new(SOCKETS_MAX) }
    }

    /// Returns the sorted addresses, which are none if the name does not exist. An error means that there was no answer.
    pub async fn addresses(&self, name: &str) -> Result<Vec<IpAddr>, String> {
        let records = self.records(name, &[RecordType::A, RecordType::AAAA]).await?;
        let mut addresses = Vec::from_iter(records.iter().filter_map(RData::ip_addr));
        addresses.sort();
        Ok(addresses)
    }

    /// Returns the target of the name's CNAME record.
    pub async fn alias(&self, name: &str) -> Option<String> {
        let RData::CNAME(target) = self.records(name, &[RecordType::CNAME]).await.ok()?.pop()? else {
            return None;
        };
        Some(target.0.to_ascii().trim_end_matches('.').to_ascii_lowercase())
    }

    async fn records(&self, name: &str, kinds: &[RecordType]) -> Result<Vec<RData>, String> {
        let absolute = format!("{name}.");
        match timeout(LOOKUP_TIMEOUT, search(&self.config, &self.sockets, &absolute, kinds, &mut None)).await
        {
            Ok(Ok(records)) => Ok(records.all),
            Ok(Err(error)) if error.is_answer() => Ok(Vec::new()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("timed out".to_owned()),
        }
    }
}
