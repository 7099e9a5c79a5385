//! A common interface to the compression libraries. All of them write their output to a vector.

use std::io::{self, Write as _};

use brotli::CompressorWriter;
use flate2::{Compression, write::GzEncoder};
use flotilla_spec::ContentCoding;
use zstd::zstd_safe::CParameter;

/// Base-2 logarithm of the zstd and Brotli window size. A larger window would compress large texts slightly better, but
/// use more memory per in-flight response than gzip does.
const WINDOW_LOG: u32 = 17;
/// Lowest level passed to zlib-rs. Its level 1 uses fixed Huffman codes, and its output is a quarter larger than that
/// of gzip's level 1.
const GZIP_LEVEL_MIN: u32 = 2;
/// How many bytes Brotli buffers before it writes them to the output vector.
const BROTLI_BUFFER_BYTES: usize = 4096;

pub(super) enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
    /// A Brotli encoder. Boxed, because it is several times larger than the gzip and zstd encoders.
    Brotli(Box<CompressorWriter<Vec<u8>>>),
    /// The compressed stream is finished; holds the encoder's remaining output.
    Done(Vec<u8>),
}

impl Encoder {
    /// Creates an encoder. `level` is a gzip level, from 1 to 9; zstd and Brotli get a level of about the same CPU cost.
    pub(super) fn new(coding: ContentCoding, level: u32) -> Encoder {
        let out = Vec::new();
        match coding {
            ContentCoding::Gzip => {
                Encoder::Gzip(GzEncoder::new(out, Compression::new(level.max(GZIP_LEVEL_MIN))))
            }
            ContentCoding::Zstd => {
                let encoder = zstd::stream::write::Encoder::new(out, 0).and_then(|mut encoder| {
                    zstd_parameters(level).into_iter().try_for_each(|one| encoder.set_parameter(one))?;
                    Ok(encoder)
                });
                Encoder::Zstd(encoder.expect("zstd supports these parameters"))
            }
            ContentCoding::Brotli => {
                let encoder =
                    CompressorWriter::new(out, BROTLI_BUFFER_BYTES, brotli_quality(level), WINDOW_LOG);
                Encoder::Brotli(Box::new(encoder))
            }
        }
    }

    /// How many bytes are compressed before other tasks run, which takes 0.1 to 0.5 ms at level 1. With less, gzip needs
    /// a tenth more CPU and zstd up to half, and Brotli's output grows.
    pub(super) fn slice_bytes(&self) -> usize {
        match self {
            Encoder::Gzip(_) | Encoder::Done(_) => 8 << 10,
            Encoder::Brotli(_) => 32 << 10,
            Encoder::Zstd(_) => 128 << 10,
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

    /// Flushes the compression encoder, so that the client can decode all data written to it so far.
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

/// Maps a gzip level to a zstd level. Measured on pages of 8 and 64 KiB, zstd levels 1, 2, 4 and 6 compress 250, 200,
/// 130 and 60 MB/s. All get the tables of level 1, because their own take up to 1.5 MiB.
pub(super) fn zstd_parameters(gzip: u32) -> [CParameter; 4] {
    use CParameter::{ChainLog, CompressionLevel, HashLog, WindowLog};
    let level = match gzip {
        0 | 1 => 1,
        2 => 2,
        3..=8 => 4,
        _ => 6,
    };
    [CompressionLevel(level), WindowLog(WINDOW_LOG), HashLog(14), ChainLog(13)]
}

/// Maps a gzip level to a Brotli quality. Qualities 0, 1, 2 and 3 compress 115, 95, 70 and 65 MB/s; none is as fast as
/// gzip level 1.
fn brotli_quality(gzip: u32) -> u32 {
    match gzip {
        0..=2 => 0,
        3..=5 => 1,
        6..=8 => 2,
        _ => 3,
    }
}
