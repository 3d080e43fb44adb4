//! Builds test images as OCI archives, so that tests need no registry.

use crate::{Cmd, Scratch};
use flate2::Compression;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Media type of the layers that [`Builder`] writes.
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// Builds an OCI archive layer by layer.
#[derive(Debug, Clone)]
pub struct Builder {
    name: String,
    blobs: BTreeMap<String, Vec<u8>>,
    layers: Vec<Value>,
    diff_ids: Vec<String>,
    /// The `config` member of the image configuration (Cmd, Env, User, …).
    pub config: Value,
}

impl Builder {
    /// Creates a builder for an image called `name`, with no layers and an empty configuration.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            blobs: BTreeMap::new(),
            layers: Vec::new(),
            diff_ids: Vec::new(),
            config: json!({}),
        }
    }

    /// Creates a builder for the standard test image. The image contains busybox and the `probe`
    /// test program, and its default command is `sh`.
    pub fn busybox(name: &str) -> Self {
        let mut builder = Self::new(name);
        let (diff_id, bytes) = busybox_layer(name);
        builder.packed_layer(LAYER, bytes, &diff_id);
        builder.config =
            json!({"Cmd": ["sh"], "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]});
        builder
    }

    /// Adds a layer with everything below `folder`.
    pub fn layer_of(&mut self, folder: &Path) -> &mut Self {
        self.layer(&tar_of(folder))
    }

    /// Adds a layer given as a plain tar.
    pub fn layer(&mut self, tar: &[u8]) -> &mut Self {
        self.packed_layer(LAYER, gzip(tar, Compression::fast()), &digest(tar))
    }

    /// Adds a plain tar of random data as a layer, without trying to compress it.
    pub fn incompressible_layer(&mut self, tar: &[u8]) -> &mut Self {
        self.packed_layer(LAYER, gzip(tar, Compression::none()), &digest(tar))
    }

    /// Adds an already compressed layer. `diff_id` is recorded as the digest of its uncompressed
    /// tar.
    pub fn packed_layer(&mut self, media_type: &str, bytes: Vec<u8>, diff_id: &str) -> &mut Self {
        self.diff_ids.push(diff_id.to_owned());
        let descriptor = self.blob(media_type, bytes);
        self.layers.push(descriptor);
        self
    }

    fn blob(&mut self, media_type: &str, bytes: Vec<u8>) -> Value {
        let digest = digest(&bytes);
        let descriptor = json!({"mediaType": media_type, "digest": digest, "size": bytes.len()});
        self.blobs.insert(digest, bytes);
        descriptor
    }

    /// Writes the image as an OCI archive and returns its manifest digest.
    pub fn write(&mut self, archive: &Path) -> String {
        let config = json!({
            "architecture": "amd64", "os": "linux", "config": self.config,
            "rootfs": {"type": "layers", "diff_ids": self.diff_ids},
            "history": self.diff_ids.iter().map(|_| json!({"created_by": "test"})).collect::<Vec<_>>()
        });
        let config = self.blob("application/vnd.oci.image.config.v1+json", config.to_string().into_bytes());
        let manifest_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({"schemaVersion": 2, "mediaType": manifest_type, "config": config, "layers": self.layers});
        let mut descriptor = self.blob(manifest_type, manifest.to_string().into_bytes());
        let manifest_digest = descriptor["digest"].as_str().expect("a digest is text").to_owned();
        descriptor["annotations"] =
            json!({"org.opencontainers.image.ref.name": self.name, "io.containerd.image.name": self.name});
        let index = json!({"schemaVersion": 2, "manifests": [descriptor]});

        let mut tar = tar::Builder::new(std::fs::File::create(archive).expect("the archive's folder is writable"));
        append(&mut tar, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#);
        append(&mut tar, "index.json", index.to_string().as_bytes());
        for (digest, bytes) in &self.blobs {
            append(&mut tar, &format!("blobs/{}", digest.replace(':', "/")), bytes);
        }
        tar.finish().expect("the archive's folder is writable");
        manifest_digest
    }

    /// Writes the image as an OCI archive into `folder` and returns the archive's path.
    pub fn archive_in(&mut self, folder: &Path) -> PathBuf {
        let path = folder.join("image.oci.tar");
        let _ = self.write(&path);
        path
    }
}

/// Returns the diff ID and the bytes of the layer of the busybox image `name`. The tests of one CI
/// run share it through the folder `SHOAL_TEST_CACHE`, in a file that starts with the diff ID.
fn busybox_layer(name: &str) -> (String, Vec<u8>) {
    let key = digest(name.as_bytes());
    let cache = std::env::var_os("SHOAL_TEST_CACHE").map(PathBuf::from);
    if let Some(Ok(entry)) = cache.as_ref().map(|folder| std::fs::read(folder.join(&key))) {
        let (diff_id, bytes) = entry.split_at(key.len());
        return (String::from_utf8_lossy(diff_id).into_owned(), bytes.to_vec());
    }
    let scratch = Scratch::new("rootfs");
    crate::bundle::fill_rootfs(scratch.path());
    let tar = tar_of(scratch.path());
    let diff_id = digest(&tar);
    let bytes = gzip(&tar, Compression::fast());
    // The folder is read-only in a virtual machine.
    if let Some(folder) = cache
        && let Ok(mut file) = tempfile::NamedTempFile::new_in(&folder)
    {
        file.write_all(&[diff_id.as_bytes(), &bytes].concat()).expect("the cache is writable");
        file.persist(folder.join(key)).expect("the cache is writable");
    }
    (diff_id, bytes)
}

fn tar_of(folder: &Path) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    tar.follow_symlinks(false);
    tar.append_dir_all(".", folder).expect("the folder is readable");
    tar.into_inner().expect("a tar in memory")
}

fn gzip(bytes: &[u8], level: Compression) -> Vec<u8> {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), level);
    gzip.write_all(bytes).expect("gzip in memory");
    gzip.finish().expect("gzip in memory")
}

fn append(tar: &mut tar::Builder<std::fs::File>, name: &str, bytes: &[u8]) {
    let mut header = tar::Header::new_ustar();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o644);
    tar.append_data(&mut header, name, bytes).expect("the archive's folder is writable");
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Returns a bcrypt htpasswd entry for `account`, which is written as `USER:PASSWORD`.
pub fn htpasswd(account: &str) -> String {
    let (user, password) = account.split_once(':').expect("user and password");
    let script = "import crypt, sys; print(crypt.crypt(sys.argv[1], crypt.mksalt(crypt.METHOD_BLOWFISH, rounds=16)))";
    let hash = Cmd::new("python3").args(["-W", "ignore", "-c", script, password]).ok();
    format!("{user}:{hash}")
}
