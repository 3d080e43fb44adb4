//! Loading and saving of image archives.
//!
//! Supports `docker save` archives, OCI archives and OCI layout directories. Input may be
//! compressed. Manifests, configs and layers are copied byte for byte, so their digests are
//! preserved.

mod import;
mod links;
mod load;
mod save;
mod update;

pub(crate) use import::plain_digest;
pub use import::{ImportOptions, import};
pub use load::{Loaded, load, load_layout, load_unlisted, load_with_policy};
pub use save::{Format, save, save_labelled, save_layout};
pub use update::save_update;
pub(crate) use update::{ONLY_LOAD, is_update};

use crate::layer::tar::TarError;
use crate::store::StoreError;

/// Maximum size of a JSON document in an archive, in bytes.
pub(crate) const DOCUMENT_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Name of the file that lists the images in a docker archive.
pub(crate) const DOCKER_MANIFEST: &str = "manifest.json";

/// One image of a docker archive's `manifest.json`.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerImage {
    /// The path of the image config file inside the archive.
    pub(crate) config: String,
    /// The image's names, each in docker's short `name:tag` form.
    #[serde(default)]
    pub(crate) repo_tags: Option<Vec<String>>,
    /// The paths of the layers, base first.
    #[serde(default)]
    pub(crate) layers: Option<Vec<String>>,
}

fn refused(reason: impl Into<String>) -> StoreError {
    StoreError::Archive { reason: reason.into() }
}

fn invalid_tar(error: TarError) -> StoreError {
    let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
    refused(format!("{error}{cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layer::write::Writer;
    use crate::store::testing::scratch;
    use oci::manifest::media;
    use oci::{Digest, Platform};
    use std::io::Write;

    fn bzip2(plain: &[u8]) -> Vec<u8> {
        let mut encoder = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    }

    fn tar(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut writer = Writer::new(Vec::new());
        for (name, data) in files {
            writer.plain_file(name, data.len() as u64, &mut &**data).unwrap();
        }
        writer.finish().unwrap()
    }

    /// Returns the media type of the image's only layer and the unpacked contents of `file`.
    fn layer(store: &crate::Store, target: &oci::Descriptor) -> (String, Vec<u8>) {
        let record = store.record(target, &Platform::host()).unwrap();
        let root = tempfile::tempdir().unwrap();
        store.unpack(&record, root.path(), &crate::progress::Silent).unwrap();
        (record.layers[0].media_type.clone(), std::fs::read(root.path().join("file")).unwrap())
    }

    #[test]
    fn unnamed_images_that_only_manifest_json_lists_are_loaded_too() {
        let (_dir, store) = scratch();
        let config =
            |cpu| format!(r#"{{"architecture":"{cpu}","os":"linux","rootfs":{{"type":"layers","diff_ids":[]}}}}"#);
        let first = config("amd64");
        let second = config("arm64");
        let config = store.put(media::OCI_CONFIG, first.as_bytes()).unwrap();
        let manifest = serde_json::to_vec(&oci::manifest::ImageManifest::new(config, Vec::new())).unwrap();
        let index = oci::manifest::ImageIndex::new(vec![store.put(media::OCI_MANIFEST, &manifest).unwrap()]);
        let archive = tar(&[
            ("oci-layout", b"{}"),
            ("index.json", &serde_json::to_vec(&index).unwrap()),
            ("first", first.as_bytes()),
            ("second", second.as_bytes()),
            (DOCKER_MANIFEST, br#"[{"Config":"first","RepoTags":null},{"Config":"second","RepoTags":null}]"#),
        ]);
        let ids: Vec<_> = load(&store, &*archive, None).unwrap().iter().map(|image| image.id).collect();
        assert_eq!(ids, [first, second].map(|config| Some(Digest::sha256(config.as_bytes()))));
    }

    #[test]
    fn bzip2_layers_are_recompressed_with_gzip() {
        let (_dir, store) = scratch();
        let plain = tar(&[("file", b"content")]);
        let imported = import(&store, &*bzip2(&plain), ImportOptions::default()).unwrap();
        assert_eq!(layer(&store, &imported), (media::OCI_LAYER_GZIP.to_owned(), b"content".to_vec()));

        let config = format!(
            r#"{{"architecture":"amd64","os":"linux","rootfs":{{"type":"layers","diff_ids":["{}"]}}}}"#,
            Digest::sha256(&plain)
        );
        let manifest = br#"[{"Config":"c.json","RepoTags":["packed:1"],"Layers":["layer.tar"]}]"#;
        let archive = tar(&[("c.json", config.as_bytes()), ("layer.tar", &bzip2(&plain)), (DOCKER_MANIFEST, manifest)]);
        let loaded = load(&store, &*bzip2(&archive), None).unwrap();
        assert_eq!(loaded[0].names[0].familiar(), "packed:1");
        assert_eq!(layer(&store, &loaded[0].target), (media::DOCKER_LAYER_GZIP.to_owned(), b"content".to_vec()));
    }
}
