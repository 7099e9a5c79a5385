//! The WebAssembly modules of filters: compressed in the replicated state, decompressed for the proxy, and
//! garbage-collected by the leader when unused.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use flotilla_proxy::model::FilterModule;
use flotilla_raft_store::{Change, Fleet, Module, ModulePart};
use flotilla_spec::{AppSpec, ModuleDigest};
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};

use crate::raft::replica::Replica;

/// The zstd compression level for WebAssembly modules. Higher levels take many times as long and save little space.
const ZSTD_LEVEL: i32 = 3;
/// How often the leader removes unused WebAssembly modules.
const GC_INTERVAL: Duration = Duration::from_secs(60);

/// Decompressed WebAssembly filter modules by digest, in the form that the proxy loads.
pub type FilterModules = BTreeMap<ModuleDigest, FilterModule>;

pub fn compress(code: &[u8]) -> anyhow::Result<ModulePart> {
    let packed = zstd::bulk::compress(code, ZSTD_LEVEL).context("failed to compress a module chunk")?;
    Ok(ModulePart { size: code.len() as u64, packed: packed.into() })
}

/// Decompresses a WebAssembly module and verifies its digest. Performs no I/O; takes a tenth of a second for the
/// largest module.
pub fn decompress(digest: ModuleDigest, module: &Module) -> Result<Bytes, String> {
    let mut code = Vec::with_capacity(usize::try_from(module.size).unwrap_or_default());
    for part in &module.parts {
        let size = usize::try_from(part.size).unwrap_or_default();
        let decompressed = zstd::bulk::decompress(&part.packed, size);
        code.extend(decompressed.map_err(|err| format!("failed to decompress module {digest}: {err}"))?);
    }
    match <[u8; 32]>::from(Sha256::digest(&code)) == digest.0 {
        true => Ok(code.into()),
        false => Err(format!("digest mismatch for uploaded module {digest}")),
    }
}

/// The node's cache of decompressed WebAssembly modules. Config generations that use the same module share one copy.
#[derive(Default)]
pub(crate) struct ModuleCache(FilterModules);

impl ModuleCache {
    /// Returns the WebAssembly modules for the filters of an app spec. Fails if one is missing or corrupt.
    pub(crate) async fn load(&mut self, fleet: &Fleet, spec: &AppSpec) -> Result<FilterModules, String> {
        // Evict the modules that no generation uses any more.
        self.0.retain(|_, module| !module.is_unique());
        let mut modules = FilterModules::new();
        for filter in &spec.filter {
            let Some(digest) = filter.module() else { continue };
            let missing = || format!("filter {}: module {digest} is not on this node", filter.name);
            let packed = fleet.modules.get(&digest).cloned().ok_or_else(missing)?;
            let module = match self.0.get(&digest) {
                Some(cached) => cached.clone(),
                None => {
                    let task = tokio::task::spawn_blocking(move || {
                        decompress(digest, &packed).map(FilterModule::new)
                    });
                    let module = task.await.map_err(|err| err.to_string())??;
                    self.0.insert(digest, module.clone());
                    module
                }
            };
            modules.insert(digest, module);
        }
        Ok(modules)
    }
}

/// Removes WebAssembly modules that are not needed by any app or pending `apply` request. Runs on every node, but acts
/// only on the leader.
pub async fn run(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut ticker = tokio::time::interval(GC_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if replica.leader_term().is_none() {
            continue;
        }
        for (module, change) in replica.fleet().expired_modules(replica.now()) {
            match replica.propose(None, Change::Module { module, change }).await {
                Ok(Ok(_)) => info!(%module, "removed unused module"),
                // The module has just been requested again.
                Ok(Err(_)) => {}
                Err(error) => warn!(%module, %error, "failed to remove unused module"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Timestamp;

    use super::*;

    #[test]
    fn a_module_round_trips_and_corruption_is_detected() {
        let code: Vec<u8> = (0..300_000_u32).flat_map(|number| (number / 7).to_le_bytes()).collect();
        let parts = code.chunks(128 << 10).map(|part| Arc::new(compress(part).unwrap()));
        let mut module = Module {
            size: code.len() as u64,
            parts: parts.collect(),
            is_whole: true,
            begun: 1,
            since: Timestamp(1),
        };
        let packed: usize = module.parts.iter().map(|part| part.packed.len()).sum();
        assert!(packed < code.len() / 2, "{packed}");
        let digest = ModuleDigest::of(&code);
        assert_eq!(decompress(digest, &module).unwrap(), code);
        let last = module.parts.pop_back().unwrap();
        assert!(decompress(digest, &module).unwrap_err().contains("digest mismatch"));
        let truncated = ModulePart { size: last.size, packed: last.packed.slice(..last.packed.len() / 2) };
        module.parts.push_back(Arc::new(truncated));
        assert!(decompress(digest, &module).unwrap_err().contains("failed to decompress"));
    }
}
