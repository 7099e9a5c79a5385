//! Settings that say which responses are compressed, and how.

/// Compression of responses for clients that accept it. Only complete responses of the listed types that
/// have no other content coding are compressed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompressionConfig {
    /// Compression level of gzip, from 1 (fast) to 9 (small). The others have the level that takes about as long.
    pub level: u32,
    /// The codings to compress with. Of those that a client likes alike, it gets the first one.
    pub codings: Vec<ContentCoding>,
    /// Smallest response to compress, in bytes. A response of unknown length is always compressed.
    pub bytes_min: u64,
    /// Media types to compress, such as `text/html`, or `text/*` for a whole family.
    pub types: Vec<String>,
}

impl Default for CompressionConfig {
    fn default() -> Self {
        let types =
            ["text/*", "application/json", "application/javascript", "application/xml", "image/svg+xml"];
        Self {
            level: 1,
            codings: ContentCoding::ALL.to_vec(),
            bytes_min: 1024,
            types: types.map(str::to_owned).to_vec(),
        }
    }
}

/// A way to compress a response (RFC 9110 §8.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentCoding {
    Zstd,
    Brotli,
    Gzip,
}

impl ContentCoding {
    /// All of them, in the order in which they are preferred by default: for the same time, zstd makes texts smaller than
    /// gzip, and gzip smaller than Brotli.
    pub const ALL: [Self; 3] = [Self::Zstd, Self::Gzip, Self::Brotli];

    /// Returns the name that it has in `Content-Encoding`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Brotli => "br",
            Self::Gzip => "gzip",
        }
    }
}
