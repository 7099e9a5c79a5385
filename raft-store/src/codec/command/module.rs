//! Protobuf encoding of changes to WebAssembly modules.

use flotilla_spec::ModuleDigest;

use super::{super::read_module_digest, DecodeError, required, wire};
use crate::{Change, ModuleChange, ModulePart};

pub(super) fn write(digest: &ModuleDigest, change: &ModuleChange) -> wire::Module {
    let change = match change {
        ModuleChange::Add { size, offset, part } => wire::ModuleChange::Add(wire::AddPart {
            size: *size,
            offset: *offset,
            part: Some(write_part(part)),
        }),
        ModuleChange::Complete { begun } => wire::ModuleChange::Complete(*begun),
        ModuleChange::Hold => wire::ModuleChange::Hold(wire::Empty {}),
        ModuleChange::Discard { begun } => wire::ModuleChange::Discard(*begun),
        ModuleChange::Forget { begun } => wire::ModuleChange::Forget(*begun),
    };
    wire::Module { digest: digest.0.to_vec(), change: Some(change) }
}

pub(super) fn read(wire: wire::Module) -> Result<Change, DecodeError> {
    let change = match required(wire.change, "unknown module change")? {
        wire::ModuleChange::Add(wire::AddPart { size, offset, part }) => {
            ModuleChange::Add { size, offset, part: read_part(required(part, "missing module part")?) }
        }
        wire::ModuleChange::Complete(begun) => ModuleChange::Complete { begun },
        wire::ModuleChange::Hold(_) => ModuleChange::Hold,
        wire::ModuleChange::Discard(begun) => ModuleChange::Discard { begun },
        wire::ModuleChange::Forget(begun) => ModuleChange::Forget { begun },
    };
    Ok(Change::Module { module: read_module_digest(&wire.digest)?, change })
}

pub(in super::super) fn write_part(part: &ModulePart) -> wire::ModulePart {
    wire::ModulePart { size: part.size, packed: part.packed.clone() }
}

pub(in super::super) fn read_part(part: wire::ModulePart) -> ModulePart {
    ModulePart { size: part.size, packed: part.packed }
}
