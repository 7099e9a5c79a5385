//! Integers that begin within a byte, as HPACK and QPACK write them (RFC 7541 §5.1). Pure.

/// Reads a number whose first byte has `bits` bits for it, and moves `rest` behind it. `None`: it breaks off, or is larger than
/// any that can be right.
pub(super) fn decode(rest: &mut &[u8], bits: u32) -> Option<u64> {
    let (first, mut left) = rest.split_first()?;
    let prefix_max = (1 << bits) - 1;
    let mut number = u64::from(*first) & prefix_max;
    if number < prefix_max {
        *rest = left;
        return Some(number);
    }
    // Four more bytes are enough for every length that can be right.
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

/// Appends a number whose first byte has `bits` bits for it, and `mark` in the others.
pub(super) fn encode(out: &mut Vec<u8>, flags: u8, bits: u32, number: u64) {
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
