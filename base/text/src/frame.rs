//! The frames of shoal's own streams: one byte of kind, four bytes of length (big-endian) and the
//! body. Each stream defines its kinds and its longest body.

/// The bytes in front of a frame's body.
pub type Head = [u8; 5];

/// A body that exceeds the limit of its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a frame of {bytes} bytes is longer than {max}")]
pub struct TooLong {
    pub bytes: usize,
    pub max: usize,
}

/// Returns the head for a body of `bytes`, which must not exceed `max`.
pub fn head(kind: u8, bytes: usize, max: usize) -> Result<Head, TooLong> {
    let length = u32::try_from(bytes).ok().filter(|_| bytes <= max).ok_or(TooLong { bytes, max })?;
    let [a, b, c, d] = length.to_be_bytes();
    Ok([kind, a, b, c, d])
}

/// Returns a whole frame, whose body must not exceed `max`.
pub fn encode(kind: u8, body: &[u8], max: usize) -> Result<Vec<u8>, TooLong> {
    Ok([&head(kind, body.len(), max)?[..], body].concat())
}

/// Returns the kind of a frame and the length of its body, which must not exceed `max`.
pub fn parse(head: Head, max: usize) -> Result<(u8, usize), TooLong> {
    let [kind, length @ ..] = head;
    let bytes = u32::from_be_bytes(length) as usize;
    if bytes <= max { Ok((kind, bytes)) } else { Err(TooLong { bytes, max }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_apply_the_limit() {
        assert_eq!(encode(7, &[8, 9], 2), Ok(vec![7, 0, 0, 0, 2, 8, 9]));
        assert_eq!(parse([7, 0, 0, 1, 2], 258), Ok((7, 258)));
        assert_eq!(head(7, 3, 2), Err(TooLong { bytes: 3, max: 2 }));
        assert_eq!(parse([7, 0, 0, 0, 3], 2), Err(TooLong { bytes: 3, max: 2 }));
    }
}
