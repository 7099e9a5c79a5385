//! Uploads the WebAssembly filter modules that the fleet does not have yet.

use std::sync::Arc;

use flotilla_api::v1::{ModuleToCome, PutModuleReply, PutModuleRequest};
use flotilla_spec::{MODULE_PART_BYTES_MAX, ModuleDigest, Modules};

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Maximum number of responses without progress that the CLI tolerates while it uploads a WebAssembly filter module. A
/// few are normal: another client may be uploading the same module, or a new leader may have received fewer bytes than
/// the previous one.
const STALLS_MAX: usize = 16;

/// Uploads the WebAssembly filter modules that the cluster lacks, and returns once it has all of them.
pub(crate) async fn upload(globals: &GlobalArgs, client: &Client, modules: &Modules) -> Result<(), Failure> {
    for (digest, code) in modules {
        upload_one(globals, client, *digest, code).await?;
    }
    Ok(())
}

/// Returns the digest and size of each WebAssembly filter module, which `app plan` needs for modules that are not
/// uploaded yet.
pub(super) fn pending(modules: &Modules) -> Vec<ModuleToCome> {
    let to_pending = |(digest, code): (&ModuleDigest, &Arc<[u8]>)| ModuleToCome {
        module: digest.to_string(),
        size: code.len() as u64,
    };
    modules.iter().map(to_pending).collect()
}

async fn upload_one(
    globals: &GlobalArgs,
    client: &Client,
    digest: ModuleDigest,
    code: &[u8],
) -> Result<(), Failure> {
    let put = async |offset: usize, data: &[u8]| -> Result<PutModuleReply, Failure> {
        let request = PutModuleRequest {
            module: digest.to_string(),
            size: code.len() as u64,
            offset: offset as u64,
            data: data.to_vec(),
        };
        let call = async |channel| fleet(channel).put_module(request.clone()).await;
        client.write(globals.request_timeout(), call).await
    };
    let mut reply = put(0, &[]).await?;
    if reply.complete {
        return Ok(());
    }
    let mut stalls = 0;
    while !reply.complete {
        let offset = usize::try_from(reply.stored).unwrap_or(usize::MAX).min(code.len());
        let end = code.len().min(offset + MODULE_PART_BYTES_MAX);
        let next = put(offset, &code[offset..end]).await?;
        stalls += usize::from(next.stored <= reply.stored);
        if stalls > STALLS_MAX {
            let message = format!("upload of module {digest} stalled after {} bytes", next.stored);
            return Err(Failure::new(Exit::Failed, message).help("try again in a moment"));
        }
        reply = next;
    }
    globals.output.note(format!("uploaded module {digest} ({} KiB)", code.len().div_ceil(1 << 10)));
    Ok(())
}
