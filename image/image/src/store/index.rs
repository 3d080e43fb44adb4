//! Makes a layer mountable without unpacking it. The layer is stored as two files: `tar`, the
//! uncompressed archive, and `index`, a metadata-only EROFS image that points to the file data in
//! the archive.
//!
//! Kernel support is detected by mounting an empty layer as a test.

use crate::progress::{Progress, Silent};
use crate::store::erofs::tree::{Tree, TreeError};
use crate::store::erofs::{self, NotIndexable};
use crate::store::layers::{Below, Form, Indexed, LayerMeta, Plain};
use crate::store::uncached::Uncached;
use crate::store::{Store, StoreError, mounts};
use crate::sys;
use oci::{Descriptor, Digest};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;

/// Buffer size for hashing and copying a layer, chosen to fit the L2 cache.
const COPY_BYTES: usize = 256 * 1024;

/// Name of the xattr on the store directory that caches a successful EROFS test mount.
const PROBED: &str = "trusted.shoal.erofs";

/// The environment variable that sets one format for all layers.
const FORM_VARIABLE: &str = "SHOAL_LAYER_FORM";

/// Maximum uncompressed size of a small layer.
const SMALL_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of files in a small layer, including directories and whiteouts.
const SMALL_FILES_MAX: usize = 2_000;

/// Returns true if the user wants an index even for layers that are faster when unpacked.
fn is_required() -> bool {
    std::env::var(FORM_VARIABLE).is_ok_and(|form| form == "index")
}

impl Store {
    /// Returns the format in which this host stores layers: a tar with an EROFS index if the host
    /// can mount that, and an unpacked directory otherwise.
    pub fn layer_form(&self) -> Form {
        static FORM: OnceLock<Form> = OnceLock::new();
        *FORM.get_or_init(|| match std::env::var(FORM_VARIABLE).as_deref() {
            Ok("directory") => Form::Directory,
            Ok("index") => Form::Index,
            _ if self.probe_index() => Form::Index,
            _ => Form::Directory,
        })
    }

    /// Tests whether an EROFS image in this store can be mounted. Mounting is not possible without
    /// root, or if the store is on tmpfs.
    fn probe_index(&self) -> bool {
        if !sys::is_host_root() {
            return false;
        }
        let probe = || -> Option<()> {
            let dir = self.temporary_dir("probe").ok()?;
            let index = dir.path().join("index");
            let tar = dir.path().join("tar");
            std::fs::write(&tar, [0; 1024]).ok()?;
            let mut file = File::create_new(&index).ok()?;
            erofs::write(&Tree::new(), 1024, &mut file).ok()?.ok()?;
            mounts::open_index(&index, &tar, false).ok()?;
            Some(())
        };
        // Testing EROFS support with a trial mount takes about a millisecond, so a success is
        // cached in an xattr of the store directory. The cached value names the boot, mount
        // namespace and store directory, and is ignored if any of them differs.
        let identity = |path: &Path| path.metadata().map(|meta| (meta.dev(), meta.ino())).ok();
        let scope = format!(
            "1 {:?} {:?} {:?}",
            kernel::boot::id(),
            identity(Path::new("/proc/self/ns/mnt")),
            identity(self.path())
        );
        let mut cached = [0; 256];
        if rustix::fs::getxattr(self.path(), PROBED, &mut cached)
            .is_ok_and(|length| cached[..length] == *scope.as_bytes())
        {
            return true;
        }
        let works = probe().is_some();
        if works {
            // Ignore a failure to cache the result. The next process then simply repeats the test
            // mount.
            let _ = rustix::fs::setxattr(self.path(), PROBED, scope.as_bytes(), rustix::fs::XattrFlags::empty());
        }
        works
    }

    /// Writes a layer's uncompressed tar and its EROFS index into `dir`. The inner error means that
    /// EROFS cannot represent the layer, so the caller must unpack it instead.
    pub(crate) fn make_index(
        &self,
        blob: &Descriptor,
        diff_id: &Digest,
        dir: &Path,
        progress: &dyn Progress,
    ) -> Result<Result<Indexed, NotIndexable>, StoreError> {
        let tar_path = dir.join("tar");
        let index_path = dir.join("index");
        let tar = match self.link_blob(blob, diff_id, &tar_path)? {
            true => None,
            false => Some(File::create_new(&tar_path).map_err(StoreError::io("create", &tar_path))?),
        };
        let memory = self.memory.fresh();
        let mut tree = Tree::new();
        tree.memory = memory.clone();
        let mut needs = None;
        let mut failed = None;
        let plain = self.read_layer(blob, diff_id, progress, |plain| {
            let buffer = vec![0; COPY_BYTES];
            let to = tar.as_ref().map(Uncached::new);
            let mut reader =
                self.layer_reader(Tee { from: plain, to, buffer, start: 0, end: 0, failed: &mut failed }, &memory);
            while let Some(entry) = reader.next_entry()? {
                match tree.add(&entry) {
                    Ok(()) => {}
                    Err(TreeError::Extract(error)) => return Err(error.into()),
                    Err(TreeError::Below(reason)) => {
                        needs = Some(reason);
                        break;
                    }
                }
            }
            Ok(reader.drain()?)
        });
        if let Some(error) = failed {
            return Err(StoreError::io("write", &tar_path)(error));
        }
        let plain = plain?;
        if let Some(reason) = needs {
            std::fs::remove_file(&tar_path).map_err(StoreError::io("remove", &tar_path))?;
            let meta = LayerMeta::new(Form::Index, plain, None, Below::needs(reason));
            return Ok(Ok(Indexed { meta, is_small: false }));
        }
        let mut index = BufWriter::new(File::create_new(&index_path).map_err(StoreError::io("create", &index_path))?);
        match erofs::write(&tree, plain, &mut index) {
            Err(reason) => return Ok(Err(reason)),
            Ok(written) => written.and_then(|()| index.flush()).map_err(StoreError::io("write", &index_path))?,
        }
        // Pad the tar file to a multiple of 512 bytes, because EROFS reads it in whole blocks.
        if let Some(tar) = tar {
            tar.set_len(plain.next_multiple_of(512)).map_err(StoreError::io("set the length of", &tar_path))?;
        }
        let is_small = plain <= SMALL_BYTES_MAX && tree.nodes.len() <= SMALL_FILES_MAX && !is_required();
        let meta = LayerMeta::new(Form::Index, plain, tree.root_entry, Below::implied(tree.implied()));
        Ok(Ok(Indexed { meta, is_small }))
    }

    /// Creates the layer's tar file at `tar` as a hard link to its blob, which saves a copy.
    /// Returns `false` if that is not possible because the blob is compressed, is not a multiple of
    /// 512 bytes, or cannot be linked.
    fn link_blob(&self, blob: &Descriptor, diff_id: &Digest, tar: &Path) -> Result<bool, StoreError> {
        Ok(blob.digest == *diff_id
            && self.layout().find_blob(&blob.digest)?.is_some()
            && self.plain_layer(blob, diff_id, &Silent)?.is_blob()
            && self.blob_size(&blob.digest)?.is_some_and(|size| size.is_multiple_of(512))
            && std::fs::hard_link(self.layout().blob_path(&blob.digest), tar).is_ok())
    }
}

/// A reader that copies everything it reads to a file.
struct Tee<'a, 'b> {
    from: &'a mut Plain<'b>,
    /// The file to copy to. `None` if no copy is needed, because the layer's tar is a hard link to
    /// its blob.
    to: Option<Uncached<'a>>,
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    failed: &'a mut Option<io::Error>,
}

impl Read for Tee<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            // Fill the whole buffer before writing it to the file. The decompressor returns small
            // pieces, and one large write is cheaper than many small ones.
            while self.end < self.buffer.len() {
                match self.from.read(&mut self.buffer[self.end..]) {
                    Ok(0) => break,
                    Ok(read) => self.end += read,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            if let Some(to) = &mut self.to
                && let Err(error) = to.write_all(&self.buffer[..self.end])
            {
                let kind = error.kind();
                *self.failed = Some(error);
                return Err(io::Error::new(kind, "the layer's tar cannot be written"));
            }
        }
        let count = buffer.len().min(self.end - self.start);
        buffer[..count].copy_from_slice(&self.buffer[self.start..self.start + count]);
        self.start += count;
        Ok(count)
    }
}
