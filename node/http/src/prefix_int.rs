//! Encodes and decodes the prefixed integers of HPACK and QPACK (RFC 7541 §5.1). Performs no I/O.

/// Decodes an HPACK or QPACK integer with a prefix of `bits` bits, and advances the input `rest` past it. Returns
/// `None` if it is truncated or larger than any valid value.
#[inline(always)]
pub(crate) fn decode(rest: &mut &[u8], bits: u32) -> Option<u64> {
    let (first, mut left) = rest.split_first()?;
    let prefix_max = (1 << bits) - 1;
    let mut number = u64::from(*first) & prefix_max;
    if number < prefix_max {
        *rest = left;
        return Some(number);
    }
    // Four continuation bytes are enough for every valid length.
    for shift in [0, 7, 14, 21] {
        let (byte, tail) = left.split_first()?;
        left = tail;
        number += u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            *rest = left;
            return Some(number);
        }
    }
    None
}

/// Appends an HPACK or QPACK integer with a prefix of `bits` bits. `flags` fills the remaining bits of the first byte.
pub(crate) fn encode(out: &mut Vec<u8>, flags: u8, bits: u32, number: u64) {
    let prefix_max = (1 << bits) - 1;
    let octet = |number: u64| u8::try_from(number & 0xff).expect("eight bits");
    if number < prefix_max {
        return out.push(flags | octet(number));
    }
    out.push(flags | octet(prefix_max));
    let mut left = number - prefix_max;
    while left >= 0x80 {
        out.push(octet(left) | 0x80);
        left >>= 7;
    }
    out.push(octet(left));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_round_trip() {
        for bits in [4, 6, 7] {
            for value in [0, 1, 14, 15, 16, 62, 63, 64, 126, 127, 128, 254, 255, 300, 16_383, 100_000] {
                let mut written = Vec::new();
                encode(&mut written, 0, bits, value);
                let mut rest = &written[..];
                assert_eq!((decode(&mut rest, bits), rest), (Some(value), &[][..]));
            }
        }
    }
}
