//! The two encodings in which docker sends a container's output.

use crate::version::Version;
use engine::log::Stream;
use std::io::{self, Write};

/// The media type of unframed output, and of all output before API 1.42.
pub(super) const RAW_STREAM: &str = "application/vnd.docker.raw-stream";

/// The encoding of a container's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// The bytes of a terminal, unchanged.
    Raw,
    /// Each piece follows a header of 8 bytes with its stream and its length.
    Multiplexed,
}

impl Framing {
    /// Returns the encoding for a process with or without a terminal.
    pub(crate) fn of(tty: bool) -> Self {
        if tty { Self::Raw } else { Self::Multiplexed }
    }

    pub(crate) fn media_type(self, version: Version) -> &'static str {
        match self {
            Self::Multiplexed if version >= Version::v1(42) => "application/vnd.docker.multiplexed-stream",
            Self::Raw | Self::Multiplexed => RAW_STREAM,
        }
    }

    /// Writes the concatenation of `parts` as one piece of output.
    pub(crate) fn write(self, out: &mut impl Write, stream: Stream, parts: &[&[u8]]) -> io::Result<()> {
        if self == Self::Multiplexed {
            let length = u32::try_from(parts.iter().map(|part| part.len()).sum::<usize>()).map_err(io::Error::other)?;
            let number = match stream {
                Stream::Stdout => 1,
                Stream::Stderr => 2,
            };
            out.write_all(&[number, 0, 0, 0])?;
            out.write_all(&length.to_be_bytes())?;
        }
        parts.iter().try_for_each(|part| out.write_all(part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_output_without_a_terminal_has_headers() {
        for (tty, wanted) in [(false, &b"\x02\0\0\0\0\0\0\x03abc"[..]), (true, b"abc")] {
            let mut out = Vec::new();
            Framing::of(tty).write(&mut out, Stream::Stderr, &[b"a", b"bc"]).unwrap();
            assert_eq!(out, wanted);
        }
    }

    #[test]
    fn frames_have_their_own_media_type_since_version_1_42() {
        assert_eq!(Framing::Multiplexed.media_type(Version::v1(41)), RAW_STREAM);
        assert_ne!(Framing::Multiplexed.media_type(Version::v1(42)), RAW_STREAM);
        assert_eq!(Framing::Raw.media_type(Version::NEWEST), RAW_STREAM);
    }
}
