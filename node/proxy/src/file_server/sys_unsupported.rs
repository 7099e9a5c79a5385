//! Stands in for `sys` where no system call keeps a lookup inside its root, so that every root is unavailable.

use std::{fs::File, io, os::fd::OwnedFd, path::Path};

use super::{disk::Access, listing::Entry, root::Identity};

pub(super) fn open_root(_: &Path, _: Access) -> io::Result<OwnedFd> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn open_beneath(_: &OwnedFd, _: &Path, _: Access) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn identity(_: &OwnedFd) -> io::Result<Identity> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn is_local(_: impl std::os::fd::AsFd) -> bool {
    false
}

pub(super) fn read_cached(_: &File, _: &mut [u8], _: u64) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn entries(_: &File) -> io::Result<std::iter::Empty<io::Result<Entry>>> {
    Err(io::ErrorKind::Unsupported.into())
}
