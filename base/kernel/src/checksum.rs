//! The Internet checksum of IP, ICMP, TCP and UDP (RFC 1071).

/// Returns the ones' complement sum of `parts`, in network byte order. Each part except the last
/// must have an even length.
pub fn sum(parts: &[&[u8]]) -> [u8; 2] {
    let mut total = 0_u64;
    for part in parts {
        // The sum does not depend on the byte order, so the loop can use vector instructions.
        let (words, rest) = part.as_chunks::<4>();
        total += words.iter().map(|word| u64::from(u32::from_ne_bytes(*word))).sum::<u64>();
        let mut last = [0; 4];
        last[..rest.len()].copy_from_slice(rest);
        total += u64::from(u32::from_ne_bytes(last));
    }
    loop {
        match u16::try_from(total) {
            Ok(folded) => return folded.to_ne_bytes(),
            Err(_) => total = (total & 0xffff) + (total >> 16),
        }
    }
}

/// Returns the checksum of `parts`. It is zero if they contain a correct checksum already.
pub fn of(parts: &[&[u8]]) -> [u8; 2] {
    sum(parts).map(|byte| !byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_the_example_of_the_rfc() {
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(sum(&[&bytes]), [0xdd, 0xf2]);
        assert_eq!(sum(&[&bytes[..2], &bytes[2..7]]), [0xdc, 0xfb]);
        assert_eq!(of(&[&bytes, &of(&[&bytes])]), [0, 0]);
    }
}
