//! Decodes the Huffman code of HPACK and QPACK (RFC 7541 §5.2 and appendix B). Pure.

/// The length in bits of each octet's Huffman code in HPACK and QPACK. The code is canonical, so the lengths define it.
#[rustfmt::skip]
pub(crate) const LENGTHS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
];

/// Length of the longest Huffman code of HPACK and QPACK, in bits.
const CODE_BITS_MAX: usize = 30;

/// Lookup tables for decoding the Huffman code of HPACK and QPACK.
struct DecodeTable {
    /// All 256 octet values, sorted by their HPACK Huffman codes, for decoding.
    octets: [u8; 256],
    /// For each code length in bits, the numerically smallest HPACK Huffman code of that length. Used for decoding.
    first: [u32; CODE_BITS_MAX + 2],
    /// For each Huffman code length, the index of the first octet with a code of that length in the list of octets
    /// sorted by code.
    start: [usize; CODE_BITS_MAX + 2],
    /// Fast lookup table for HPACK and QPACK Huffman decoding: maps the next eight input bits to the decoded octet and
    /// the length of its Huffman code. A length of 0 means that the code is longer than eight bits.
    short: [(u8, u8); 256],
}

static TABLE: DecodeTable = DecodeTable::new();

impl DecodeTable {
    const fn new() -> DecodeTable {
        let mut code = DecodeTable {
            octets: [0; 256],
            first: [0; CODE_BITS_MAX + 2],
            start: [0; CODE_BITS_MAX + 2],
            short: [(0, 0); 256],
        };
        let (mut length, mut next, mut at) = (1, 0, 0);
        while length <= CODE_BITS_MAX {
            (code.first[length], code.start[length]) = (next, at);
            let mut octet: u8 = 0;
            loop {
                if LENGTHS[octet as usize] as usize == length {
                    code.octets[at] = octet;
                    if length <= 8 {
                        let mut bits = next << (8 - length);
                        while bits < (next + 1) << (8 - length) {
                            code.short[bits as usize] = (octet, LENGTHS[octet as usize]);
                            bits += 1;
                        }
                    }
                    (next, at) = (next + 1, at + 1);
                }
                if octet == u8::MAX {
                    break;
                }
                octet += 1;
            }
            next <<= 1;
            length += 1;
        }
        code.start[CODE_BITS_MAX + 1] = at;
        code
    }
}

/// Decodes a Huffman-encoded string. Returns `None` if the encoding is invalid.
pub(crate) fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::new();
    decode_to(encoded, &mut decoded)?;
    Some(decoded)
}

/// Decodes a Huffman-encoded string, and appends it to `decoded`.
pub(crate) fn decode_to(encoded: &[u8], decoded: &mut Vec<u8>) -> Option<()> {
    decoded.reserve(2 * encoded.len());
    let mut left = encoded.iter();
    // The lowest `bit_count` bits of `bits` have been read but not yet decoded.
    let (mut bits, mut bit_count) = (0_u64, 0_usize);
    loop {
        while bit_count <= 32
            && let Some(byte) = left.next()
        {
            (bits, bit_count) = (bits << 8 | u64::from(*byte), bit_count + 8);
        }
        // The next 32 bits, padded with ones past the end of the string.
        let next = if bit_count >= 32 { bits >> (bit_count - 32) } else { !(!bits << (32 - bit_count)) };
        let next = u32::try_from(next & u64::from(u32::MAX)).expect("32 bits");
        if bit_count < 8 && next == u32::MAX {
            return Some(());
        }
        let (octet, length) = match TABLE.short[next as usize >> 24] {
            (_, 0) => decode_long_code(next)?,
            (octet, length) => (octet, usize::from(length)),
        };
        bit_count = bit_count.checked_sub(length)?;
        decoded.push(octet);
    }
}

/// Decodes an HPACK or QPACK Huffman code of more than eight bits at the start of `bits`. Returns the decoded octet and
/// the code length.
fn decode_long_code(bits: u32) -> Option<(u8, usize)> {
    (9..=CODE_BITS_MAX).find_map(|length| {
        let nth = (bits >> (32 - length)).checked_sub(TABLE.first[length])? as usize;
        let start = TABLE.start[length];
        (nth < TABLE.start[length + 1] - start).then(|| (TABLE.octets[start + nth], length))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Huffman-encodes a string for tests, using the same code lengths as the decoder but an independent algorithm.
    fn encode(text: &[u8]) -> Vec<u8> {
        let mut order: Vec<u8> = (0..=u8::MAX).collect();
        order.sort_by_key(|octet| (LENGTHS[usize::from(*octet)], *octet));
        let mut codes = [(0_u32, 0_u8); 256];
        let (mut code, mut previous_length) = (0, LENGTHS[usize::from(order[0])]);
        for octet in order {
            let length = LENGTHS[usize::from(octet)];
            code <<= length - previous_length;
            codes[usize::from(octet)] = (code, length);
            (code, previous_length) = (code + 1, length);
        }
        let mut bits = String::new();
        for octet in text {
            let (code, length) = codes[usize::from(*octet)];
            bits += &format!("{code:0length$b}", length = usize::from(length));
        }
        while !bits.len().is_multiple_of(8) {
            bits.push('1');
        }
        bits.as_bytes()
            .chunks(8)
            .map(|byte| u8::from_str_radix(std::str::from_utf8(byte).unwrap(), 2).unwrap())
            .collect()
    }

    /// Checks Huffman decoding against the examples in RFC 7541 appendix C.
    #[test]
    fn the_rfc_examples_decode_correctly() {
        for (encoded, text) in [
            (
                &[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff][..],
                "www.example.com",
            ),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf], "no-cache"),
            (&[0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xa9, 0x7d, 0x7f], "custom-key"),
            (&[0x64, 0x02], "302"),
            (&[0xae, 0xc3, 0x77, 0x1a, 0x4b], "private"),
        ] {
            assert_eq!(decode(encoded).as_deref(), Some(text.as_bytes()));
            assert_eq!(encode(text.as_bytes()), encoded);
        }
    }

    #[test]
    fn every_octet_round_trips() {
        for octet in 0..=u8::MAX {
            for text in [vec![octet], vec![b'a', octet, b'Z'], vec![octet; 9], vec![b'o', b'o', b'o', octet]]
            {
                let encoded = encode(&text);
                assert_eq!(decode(&encoded), Some(text), "{octet}");
            }
        }
    }

    #[test]
    fn eos_and_invalid_padding_are_rejected() {
        // The EOS symbol, padding of eight one bits, and padding with zero bits are all invalid.
        for encoded in [&[0xff; 4][..], &[0x64, 0x02, 0xff], &[0x18]] {
            assert_eq!(decode(encoded), None, "{encoded:x?}");
        }
    }
}
