//! The system calls with which the kernel keeps a lookup inside its root, and fails one that would wait for a disk.

use std::{
    fs::File,
    io::{self, IoSliceMut},
    os::fd::OwnedFd,
    path::Path,
};

use rustix::{
    fs::{self, AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, StatxFlags},
    io::{ReadWriteFlags, preadv2},
};

use super::{disk::Access, listing::Entry, root::Identity};

/// With [`Access::Blocking`], `path` must have no symbolic links.
pub(super) fn open_root(path: &Path, access: Access) -> io::Result<OwnedFd> {
    let resolve = match access {
        Access::Cached => ResolveFlags::CACHED | ResolveFlags::NO_MAGICLINKS,
        Access::Blocking => ResolveFlags::NO_SYMLINKS,
    };
    Ok(fs::openat2(CWD, path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), resolve)?)
}

pub(super) fn open_beneath(root: &OwnedFd, path: &Path, access: Access) -> io::Result<File> {
    let cached = match access {
        // Another mount may be one whose `open` waits for a server.
        Access::Cached => ResolveFlags::CACHED | ResolveFlags::NO_XDEV,
        Access::Blocking => ResolveFlags::empty(),
    };
    // Without `NONBLOCK`, opening a named pipe would wait for a writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | cached;
    Ok(fs::openat2(root, path, flags, Mode::empty(), resolve)?.into())
}

pub(super) fn identity(directory: &OwnedFd) -> io::Result<Identity> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let it = fs::statx(directory, c"", flags, StatxFlags::INO | StatxFlags::BTIME)?;
    Ok(Identity {
        device: (it.stx_dev_major, it.stx_dev_minor),
        inode: it.stx_ino,
        created: (it.stx_btime.tv_sec, it.stx_btime.tv_nsec),
    })
}

/// Whether the file system opens, describes and closes a cached file without I/O.
pub(super) fn is_local(file: impl std::os::fd::AsFd) -> bool {
    // ext4, XFS, Btrfs, F2FS and tmpfs.
    const MAGIC_NUMBERS: [u32; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x0102_1994];
    fs::fstatfs(file).is_ok_and(|it| MAGIC_NUMBERS.map(i128::from).contains(&i128::from(it.f_type)))
}

/// Reads only from the page cache.
pub(super) fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    Ok(preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)?)
}

pub(super) fn entries(directory: &File) -> io::Result<impl Iterator<Item = io::Result<Entry>> + use<>> {
    Ok(Dir::read_from(directory)?.map(|entry| {
        let entry = entry?;
        Ok(Entry {
            is_file: entry.file_type() != FileType::Directory,
            name: entry.file_name().to_bytes().into(),
        })
    }))
}
