//! Reads a range of a file, and fails rather than complete a mix of two versions.
//!
//! With `sendfile(2)`, the socket refers to pages that a writer can still change or clear, so only bundles are sent that way.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::Arc,
    task::{Context, Poll, ready},
};

use flotilla_bundle::WINDOW_BYTES;
use futures_util::{FutureExt as _, future::BoxFuture};

use super::{
    Representation, Site,
    disk::{Access, Disk},
    sys,
    tree::Content,
};

const CHUNK_BYTES: usize = 64 << 10;
const END_BYTES: usize = 1 << 10;

/// The state after a read, its buffer, and how many bytes were read.
type Chunk = (Rest, Vec<u8>, usize);

#[derive(Default)]
pub(crate) struct FileBody {
    /// `None` once the buffer has the last chunk.
    rest: Option<Rest>,
    buffer: Vec<u8>,
    unsent: Range<usize>,
    /// Has the buffer while a thread fills it.
    reading: Option<BoxFuture<'static, io::Result<Chunk>>>,
    pub(crate) consumed: u64,
}

#[derive(Clone)]
struct Rest {
    disk: Arc<Disk>,
    content: Arc<Content>,
    range: Range<u64>,
    /// The first and last bytes of a file of several chunks, to tell an append from a longer new version.
    ends: Option<Vec<u8>>,
}

impl FileBody {
    pub(super) fn new(
        site: &Site,
        Representation { content, .. }: Representation,
        range: Range<u64>,
    ) -> FileBody {
        let rest = (!range.is_empty()).then(|| Rest {
            disk: Arc::clone(&site.disk),
            content: Arc::new(content),
            range,
            ends: None,
        });
        FileBody { rest, ..FileBody::default() }
    }

    pub(super) fn from_bytes(buffer: Vec<u8>) -> FileBody {
        FileBody { unsent: 0..buffer.len(), buffer, ..FileBody::default() }
    }

    /// Ready once there are [bytes](Self::bytes), or none are left.
    pub(crate) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(rest) = self.rest.as_mut().filter(|_| self.unsent.is_empty()) else {
            return Poll::Ready(Ok(()));
        };
        let mut cached = None;
        if self.reading.is_none() && !matches!(&*rest.content, Content::Own(file) if !file.is_local) {
            cached = rest.read(&mut self.buffer, Access::Cached).ok();
        }
        let length = match cached {
            Some(length) => length,
            None => {
                let start = || rest.clone().read_on_thread(std::mem::take(&mut self.buffer)).boxed();
                let result = ready!(self.reading.get_or_insert_with(start).as_mut().poll(cx));
                self.reading = None;
                let length;
                (*rest, self.buffer, length) = result?;
                length
            }
        };
        self.unsent = 0..length;
        rest.range.start += length as u64;
        self.rest.take_if(|rest| rest.range.is_empty());
        Poll::Ready(Ok(()))
    }

    /// Returns the file, the offset and the length of the next bytes, if at least `bytes_min` can be sent without a copy.
    pub(crate) fn cached_part(&self, bytes_min: u64) -> Option<(&File, u64, usize)> {
        let Rest { content, range, .. } =
            self.rest.as_ref().filter(|_| self.unsent.is_empty() && self.reading.is_none())?;
        let (Content::Bundled(bundle, entry), left) = (&**content, range.end - range.start) else {
            return None;
        };
        let (offset, length) =
            (entry.range.start + range.start, usize::try_from(left).ok()?.min(WINDOW_BYTES));
        (left >= bytes_min && bundle.is_cached(offset, length)).then_some((&bundle.file, offset, length))
    }

    /// Passes over `n` bytes of the [`Self::cached_part`].
    pub(crate) fn skip(&mut self, n: usize) {
        self.rest.iter_mut().for_each(|rest| rest.range.start += n as u64);
        self.rest.take_if(|rest| rest.range.is_empty());
        self.consumed += n as u64;
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.buffer.get(self.unsent.clone()).unwrap_or_default()
    }

    pub(crate) fn consume(&mut self, n: usize) {
        self.unsent.start += n;
        self.consumed += n as u64;
    }

    /// Whether [`Self::bytes`] are the last ones.
    pub(crate) fn is_end(&self) -> bool {
        self.rest.is_none()
    }
}

impl Rest {
    async fn read_on_thread(mut self, mut buffer: Vec<u8>) -> io::Result<Chunk> {
        let disk = Arc::clone(&self.disk);
        disk.run(move || self.read(&mut buffer, Access::Blocking).map(|length| (self, buffer, length))).await
    }

    fn read(&mut self, buffer: &mut Vec<u8>, access: Access) -> io::Result<usize> {
        let Range { start, end } = self.range;
        buffer.resize(usize::try_from(end - start).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES)), 0);
        if self.ends.is_none() && end - start > CHUNK_BYTES as u64 && matches!(*self.content, Content::Own(_))
        {
            self.ends = Some(self.read_ends(access)?);
        }
        let length = self.read_at(buffer, start, access)?;
        // Without the last chunk, the client knows that the response is incomplete.
        if length == 0 || start + length as u64 == end && self.has_changed(access)? {
            return Err(io::Error::other("the file has changed"));
        }
        Ok(length)
    }

    fn has_changed(&self, access: Access) -> io::Result<bool> {
        let Content::Own(file) = &*self.content else { return Ok(false) };
        let (before, now) = (&file.metadata, file.file().metadata()?);
        Ok(match &self.ends {
            Some(ends) if now.len() > before.len() => *ends != self.read_ends(access)?,
            // It was read at once, right after it was opened.
            None if now.len() > before.len() => false,
            Some(_) | None => before.len() != now.len() || before.modified()? != now.modified()?,
        })
    }

    fn read_ends(&self, access: Access) -> io::Result<Vec<u8>> {
        let mut ends = vec![0; 2 * END_BYTES];
        for (end, offset) in ends.chunks_mut(END_BYTES).zip([0, self.content.length() - END_BYTES as u64]) {
            if self.read_at(end, offset, access)? < END_BYTES {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(ends)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64, access: Access) -> io::Result<usize> {
        let (file, base) = self.content.location();
        match access {
            Access::Cached => sys::read_cached(file, buffer, base + offset),
            Access::Blocking => file.read_at(buffer, base + offset),
        }
    }
}
