//! The key sequence that detaches from a container without stopping it.

use crate::error::EngineError;

/// Parses `--detach-keys`: a comma-separated list of single characters or `ctrl-X`, where X is a
/// letter or one of `@ [ \ ] ^ _`.
pub fn detach_keys(text: &str) -> Result<Vec<u8>, EngineError> {
    let refuse =
        || EngineError::Invalid(format!("--detach-keys {text:?}: expected letters or ctrl-X, separated by commas"));
    text.split(',')
        .filter(|key| !key.is_empty())
        .map(|key| match key.strip_prefix("ctrl-") {
            Some(letter) => match letter.as_bytes() {
                [letter @ b'a'..=b'z'] => Ok(letter - b'a' + 1),
                [letter @ (b'@' | b'[' | b'\\' | b']' | b'^' | b'_')] => Ok(letter - b'@'),
                _ => Err(refuse()),
            },
            None => match key.as_bytes() {
                [letter] => Ok(*letter),
                _ => Err(refuse()),
            },
        })
        .collect()
}

/// A matcher for the detach sequence in user input.
#[derive(Debug)]
pub struct Keys<'a> {
    keys: &'a [u8],
    matched: usize,
}

impl<'a> Keys<'a> {
    /// Creates a matcher for the sequence `keys`. An empty sequence never matches.
    pub fn new(keys: &'a [u8]) -> Self {
        Self { keys, matched: 0 }
    }

    /// Returns the bytes to forward to the container, or `None` once the full sequence was typed. A
    /// partial match is buffered until it completes or fails.
    pub fn filter(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(bytes.len());
        for &byte in bytes {
            if self.keys.get(self.matched) == Some(&byte) {
                self.matched += 1;
                if self.matched == self.keys.len() {
                    return None;
                }
                continue;
            }
            out.extend_from_slice(&self.keys[..self.matched]);
            self.matched = 0;
            if self.keys.first() == Some(&byte) {
                self.matched = 1;
            } else {
                out.push(byte);
            }
        }
        Some(out)
    }

    /// Returns the input bytes that were buffered because they could be the start of the detach key
    /// sequence. Call this at the end of input, so that those bytes still reach the container.
    pub fn rest(&mut self) -> &'a [u8] {
        &self.keys[..std::mem::take(&mut self.matched)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_are_read_as_docker_documents_them() {
        assert_eq!(detach_keys("ctrl-p,ctrl-q").unwrap(), [16, 17]);
        assert_eq!(detach_keys("a,ctrl-\\").unwrap(), [b'a', 28]);
        assert!(detach_keys("ctrl-1").is_err() && detach_keys("ab").is_err());
    }

    #[test]
    fn partial_sequence_is_forwarded_after_a_mismatch() {
        let sequence = [16, 17];
        let mut keys = Keys::new(&sequence);
        assert_eq!(keys.filter(b"a\x10").unwrap(), b"a");
        assert_eq!(keys.filter(b"b").unwrap(), b"\x10b");
        assert_eq!(keys.filter(b"x\x10\x11y"), None);
        let mut keys = Keys::new(&sequence);
        assert_eq!(keys.filter(b"a\x10").unwrap(), b"a");
        assert_eq!((keys.rest(), keys.rest()), (&b"\x10"[..], &b""[..]), "the last byte before the end of input");
    }

    #[test]
    fn without_keys_every_pair_of_bytes_goes_through() {
        let mut keys = Keys::new(&[]);
        let pairs: Vec<u8> = (0..=u16::MAX).flat_map(u16::to_be_bytes).collect();
        assert_eq!(keys.filter(&pairs).unwrap(), pairs);
        assert!(keys.rest().is_empty());
    }
}
