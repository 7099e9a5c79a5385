//! Checks the roots and bundles of a generation in the background, so that one that is missing keeps it from becoming ready.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use flotilla_rules::model::Dependency;

use super::{Site, Sites};
use crate::upstream::{Resolution, TargetStatus};

const INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_WHILE_FAILING: Duration = Duration::from_millis(250);

pub(crate) struct RootWatch {
    site: Arc<Site>,
    state: ArcSwap<Resolution>,
}

impl RootWatch {
    /// Returns one for each distinct root and bundle.
    pub(crate) fn of(sites: &Sites) -> Box<[Arc<RootWatch>]> {
        let distinct = BTreeMap::from_iter(sites.0.values().map(|site| (site.name(), Arc::clone(site))));
        let watch = |site| RootWatch { site, state: Arc::new(Resolution::Pending).into() };
        distinct.into_values().map(watch).map(Arc::new).collect()
    }

    /// Ends once the watch has been dropped.
    pub(crate) async fn run(this: Weak<RootWatch>, on_change: impl Fn(&[String])) {
        while let Some(watch) = this.upgrade() {
            let site = Arc::clone(&watch.site);
            let result = watch.site.disk.run(move || site.check()).await;
            let interval = if result.is_ok() { INTERVAL } else { INTERVAL_WHILE_FAILING };
            let message =
                result.as_ref().err().map(|error| format!("files of {}: {error}", watch.site.name()));
            let state =
                result.map_or_else(|error| Resolution::Failed(error.to_string()), |()| Resolution::Resolved);
            if *watch.state.swap(Arc::new(state.clone())) != state {
                message.iter().for_each(|message| tracing::warn!("failed to open the {message}"));
                on_change(message.as_slice());
            }
            drop(watch);
            tokio::time::sleep(interval).await;
        }
    }

    /// Describes the files as a target without endpoints; `None` if they are available.
    pub(crate) fn to_target(&self) -> Option<TargetStatus> {
        let resolution =
            Some(Resolution::clone(&self.state.load())).filter(|it| *it != Resolution::Resolved)?;
        let target = self.site.name().into();
        Some(TargetStatus { dependency: Dependency::Files, target, resolution, endpoints: Vec::new() })
    }
}
