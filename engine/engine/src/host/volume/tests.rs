//! Tests of creating, filling and removing volumes.

use super::*;
use crate::volume::{MOVED, SERVICE};
use std::os::unix::fs::PermissionsExt;

pub(super) fn scratch(name: &str) -> (PathBuf, Volumes) {
    let root = std::env::temp_dir().join(format!("shoal-volume-{}-{name}", std::process::id()));
    fs::create_dir_all(root.join("data/containers/c1")).expect("a scratch folder");
    fs::write(root.join("data/containers/c1/record.json"), "{}").expect("writable");
    let volumes = Volumes::new(&Roots::below(&root));
    (root, volumes)
}

pub(super) fn make(volumes: &Volumes, name: &str) -> Volume {
    volumes.create(name, &BTreeMap::new(), &BTreeMap::new()).expect("a volume")
}

#[test]
fn path_as_volume_name_is_rejected() {
    let (root, volumes) = scratch("path");
    let victim = root.join("victim");
    fs::create_dir(&victim).expect("a scratch folder");
    fs::write(victim.join("lock"), "kept").expect("a scratch folder");
    let name = victim.to_str().expect("a plain path");
    assert!(volumes.set_leaving(name, None).is_err());
    assert_eq!(fs::read_to_string(victim.join("lock")).expect("it is there"), "kept");
    fs::remove_dir_all(root).expect("made above");
}

#[test]
fn create_reuses_named_volumes_and_generates_anonymous_ones() {
    let (root, volumes) = scratch("names");
    let first = make(&volumes, "data");
    assert_eq!(make(&volumes, "data"), first);
    assert!(volumes.path(&first).is_dir());
    let anonymous = make(&volumes, "");
    assert!(anonymous.is_anonymous() && anonymous.name.len() == 64);
    assert_eq!(volumes.list().expect("readable").len(), 2);
    for wrong in ["x", "../x", "a/b", ".a"] {
        assert!(volumes.create(wrong, &BTreeMap::new(), &BTreeMap::new()).is_err(), "{wrong}");
    }
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn a_used_volume_is_neither_removed_nor_pruned() {
    let (root, volumes) = scratch("used");
    let volume = make(&volumes, "data");
    volumes.acquire(&volume, "c1").expect("writable");
    volumes.acquire(&volume, "gone").expect("writable");
    assert!(matches!(volumes.remove("data"), Err(Error::InUse { containers, .. }) if containers == "c1"));
    assert_eq!(volumes.prune(|_| true).expect("readable").0, Vec::<String>::new());
    volumes.release("data", "c1").expect("writable");
    assert_eq!(volumes.prune(|_| true).expect("readable").0, ["data"]);
    assert!(matches!(volumes.find("data"), Err(Error::NotFound { .. })));
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn prune_keeps_the_volumes_of_services() {
    let (root, volumes) = scratch("labelled");
    for name in ["data", "plain", "left"] {
        let _ = make(&volumes, name);
    }
    volumes.label("data", SERVICE, "db").expect("writable");
    volumes.label("left", MOVED, "n2").expect("writable");
    volumes.label("absent", SERVICE, "db").expect("nothing to do");
    assert_eq!(volumes.find("data").expect("there").labels[SERVICE], "db");
    assert_eq!(volumes.prune(|_| true).expect("readable").0, ["plain"]);
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn volume_is_kept_if_its_users_cannot_be_read() {
    let (root, volumes) = scratch("unreadable-users");
    volumes.acquire(&make(&volumes, "data"), "c1").expect("writable");
    for path in [root.join("data/containers/c1"), root.join("data/volumes/data/users")] {
        fs::remove_dir_all(&path).expect("removable");
        // A link to itself fails every access, also for root.
        std::os::unix::fs::symlink(&path, &path).expect("writable");
        assert!(volumes.remove("data").is_err(), "{}", path.display());
    }
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn container_without_a_record_counts_as_user_only_while_locked() {
    let (root, volumes) = scratch("pinned");
    let volume = make(&volumes, "data");
    let folder = root.join("data/containers/half");
    fs::create_dir_all(&folder).expect("a scratch folder");
    volumes.acquire(&volume, "half").expect("writable");
    assert_eq!(volumes.users("data").expect("readable"), Vec::<String>::new());
    let lock = File::create(folder.join("lock")).expect("writable");
    let lock = Flock::lock(lock, FlockArg::LockExclusive).expect("free");
    assert_eq!(volumes.users("data").expect("readable"), ["half"]);
    drop(lock);
    volumes.remove("data").expect("unused");
    assert!(matches!(volumes.acquire(&volume, "c1"), Err(Error::NotFound { .. })), "acquire must not recreate it");
    assert!(!root.join("data/volumes/data").exists());
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn obtain_survives_a_concurrent_remove() {
    let (root, volumes) = scratch("race");
    for _ in 0..100 {
        let taken = std::thread::scope(|scope| {
            let taker = scope.spawn(|| volumes.obtain("data", &BTreeMap::new(), "c1"));
            let remover = scope.spawn(|| volumes.remove("data"));
            let _ = remover.join().expect("no panic");
            taker.join().expect("no panic")
        });
        let volume = taken.expect("obtained");
        assert_eq!(volumes.users(&volume.name).expect("readable"), ["c1"]);
        assert!(volumes.path(&volume).is_dir());
        volumes.release("data", "c1").expect("writable");
        let _ = volumes.remove("data");
    }
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn empty_volume_is_populated_once_and_symlinks_cannot_escape() {
    let (root, volumes) = scratch("fill");
    let image = root.join("image");
    fs::create_dir_all(image.join("srv/sub")).expect("a scratch folder");
    fs::write(image.join("srv/a"), "hello").expect("writable");
    fs::set_permissions(image.join("srv/a"), fs::Permissions::from_mode(0o640)).expect("permitted");
    fs::set_permissions(image.join("srv"), fs::Permissions::from_mode(0o1777)).expect("permitted");
    fs::hard_link(image.join("srv/a"), image.join("srv/sub/b")).expect("linkable");
    std::os::unix::fs::symlink("/etc/passwd", image.join("srv/out")).expect("linkable");
    std::os::unix::fs::symlink("/", image.join("root")).expect("linkable");
    let volume = make(&volumes, "data");
    assert!(volumes.populate(&volume, &image, Path::new("/root/srv"), 0).expect("copied"));
    let path = volumes.path(&volume);
    assert_eq!(fs::read_to_string(path.join("sub/b")).expect("there"), "hello");
    assert_eq!(fs::metadata(path.join("a")).expect("there").nlink(), 2);
    assert_eq!(fs::metadata(path.join("a")).expect("there").mode() & 0o7777, 0o640);
    assert_eq!(fs::metadata(&path).expect("there").mode() & 0o7777, 0o1777);
    assert_eq!(fs::read_link(path.join("out")).expect("a link"), Path::new("/etc/passwd"));
    fs::write(image.join("srv/later"), "x").expect("writable");
    assert!(!volumes.populate(&volume, &image, Path::new("/srv"), 0).expect("populate"));
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn a_failed_populate_leaves_no_files() {
    let (root, volumes) = scratch("failed-fill");
    let image = root.join("image");
    fs::create_dir_all(image.join("d/".repeat(210))).expect("a scratch folder");
    let volume = make(&volumes, "data");
    volumes.populate(&volume, &image, Path::new("/d"), 0).expect_err("the tree is too deep");
    assert!(!root.join("data/volumes/data/filling").exists());
}

#[test]
fn interrupted_populate_recovers_without_losing_user_data() {
    let (root, volumes) = scratch("refill");
    let image = root.join("image");
    fs::create_dir_all(image.join("srv")).expect("a scratch folder");
    fs::write(image.join("srv/a"), "of the image").expect("writable");
    fs::write(image.join("srv/b"), "of the image").expect("writable");
    let folder = root.join("data/volumes/data");
    let volume = make(&volumes, "data");
    let fill = || volumes.populate(&volume, &image, Path::new("/srv"), 0).expect("populate");
    // Simulate a crash during the copy into the staging directory. The next call must discard
    // the partial copy and start over.
    fs::create_dir(folder.join("filling")).expect("writable");
    fs::write(folder.join("filling/a"), "of the").expect("writable");
    assert!(fill());
    let read = |name: &str| fs::read_to_string(folder.join("_data").join(name)).expect("there");
    assert_eq!((read("a"), read("b")), ("of the image".to_owned(), "of the image".to_owned()));
    // Simulate a crash while the staged files were being moved into the volume. The next call
    // must move the rest without overwriting a file that the user has changed.
    fs::rename(folder.join("_data/b"), folder.join("b")).expect("movable");
    fs::create_dir(folder.join("filled")).expect("writable");
    fs::rename(folder.join("b"), folder.join("filled/b")).expect("movable");
    fs::write(folder.join("filled/a"), "of the image").expect("writable");
    fs::write(folder.join("_data/a"), "precious").expect("writable");
    assert!(fill());
    assert_eq!((read("a"), read("b")), ("precious".to_owned(), "of the image".to_owned()));
    assert!(!folder.join("filled").exists() && !folder.join("filling").exists());
    // A volume with content is not filled again.
    assert!(!fill());
    assert_eq!(read("a"), "precious");
    // If a volume bound to a host directory holds only some of the image's files, a second
    // `populate` must leave its contents alone.
    let device = root.join("device");
    fs::create_dir(&device).expect("a scratch folder");
    let options = [("type", "none"), ("o", "bind"), ("device", device.to_str().expect("text"))];
    let options = options.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let bound = volumes.create("bound", &options, &BTreeMap::new()).expect("a volume");
    assert!(volumes.populate(&bound, &image, Path::new("/srv"), 0).expect("copied"));
    fs::write(device.join("precious"), "x").expect("writable");
    fs::remove_file(device.join("a")).expect("removable");
    assert!(!volumes.populate(&bound, &image, Path::new("/srv"), 0).expect("populate"));
    assert!(device.join("precious").exists());
    fs::remove_dir_all(root).expect("removable");
}

#[test]
fn volumes_of_a_killed_create_are_cleaned_up() {
    let (root, volumes) = scratch("forget");
    let lost = volumes.obtain("", &BTreeMap::new(), "killed").expect("a volume");
    let named = volumes.obtain("data", &BTreeMap::new(), "killed").expect("a volume");
    let kept = volumes.obtain("", &BTreeMap::new(), "c1").expect("a volume");
    volumes.release(&kept.name, "c1").expect("writable");
    volumes.acquire(&kept, "killed").expect("writable");
    for draft in [".new-x", ".old-x"] {
        fs::create_dir(root.join("data/volumes").join(draft)).expect("writable");
        File::create(root.join("data/volumes").join(draft).join("lock")).expect("writable");
    }
    let busy = File::open(root.join("data/volumes/.new-x/lock")).expect("there");
    let busy = Flock::lock(busy, FlockArg::LockExclusive).expect("free");
    volumes.forget("killed").expect("forgotten");
    volumes.sweep().expect("swept");
    assert!(matches!(volumes.find(&lost.name), Err(Error::NotFound { .. })), "its anonymous volume is removed");
    for volume in [&named, &kept] {
        volumes.find(&volume.name).expect("other volumes are kept");
        assert!(!root.join("data/volumes").join(&volume.name).join("users/killed").exists());
    }
    assert!(root.join("data/volumes/.new-x").exists() && !root.join("data/volumes/.old-x").exists());
    drop(busy);
    volumes.sweep().expect("swept");
    assert!(!root.join("data/volumes/.new-x").exists());
    fs::remove_dir_all(root).expect("removable");
}
