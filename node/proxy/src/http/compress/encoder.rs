//! One face for the libraries that compress. Whatever comes out of them is in a vector.

use std::io::{self, Write as _};

use brotli::CompressorWriter;
use flate2::{Compression, write::GzEncoder};

use crate::config::ContentCoding;

/// Logarithm of how many bytes zstd and Brotli look back. More would compress large texts a little better, and cost
/// every response in progress more memory than gzip does.
const WINDOW_LOG: u32 = 17;
/// Lowest level that zlib-rs gets. Its level 1 has fixed codes, and leaves a quarter more than that of gzip.
const GZIP_LEVEL_MIN: u32 = 2;
/// How many bytes Brotli gathers before they go to the vector.
const BROTLI_BUFFER_BYTES: usize = 4096;

pub(super) enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
    /// On the heap, because it is several times as large as the others.
    Brotli(Box<CompressorWriter<Vec<u8>>>),
    /// Everything has come out.
    Done(Vec<u8>),
}

impl Encoder {
    /// `level` is one of gzip, from 1 to 9. The others get a level of about the same cost.
    pub(super) fn new(coding: ContentCoding, level: u32) -> Encoder {
        let out = Vec::new();
        match coding {
            ContentCoding::Gzip => {
                Encoder::Gzip(GzEncoder::new(out, Compression::new(level.max(GZIP_LEVEL_MIN))))
            }
            ContentCoding::Zstd => {
                let encoder =
                    zstd::stream::write::Encoder::new(out, zstd_level(level)).and_then(|mut encoder| {
                        encoder.window_log(WINDOW_LOG)?;
                        Ok(encoder)
                    });
                Encoder::Zstd(encoder.expect("zstd has this level and this window"))
            }
            ContentCoding::Brotli => {
                let encoder =
                    CompressorWriter::new(out, BROTLI_BUFFER_BYTES, brotli_quality(level), WINDOW_LOG);
                Encoder::Brotli(Box::new(encoder))
            }
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Encoder::Gzip(encoder) => encoder.write_all(bytes),
            Encoder::Zstd(encoder) => encoder.write_all(bytes),
            Encoder::Brotli(encoder) => encoder.write_all(bytes),
            Encoder::Done(_) => Err(io::ErrorKind::WriteZero.into()),
        }
    }

    /// Has everything come out that went in, so that the other side can read it.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        match self {
            Encoder::Gzip(encoder) => encoder.flush(),
            Encoder::Zstd(encoder) => encoder.flush(),
            Encoder::Brotli(encoder) => encoder.flush(),
            Encoder::Done(_) => Ok(()),
        }
    }

    pub(super) fn finish(&mut self) -> io::Result<()> {
        let out = match std::mem::replace(self, Encoder::Done(Vec::new())) {
            Encoder::Gzip(encoder) => encoder.finish()?,
            Encoder::Zstd(encoder) => encoder.finish()?,
            Encoder::Brotli(encoder) => encoder.into_inner(),
            Encoder::Done(out) => out,
        };
        *self = Encoder::Done(out);
        Ok(())
    }

    pub(super) fn output(&self) -> &Vec<u8> {
        match self {
            Encoder::Gzip(encoder) => encoder.get_ref(),
            Encoder::Zstd(encoder) => encoder.get_ref(),
            Encoder::Brotli(encoder) => encoder.get_ref(),
            Encoder::Done(out) => out,
        }
    }

    pub(super) fn output_mut(&mut self) -> &mut Vec<u8> {
        match self {
            Encoder::Gzip(encoder) => encoder.get_mut(),
            Encoder::Zstd(encoder) => encoder.get_mut(),
            Encoder::Brotli(encoder) => encoder.get_mut(),
            Encoder::Done(out) => out,
        }
    }
}

/// The level of zstd for one of gzip. Measured on pages of 8 and 64 KiB: zstd 1 packs 250 MB/s, 2 200, 4 130 and 6 60.
fn zstd_level(gzip: u32) -> i32 {
    match gzip {
        0 | 1 => 1,
        2 => 2,
        3..=8 => 4,
        _ => 6,
    }
}

/// The same for Brotli, of which quality 0 packs 115 MB/s, 1 95, 2 70 and 3 65. There is none as fast as gzip 1.
fn brotli_quality(gzip: u32) -> u32 {
    match gzip {
        0..=2 => 0,
        3..=5 => 1,
        6..=8 => 2,
        _ => 3,
    }
}
