//! Tests of garbage collection.

use super::*;
use crate::store::rootfs;
use crate::store::testing::{image, scratch};
use oci::Reference;
use oci::manifest::media;

fn blobs(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("blobs/sha256")).unwrap().count()
}

#[test]
fn forgotten_images_are_removed_and_tagged_ones_kept() {
    let (dir, store) = scratch();
    let a: Reference = "a:1".parse().unwrap();
    let b: Reference = "b:1".parse().unwrap();
    let first = image(&store, b"first");
    let second = image(&store, b"second");
    store.tag(&a, &first).unwrap();
    store.tag(&b, &second).unwrap();
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
    assert_eq!(blobs(dir.path()), 6);
    store.forget(&first.digest).unwrap();
    let report = run(&store, Options::default()).unwrap();
    assert_eq!(report.blobs.len(), 3);
    assert_eq!(blobs(dir.path()), 3);
    assert!(store.image(&b).unwrap().is_some());
}

#[test]
fn a_manifest_that_another_image_names_as_a_plain_blob_keeps_its_blobs() {
    use oci::manifest::ImageManifest;
    let (dir, store) = scratch();
    let victim = image(&store, b"victim");
    // Two malicious images list the victim image's manifest as a layer. The collector visits
    // one of them before the victim and one after, so both orders are tested.
    let names: [Reference; 3] = ["a:1", "b:1", "c:1"].map(|name| name.parse().unwrap());
    let mut attackers = Vec::new();
    for content in ["one", "two"] {
        let config = store.put(media::OCI_CONFIG, format!("{{\"author\":\"{content}\"}}").as_bytes()).unwrap();
        let layer = Descriptor::new(media::OCI_LAYER, victim.digest, victim.size);
        let raw = serde_json::to_vec(&ImageManifest::new(config, vec![layer])).unwrap();
        attackers.push(store.put(media::OCI_MANIFEST, &raw).unwrap());
    }
    for (name, target) in names.iter().zip([&attackers[0], &victim, &attackers[1]]) {
        store.tag(name, target).unwrap();
    }
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
    let record = store.image(&names[1]).unwrap().unwrap();
    for blob in record.layers.iter().chain([&record.config]) {
        assert!(store.has(&blob.digest).unwrap());
    }
}

#[test]
fn an_index_child_mislabelled_as_a_manifest_is_kept_as_a_blob() {
    use oci::manifest::ImageIndex;
    let (dir, store) = scratch();
    let good = image(&store, b"good");
    // Build an index that lists a layer blob with a manifest media type. Add the blob to the
    // store only after the index has been tagged.
    let layer = b"somebody's layer";
    let false_child = Descriptor::new(media::OCI_MANIFEST, Digest::sha256(layer), layer.len() as u64);
    let raw = serde_json::to_vec(&ImageIndex::new(vec![good.clone(), false_child.clone()])).unwrap();
    let index = store.put(media::OCI_INDEX, &raw).unwrap();
    let name: Reference = "hostile:1".parse().unwrap();
    store.tag(&name, &index).unwrap();
    store.put(media::OCI_LAYER, layer).unwrap();
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(run(&store, Options::default()).unwrap(), Report::default(), "the mislabelled child must be kept");
    assert_eq!(store.check().unwrap().problems, [""; 0]);
    store.tag(&"again:1".parse().unwrap(), &index).unwrap();
    let record = store.find("hostile:1").unwrap();
    let archive = crate::archive::save(&store, &[(record, Vec::new())], crate::archive::Format::Oci, Vec::new());
    let (_other, other) = scratch();
    crate::archive::load(&other, &*archive.unwrap(), None).unwrap();
    assert!(other.has(&false_child.digest).unwrap());
    // Unlike the mislabelled layer, a real manifest that is corrupt must make garbage
    // collection fail, because the blobs that it needs are then unknown.
    std::fs::write(store.layout().blob_path(&good.digest), b"x").unwrap();
    assert!(run(&store, Options::default()).unwrap_err().to_string().contains(&good.digest.to_string()));
}

#[test]
fn a_registry_manifest_is_read_once_per_collection() {
    let (dir, store) = scratch();
    let manifest = image(&store, b"pushed");
    let blobs: std::sync::Arc<dyn crate::source::Blobs> = std::sync::Arc::new(Store::open(dir.path()).unwrap());
    let storage = crate::repositories::Storage::open(&dir.path().join("registry"), blobs).unwrap();
    let raw = store.read_blob(&manifest.digest, 1 << 20).unwrap();
    storage.put_manifest("a/b", &manifest, &raw, None).unwrap();
    let id = store.record(&manifest, &oci::Platform::host()).unwrap().id;
    storage.link_blob("a/b", &id).unwrap();
    // Backdate the file that links the blob into the repository. Garbage collection keeps any
    // recently linked blob, but this test needs the blob to be kept only because the manifest
    // refers to it.
    let link = dir.path().join("registry/repositories/a/b/_blobs/sha256").join(id.hex());
    let link = std::fs::File::options().write(true).open(link).unwrap();
    link.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1)).unwrap();
    let mut known = Known::default();
    let needed = mark(&store, &mut known).unwrap();
    assert!(needed.contains(&id));
    // Corrupt the manifest on disk and mark again. The result must not change, which proves
    // that the second pass uses the cached manifest.
    std::fs::write(store.layout().blob_path(&manifest.digest), b"x").unwrap();
    assert_eq!(mark(&store, &mut known).unwrap(), needed);
}

#[test]
fn a_manifest_of_the_registry_that_cannot_be_read_stops_the_collection() {
    let (dir, store) = scratch();
    let storage = crate::repositories::Storage::open(
        &dir.path().join("registry"),
        std::sync::Arc::new(Store::open(dir.path()).unwrap()),
    )
    .unwrap();
    let manifest = image(&store, b"pushed");
    let record = store.manifest(&manifest.digest, None).unwrap();
    for child in record.children() {
        assert!(storage.link_blob("a/b", &child.digest).unwrap());
    }
    let raw = store.read_blob(&manifest.digest, 1 << 20).unwrap();
    storage.put_manifest("a/b", &manifest, &raw, None).unwrap();
    // Backdate the files that link the blobs into the repository. Garbage collection keeps any
    // recently linked blob, but this test needs the blobs to be kept only because the manifest
    // refers to them.
    let links = dir.path().join("registry/repositories/a/b/_blobs/sha256");
    for link in std::fs::read_dir(&links).unwrap() {
        let link = std::fs::File::options().write(true).open(link.unwrap().path()).unwrap();
        link.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1)).unwrap();
    }
    drop((storage, store));
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
    let path = store.layout().blob_path(&manifest.digest);
    let mut damaged = raw.clone();
    damaged[0] ^= 1;
    std::fs::write(&path, &damaged).unwrap();
    assert!(run(&store, Options::default()).unwrap_err().to_string().contains("registry"));
    assert_eq!(blobs(dir.path()), 3, "nothing was deleted");
    std::fs::write(&path, &raw).unwrap();
    assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
}

#[test]
fn an_unreadable_use_record_stops_the_collection() {
    let (dir, store) = scratch();
    image(&store.leased(), b"x");
    // Make the container's usage record unreadable by creating a directory at its path. Unlike
    // file permissions, this also works when the test runs as root.
    std::fs::create_dir(dir.path().join("uses/container")).unwrap();
    assert!(run(&store, Options::default()).is_err());
    assert_eq!(blobs(dir.path()), 3, "nothing was deleted");
    std::fs::remove_dir(dir.path().join("uses/container")).unwrap();
    assert_eq!(run(&store, Options::default()).unwrap().blobs.len(), 3);
}

#[test]
fn a_layer_that_cannot_be_released_is_kept_without_failing_gc() {
    let (dir, store) = scratch();
    let mounted = image(&store, b"mounted");
    let idle = image(&store, b"idle");
    let record = store.record(&mounted, &oci::Platform::host()).unwrap();
    let place = |name: &str| dir.path().join("host").join(name);
    let request = rootfs::RootfsRequest {
        id: "gone".into(),
        dir: place("gone"),
        mount: place("root"),
        layers: place("run"),
        label: None,
        ephemeral: false,
        bottom: None,
    };
    rootfs::claim(&store, &record, &request).unwrap();
    std::fs::remove_dir_all(&request.dir).unwrap();
    // Releasing a layer deletes the marker file that records the container's use of it. Make
    // that fail by creating a non-empty directory at the marker's path.
    let diff_id = store.diff_ids(&record).unwrap()[0];
    let hold = place("run").join(format!(".held/sha256-{}/gone", diff_id.hex()));
    std::fs::create_dir_all(hold.join("busy")).unwrap();
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    let report = run(&store, Options::default()).unwrap();
    assert!(report.blobs.contains(&idle.digest) && !report.blobs.contains(&mounted.digest), "{report:?}");
    std::fs::remove_dir_all(&hold).unwrap();
    assert!(run(&store, Options::default()).unwrap().blobs.contains(&mounted.digest));
}

#[test]
fn blobs_are_kept_until_their_lease_is_dropped() {
    let (dir, store) = scratch();
    let writer = store.leased();
    image(&writer, b"being pulled");
    assert_eq!(run(&store, Options::default()).unwrap().blobs.len(), 0);
    let busy = writer.ingest(None, None).unwrap();
    assert_eq!(run(&store, Options::default()).unwrap().leftovers, 0);
    drop(busy);
    drop(writer);
    assert_eq!(run(&store, Options::default()).unwrap().blobs.len(), 3);
    assert_eq!(blobs(dir.path()), 0);
}

#[test]
fn leftovers_of_a_dead_process_are_removed() {
    let (dir, store) = scratch();
    std::fs::write(dir.path().join("tmp/ingest-dead"), b"x").unwrap();
    std::fs::create_dir_all(dir.path().join("tmp/layer-dead/fs")).unwrap();
    let digest = Digest::sha256(b"x");
    std::fs::write(dir.path().join("leases/lease-dead"), format!("shoal-lease 1\n{digest}\n")).unwrap();
    std::fs::write(store.layout().blob_path(&digest), b"x").unwrap();
    let report = run(&store, Options::default()).unwrap();
    assert_eq!((report.blobs, report.leftovers), (vec![digest], 2));
    assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
    assert_eq!(std::fs::read_dir(dir.path().join("leases")).unwrap().count(), 0);
}

#[test]
fn a_store_can_be_created_while_another_creator_collects() {
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        std::thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| run(&Store::open(dir.path()).unwrap(), Options::default()).unwrap());
            }
        });
    }
}

#[test]
fn a_dry_run_reports_without_removing() {
    let (dir, store) = scratch();
    image(&store.leased(), b"x");
    let report = run(&store, Options { dry_run: true, ..Options::default() }).unwrap();
    assert_eq!(report.blobs.len(), 3);
    assert_eq!(blobs(dir.path()), 3);
}

#[test]
fn a_partial_download_is_kept_for_resuming() {
    let (_dir, store) = scratch();
    let store = store.downloading_apart(&"r.test/a:1".parse().unwrap());
    let digest = Digest::sha256(b"hello");
    if let crate::Claim::Mine(partial) = store.claim(&digest, 5).unwrap() {
        partial.write_at(0, b"hel").unwrap();
    }
    assert_eq!(run(&store, Options::default()).unwrap().leftovers, 0);
    assert!(matches!(store.claim(&digest, 5).unwrap(), crate::Claim::Mine(partial) if partial.received() == 3));
    assert_eq!(run(&store, Options { partial: true, ..Options::default() }).unwrap().leftovers, 2);
}

#[test]
fn old_registry_leftovers_and_dangling_links_are_removed() {
    let (dir, store) = scratch();
    let registry = dir.path().join("registry");
    drop(crate::repositories::Storage::open(&registry, std::sync::Arc::new(Store::open(dir.path()).unwrap())).unwrap());
    let links = registry.join("repositories/a/b/_blobs/sha256");
    std::fs::create_dir_all(&links).unwrap();
    let make = |path: &Path, age_hours: u64| {
        let file = File::create(path).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(age_hours * 3600)).unwrap();
    };
    let upload = |name: &str, age_hours: u64| {
        let folder = registry.join("uploads").join(name);
        std::fs::create_dir(&folder).unwrap();
        std::fs::write(folder.join("repository"), "a/b").unwrap();
        make(&folder.join("data"), age_hours);
        folder
    };
    let gone = Digest::sha256(b"gone");
    let young = Digest::sha256(b"young");
    let old = [links.join(".12.3"), upload("old", 25).join("data"), links.join(gone.hex())];
    make(&old[0], 2);
    make(&old[2], 24 * 30);
    let kept = [links.join(".12.4"), upload("young", 2).join("data"), links.join(young.hex())];
    make(&kept[0], 0);
    make(&kept[2], 1);
    let busy = upload("busy", 25).join("data");
    let lock = File::open(&busy).unwrap();
    lock.lock().unwrap();
    assert_eq!(run(&store, Options { dry_run: true, ..Options::default() }).unwrap().leftovers, 3);
    assert_eq!(run(&store, Options::default()).unwrap().leftovers, 3);
    assert!(old.iter().all(|path| !path.exists()) && kept.iter().all(|path| path.exists()) && busy.exists());
    assert!(!registry.join("uploads/old").exists());
    // With the `partial` option, GC also removes recent uploads, except for those that a
    // registry server has locked.
    assert_eq!(run(&store, Options { partial: true, ..Options::default() }).unwrap().leftovers, 1);
    assert!(!kept[1].exists() && busy.exists());
}

#[test]
fn temporary_files_of_interrupted_writes_are_removed() {
    let (dir, store) = scratch();
    let places = [dir.path().join("uses/x"), dir.path().join("index.json")];
    // Create temporary files and skip their cleanup, as if the writing process had been killed.
    places.iter().for_each(|place| std::mem::forget(kernel::file::Draft::new(place).unwrap()));
    let halves = || {
        let folders = places.iter().flat_map(|place| names(place.parent().unwrap()).unwrap());
        folders.filter(|(_, name)| kernel::file::is_draft(name)).count()
    };
    assert_eq!(halves(), 2);
    let lock = layout::open_lock(&dir.path().join("index.lock")).unwrap();
    lock.lock().unwrap();
    assert_eq!(run(&store, Options::default()).unwrap().leftovers, 1, "the index is being written");
    drop(lock);
    assert_eq!(run(&store, Options::default()).unwrap().leftovers, 1);
    assert_eq!(halves(), 0);
}

#[test]
fn stale_layer_locks_are_removed() {
    let (dir, store) = scratch();
    let lock = dir.path().join(format!("layers/sha256-{}.i.lock", Digest::sha256(b"x").hex()));
    std::fs::write(&lock, "").unwrap();
    let held = File::open(&lock).unwrap();
    held.lock().unwrap();
    assert_eq!(run(&store, Options::default()).unwrap().leftovers, 0);
    drop(held);
    assert_eq!(run(&store, Options::default()).unwrap().leftovers, 1);
    assert!(!lock.exists());
}

#[test]
fn a_large_blob_that_an_index_calls_a_config_stops_no_collection() {
    let (_dir, store) = scratch();
    let size = usize::try_from(oci::config::CONFIG_BYTES_MAX).unwrap() + 1;
    let children = vec![image(&store, b"good"), store.put(media::OCI_CONFIG, &vec![0; size]).unwrap()];
    let raw = serde_json::to_vec(&oci::manifest::ImageIndex::new(children)).unwrap();
    store.tag(&"a:1".parse().unwrap(), &store.put(media::OCI_INDEX, &raw).unwrap()).unwrap();
    run(&store, Options::default()).unwrap();
}

#[test]
fn the_collector_remembers_only_digests_that_the_store_has() {
    let (dir, store) = scratch();
    let absent = Vec::from_iter((0..100u8).map(|number| Digest::sha256(&[number])));
    let config = serde_json::json!({"rootfs": {"diff_ids": absent}}).to_string();
    let mut children = vec![image(&store, b"good"), store.put(media::OCI_CONFIG, config.as_bytes()).unwrap()];
    children.extend(absent.iter().map(|digest| Descriptor::new(media::OCI_MANIFEST, *digest, 1)));
    let raw = serde_json::to_vec(&oci::manifest::ImageIndex::new(children)).unwrap();
    store.tag(&"wide:1".parse().unwrap(), &store.put(media::OCI_INDEX, &raw).unwrap()).unwrap();
    assert_eq!(store.reachable().unwrap().len(), blobs(dir.path()));
}
