//! Checks an image whose author must not read the other images of the store.
//!
//! The store shares blobs by their digest, and unpacked layers by their `diff_id`. An image could
//! name either without having the content. So before such an image gets its name, its source must
//! show each blob, and each blob must unpack to its `diff_id`.

use crate::layer::LayerError;
use crate::progress::{Event, Progress, Silent};
use crate::remote;
use crate::remote::client::Repository;
use crate::remote::config::Endpoint;
use crate::remote::transport::next_chunk;
use crate::store::{ImageRecord, Store, StoreError};
use kernel::sync::locked;
use oci::digest::Hasher;
use oci::manifest::weight;
use oci::{Descriptor, Digest, Platform, Reference};
use std::collections::HashSet;
use std::io;
use std::sync::Mutex;

/// Maximum size of an untrusted config. Real ones are under 100 KiB, or list a wide range of ports.
const CONFIG_BYTES_MAX: usize = 512 << 10;
/// Maximum [`weight`] of an untrusted config. It then takes a few megabytes when parsed.
const CONFIG_WEIGHT_MAX: usize = 32_768;
/// Maximum size of an untrusted image's descriptors: 1 KiB for each of docker's 128 layers.
const DESCRIPTORS_BYTES_MAX: usize = 128 << 10;
/// Maximum [`weight`] of those descriptors. A layer with annotations has about 22.
const DESCRIPTORS_WEIGHT_MAX: usize = 4096;

impl Store {
    /// Fails if the config of an untrusted image would take much memory. Does not parse it.
    pub fn check_config_size(&self, record: &ImageRecord) -> Result<(), StoreError> {
        let raw = self.read_blob(&record.config.digest, oci::config::CONFIG_BYTES_MAX)?;
        if raw.len() > CONFIG_BYTES_MAX || weight(&raw) > CONFIG_WEIGHT_MAX {
            let reason = format!(
                "its config exceeds a project's limit of {CONFIG_BYTES_MAX} bytes or {CONFIG_WEIGHT_MAX} entries; \
                 build it with fewer labels, variables, ports or steps"
            );
            return Err(StoreError::Invalid { name: record.id.to_string(), reason });
        }
        Ok(())
    }
}

/// Fails if the descriptors of an untrusted image would take much memory. Each listing of the store
/// holds those of all images.
fn check_descriptors(record: &ImageRecord) -> Result<(), StoreError> {
    let json = serde_json::to_vec(&(&record.target, &record.manifest, &record.config, &record.layers));
    if json.is_ok_and(|json| json.len() <= DESCRIPTORS_BYTES_MAX && weight(&json) <= DESCRIPTORS_WEIGHT_MAX) {
        return Ok(());
    }
    let reason = format!(
        "its descriptors exceed a project's limit of {DESCRIPTORS_BYTES_MAX} bytes or {DESCRIPTORS_WEIGHT_MAX} \
         entries; build it with fewer layers or annotations"
    );
    Err(StoreError::Invalid { name: record.id.to_string(), reason })
}

/// The blobs that one pull has downloaded itself.
pub(crate) struct Downloads<'a> {
    done: Mutex<HashSet<Digest>>,
    next: &'a dyn Progress,
}

impl<'a> Downloads<'a> {
    /// Passes each event on to `next`.
    pub(crate) fn new(next: &'a dyn Progress) -> Self {
        Self { done: Mutex::default(), next }
    }
}

impl Progress for Downloads<'_> {
    fn event(&self, event: Event<'_>) {
        if let Event::Done { digest } = event {
            locked(&self.done).insert(*digest);
        }
        self.next.event(event);
    }
}

/// The parts of an image that no stored image of the same repository has.
pub(crate) struct Claims {
    config: Descriptor,
    /// Each layer with its `diff_id`.
    layers: Vec<(Descriptor, Digest)>,
}

impl Claims {
    /// Reads the claims of `target`. `fetched` is the manifest that its source has delivered.
    pub(crate) fn of(
        store: &Store,
        reference: &Reference,
        target: &Descriptor,
        fetched: &Digest,
    ) -> Result<Self, StoreError> {
        let record = store.record(target, &Platform::host())?;
        if record.manifest.digest != *fetched {
            let reason = "its index leads to a manifest that its source has not delivered".to_owned();
            return Err(StoreError::Invalid { name: reference.to_string(), reason });
        }
        check_descriptors(&record)?;
        store.check_config_size(&record)?;
        let is_sibling = |other: &&ImageRecord| other.digests.iter().any(|name| name.name() == reference.name());
        let mut known = HashSet::new();
        for sibling in store.images()?.iter().filter(is_sibling) {
            let diff_ids = store.diff_ids(sibling).unwrap_or_default();
            known.extend(sibling.layers.iter().map(|layer| layer.digest).zip(diff_ids));
        }
        let diff_ids = store.diff_ids(&record)?;
        let layers = record.layers.into_iter().zip(diff_ids).filter(|(blob, id)| known.insert((blob.digest, *id)));
        Ok(Self { layers: layers.collect(), config: record.config })
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        std::iter::once(&self.config).chain(self.layers.iter().map(|(blob, _)| blob))
    }

    /// Fails unless each layer unpacks to its `diff_id`.
    pub(crate) fn check_layers(&self, store: &Store) -> Result<(), StoreError> {
        let failed = |source| LayerError::Io { step: "read it", source };
        tokio::task::block_in_place(|| {
            self.layers.iter().try_for_each(|(blob, diff_id)| {
                let read = store
                    .read_layer(blob, diff_id, &Silent, |tar| io::copy(tar, &mut io::sink()).map(drop).map_err(failed));
                read.map(drop)
            })
        })
    }

    /// Downloads and discards each blob that the pull has found in the store. Returns the first one
    /// for which the registry sends other content.
    pub(crate) async fn find_forged(
        &self,
        repository: &Repository,
        downloads: &Downloads<'_>,
    ) -> remote::Result<Option<Digest>> {
        let reused = Vec::from_iter(self.blobs().filter(|blob| !locked(&downloads.done).contains(&blob.digest)));
        for blob in reused {
            let mut outcome = Ok(false);
            for endpoint in &repository.sources {
                if !matches!(outcome, Ok(true)) {
                    outcome = delivers(repository, endpoint, blob).await;
                }
            }
            if !outcome? {
                return Ok(Some(blob.digest));
            }
        }
        Ok(None)
    }
}

async fn delivers(repository: &Repository, endpoint: &Endpoint, blob: &Descriptor) -> remote::Result<bool> {
    let (mut response, _) = repository.blob(endpoint, blob, None).await?;
    let mut hasher = Hasher::new(blob.digest.algorithm());
    let mut left = blob.size;
    while let Some(chunk) = next_chunk(&mut response).await? {
        let Some(rest) = left.checked_sub(chunk.len() as u64) else { return Ok(false) };
        left = rest;
        hasher.update(&chunk);
    }
    Ok(hasher.finish() == blob.digest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers;
    use crate::pull::{PullOptions, pull_untrusted};
    use crate::store::testing::{image, scratch};
    use oci::manifest::{ImageManifest, media};
    use std::io::{Read as _, Write as _};

    /// Serves `target` under each tag, and all blobs but `withheld`.
    fn serve(store: &Store, target: &Descriptor, withheld: Option<Digest>) -> Reference {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let name = format!("{}/a:1", listener.local_addr().unwrap());
        let store = store.clone();
        let top = target.digest;
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut head = [0; 4096];
                let _ = stream.read(&mut head);
                let head = String::from_utf8_lossy(&head);
                let last = head.split(' ').nth(1).and_then(|path| path.rsplit('/').next());
                let digest = last.and_then(|text| text.parse().ok()).unwrap_or(top);
                let is_withheld = Some(digest) == withheld;
                let body = if is_withheld { Vec::new() } else { store.read_blob(&digest, 1 << 20).unwrap() };
                let status = if is_withheld { "404 Not Found" } else { "200 OK" };
                let fields = format!("content-type: {}\r\ncontent-length: {}", media::OCI_MANIFEST, body.len());
                let _ = write!(stream, "HTTP/1.1 {status}\r\n{fields}\r\nconnection: close\r\n\r\n");
                let _ = stream.write_all(&body);
            }
        });
        name.parse().unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_image_gets_no_content_by_a_digest_or_a_diff_id() {
        let (_dir, store) = scratch();
        let private = image(&store, b"private");
        store.tag(&"localhost/prod/api:1".parse().unwrap(), &private).unwrap();
        let record = store.record(&private, &Platform::host()).unwrap();
        let other = store.record(&image(&store, b"other"), &Platform::host()).unwrap();
        let forged = serde_json::to_vec(&ImageManifest::new(record.config.clone(), other.layers)).unwrap();
        let forged = store.put(media::OCI_MANIFEST, &forged).unwrap();
        let mut options = PullOptions::default();
        options.config.insecure = true;
        let layer = Some(record.layers[0].digest);
        for (target, withheld, is_honest) in [(&private, layer, false), (&forged, None, false), (&private, None, true)]
        {
            let name = serve(&store, target, withheld);
            let pulled = pull_untrusted(&store, &name, &options, &Silent).await;
            assert_eq!((pulled.is_ok(), store.image(&name).unwrap().is_some()), (is_honest, is_honest), "{pulled:?}");

            let name: Reference = "r.test/test/a:1".parse().unwrap();
            let fetched = peers::fetch(&store, &name, target, peers::tests::holder(&store, withheld), false).await;
            assert_eq!((fetched.is_ok(), store.image(&name).unwrap().is_some()), (is_honest, is_honest), "{fetched:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn untrusted_downloads_share_no_partial_file_with_other_repositories() {
        let (_there, source) = scratch();
        let target = image(&source, b"shared");
        let layer = source.record(&target, &Platform::host()).unwrap().layers.remove(0);
        let mut options = PullOptions::default();
        options.config.insecure = true;
        let name = serve(&source, &target, None);
        let other: Reference = format!("{}-other:1", name.name()).parse().unwrap();
        for is_from_peers in [false, true] {
            let (_here, store) = scratch();
            let _stalled = [store.clone(), store.downloading_apart(&other)].map(|holder| {
                let Ok(crate::Claim::Mine(partial)) = holder.claim(&layer.digest, layer.size) else { panic!("busy") };
                partial.write_at(0, b"wrong").unwrap();
                partial
            });
            let download = async {
                match is_from_peers {
                    true => {
                        peers::fetch(&store, &name, &target, peers::tests::holder(&source, None), false).await.map(drop)
                    }
                    false => pull_untrusted(&store, &name, &options, &Silent).await.map(drop),
                }
            };
            tokio::time::timeout(std::time::Duration::from_secs(30), download).await.unwrap().unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_reuses_no_blob_that_its_source_lacks() {
        use crate::copy::{CopyOptions, Place, copy};
        let (dir, store) = scratch();
        let private = image(&store, b"private");
        let layer = store.record(&private, &Platform::host()).unwrap().layers[0].digest;
        let mut options = CopyOptions::default();
        options.from.config.insecure = true;
        for to in [Place::Dir(dir.path().join("out")), Place::Store("t/copy:1".to_owned())] {
            for withheld in [Some(layer), None] {
                let from = Place::Registry(serve(&store, &private, withheld));
                let copied = copy(&store, &from, &to, &options, &Silent).await;
                assert_eq!(copied.is_ok(), withheld.is_none(), "{to:?}: {copied:?}");
            }
        }
    }

    #[test]
    fn the_descriptors_of_an_untrusted_image_are_bounded() {
        let (_dir, store) = scratch();
        let record = store.record(&image(&store, b"a"), &Platform::host()).unwrap();
        let name: Reference = "r.test/test/a:1".parse().unwrap();
        let cases = [
            (serde_json::json!("small"), true),
            (serde_json::json!("a".repeat(DESCRIPTORS_BYTES_MAX)), false),
            (serde_json::json!(vec![0; DESCRIPTORS_WEIGHT_MAX]), false),
        ];
        for (value, fits) in cases {
            let mut manifest = ImageManifest::new(record.config.clone(), record.layers.clone());
            manifest.layers[0].extra.insert("x".to_owned(), value);
            let target = store.put(media::OCI_MANIFEST, &serde_json::to_vec(&manifest).unwrap()).unwrap();
            assert_eq!(Claims::of(&store, &name, &target, &target.digest).is_ok(), fits);
        }
    }

    #[test]
    fn an_untrusted_config_is_bounded_before_it_is_parsed() {
        let (_dir, store) = scratch();
        let mut record = store.record(&image(&store, b"a"), &Platform::host()).unwrap();
        let list = "0,".repeat(CONFIG_WEIGHT_MAX);
        let cases = [
            (format!(r#"["\"{list}"]"#), true),
            (format!("[{list}0]"), false),
            (" ".repeat(CONFIG_BYTES_MAX + 1), false),
        ];
        for (text, fits) in cases {
            record.config = store.put(&record.config.media_type, text.as_bytes()).unwrap();
            assert_eq!(store.check_config_size(&record).is_ok(), fits);
        }
    }
}
