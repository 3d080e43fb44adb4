//! Tests of drafts, seals and generated blobs. They need no privileges.

use super::*;
use crate::compress::{self, Choice, Codec};
use crate::gc;
use crate::layer::tar::{Entry, Kind, Reader};
use crate::progress::Silent;
use crate::store::layers::LayerMeta;
use crate::store::testing::scratch;
use oci::manifest::{ImageIndex, ImageManifest, media};
use oci::{Descriptor, Digest};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, SystemTime};

fn frozen(store: &Store, fill: impl FnOnce(&Path)) -> Layer {
    let draft = store.draft().unwrap();
    fill(&draft.tree());
    draft.freeze().unwrap()
}

fn with_file(store: &Store, name: &str, content: &str) -> Layer {
    frozen(store, |tree| fs::write(tree.join(name), content).unwrap())
}

fn tree(store: &Store, layer: &Layer) -> PathBuf {
    store.tree_of(layer).unwrap().unwrap()
}

fn bytes(store: &Store, digest: &Digest) -> std::io::Result<Vec<u8>> {
    let (blob, size) = store.stream_blob(digest).map_err(std::io::Error::other)?;
    let mut raw = Vec::new();
    blob.take(size).read_to_end(&mut raw).map(|_| raw)
}

fn entries(store: &Store, sealed: &Sealed) -> Vec<Entry> {
    let raw = bytes(store, &sealed.diff_id).unwrap();
    let mut reader = Reader::new(raw.as_slice());
    std::iter::from_fn(|| reader.next_entry().unwrap()).collect()
}

fn image(store: &Store, layer: &Sealed) -> Descriptor {
    let config = format!(r#"{{"architecture":"amd64","os":"linux","rootfs":{{"diff_ids":["{}"]}}}}"#, layer.diff_id);
    let manifest =
        ImageManifest::new(store.put(media::OCI_CONFIG, config.as_bytes()).unwrap(), vec![layer.blob.clone()]);
    store.put(media::OCI_MANIFEST, &serde_json::to_vec(&manifest).unwrap()).unwrap()
}

fn count(store: &Store, dir: &str) -> usize {
    fs::read_dir(store.path().join(dir)).unwrap().count()
}

fn collect(store: &Store) -> gc::Report {
    gc::run(store, gc::Options::default()).unwrap()
}

/// Makes a layer look as if it had been made before a reboot.
fn reboot(store: &Store, layer: &Layer) {
    let tree = store.unchecked_layer(&layer.id(), Form::Tree).unwrap().unwrap();
    store.write_record(&tree.path.join("meta.json"), &LayerMeta { boot: Some("earlier".into()), ..tree.meta }).unwrap();
}

/// Changes the first byte of a file and keeps its size and mtime.
fn damage(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"!", 0).unwrap();
    file.set_modified(time).unwrap();
}

#[test]
fn a_sealed_layer_is_a_blob_without_a_file() {
    let (_dir, store) = scratch();
    let layer = with_file(&store, "a", &"x".repeat(700_000));
    assert_eq!(store.sealed(&layer, None).unwrap(), None);
    let sealed = store.seal(&layer, None).unwrap();
    assert_eq!(store.sealed(&layer, None).unwrap().as_ref(), Some(&sealed));
    assert_eq!(store.blob_size(&sealed.diff_id).unwrap(), Some(sealed.blob.size));
    assert!(sealed.diff_id.matches(&bytes(&store, &sealed.diff_id).unwrap()));
    let mountable = store.ensure_layer(&sealed.blob, &sealed.diff_id, Form::Index, &Silent).unwrap();
    assert_eq!(mountable.tree(), tree(&store, &layer));
    assert_eq!((count(&store, "blobs/sha256"), count(&store, "tmp")), (0, 0));
    assert_eq!(store.open_blob(&sealed.diff_id).unwrap().metadata().unwrap().len(), sealed.blob.size);
    assert!(store.layout().verify_blob(&sealed.diff_id).unwrap());
}

/// Stored images depend on these bytes. A change needs a new version of the seal record.
#[test]
fn the_tar_of_a_directory_never_changes() {
    use crate::layer::diff::{self, Sink};
    use std::os::unix::fs::PermissionsExt;
    struct AsRoot(crate::layer::write::Writer<Vec<u8>>);
    impl Sink for AsRoot {
        fn take(&mut self, entry: Entry, data: Option<File>) -> std::io::Result<()> {
            self.0.take(Entry { uid: 0, gid: 3_000_000, mtime: (1_700_000_000, 5000), ..entry }, data)
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let long = dir.path().join("d".repeat(120));
    fs::create_dir(&long).unwrap();
    fs::write(long.join("é"), "bytes").unwrap();
    fs::hard_link(long.join("é"), dir.path().join("e")).unwrap();
    std::os::unix::fs::symlink("e", dir.path().join("Z")).unwrap();
    for path in [long.join("é"), long] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o750)).unwrap();
    }
    let mut sink = AsRoot(crate::layer::write::Writer::new(Vec::new()));
    diff::visit_changes(dir.path(), &diff::View::default(), &mut sink).unwrap();
    assert_eq!(Digest::sha256(&sink.0.finish().unwrap()).short(), "67e6a3cb3ac3");
}

#[test]
fn changed_bytes_are_an_error_for_every_reader_until_the_layer_is_made_again() {
    let readers: [fn(&Store, &Sealed) -> bool; 6] = [
        |store, layer| bytes(store, &layer.diff_id).is_err_and(|error| error.to_string().contains("were changed")),
        |store, layer| matches!(store.open_blob(&layer.diff_id), Err(StoreError::Changed { .. })),
        |store, layer| store.transient_blob(&layer.diff_id).is_err(),
        |store, layer| compress::layer(store, &layer.blob, Codec::Zstd.into()).is_err(),
        |store, layer| !store.verify_blob(&layer.diff_id).unwrap(),
        |store, _| store.check().unwrap().problems.len() == 1,
    ];
    for (number, fails) in readers.into_iter().enumerate() {
        let (_dir, store) = scratch();
        let layer = with_file(&store, "a", "text");
        let sealed = store.seal(&layer, Some(0)).unwrap();
        damage(&tree(&store, &layer).join("a"));
        assert!(fails(&store, &sealed) && fails(&store, &sealed), "reader {number}");
        assert!(!store.hold_layer(&layer).unwrap() && !store.has(&sealed.diff_id).unwrap(), "reader {number}");
        assert_eq!((count(&store, "blobs/sha256"), count(&store, "tmp")), (0, 0));
        assert_eq!(store.seal(&with_file(&store, "a", "text"), Some(0)).unwrap(), sealed);
        assert!(!fails(&store, &sealed), "reader {number}");
    }
}

#[test]
fn a_durable_layer_needs_no_check_after_a_reboot() {
    let (_dir, store) = scratch();
    let layer = with_file(&store, "a", "text");
    store.seal_durably(&layer).unwrap();
    assert_eq!(store.layer(&layer.id(), Form::Tree).unwrap().unwrap().meta.boot, None);
}

#[test]
fn files_shared_between_layers_change_no_digest_and_count_once() {
    let (_dir, store) = scratch();
    let first = with_file(&store, "a", &"x".repeat(1 << 20));
    let sealed = store.seal(&first, None).unwrap();
    let second = frozen(&store, |to| fs::hard_link(tree(&store, &first).join("a"), to.join("a")).unwrap());
    assert!(store.verify_blob(&sealed.diff_id).unwrap());
    assert_eq!(store.seal(&second, None).unwrap(), sealed);
    assert!(
        store.layer_bytes(&[first, second])
            < store.layer_bytes(&[Layer::blob(sealed.blob, sealed.diff_id)]) + (1 << 19)
    );
}

#[test]
fn an_epoch_clamps_the_tar_and_its_unpacked_form_but_not_the_files() {
    let (_dir, store) = scratch();
    let layer = with_file(&store, "a", "text");
    let clamped = store.seal(&layer, Some(1000)).unwrap();
    assert_eq!(entries(&store, &clamped)[0].mtime, (1000, 0));
    assert!(tree(&store, &layer).join("a").metadata().unwrap().mtime() > 1000);
    let unpacked = store.ensure_layer(&clamped.blob, &clamped.diff_id, Form::Directory, &Silent).unwrap();
    assert_eq!(unpacked.tree().join("a").metadata().unwrap().mtime(), 1000);
    assert_eq!(store.seal(&layer, Some(i64::MAX)).unwrap(), store.seal(&layer, None).unwrap());
}

#[test]
fn after_a_reboot_only_layers_that_match_their_digest_are_trusted() {
    let (_dir, store) = scratch();
    let [good, bad, unsealed] = ["good", "bad", "unsealed"].map(|name| with_file(&store, "a", name));
    let digests = [&good, &bad].map(|layer| store.seal(layer, None).unwrap().diff_id);
    damage(&tree(&store, &bad).join("a"));
    [&good, &bad, &unsealed].into_iter().for_each(|layer| reboot(&store, layer));
    assert_eq!(digests.map(|digest| store.has(&digest).unwrap()), [true, false]);
    assert_eq!([&good, &bad, &unsealed].map(|layer| store.hold_layer(layer).unwrap()), [true, false, false]);
    assert!(matches!(store.stream_blob(&digests[1]), Err(StoreError::Changed { .. })));
    assert_eq!(store.layer(&good.id(), Form::Tree).unwrap().unwrap().meta.boot, None, "it is hashed only once");
}

#[test]
fn a_collection_syncs_old_layers() {
    let (_dir, store) = scratch();
    let layer = with_file(&store, "a", "text");
    let meta = File::open(tree(&store, &layer).with_file_name("meta.json")).unwrap();
    meta.set_modified(SystemTime::now() - Duration::from_secs(3600)).unwrap();
    collect(&store);
    assert_eq!(store.layer(&layer.id(), Form::Tree).unwrap().unwrap().meta.boot, None);
}

#[test]
fn images_pins_and_leases_keep_layers() {
    let (_dir, store) = scratch();
    let build = store.leased();
    let [tagged, pinned, _loose] = ["tagged", "pinned", "loose"].map(|name| with_file(&build, "a", name));
    let sealed = build.seal(&tagged, None).unwrap();
    let target = image(&build, &sealed);
    build.keep(&target).unwrap();
    let layers = [tagged, pinned];
    build.pin("key", &layers).unwrap();
    assert_eq!(collect(&store), gc::Report::default());
    drop(build);
    assert_eq!(collect(&store).layers.len(), 1);
    let usage = store.pinned_usage(&layers).unwrap();
    assert_eq!((usage[0].is_shared, usage[1].is_shared), (true, false));
    store.unpin("key").unwrap();
    let report = collect(&store);
    assert_eq!((report.layers.len(), report.bytes), (1, usage[1].bytes));
    assert!(store.verify_blob(&sealed.diff_id).unwrap());
    store.forget(&target.digest).unwrap();
    collect(&store);
    assert_eq!((count(&store, "layers"), count(&store, "blobs/sha256")), (0, 0));
    assert!(store.pin("../key", &[]).is_err());
}

#[test]
fn sockets_are_dropped_and_whiteout_names_delete_as_in_a_tar() {
    let (dir, store) = scratch();
    let lower = with_file(&store, "a", "text");
    let upper = frozen(&store, |tree| {
        fs::write(tree.join(".wh.a"), "").unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, tree.join("s"), rustix::fs::FileType::Socket, 0o600.into(), 0).unwrap();
    });
    assert!(!tree(&store, &upper).join("s").exists());
    let stack = store.stacker(&dir.path().join("mounts")).unwrap().stack(&[lower, upper], &Silent).unwrap();
    assert_eq!((stack.lower.len(), fs::read_dir(&stack.lower[0]).unwrap().count()), (1, 0));
}

#[test]
fn a_copy_keeps_holes_and_links() {
    let (dir, store) = scratch();
    let upper = dir.path().join("upper");
    fs::create_dir_all(upper.join("d")).unwrap();
    let file = File::create(upper.join("d/sparse")).unwrap();
    file.write_all_at(b"middle", 1 << 20).unwrap();
    file.set_len(3 << 20).unwrap();
    fs::hard_link(upper.join("d/sparse"), upper.join("link")).unwrap();
    let draft = store.draft().unwrap();
    draft.copy_changes(&upper, &Default::default()).unwrap();
    let layer = draft.freeze().unwrap();
    let sealed = store.seal(&layer, None).unwrap();
    let expected = crate::layer::diff::write(&upper, crate::layer::diff::Form::Changes, Vec::new()).unwrap();
    assert!(sealed.diff_id.matches(&expected));
    assert_eq!(entries(&store, &sealed)[2].kind, Kind::HardLink);
    assert!(store.layer_bytes(&[layer]) < 1 << 20);
}

#[test]
fn xattrs_reach_the_tar_and_redirects_are_refused() {
    let set =
        |path: &Path, name: &str| rustix::fs::setxattr(path, name, b"v", rustix::fs::XattrFlags::empty()).unwrap();
    let (_dir, store) = scratch();
    let layer = frozen(&store, |tree| {
        fs::create_dir(tree.join("d")).unwrap();
        fs::write(tree.join("d/f"), "").unwrap();
        ["d", "d/f"].iter().for_each(|path| set(&tree.join(path), "user.a"));
    });
    let xattrs = entries(&store, &store.seal(&layer, None).unwrap()).into_iter().flat_map(|entry| entry.xattrs);
    assert_eq!(xattrs.collect::<Vec<_>>(), vec![(b"user.a".to_vec(), b"v".to_vec()); 2]);
    let draft = store.draft().unwrap();
    set(&draft.tree(), &opaque_xattr().replace("opaque", "redirect"));
    assert!(draft.freeze().is_err());
}

#[test]
fn too_many_layers_are_merged() {
    let (dir, store) = scratch();
    let layers: Vec<Layer> = (0..130).map(|step| with_file(&store, "step", &step.to_string())).collect();
    let stacker = store.stacker(&dir.path().join("mounts")).unwrap();
    let stack = stacker.stack(&layers, &Silent).unwrap();
    let merged = stack.lower.last().unwrap();
    assert_eq!(fs::read_to_string(merged.join("step")).unwrap(), (130 - stack.lower.len()).to_string());
    assert!(stack.lower.len() < 24);
    assert_eq!(stacker.stack(&layers[..129], &Silent).unwrap().lower.last(), Some(merged));
}

#[test]
fn a_compressed_copy_is_kept_for_the_next_push_and_can_be_collected() {
    let (_dir, store) = scratch();
    let build = store.leased();
    let sealed = build.seal(&with_file(&build, "a", "text"), None).unwrap();
    let target = image(&build, &sealed);
    build.keep(&target).unwrap();
    let layer_of = |codec| {
        let compressed = compress::image(&build, &target, Choice { codec, level: None, force: false }).unwrap();
        build.manifest(&compressed.digest, None).unwrap().image().unwrap().layers[0].clone()
    };
    let gzip = layer_of(None);
    assert_eq!((gzip.media_type.as_str(), &gzip), (media::OCI_LAYER_GZIP, &layer_of(Some(Codec::Gzip))));
    assert_eq!(layer_of(Some(Codec::Zstd)).media_type, media::OCI_LAYER_ZSTD);
    assert_eq!(layer_of(Some(Codec::None)), sealed.blob);
    let converted = |codec, force| compress::layer(&build, &gzip, Choice { codec, level: Some(1), force }).unwrap();
    assert_eq!(converted(Some(Codec::Zstd), false), gzip);
    assert_eq!(converted(Some(Codec::Zstd), true).media_type, media::OCI_LAYER_ZSTD);
    assert_eq!(converted(Some(Codec::None), true), sealed.blob);
    let foreign = crate::store::testing::image(&build, b"loaded");
    assert_eq!(compress::image(&build, &foreign, Codec::None.into()).unwrap(), foreign);
    drop(build);
    collect(&store);
    assert!(store.has(&gzip.digest).unwrap());
    gc::run(&store, gc::Options { partial: true, ..Default::default() }).unwrap();
    assert!(!store.has(&gzip.digest).unwrap());
}

#[test]
fn an_attestation_follows_its_compressed_image() {
    let (_dir, store) = scratch();
    let target = image(&store, &store.seal(&with_file(&store, "a", "text"), None).unwrap());
    let blob = store.put("application/vnd.in-toto+json", target.digest.hex().as_bytes()).unwrap();
    let mut attestation = image(&store, &Sealed { diff_id: blob.digest, blob });
    attestation.annotations.insert("vnd.docker.reference.digest".into(), target.digest.to_string());
    let index = serde_json::to_vec(&ImageIndex::new(vec![target.clone(), attestation])).unwrap();
    let compressed = compress::image(&store, &store.put(media::OCI_INDEX, &index).unwrap(), Choice::default()).unwrap();
    let children = store.manifest(&compressed.digest, None).unwrap().index().unwrap().manifests.clone();
    assert_ne!(children[0].digest, target.digest);
    assert_eq!(children[1].annotations["vnd.docker.reference.digest"], children[0].digest.to_string());
    let statement = store.manifest(&children[1].digest, None).unwrap().image().unwrap().layers[0].digest;
    assert_eq!(store.read_blob(&statement, 100).unwrap(), children[0].digest.hex().as_bytes());
}
