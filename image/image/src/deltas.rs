//! Makes and applies deltas, which describe a layer's blob by its difference from earlier blobs.
//!
//! Compression hides the similarity of two layers. So both sides expand the blobs first, and the
//! receiver compresses the result again, bit for bit. The blob keeps its digest.
//!
//! ```text
//! shoal-delta 1
//! {"target":{"digest":…,"size":…},"bases":[DIGEST,…],"method":…}
//! RECIPE    only for the method `recipe`: a length of 8 bytes, little-endian, and a zstd frame
//! PATCH     in the format of the crate `delta`, against the expanded bases in a row
//! ```

mod bases;
mod cache;
mod receiver;
mod scratch;
#[cfg(test)]
mod tests;

pub use bases::{BASES_MAX, Earlier, Layer, is_worthwhile};
pub(crate) use bases::{IMAGES_MAX, LAYER_BYTES_MIN, candidates};
pub use cache::{Cache, Work};
pub(crate) use receiver::{check_header, earlier_images, work};
pub use scratch::Scratch;
pub(crate) use scratch::{patient_time, work_time};

use crate::compress::blocks;
use crate::layer::compression::{self, Compression};
use crate::store::{Store, into_io};
use deflate::RECIPE_BYTES_MAX;
use oci::Digest;
use oci::digest::{Algorithm, Hasher};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, Write};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

/// The first line of a delta, with the version of the format.
const FIRST_LINE: &str = "shoal-delta 1\n";
/// Maximum length of each of the two lines. Three SHA-512 digests take half of it.
const LINE_BYTES_MAX: u64 = 1024;
const RECIPE_LEVEL: i32 = 9;
/// The largest useful delta, in per cent of its blob. A larger one does not repay the rebuild.
const SHARE_MAX: u64 = 80;
/// A blob may expand to this many times its size, and [`EXPANDED_EXTRA`] bytes. Layers expand about
/// threefold. The limit bounds the time and the disk space that a hostile blob or delta takes.
const EXPANSION_MAX: u64 = 32;
const EXPANDED_EXTRA: u64 = 64 << 20;

/// The reason why a blob travels whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Whole {
    /// The blob is small or no layer, or the link is fast. Users need no explanation.
    #[error("a delta would not be faster")]
    Needless,
    #[error("{registry} is not a registry of shoal, and knows no deltas")]
    Unsupported { registry: String },
    #[error("the receiver has no earlier version of it")]
    NoBase,
    #[error("the sender no longer has the receiver's version of it")]
    BaseGone,
    #[error("it has too little in common with its earlier version")]
    LittleGain,
    #[error("its delta failed: {0}")]
    Failed(String),
}

impl Whole {
    pub(crate) fn failed(error: impl std::error::Error) -> Self {
        Self::Failed(text::error::chain(&error))
    }
}

impl From<io::Error> for Whole {
    fn from(error: io::Error) -> Self {
        Self::failed(error)
    }
}

/// The way from the patched bytes to the blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Method {
    /// The blob is not compressed.
    Plain,
    /// Compress with our own gzip encoder, at its default level.
    Gzip,
    /// Compress with our own zstd encoder, at its default level.
    Zstd,
    /// Repeat the search of a known gzip encoder.
    Recipe,
    /// Write the literals and matches of any other gzip encoder.
    Tokens,
    /// The blob's format is unknown, so the bases are not expanded either.
    Bytes,
}

/// The first two lines of a delta.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    pub target: Layer,
    pub bases: Vec<Digest>,
    method: Method,
}

impl Header {
    /// Reads and checks the header of a hostile delta.
    pub fn read(delta: &mut dyn BufRead) -> io::Result<Self> {
        let mut line = || {
            let mut line = Vec::new();
            (&mut *delta).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map(|_| line)
        };
        if line()? != FIRST_LINE.as_bytes() {
            return Err(invalid("it is not a delta of version 1"));
        }
        let header: Self = serde_json::from_slice(&line()?).map_err(|_| invalid("its header is damaged"))?;
        if header.bases.len() > BASES_MAX {
            return Err(invalid("it names too many bases"));
        }
        Ok(header)
    }
}

/// A delta in a file without a name.
#[derive(Debug, Clone)]
pub struct Delta {
    pub file: Arc<File>,
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
}

/// Open blobs from which a delta may take bytes.
pub type Bases = Vec<(Digest, File)>;

/// Makes the delta that turns `bases` into `blob`. Equal inputs give an equal delta, so that an
/// interrupted transfer can resume with one that was made again.
pub fn make(scratch: &Scratch, digest: Digest, blob: &File, bases: &Bases) -> Result<Delta, Whole> {
    let target = Layer { digest, size: blob.metadata()?.len() };
    let sources = Vec::from_iter(bases.iter().map(|(_, file)| file));
    if sources.is_empty() || target.size > expanded_max(total_size(&sources)?) {
        return Err(Whole::NoBase);
    }
    let (method, recipe) = method_of(scratch, blob)?;
    let base = scratch.watched(expand(scratch, method, &sources)?);
    let mut expanded: Box<dyn Read> = match method {
        Method::Bytes => Box::new(scratch.watched(rewound(blob)?)),
        Method::Tokens => Box::new(scratch.watched(expand(scratch, method, &[blob])?)),
        Method::Plain | Method::Gzip | Method::Zstd | Method::Recipe => Box::new(plain(scratch, blob)?),
    };
    let header = Header { target, bases: bases.iter().map(|(digest, _)| *digest).collect(), method };
    let file = scratch.file()?;
    let mut out = scratch.writer(Hashed::new(&file, Algorithm::Sha256), target.size / 100 * SHARE_MAX);
    let mut write = || {
        writeln!(out, "{FIRST_LINE}{}", serde_json::to_string(&header)?)?;
        if let Some(recipe) = &recipe {
            let packed = zstd::bulk::compress(recipe, RECIPE_LEVEL)?;
            out.write_all(&(packed.len() as u64).to_le_bytes())?;
            out.write_all(&packed)?;
        }
        delta::diff(&base, &mut expanded, &mut out)?;
        out.flush()
    };
    let written = write();
    if out.get_ref().is_exceeded() {
        return Err(Whole::LittleGain);
    }
    written?;
    let (digest, size) = out.get_ref().inner().finish();
    drop(out);
    Ok(Delta { file: Arc::new(file), digest, size })
}

/// Writes the blob of a hostile `delta`, whose `header` was read. Fails unless its size and digest
/// are right. The caller must have checked that the delta's author may read `bases`.
pub fn apply(
    scratch: &Scratch,
    header: &Header,
    mut delta: &mut dyn Read,
    bases: &Bases,
    out: &mut dyn Write,
) -> io::Result<()> {
    let open = |wanted: &Digest| {
        let found = bases.iter().find(|(digest, _)| digest == wanted).map(|(_, file)| file);
        found.ok_or_else(|| invalid(&format!("its base {wanted} is missing")))
    };
    let sources = header.bases.iter().map(open).collect::<io::Result<Vec<_>>>()?;
    let Layer { digest, size } = header.target;
    if size > expanded_max(total_size(&sources)?) {
        return Err(invalid("its blob is too large for its bases"));
    }
    let recipe = if header.method == Method::Recipe { read_recipe(&mut delta)? } else { Vec::new() };
    let base = scratch.watched(expand(scratch, header.method, &sources)?);
    let mut delta = scratch.watched(delta);
    let mut patched = scratch.reader(delta::Patched::new(&base, &mut delta), expanded_max(size));
    let mut out = scratch.writer(Hashed::new(out, digest.algorithm()), size);
    match header.method {
        Method::Plain | Method::Bytes => io::copy(&mut patched, &mut out).map(drop),
        Method::Gzip => blocks::gzip(&mut patched, &mut out, None),
        Method::Zstd => blocks::zstd(&mut patched, &mut out, None),
        Method::Recipe => deflate::rebuild(&recipe, &mut patched, &mut out),
        Method::Tokens => deflate::contract(&mut patched, &mut out),
    }
    .map_err(|error| if error.kind() == io::ErrorKind::UnexpectedEof { invalid("it is cut short") } else { error })?;
    out.flush()?;
    if out.get_ref().inner().finish() != (digest, size) {
        return Err(invalid(&format!("it gives other bytes than {digest}")));
    }
    Ok(())
}

/// Applies a hostile `delta` and stores its blob.
pub(crate) fn store_blob(scratch: &Scratch, store: &Store, delta: &File, bases: &Bases) -> io::Result<()> {
    let mut delta = BufReader::new(rewound(delta)?);
    let header = Header::read(&mut delta)?;
    let mut ingest = store.ingest(Some(header.target.digest), Some(header.target.size)).map_err(into_io)?;
    apply(scratch, &header, &mut delta, bases, &mut ingest)?;
    ingest.commit().map(drop).map_err(into_io)
}

/// Returns the first method that gives exactly `blob`, with its recipe.
fn method_of(scratch: &Scratch, blob: &File) -> io::Result<(Method, Option<Vec<u8>>)> {
    Ok(match compression_of(blob)? {
        Compression::None => (Method::Plain, None),
        Compression::Zstd if is_output_of(scratch, blob, blocks::zstd)? => (Method::Zstd, None),
        Compression::Gzip if is_output_of(scratch, blob, blocks::gzip)? => (Method::Gzip, None),
        Compression::Gzip => {
            // The search for a recipe has no limit of its own.
            io::copy(&mut plain(scratch, blob)?, &mut io::sink())?;
            match deflate::recipe(&mut scratch.watched(rewound(blob)?))? {
                Some(recipe) => (Method::Recipe, Some(recipe)),
                None => (Method::Tokens, None),
            }
        }
        Compression::Zstd | Compression::Bzip2 | Compression::Xz => (Method::Bytes, None),
    })
}

type Encoder = fn(&mut dyn Read, &mut dyn Write, Option<u8>) -> io::Result<()>;

/// Returns true if `encoder` turns the content of `blob` into `blob`. It stops at a difference.
fn is_output_of(scratch: &Scratch, blob: &File, encoder: Encoder) -> io::Result<bool> {
    let mut compared = Compared { blob, offset: 0 };
    let is_prefix = encoder(&mut plain(scratch, blob)?, &mut compared, None).is_ok();
    Ok(is_prefix && compared.offset == blob.metadata()?.len())
}

/// Returns a file with `blobs` in a row, each in the form on which the patch of `method` works.
fn expand(scratch: &Scratch, method: Method, blobs: &[&File]) -> io::Result<File> {
    let mut file = scratch.file()?;
    for blob in blobs {
        let mut out = scratch.writer(&file, expanded_max(blob.metadata()?.len()));
        match method {
            Method::Bytes => _ = io::copy(&mut rewound(blob)?, &mut out)?,
            Method::Tokens if compression_of(blob)? != Compression::Gzip => {}
            Method::Tokens => deflate::expand(&mut rewound(blob)?, &mut out)?,
            Method::Plain | Method::Gzip | Method::Zstd | Method::Recipe => {
                io::copy(&mut plain(scratch, blob)?, &mut out)?;
            }
        }
        out.flush()?;
    }
    file.rewind()?;
    Ok(file)
}

fn read_recipe(delta: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 8];
    delta.read_exact(&mut length)?;
    let mut packed = delta.take(u64::from_le_bytes(length));
    // zstd's decoders for its obsolete formats ignore the limit on the window.
    let mut magic = [0; 4];
    packed.read_exact(&mut magic)?;
    if u32::from_le_bytes(magic) != zstd::zstd_safe::MAGICNUMBER {
        return Err(invalid("its recipe is not a zstd frame"));
    }
    let mut decoder = zstd::stream::read::Decoder::new(magic.as_slice().chain(packed))?.single_frame();
    decoder.window_log_max(RECIPE_BYTES_MAX.ilog2())?;
    let mut recipe = Vec::new();
    if decoder.take(RECIPE_BYTES_MAX as u64 + 1).read_to_end(&mut recipe)? > RECIPE_BYTES_MAX {
        return Err(invalid("its recipe is too large"));
    }
    Ok(recipe)
}

fn plain<'a>(scratch: &'a Scratch, blob: &'a File) -> io::Result<impl Read + 'a> {
    let (stream, _) = compression::plain(rewound(blob)?)?;
    Ok(scratch.reader(stream, expanded_max(blob.metadata()?.len())))
}

fn compression_of(blob: &File) -> io::Result<Compression> {
    let mut start = [0; 6];
    let count = blob.read_at(&mut start, 0)?;
    Ok(Compression::sniff(&start[..count]))
}

fn rewound(mut file: &File) -> io::Result<&File> {
    file.rewind().map(|()| file)
}

fn total_size(files: &[&File]) -> io::Result<u64> {
    files.iter().map(|file| Ok(file.metadata()?.len())).sum()
}

fn expanded_max(size: u64) -> u64 {
    size.saturating_mul(EXPANSION_MAX).saturating_add(EXPANDED_EXTRA)
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// A writer that fails at the first byte that differs from a blob.
struct Compared<'a> {
    blob: &'a File,
    offset: u64,
}

impl Write for Compared<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut expected = vec![0; bytes.len()];
        self.blob.read_exact_at(&mut expected, self.offset)?;
        self.offset += bytes.len() as u64;
        if expected == bytes { Ok(bytes.len()) } else { Err(invalid("the bytes differ")) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer that hashes and counts its bytes.
struct Hashed<W> {
    out: W,
    hasher: Hasher,
    size: u64,
}

impl<W> Hashed<W> {
    fn new(out: W, algorithm: Algorithm) -> Self {
        Self { out, hasher: Hasher::new(algorithm), size: 0 }
    }

    fn finish(&self) -> (Digest, u64) {
        (self.hasher.clone().finish(), self.size)
    }
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
