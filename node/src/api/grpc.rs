//! The gRPC server, which serves API clients, joining nodes, and the other members of the cluster.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::RpcMethod;
use flotilla_api::v1::{
    bundles_server::BundlesServer, cache_server::CacheServer, certificates_server::CertificatesServer,
    cluster_server::ClusterServer, dashboard_server::DashboardServer, domains_server::DomainsServer,
    fleet_health_server::FleetHealthServer, fleet_server::FleetServer, limits_server::LimitsServer,
    peer_bundles_server::PeerBundlesServer, peer_cache_server::PeerCacheServer,
    peer_domains_server::PeerDomainsServer, peer_limits_server::PeerLimitsServer,
    peer_oidc_server::PeerOidcServer, peer_server::PeerServer,
    restrictions_peer_server::RestrictionsPeerServer, restrictions_server::RestrictionsServer,
    targets_server::TargetsServer, teams_server::TeamsServer, ticket_keys_server::TicketKeysServer,
    upgrades_server::UpgradesServer,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{Status, service::Routes, transport::Server};
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Builder as Reflection;

use crate::{
    api::{
        auth::{self, AuthzLayer},
        context::NodeContext,
    },
    raft::peer::MESSAGE_BYTES_MAX,
    security::roles,
};

mod alarms;
mod apply;
mod bundles;
mod cache;
mod caller_context;
mod certificates;
mod cluster;
mod dashboard;
mod domains;
mod fan_out;
mod fleet;
mod fleet_health;
mod forward;
mod health;
mod limits;
mod logs;
mod modules;
pub(crate) mod node_lookup;
mod nodes;
mod oidc;
mod peers;
mod ports;
mod rebalance;
mod recover;
mod restore;
mod restrictions;
mod targets;
mod teams;
mod ticket_keys;
mod traffic;
mod upgrades;
mod watches;

const STREAMS_MAX: u32 = 64;
/// Interval of HTTP/2 keepalive pings, which detect clients that disappeared without a FIN.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Maximum size, in bytes, of a request to the cluster gRPC service, which unauthenticated clients may call. Its
/// largest requests are the parts of a backup, with the key in the first.
const UNAUTHENTICATED_BYTES_MAX: usize = flotilla_api::backup::PART_BYTES + (4 << 10);
/// Maximum size, in bytes, of a message that applies apps: 10,000 apps do not fit into tonic's default of 4 MiB.
pub(crate) const APPLY_BYTES_MAX: usize = 64 << 20;

/// Returns the client-facing gRPC services, without the authorization layer.
pub(crate) fn api_routes(shared: &NodeContext) -> Routes {
    let fleet = FleetServer::new(fleet::Service { shared: shared.clone() })
        .max_decoding_message_size(APPLY_BYTES_MAX)
        .max_encoding_message_size(APPLY_BYTES_MAX);
    // Unauthenticated clients may call this service.
    let cluster = ClusterServer::new(cluster::Service { shared: shared.clone() })
        .max_decoding_message_size(UNAUTHENTICATED_BYTES_MAX);
    let certificates = CertificatesServer::new(certificates::Service { shared: shared.clone() });
    let teams = TeamsServer::new(teams::Service { shared: shared.clone() });
    let limits = LimitsServer::new(limits::Service { shared: shared.clone() });
    let restrictions = RestrictionsServer::new(restrictions::Service { shared: shared.clone() })
        .max_decoding_message_size(APPLY_BYTES_MAX);
    Routes::new(fleet)
        .add_service(FleetHealthServer::new(fleet_health::Service { shared: shared.clone() }))
        .add_service(limits)
        .add_service(cluster)
        .add_service(certificates)
        .add_service(DomainsServer::new(domains::Service { shared: shared.clone() }))
        .add_service(teams)
        .add_service(BundlesServer::new(bundles::Service { shared: shared.clone() }))
        .add_service(CacheServer::new(cache::Service { shared: shared.clone() }))
        .add_service(restrictions)
        .add_service(TargetsServer::new(targets::Service { shared: shared.clone() }))
        .add_service(UpgradesServer::new(upgrades::Service { shared: shared.clone() }))
}

/// Configures gRPC server reflection for the services that users may call.
fn reflection() -> Reflection<'static> {
    let methods = RpcMethod::ALL.iter().filter(|method| roles::is_user_facing(**method));
    let services = BTreeSet::from_iter(methods.filter_map(|method| method.path().split('/').nth(1)));
    let builder = Reflection::configure()
        .register_encoded_file_descriptor_set(flotilla_api::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    services.into_iter().chain(["grpc.health.v1.Health"]).fold(builder, Reflection::with_service_name)
}

pub(crate) async fn serve(
    listener: TcpListener,
    shared: NodeContext,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let peers = PeerServer::new(peers::Service { shared: shared.clone() })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let limits = PeerLimitsServer::new(limits::Service { shared: shared.clone() })
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let restrictions = RestrictionsPeerServer::new(peers::Service { shared: shared.clone() })
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let services = api_routes(&shared)
        .add_service(limits)
        .add_service(peers)
        .add_service(PeerBundlesServer::new(peers::Service { shared: shared.clone() }))
        .add_service(PeerCacheServer::new(peers::Service { shared: shared.clone() }))
        .add_service(PeerDomainsServer::new(peers::Service { shared: shared.clone() }))
        .add_service(PeerOidcServer::new(peers::Service { shared: shared.clone() }))
        .add_service(TicketKeysServer::new(peers::Service { shared: shared.clone() }))
        .add_service(restrictions)
        .add_service(DashboardServer::new(dashboard::Service { shared: shared.clone() }))
        .add_service(HealthServer::new(health::Service { shared: shared.clone() }))
        // Clients use either version of the reflection protocol.
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?);
    let authz = AuthzLayer { shared };
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .max_concurrent_streams(STREAMS_MAX)
        .layer(authz.clone())
        .add_routes(services)
        .serve_with_incoming_shutdown(auth::incoming(listener, authz)?, stop.cancelled_owned())
        .await?;
    Ok(())
}

/// Runs `work` on tokio's blocking thread pool. Used for work whose duration grows with the number of apps, which would
/// delay Raft heartbeats if it ran on the control plane's async threads.
async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|panic| Status::internal(panic.to_string()))?
}
