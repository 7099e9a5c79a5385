//! Runs the jobs of the schedule on the leader.

use std::sync::Arc;

use anyhow::Context as _;
use flotilla_node_core::raft::replica::Replica;
use flotilla_proxy::{certificate::CertificateInfo, upstream::DnsProbe};
use flotilla_raft_store::{Blob, DomainCertificate, DomainChange, IssuerChain};

use super::{Policy, Progress, dns, schedule::Job};
use crate::{
    acme::{AcmeClient, Subject, propose_change},
    budget::Attempt,
    internal,
    plan::SigningJob,
    timestamp,
};

pub(crate) async fn run(client: &AcmeClient, job: &Job) -> anyhow::Result<Attempt> {
    let (replica, fleet) = (&client.replica, client.replica.fleet());
    let change = match job {
        Job::CheckDns(host) => {
            return check_dns(replica, &client.progress, host).await.map(|_| Attempt::Skipped);
        }
        Job::Order(host, ticket) => {
            let subject = Subject::Domain(host);
            let is_open = subject.order(&fleet).is_some_and(|order| order.open.is_some());
            drop(fleet);
            // The last check may be a day old.
            return Ok(match is_open || check_dns(replica, &client.progress, host).await? {
                true => Box::pin(client.order(subject, ticket.authority)).await,
                false => Attempt::Skipped,
            });
        }
        Job::PollWindow(host) => {
            let certificate = fleet.domains.get(host).and_then(|domain| domain.certificate.as_ref());
            let Some(certificate) = certificate else { return Ok(Attempt::Skipped) };
            let window = Box::pin(client.domain_window(certificate)).await;
            let Some(renewal) = window.filter(|_| window != certificate.renewal) else {
                return Ok(Attempt::Skipped);
            };
            DomainChange::Window { host: host.to_string(), renewal }
        }
        Job::Sign(hosts) => {
            let jobs = hosts
                .iter()
                .map(|host| SigningJob { host: host.to_string(), name: host.to_string() })
                .collect();
            internal::ensure_root(replica).await?;
            let (credentials, fleet) = (replica.credentials.clone(), replica.fleet());
            let sign = move || -> anyhow::Result<_> {
                let signed = internal::issue(&credentials, &fleet, jobs)?.into_iter();
                signed.map(|(host, it)| Ok((host, certificate(&it.chain, it.key, None)?))).collect()
            };
            DomainChange::Issue { certificates: tokio::task::spawn_blocking(sign).await?? }
        }
        Job::Remove(hosts) => {
            let records = hosts.iter().filter_map(|host| Some((host, fleet.domains.get(host)?)));
            let pending = records.filter(|(_, domain)| domain.is_pending_on_demand());
            DomainChange::Remove {
                domains: pending.map(|(host, it)| (host.to_string(), it.app.clone())).collect(),
            }
        }
    };
    propose_change(replica, change.into()).await.map(|()| Attempt::Skipped)
}

/// `directory` is that of the CA, and `None` for the internal one.
pub(crate) fn certificate(
    chain: &str,
    key: Blob,
    directory: Option<&str>,
) -> anyhow::Result<DomainCertificate> {
    const END: &str = "-----END CERTIFICATE-----\n";
    let info = CertificateInfo::of(chain).context("failed to parse the certificate")?;
    let (leaf, rest) = chain.split_at(chain.find(END).map_or(chain.len(), |start| start + END.len()));
    Ok(DomainCertificate {
        leaf: leaf.to_owned(),
        issuer: Arc::new(IssuerChain { directory: directory.map(str::to_owned), pem: rest.to_owned() }),
        key,
        not_before: timestamp(info.not_before),
        not_after: timestamp(info.not_after),
        renewal: None,
        since: Default::default(),
        early_renewals: 0,
    })
}

/// Records the result, and returns whether a certificate may be ordered.
pub(super) async fn check_dns(replica: &Replica, progress: &Progress, host: &str) -> anyhow::Result<bool> {
    let fleet = replica.fleet();
    let Some(policy) = fleet.domains.get(host).and_then(|domain| Policy::of(&fleet, &domain.app)) else {
        return Ok(false);
    };
    let servers = fleet.issuer.as_ref().map(|issuer| issuer.settings.dns_server_addresses());
    drop(fleet);
    let finding =
        dns::check(&DnsProbe::new(servers.unwrap_or_default()).await, progress, host, &policy.targets).await;
    let Some(domain) = replica.fleet().domains.get(host).cloned() else { return Ok(false) };
    let (may_order, change) = finding.apply_to(host, &domain, &policy);
    if let Some(change) = change {
        propose_change(replica, change.into()).await?;
    }
    Ok(may_order)
}
