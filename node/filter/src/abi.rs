//! Numbers and encodings of the ABI.

/// Fields by name, in order. Names and values are bytes, as they came.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// What a function of the host returns.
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

/// Code for success, which is no [`Status`].
pub(crate) const OK: i32 = 0;

/// The direction that a part of an exchange takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Request,
    Response,
}

/// The `proxy_stream_type_t` of the ABI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamType {
    Http(Direction),
    /// Either side of a TCP connection, which an HTTP filter does not have.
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

/// The fields of an exchange that a filter can see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Map {
    /// The header fields of the request, with `:method`, `:scheme`, `:authority` and `:path`.
    RequestHeaders,
    RequestTrailers,
    /// The header fields of the response, with `:status`.
    ResponseHeaders,
    ResponseTrailers,
}

/// Fields that a filter can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapType {
    Http(Map),
    /// The header fields of the answer to a call that the filter has made.
    CallHeaders,
    CallTrailers,
    /// The metadata of a gRPC stream. It is always empty, because only unary calls are supported.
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

/// Bytes that a filter can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BufferType {
    Body(Direction),
    /// The body of the response to an HTTP call, or the response message of a gRPC call.
    CallBody,
    /// The settings of the filter.
    PluginConfig,
    /// The VM configuration.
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

/// Writes fields as the ABI has them: their number, the lengths of all names and values, then each name and value with
/// a zero behind it.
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

/// Reads what [`write_pairs`] writes. `None`: the lengths do not fit the bytes.
pub(crate) fn read_pairs(bytes: &[u8]) -> Option<Pairs> {
    // A map without fields may be nothing, or a single zero.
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
        // The last byte is the zero behind the last value, which nobody needs.
        for end in 2..written.len() - 1 {
            assert_eq!(read_pairs(&written[..end]), None, "{end}");
        }
        assert_eq!(read_pairs(&[0xff; 12]), None);
    }
}
