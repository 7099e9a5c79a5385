//! Handles uploads of WebAssembly filter modules, which precede applying an app that uses them.
//!
//! Parts are written to the Raft log as they arrive, so an upload can resume after a leader change. Once all parts are
//! stored, the leader verifies them against the digest; only then can apps use the module.

use std::sync::Arc;

use flotilla_api::v1;
use flotilla_raft_store::{Change, Fleet, MODULE_KEPT_FOR, Module, ModuleChange, ModulePart};
use flotilla_spec::{MODULE_BYTES_MAX, MODULE_PART_BYTES_MAX, ModuleDigest, check_module};
use tonic::Status;
use tracing::{info, warn};

use super::caller_context::CallerContext;
use crate::{
    agent::wasm_modules,
    error::{ApiError, rejected},
    raft::replica::Replica,
};

pub(super) async fn put(
    caller: &CallerContext,
    request: v1::PutModuleRequest,
) -> Result<v1::PutModuleReply, Status> {
    let v1::PutModuleRequest { module, size, offset, data } = request;
    let digest = digest(&module)?;
    if size == 0 || size > MODULE_BYTES_MAX as u64 {
        let max = MODULE_BYTES_MAX >> 20;
        return Err(invalid_module(format!(
            "module {digest} has {size} bytes; the size must be 1 byte to {max} MiB"
        )));
    }
    if data.len() > MODULE_PART_BYTES_MAX {
        let max = MODULE_PART_BYTES_MAX >> 10;
        return Err(invalid_module(format!("module part has {} bytes; the limit is {max} KiB", data.len())));
    }
    if offset == 0 && !data.is_empty() && !data.starts_with(b"\0asm") {
        return Err(invalid_module(format!("{digest} is not a WebAssembly module: missing `\\0asm` header")));
    }
    let lookup = |fleet: &Fleet| {
        let lookup = fleet.modules.get(&digest);
        lookup.filter(|module| module.is_whole || module.size == size).cloned()
    };
    let mut existing = lookup(&caller.fleet());
    if let Some(module) = existing.as_ref().filter(|module| module.is_whole) {
        let complete = retain(caller, digest, module).await?;
        return Ok(v1::PutModuleReply { stored: if complete { module.size } else { 0 }, complete });
    }
    let is_next = existing.as_ref().map_or(0, |module| module.stored()) == offset && offset < size;
    if !data.is_empty() && is_next {
        let part = wasm_modules::compress(&data).map_err(|err| Status::internal(format!("{err:#}")))?;
        add_part(caller, digest, (size, offset), part).await?;
        existing = lookup(&caller.fleet());
    }
    let Some(module) = existing else { return Ok(v1::PutModuleReply { stored: 0, complete: false }) };
    let stored = module.stored();
    if stored == size {
        let change = verify(caller, digest, module).await?;
        caller.propose(None, change).await?.map_err(|rejection| rejected(&rejection))?;
        info!(module = %digest, bytes = size, "module uploaded");
    }
    Ok(v1::PutModuleReply { stored, complete: stored == size })
}

pub(super) fn digest(text: &str) -> Result<ModuleDigest, Status> {
    text.parse().map_err(invalid_module)
}

/// Restores the WebAssembly modules that the apps of a backup use. A failure is only logged here; the affected apps
/// then fail to restore.
pub(super) async fn restore(replica: &Replica, backup: &Fleet) {
    let named = backup.referenced_modules();
    for (digest, module) in backup.modules.iter().filter(|(digest, _)| named.contains(*digest)) {
        let result = match replica.fleet().modules.get(digest).filter(|existing| existing.is_whole) {
            Some(existing) => retain(replica, *digest, existing).await.map(drop),
            None => restore_parts(replica, *digest, module).await,
        };
        if let Err(status) = result {
            warn!(module = %digest, error = status.message(), "failed to restore a module");
        }
    }
}

async fn restore_parts(replica: &Replica, digest: ModuleDigest, module: &Module) -> Result<(), Status> {
    let mut offset = 0;
    for part in &module.parts {
        add_part(replica, digest, (module.size, offset), ModulePart::clone(part)).await?;
        offset += part.size;
    }
    let uploaded = replica.fleet().modules.get(&digest).cloned();
    let change =
        verify(replica, digest, uploaded.ok_or_else(|| Status::aborted("the module was removed"))?).await?;
    replica.propose(None, change).await?.map(drop).map_err(|rejection| rejected(&rejection))
}

/// Stores one chunk of a WebAssembly module upload. Individual chunks are not recorded in the audit log.
async fn add_part(
    replica: &Replica,
    digest: ModuleDigest,
    (size, offset): (u64, u64),
    part: ModulePart,
) -> Result<(), Status> {
    let change = Change::Module { module: digest, change: ModuleChange::Add { size, offset, part } };
    replica.propose(None, change).await?.map(drop).map_err(|rejection| rejected(&rejection))
}

/// Postpones the deletion of an unused WebAssembly module from the cluster state, because an app spec that uses the
/// module is about to be applied. Returns false if the module has just been deleted.
async fn retain(replica: &Replica, digest: ModuleDigest, module: &Module) -> Result<bool, Status> {
    // A recently requested module is retained long enough already, which saves a log entry.
    if replica.now().since(module.since) < MODULE_KEPT_FOR / 4 {
        return Ok(true);
    }
    let change = Change::Module { module: digest, change: ModuleChange::Hold };
    Ok(replica.propose(None, change).await?.is_ok())
}

/// Verifies a fully uploaded WebAssembly module, and returns the cluster state change that makes it available to apps.
/// A module that is invalid or does not match its digest is discarded.
async fn verify(replica: &Replica, digest: ModuleDigest, module: Arc<Module>) -> Result<Change, Status> {
    let begun = module.begun;
    let checked = tokio::task::spawn_blocking(move || {
        let code = wasm_modules::decompress(digest, &module)?;
        check_module(&code).map_err(|reason| format!("module {digest} {reason}"))
    });
    if let Err(reason) = checked.await.map_err(|err| Status::internal(err.to_string()))? {
        // A concurrent request may have discarded the module already.
        let change = Change::Module { module: digest, change: ModuleChange::Discard { begun } };
        drop(replica.propose(None, change).await);
        return Err(invalid_module(reason));
    }
    Ok(Change::Module { module: digest, change: ModuleChange::Complete { begun } })
}

fn invalid_module(reason: String) -> Status {
    ApiError::InvalidModule(reason).into()
}
