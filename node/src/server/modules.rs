//! Modules of filters that people bring before they apply an app.
//!
//! The parts are written to the log as they come, so who brings them goes on at the next leader where the last one has
//! ended. When all are there the leader checks that they fit the digest; only then can apps have the module.

use std::sync::Arc;

use flotilla_api::v1;
use flotilla_raft_store::{Change, Fleet, MODULE_KEPT_FOR, Module, ModuleChange, ModulePart};
use flotilla_spec::{MODULE_BYTES_MAX, MODULE_PART_BYTES_MAX, ModuleDigest, check_module};
use tonic::Status;
use tracing::{info, warn};

use super::{
    asked::Asked,
    error::{Refusal, rejected},
};
use crate::{modules, replica::Replica};

pub(super) async fn put(asked: &Asked, request: v1::PutModuleRequest) -> Result<v1::PutModuleReply, Status> {
    let v1::PutModuleRequest { module, size, offset, data } = request;
    let digest = digest(&module)?;
    if size == 0 || size > MODULE_BYTES_MAX as u64 {
        let most = MODULE_BYTES_MAX >> 20;
        return Err(refused(format!("module {digest} has {size} bytes, and a module has 1 to {most} MiB")));
    }
    if data.len() > MODULE_PART_BYTES_MAX {
        let most = MODULE_PART_BYTES_MAX >> 10;
        return Err(refused(format!("a part of a module has {} bytes; at most {most} KiB", data.len())));
    }
    if offset == 0 && !data.is_empty() && !data.starts_with(b"\0asm") {
        return Err(refused(format!("{digest} is no WebAssembly module: those begin with `\\0asm`")));
    }
    let found = |fleet: &Fleet| {
        let found = fleet.modules.get(&digest);
        found.filter(|module| module.is_whole || module.size == size).cloned()
    };
    let mut known = found(&asked.fleet());
    if let Some(module) = known.as_ref().filter(|module| module.is_whole) {
        let complete = hold(asked, digest, module).await?;
        return Ok(v1::PutModuleReply { stored: if complete { module.size } else { 0 }, complete });
    }
    let is_next = known.as_ref().map_or(0, |module| module.stored()) == offset && offset < size;
    if !data.is_empty() && is_next {
        let part = modules::pack(&data).map_err(|err| Status::internal(format!("{err:#}")))?;
        add(asked, digest, (size, offset), part).await?;
        known = found(&asked.fleet());
    }
    let Some(module) = known else { return Ok(v1::PutModuleReply { stored: 0, complete: false }) };
    let stored = module.stored();
    if stored == size {
        let change = judge(asked, digest, module).await?;
        asked.propose(None, change).await?.map_err(|why| rejected(&why))?;
        info!(module = %digest, bytes = size, "module brought");
    }
    Ok(v1::PutModuleReply { stored, complete: stored == size })
}

pub(super) fn digest(text: &str) -> Result<ModuleDigest, Status> {
    text.parse().map_err(refused)
}

/// Brings the modules that the apps of a backup have. What cannot be had is missed by those apps.
pub(super) async fn bring_back(replica: &Replica, backup: &Fleet) {
    let named = backup.referenced_modules();
    for (digest, module) in backup.modules.iter().filter(|(digest, _)| named.contains(*digest)) {
        let brought = match replica.fleet().modules.get(digest).filter(|known| known.is_whole) {
            Some(known) => hold(replica, *digest, known).await.map(drop),
            None => bring_parts(replica, *digest, module).await,
        };
        if let Err(status) = brought {
            warn!(module = %digest, error = status.message(), "a module does not come back");
        }
    }
}

async fn bring_parts(replica: &Replica, digest: ModuleDigest, module: &Module) -> Result<(), Status> {
    let mut offset = 0;
    for part in &module.parts {
        add(replica, digest, (module.size, offset), ModulePart::clone(part)).await?;
        offset += part.size;
    }
    let brought = replica.fleet().modules.get(&digest).cloned();
    let change =
        judge(replica, digest, brought.ok_or_else(|| Status::aborted("the module is gone"))?).await?;
    replica.propose(None, change).await?.map(drop).map_err(|why| rejected(&why))
}

/// Adds a part, which is too small for the audit.
async fn add(
    replica: &Replica,
    digest: ModuleDigest,
    (size, offset): (u64, u64),
    part: ModulePart,
) -> Result<(), Status> {
    let change = Change::Module { module: digest, change: ModuleChange::Add { size, offset, part } };
    replica.propose(None, change).await?.map(drop).map_err(|why| rejected(&why))
}

/// Keeps a module for somebody who is about to apply an app with it. Returns false if it has just gone.
async fn hold(replica: &Replica, digest: ModuleDigest, module: &Module) -> Result<bool, Status> {
    // One that was asked for a moment ago stays long enough, and costs no entry in the log.
    if replica.now().since(module.since) < MODULE_KEPT_FOR / 4 {
        return Ok(true);
    }
    let change = Change::Module { module: digest, change: ModuleChange::Hold };
    Ok(replica.propose(None, change).await?.is_ok())
}

/// The change that lets apps have a module of which all parts are there. One that is not what its digest says is discarded.
async fn judge(replica: &Replica, digest: ModuleDigest, module: Arc<Module>) -> Result<Change, Status> {
    let begun = module.begun;
    let checked = tokio::task::spawn_blocking(move || {
        let code = modules::unpack(digest, &module)?;
        check_module(&code).map_err(|why| format!("module {digest} {why}"))
    });
    if let Err(why) = checked.await.map_err(|err| Status::internal(err.to_string()))? {
        // If somebody else has found that out as well, there is nothing left to discard.
        let change = Change::Module { module: digest, change: ModuleChange::Discard { begun } };
        drop(replica.propose(None, change).await);
        return Err(refused(why));
    }
    Ok(Change::Module { module: digest, change: ModuleChange::Complete { begun } })
}

fn refused(why: String) -> Status {
    Refusal::Module(why).into()
}
