//! Constants and encodings of the proxy-wasm ABI.

/// An ordered list of header names and values, as raw bytes.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// An error code that a host function returns to the filter (`proxy_status_t`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub(crate) enum Status {
    NotFound = 1,
    BadArgument = 2,
    ParseFailure = 4,
    InvalidMemoryAccess = 6,
    Empty = 7,
    CasMismatch = 8,
    InternalFailure = 10,
}

/// The Proxy-Wasm status code for success. It is a separate constant because [`Status`] has only the error codes.
pub(crate) const OK: i32 = 0;

/// The direction of an HTTP message: request or response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Request,
    Response,
}

/// The kind of stream that a host call applies to (`proxy_stream_type_t` in the Proxy-Wasm ABI).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamType {
    Http(Direction),
    /// The Proxy-Wasm stream types for the downstream and upstream side of a TCP connection. They are not available to
    /// an HTTP filter.
    Tcp,
}

impl StreamType {
    pub(crate) fn from_abi(stream_type: i32) -> Result<StreamType, Status> {
        match stream_type {
            0 => Ok(StreamType::Http(Direction::Request)),
            1 => Ok(StreamType::Http(Direction::Response)),
            2 | 3 => Ok(StreamType::Tcp),
            _ => Err(Status::BadArgument),
        }
    }
}

/// A set of request or response headers or trailers that a WebAssembly filter can access through the Proxy-Wasm ABI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Map {
    /// The header map with the request headers, including `:method`, `:scheme`, `:authority` and `:path`, as a
    /// WebAssembly filter accesses it.
    RequestHeaders,
    RequestTrailers,
    /// The header map with the response headers, including `:status`, as a WebAssembly filter accesses it.
    ResponseHeaders,
    ResponseTrailers,
}

/// Selects the header map that a filter accesses (`proxy_map_type_t` in the Proxy-Wasm ABI).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapType {
    Http(Map),
    /// The response headers of an outbound HTTP call that a WebAssembly filter made.
    CallHeaders,
    CallTrailers,
    /// The header map with the metadata of a gRPC stream that a filter opens. It is always empty, because filters can
    /// make only unary calls.
    GrpcMetadata,
}

impl MapType {
    pub(crate) fn from_abi(map_type: i32) -> Result<MapType, Status> {
        match map_type {
            0 => Ok(MapType::Http(Map::RequestHeaders)),
            1 => Ok(MapType::Http(Map::RequestTrailers)),
            2 => Ok(MapType::Http(Map::ResponseHeaders)),
            3 => Ok(MapType::Http(Map::ResponseTrailers)),
            4 | 5 => Ok(MapType::GrpcMetadata),
            6 => Ok(MapType::CallHeaders),
            7 => Ok(MapType::CallTrailers),
            _ => Err(Status::BadArgument),
        }
    }
}

/// Selects the buffer that a filter accesses, such as a request body (`proxy_buffer_type_t` in the Proxy-Wasm ABI).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BufferType {
    Body(Direction),
    /// The buffer with the response body of a WebAssembly filter's outbound HTTP call, or the response message of its
    /// gRPC call.
    CallBody,
    PluginConfig,
    VmConfig,
}

impl BufferType {
    pub(crate) fn from_abi(buffer_type: i32) -> Result<BufferType, Status> {
        match buffer_type {
            0 => Ok(BufferType::Body(Direction::Request)),
            1 => Ok(BufferType::Body(Direction::Response)),
            4 | 5 => Ok(BufferType::CallBody),
            6 => Ok(BufferType::VmConfig),
            7 => Ok(BufferType::PluginConfig),
            2 | 3 | 8 => Err(Status::NotFound),
            _ => Err(Status::BadArgument),
        }
    }
}

/// Serializes a header map in the format of the Proxy-Wasm ABI: the number of pairs, the lengths of all names and
/// values, then each name and value followed by a NUL byte.
pub fn write_pairs(pairs: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    if pairs.is_empty() {
        return Vec::new();
    }
    let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX).to_le_bytes();
    let mut out = Vec::with_capacity(size_of_pairs(pairs));
    out.extend_from_slice(&number(pairs.len()));
    for (name, value) in pairs {
        out.extend_from_slice(&number(name.len()));
        out.extend_from_slice(&number(value.len()));
    }
    for text in pairs.iter().flat_map(|(name, value)| [name, value]) {
        out.extend_from_slice(text);
        out.push(0);
    }
    out
}

pub(crate) fn size_of_pairs(pairs: &[(Vec<u8>, Vec<u8>)]) -> usize {
    let texts = pairs.iter().map(|(name, value)| name.len() + value.len() + 10).sum::<usize>();
    if pairs.is_empty() { 0 } else { 4 + texts }
}

/// Parses a header map in the Proxy-Wasm format that [`write_pairs`] produces. Returns `None` if an encoded length
/// exceeds the input.
pub(crate) fn read_pairs(bytes: &[u8]) -> Option<Pairs> {
    // An empty map may be encoded as no bytes or as a single NUL.
    if bytes.len() <= 1 {
        return Some(Pairs::new());
    }
    let number = |at: usize| {
        let bytes = bytes.get(at..at + 4)?;
        Some(u32::from_le_bytes(bytes.try_into().ok()?) as usize)
    };
    let count = number(0)?;
    let mut at = count.checked_mul(8)?.checked_add(4)?;
    if at > bytes.len() {
        return None;
    }
    let mut text = |length: usize| {
        let end = at.checked_add(length)?;
        let text = bytes.get(at..end)?.to_vec();
        at = end + 1;
        Some(text)
    };
    (0..count).map(|index| Some((text(number(4 + 8 * index)?)?, text(number(8 + 8 * index)?)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_maps_are_serialized_as_the_abi_specifies() {
        let pairs = vec![(b"a".to_vec(), b"1".to_vec()), (b"b".to_vec(), b"22".to_vec())];
        let written = write_pairs(&pairs);
        let text = b"a\x001\x00b\x0022\x00";
        assert_eq!(
            written,
            [&[2, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0], &text[..]].concat()
        );
        assert_eq!(written.len(), size_of_pairs(&pairs));
        assert_eq!(read_pairs(&written), Some(pairs));
        for empty in [&[][..], &[0], &[0, 0, 0, 0]] {
            assert_eq!(read_pairs(empty), Some(Pairs::new()));
        }
    }

    #[test]
    fn out_of_bounds_lengths_are_rejected() {
        let written = write_pairs(&[(b"name".to_vec(), b"value".to_vec())]);
        // The last byte is the NUL after the last value, which the parser does not need.
        for end in 2..written.len() - 1 {
            assert_eq!(read_pairs(&written[..end]), None, "{end}");
        }
        assert_eq!(read_pairs(&[0xff; 12]), None);
    }
}
