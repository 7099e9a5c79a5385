//! `flotilla status`: the whole fleet on one screen.

use flotilla_api::{
    state::{HealthSource, RolloutState},
    v1::{
        BalancerStatus, Certificate, ClusterStatusReply, DomainSummary, Format, HealthReply,
        ListBalancersRequest, ListCertificatesRequest, ListRolloutsRequest, Rollout, SummarizeDomainsRequest,
    },
};
use serde_json::{Value, json};

use crate::{
    client::{certificates, fleet},
    cluster::finalize,
    domain,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    health,
    humanize::rfc3339,
    json, migration,
    regions::{self, RegionOutput},
    watch::{CommandOutput, watch},
};

mod render;

const KIND: &str = "Status";

/// Show the problems, nodes, apps, rollouts, certificates and balancers of the fleet
///
/// Each cause is listed once, with the most severe first. Long lists are shortened unless the output is wide or JSON.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla status
  flotilla status --watch
  flotilla --context all status
  flotilla status -o json | jq -r '.problems[].message'

Exits with 4 if no leader responds. For an exit code that depends on the problems, use `flotilla check`.")]
pub(crate) struct Args {
    /// Keep running and show every change
    #[arg(short, long)]
    watch: bool,
}

/// The data that `flotilla status` shows for one cluster.
#[derive(Debug, Default)]
struct FleetStatus {
    cluster: ClusterStatusReply,
    health: HealthReply,
    /// The rollouts that have not ended.
    rollouts: Vec<Rollout>,
    /// The cluster's certificates; `None` if they cannot be listed.
    certificates: Option<Vec<Certificate>>,
    /// The status of the external load balancers; `None` if it is unavailable, for example to a user who is confined to
    /// a team.
    balancers: Option<Vec<BalancerStatus>>,
    /// `None` if the summary is unavailable.
    domains: Option<DomainSummary>,
    /// `Some` until an upgrade is finalized.
    upgrade: Option<Format>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let output = &globals.output;
    if globals.has_regions() {
        return regions::show(globals, KIND, args.watch, async |region| {
            let status = fetch(&region.globals).await?;
            Ok(RegionOutput {
                header: render::screen(&status, output) + "\n",
                columns: render::REGION_COLUMNS.to_vec(),
                rows: vec![render::region_row(&status)],
                footer: String::new(),
                json: status.json(),
                exit: status.exit(),
            })
        })
        .await;
    }
    let to_output = |status: &FleetStatus| CommandOutput {
        kind: KIND,
        json: status.json(),
        text: render::screen(status, output),
    };
    if args.watch {
        return watch(output, async || Ok(to_output(&fetch(globals).await?))).await;
    }
    let status = fetch(globals).await?;
    to_output(&status).print(output)?;
    Ok(status.exit())
}

async fn fetch(globals: &GlobalArgs) -> Result<FleetStatus, Failure> {
    let client = globals.client();
    // The first call finds a node that responds, which the others then use.
    let mut cluster = client.cluster_status().await?;
    cluster.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    // A link that has passed the short reply of the leader may lose a longer one.
    let is_current = |health: &HealthReply, _: &HealthReply| {
        health.source() == HealthSource::Leader || cluster.leader == 0
    };
    let mut health = client.prefer(async || health::fetch(&client).await, is_current).await?;
    let (rollouts, certificates, balancers, domains, format) = Box::pin(futures_util::future::join5(
        client.read(async |channel| fleet(channel).list_rollouts(ListRolloutsRequest::default()).await),
        client.read(async |channel| {
            certificates(channel).list_certificates(ListCertificatesRequest::default()).await
        }),
        client.read(async |channel| fleet(channel).list_balancers(ListBalancersRequest {}).await),
        client.read(async |channel| {
            domain::domains(channel).summarize_domains(SummarizeDomainsRequest::default()).await
        }),
        migration::fetch_format(&client),
    ))
    .await;
    let mut rollouts = rollouts?.rollouts;
    health::add_context_to_hints(&mut health.problems, globals);
    rollouts.retain(|rollout| !rollout.finished || rollout.state() == RolloutState::Paused);
    Ok(FleetStatus {
        upgrade: format.ok().filter(|format| format.downgrade_possible),
        cluster,
        health,
        rollouts,
        certificates: certificates.ok().map(|reply| reply.certificates),
        balancers: balancers.ok().map(|reply| reply.balancers),
        domains: domains.ok(),
    })
}

impl FleetStatus {
    fn has_leader(&self) -> bool {
        self.health.source() == HealthSource::Leader
    }

    fn exit(&self) -> Exit {
        if self.has_leader() { Exit::Done } else { Exit::NoLeader }
    }

    fn json(&self) -> Value {
        let certificate = |certificate: &Certificate| {
            json!({
                "name": certificate.name,
                "notAfter": (certificate.not_after_ms > 0).then(|| rfc3339(certificate.not_after_ms)),
                "problem": certificate.problem,
            })
        };
        let balancer = |status: &BalancerStatus| {
            let name = status.balancer.as_ref().map(|balancer| &balancer.name);
            json!({ "name": name, "state": status.state, "problems": status.problems })
        };
        let mut document = health::fleet_json(&self.health);
        document["cluster"] = json!(self.cluster.name);
        document["leader"] = json!(self.has_leader().then_some(&self.cluster.leader_name));
        document["nodes"] = json::list(&self.health.nodes, health::node_json);
        document["apps"] = json::list(&self.health.apps, health::app_json);
        document["rollouts"] = json::list(&self.rollouts, json::rollout);
        document["certificates"] = json!(self.certificates.as_ref().map(|all| json::list(all, certificate)));
        document["domains"] = json!(self.domains.as_ref().map(domain::render::summary_json));
        document["upgrade"] = json!(self.upgrade.as_ref().map(finalize::to_json));
        document["balancers"] = json!(self.balancers.as_ref().map(|all| json::list(all, balancer)));
        document
    }
}
