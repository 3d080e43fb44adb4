//! Detects and decompresses gzip, zstd, bzip2 and xz streams with bounded memory.
//!
//! Concatenated streams, trailing bytes after gzip or bzip2 data and skippable zstd frames are
//! accepted. A checksum mismatch is an error.

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use kernel::memory::MemoryShare;
use std::io::{self, BufRead, BufReader, Read};

/// Size of the read buffer.
const BUFFER_BYTES: usize = 128 * 1024;
/// Base-2 logarithm of the largest zstd window or xz dictionary. 128 MiB is the default limit of
/// the `zstd` command, and twice the dictionary of `xz -9`.
const WINDOW_LOG_MAX: u32 = 27;
/// The same for the largest window of zstd without `--long` and `--ultra`: 8 MiB.
const USUAL_WINDOW_LOG: u32 = 23;
/// Memory that the xz decoder needs besides the dictionary, in KiB.
const XZ_EXTRA_KIB: u32 = 1024;

/// The compression format of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    None,
    /// Gzip, as specified in RFC 1952.
    Gzip,
    /// Zstandard, as specified in RFC 8878.
    Zstd,
    Bzip2,
    Xz,
}

impl Compression {
    /// Detects the format from the magic number. `start` should hold at least the first six bytes.
    #[must_use]
    pub fn sniff(start: &[u8]) -> Self {
        const ZSTD_SKIPPABLE: std::ops::RangeInclusive<u32> = 0x184D_2A50..=0x184D_2A5F;
        match start {
            [0x1f, 0x8b, ..] => Self::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Self::Zstd,
            [a, b, c, d, ..] if ZSTD_SKIPPABLE.contains(&u32::from_le_bytes([*a, *b, *c, *d])) => Self::Zstd,
            // Check more than the bzip2 magic "BZh", because an uncompressed tar starts with a file
            // name that could begin the same way. Also require the first bytes of bzip2's block
            // marker or end-of-stream marker.
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, ..] | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72, ..] => {
                Self::Bzip2
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Self::Xz,
            _ => Self::None,
        }
    }
}

/// Returns a reader that decompresses `stream`, and the detected format.
pub fn plain<'a>(stream: impl Read + Send + 'a) -> io::Result<(Box<dyn Read + Send + 'a>, Compression)> {
    plain_within(stream, &MemoryShare::default())
}

/// Like [`plain`], and takes the decoder's window from the share of `memory`.
pub fn plain_within<'a>(
    stream: impl Read + Send + 'a,
    memory: &MemoryShare,
) -> io::Result<(Box<dyn Read + Send + 'a>, Compression)> {
    let (mut stream, compression) = recognise(stream)?;
    let memory = memory.fresh();
    let reader: Box<dyn Read + Send + 'a> = match compression {
        Compression::None => stream,
        Compression::Gzip => {
            let members = Members::new(stream, &[0x1f, 0x8b], GzDecoder::new, GzDecoder::into_inner);
            Box::new(Labelled::new("gzip", members, memory))
        }
        Compression::Zstd => {
            let window_log = if memory.is_limited() { zstd_window_log(stream.fill_buf()?) } else { WINDOW_LOG_MAX };
            memory.add(1 << window_log)?;
            let mut decoder = zstd::stream::read::Decoder::with_buffer(stream)?;
            decoder.window_log_max(window_log)?;
            Box::new(Labelled::new("zstd", decoder, memory))
        }
        Compression::Bzip2 => Box::new(Labelled::new(
            "bzip2",
            Members::new(stream, b"BZh", BzDecoder::new, BzDecoder::into_inner),
            memory,
        )),
        Compression::Xz => {
            let mib: u32 = 1 << (WINDOW_LOG_MAX - 20 - u32::from(memory.is_limited()));
            memory.add((mib as usize) << 20)?;
            let decoder = lzma_rust2::XzReader::new_mem_limit(stream, true, mib * 1024 + XZ_EXTRA_KIB);
            Box::new(Labelled::new("xz", Xz(decoder, mib), memory))
        }
    };
    Ok((reader, compression))
}

/// Returns the logarithm of a window that suffices for the frame at `start` and for usual ones
/// (RFC 8878, section 3.1.1.1).
fn zstd_window_log(start: &[u8]) -> u32 {
    const SINGLE_SEGMENT: u8 = 1 << 5;
    let own = match start {
        [0x28, _, _, _, flags, window, ..] if flags & SINGLE_SEGMENT == 0 => {
            10 + u32::from(window >> 3) + u32::from(window & 7 != 0)
        }
        _ => {
            zstd::zstd_safe::get_frame_content_size(start).ok().flatten().and_then(u64::checked_ilog2).unwrap_or(0) + 1
        }
    };
    own.clamp(USUAL_WINDOW_LOG, WINDOW_LOG_MAX)
}

/// Converts `stream` to a format that is valid for a layer. Bzip2 and xz have no layer media type
/// and are recompressed with gzip. Other formats pass through unchanged.
pub fn layer<'a>(stream: impl Read + Send + 'a) -> io::Result<Box<dyn Read + Send + 'a>> {
    let (stream, compression) = recognise(stream)?;
    Ok(match compression {
        Compression::None | Compression::Gzip | Compression::Zstd => stream,
        Compression::Bzip2 | Compression::Xz => {
            let (plain, _) = plain(stream)?;
            Box::new(flate2::read::GzEncoder::new(plain, flate2::Compression::fast()))
        }
    })
}

/// Detects the compression format. The returned reader still yields the whole stream.
fn recognise<'a>(stream: impl Read + Send + 'a) -> io::Result<(Box<dyn BufRead + Send + 'a>, Compression)> {
    let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
    let ahead = stream.fill_buf()?;
    if ahead.is_empty() || ahead.len() >= 6 {
        let compression = Compression::sniff(ahead);
        return Ok((Box::new(stream), compression));
    }
    // The first read returned fewer than the six bytes needed to detect the format. Read up to six,
    // and put them back in front of the stream afterwards.
    let mut start = Vec::new();
    stream.by_ref().take(6).read_to_end(&mut start)?;
    let compression = Compression::sniff(&start);
    let whole = io::Cursor::new(start).chain(stream);
    Ok((Box::new(BufReader::with_capacity(BUFFER_BYTES, whole)), compression))
}

/// Returns `true` if a decoder's error blames its input.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof)
}

/// A decoder with the name of its format, which it adds to errors about damaged input.
struct Labelled<R> {
    format: &'static str,
    decoder: R,
    _window: MemoryShare,
}

impl<R> Labelled<R> {
    fn new(format: &'static str, decoder: R, window: MemoryShare) -> Self {
        Self { format, decoder, _window: window }
    }
}

impl<R: Read> Read for Labelled<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(buffer).map_err(|error| match is_damage(&error) {
            true => io::Error::new(error.kind(), format!("the {} data is damaged or cut short: {error}", self.format)),
            // The crate `zstd` has no kinds of errors.
            false if error.to_string().contains("too much memory") => io::Error::new(
                io::ErrorKind::Unsupported,
                "its zstd window is too large: compress it again without `--long` and `--ultra`",
            ),
            false => error,
        })
    }
}

/// An xz decoder with a clear error message for a dictionary above its limit in MiB.
struct Xz<R: Read>(lzma_rust2::XzReader<R>, u32);

impl<R: Read> Read for Xz<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        self.0.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::OutOfMemory => io::Error::new(
                io::ErrorKind::Unsupported,
                format!("its xz dictionary is larger than {} MiB: compress it again with `xz -9` or less", self.1),
            ),
            _ => error,
        })
    }
}

/// Decodes concatenated streams and ignores trailing garbage, as gzip(1) and bzip2(1) do.
struct Members<R, D> {
    member: Option<D>,
    magic: &'static [u8],
    open: fn(R) -> D,
    close: fn(D) -> R,
}

impl<R, D> Members<R, D> {
    fn new(stream: R, magic: &'static [u8], open: fn(R) -> D, close: fn(D) -> R) -> Self {
        Self { member: Some(open(stream)), magic, open, close }
    }
}

impl<R: BufRead, D: Read> Read for Members<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let read = member.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let Some(ended) = self.member.take() else { break };
            let mut rest = (self.close)(ended);
            let ahead = rest.fill_buf()?;
            if !ahead.is_empty() && ahead.iter().zip(self.magic).all(|(found, wanted)| found == wanted) {
                self.member = Some((self.open)(rest));
            } else {
                io::copy(&mut rest, &mut io::sink())?;
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::write::GzEncoder;
    use std::io::Write;

    fn gzip(data: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    }

    fn read(data: &[u8]) -> io::Result<(Vec<u8>, Compression)> {
        let (mut reader, compression) = plain(data)?;
        let mut out = Vec::new();
        reader.read_to_end(&mut out)?;
        Ok((out, compression))
    }

    #[test]
    fn gzip_members_are_joined_and_trailing_bytes_ignored() {
        let mut data = gzip(b"one ");
        data.extend(gzip(b"two"));
        assert_eq!(read(&data).unwrap(), (b"one two".to_vec(), Compression::Gzip));
        data.extend([0; 700]);
        data.extend(b"junk");
        assert_eq!(read(&data).unwrap().0, b"one two");
    }

    #[test]
    fn damaged_gzip_is_an_error() {
        let mut data = gzip(&[7; 10_000]);
        let end = data.len();
        data[end - 6] ^= 1;
        assert!(read(&data).is_err());
        assert!(read(&data[..end / 2]).is_err());
    }

    #[test]
    fn zstd_with_skippable_frames_is_read() {
        let skippable = [0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, b'x', b'y', b'z'];
        let mut data = skippable.to_vec();
        data.extend(zstd::encode_all(&b"one "[..], 1).unwrap());
        data.extend(skippable);
        data.extend(zstd::encode_all(&b"two"[..], 1).unwrap());
        data.extend(skippable);
        assert_eq!(read(&data).unwrap(), (b"one two".to_vec(), Compression::Zstd));
    }

    #[test]
    fn uncompressed_and_empty_streams_pass_through() {
        for plain in [&b""[..], b"abc", b"BZh9-a-file-name", b"BZh"] {
            assert_eq!(read(plain).unwrap(), (plain.to_vec(), Compression::None));
        }
    }

    /// The output of `printf 'one ' | xz --lzma2=dict=DICTIONARY`.
    fn xz(dictionary: &str) -> Vec<u8> {
        let text = match dictionary {
            "8 MiB" => {
                "fd377a585a000004e6d6b4460200210116000000742fe5a30100036f6e6520005a8c83a33135ef7e00011c046f2c9cc11fb6f37d010000000004595a"
            }
            "128 MiB" => {
                "fd377a585a000004e6d6b446020021011e0000009b0751660100036f6e6520005a8c83a33135ef7e00011c046f2c9cc11fb6f37d010000000004595a"
            }
            "1536 MiB" => {
                "fd377a585a000004e6d6b44602002101250000003b787b410100036f6e6520005a8c83a33135ef7e00011c046f2c9cc11fb6f37d010000000004595a"
            }
            other => panic!("{other}"),
        };
        hex::decode(text).unwrap()
    }

    fn bzip2(data: &[u8]) -> Vec<u8> {
        let mut encoder = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn bzip2_and_xz_of_several_streams_are_read() {
        let packed = [bzip2(b"one "), bzip2(b"two")].concat();
        assert_eq!(read(&packed).unwrap(), (b"one two".to_vec(), Compression::Bzip2));
        assert_eq!(read(&bzip2(b"")).unwrap(), (Vec::new(), Compression::Bzip2));
        let packed = [xz("8 MiB"), vec![0; 4], xz("128 MiB")].concat();
        assert_eq!(read(&packed).unwrap(), (b"one one ".to_vec(), Compression::Xz));
        assert!(read(&packed[..packed.len() - 9]).is_err(), "cut");
    }

    #[test]
    fn an_xz_dictionary_that_needs_too_much_memory_is_refused() {
        let error = read(&xz("1536 MiB")).unwrap_err().to_string();
        assert!(error.contains("larger than 128 MiB"), "{error}");
    }

    #[test]
    fn only_bzip2_and_xz_layers_are_recompressed() {
        let stored = |packed: &[u8]| {
            let mut stored = Vec::new();
            layer(packed).unwrap().read_to_end(&mut stored).unwrap();
            stored
        };
        for kept in [b"one ".to_vec(), gzip(b"one "), zstd::encode_all(&b"one "[..], 1).unwrap()] {
            assert_eq!(stored(&kept), kept);
        }
        for changed in [bzip2(b"one "), xz("8 MiB")] {
            assert_eq!(read(&stored(&changed)).unwrap(), (b"one ".to_vec(), Compression::Gzip));
        }
    }

    /// A reader that returns one byte at a time.
    struct Slow<'a>(&'a [u8]);

    impl Read for Slow<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.by_ref().take(1).read(buffer)
        }
    }

    #[test]
    fn compression_is_detected_with_one_byte_reads() {
        let data = gzip(b"slowly");
        let (mut reader, compression) = plain(Slow(&data)).unwrap();
        let mut out = String::new();
        reader.read_to_string(&mut out).unwrap();
        assert_eq!((out.as_str(), compression), ("slowly", Compression::Gzip));
    }

    proptest::proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig::with_cases(256))]
        #[test]
        fn corrupt_streams_do_not_panic(
            plain in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..2000),
            damage in proptest::collection::vec(
                (proptest::prelude::any::<proptest::sample::Index>(), proptest::prelude::any::<u8>()), 0..6),
            cut in proptest::prelude::any::<proptest::sample::Index>(),
            kind in 0..4,
        ) {
            let whole = match kind {
                0 => gzip(&plain),
                1 => zstd::encode_all(plain.as_slice(), 1).unwrap(),
                2 => bzip2(&plain),
                _ => xz("8 MiB"),
            };
            let plain = if kind == 3 { b"one ".to_vec() } else { plain };
            let mut packed = whole.clone();
            for (place, byte) in damage {
                let place = place.index(packed.len());
                packed[place] = byte;
            }
            packed.truncate(cut.index(packed.len() + 1));
            // Read at most 1 MiB, because corrupt input could decompress to any size. If the input
            // happens to be undamaged, the output must equal the original data.
            if let Ok((mut reader, compression)) = super::plain(packed.as_slice()) {
                let mut out = Vec::new();
                let read = reader.by_ref().take(1 << 20).read_to_end(&mut out);
                if packed == whole && compression != Compression::None {
                    proptest::prop_assert!(read.is_ok());
                    proptest::prop_assert_eq!(out, plain);
                }
            }
        }
    }

    #[test]
    fn the_window_of_the_first_frame_counts_for_a_share() {
        let frame = |window_log: u32| {
            let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 1).unwrap();
            encoder.window_log(window_log).unwrap();
            io::Write::write_all(&mut encoder, &[0; 1 << 20]).unwrap();
            encoder.finish().unwrap()
        };
        let folder = tempfile::tempdir().unwrap();
        let memory = MemoryShare::new(folder.path().join("accounts"), "a", 100 << 20);
        let drain = |mut stream: Box<dyn Read + Send + '_>| io::copy(&mut stream, &mut io::sink());
        let large = frame(26);
        let growing = [frame(20), frame(26)].concat();
        let first = plain_within(large.as_slice(), &memory).unwrap().0;
        assert!(plain_within(large.as_slice(), &memory).is_err());
        drain(first).unwrap();
        let refusal = drain(plain_within(growing.as_slice(), &memory).unwrap().0).unwrap_err();
        assert_eq!(refusal.kind(), io::ErrorKind::Unsupported);
    }

    /// bsdtar pads the archives that it writes to a pipe.
    #[test]
    fn bzip2_may_end_in_zeros() {
        let mut member = Vec::new();
        bzip2::read::BzEncoder::new(&b"one"[..], bzip2::Compression::fast()).read_to_end(&mut member).unwrap();
        assert_eq!(read(&[member.repeat(2), vec![0; 700]].concat()).unwrap().0, b"oneone");
    }
}
