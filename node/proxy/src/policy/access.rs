//! The rules that admit a client's connection to an app.

use std::{net::IpAddr, sync::Arc};

use flotilla_net::ip_rules::IpAccessList;
use flotilla_rules::model::AppSettings;
use flotilla_spec::LimitScope;
use ipnet::{Ipv4Net, Ipv6Net};

use crate::{
    limit::{admission::SourceCounts, shared::SharedLimits},
    policy::has_connection_wide_access,
};

/// An app's access rules: allowed client addresses, and the connection limit per client.
pub(crate) struct AccessRules {
    access: Option<IpAccessList>,
    /// The open connections per client address across all config generations of the app, and the maximum allowed per
    /// address.
    pub(crate) sources: Option<(Arc<SourceCounts>, usize)>,
    /// The shared state from which permits are obtained when the connection limit per client address is cluster-wide;
    /// `None` if that limit is per node or absent.
    pub(crate) shared_limits: Option<Arc<SharedLimits>>,
}

impl AccessRules {
    /// Compiles an app's IP access lists and per-client connection limit; `None` if the app has neither. `sources`
    /// holds the app's connection counts per client, which are kept across configuration changes. It is initialised the
    /// first time that the app has such a limit.
    pub(crate) fn compile(
        app: &AppSettings,
        sources: &mut Option<Arc<SourceCounts>>,
        shared_limits: &Arc<SharedLimits>,
    ) -> Option<Arc<AccessRules>> {
        let access = IpAccessList::new(&app.access.spec.allow, &app.access.spec.deny)
            .filter(|_| has_connection_wide_access(app));
        let max = app.limits.max_connections_per_ip as usize;
        let sources = (max > 0).then(|| (Arc::clone(sources.get_or_insert_default()), max));
        let is_shared = max > 0 && app.limits.scope == LimitScope::Fleet && shared_limits.is_enabled();
        let shared_limits = is_shared.then(|| Arc::clone(shared_limits));
        (access.is_some() || sources.is_some())
            .then(|| Arc::new(AccessRules { access, sources, shared_limits }))
    }

    pub(crate) fn deny_all() -> AccessRules {
        let everyone = [Ipv4Net::default().into(), Ipv6Net::default().into()];
        AccessRules { access: IpAccessList::new(&[], &everyone), sources: None, shared_limits: None }
    }

    /// Returns the number of open connections of `app` from each client address; `None` if the app has no per-client
    /// connection limit.
    pub(crate) fn connections(&self, app: &str) -> Option<Vec<(IpAddr, usize)>> {
        let (sources, _) = self.sources.as_ref()?;
        Some(
            self.shared_limits
                .as_ref()
                .map_or_else(|| sources.counts(), |shared| shared.client_connections(app)),
        )
    }

    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        self.access.as_ref().is_none_or(|access| access.allows(client))
    }
}
