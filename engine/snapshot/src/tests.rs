//! Tests of listing and capturing, with a freezer that changes the tree at chosen points.

use crate::*;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

struct Scratch {
    folder: tempfile::TempDir,
    tree: Tree,
}

impl Scratch {
    fn new(files: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        for file in files {
            let path = folder.path().join("tree").join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, file).unwrap();
        }
        Self { tree: Tree::new(&folder.path().join("tree")).unwrap(), folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.tree.path().join(name)
    }

    fn staging(&self) -> PathBuf {
        self.folder.path().join("staging")
    }

    fn capture(&self, freezer: &mut dyn Freezer) -> Result<Moment, Error> {
        capture(std::slice::from_ref(&self.tree), &self.staging(), |_, entry| entry.path == b"known", freezer)
    }
}

/// Calls `last_write` just before each freeze. The first `disturbances` freezes end early.
struct Script<F> {
    last_write: F,
    limit: Duration,
    disturbances: u32,
    is_frozen: bool,
}

fn script<F: FnMut()>(last_write: F) -> Script<F> {
    Script { last_write, limit: Duration::MAX, disturbances: 0, is_frozen: false }
}

impl<F: FnMut()> Freezer for Script<F> {
    fn limit(&self) -> Duration {
        self.limit
    }

    fn freeze(&mut self) -> Result<(), Error> {
        (self.last_write)();
        self.is_frozen = true;
        Ok(())
    }

    fn thaw(&mut self) -> Result<(), Error> {
        self.is_frozen = false;
        let Some(left) = self.disturbances.checked_sub(1) else { return Ok(()) };
        self.disturbances = left;
        Err(Error::Disturbed { reason: "restarted".into() })
    }
}

fn staged<'a>(moment: &'a Moment, name: &str) -> &'a Path {
    match moment.roots[0].iter().find(|captured| captured.entry.path == name.as_bytes()) {
        Some(Captured { content: Content::Staged(path), .. }) => path,
        other => panic!("{name} is {other:?}"),
    }
}

#[test]
fn a_listing_is_depth_first_and_follows_no_link() {
    let scratch = Scratch::new(&["a/z", "a.b", "b"]);
    symlink("/etc", scratch.path("link")).unwrap();
    let has_xattrs = rustix::fs::setxattr(scratch.path("b"), "user.k", b"v", rustix::fs::XattrFlags::empty()).is_ok();
    let entries = scratch.tree.list().unwrap();
    let paths: Vec<_> = entries.iter().map(|entry| entry.relative_path().to_str().unwrap()).collect();
    assert_eq!(paths, ["", "a", "a/z", "a.b", "b", "link"]);
    assert_eq!(entries[5].kind, Kind::Symlink { target: b"/etc".to_vec() });
    assert_eq!(entries[4].xattrs.contains(&(b"user.k".to_vec(), b"v".to_vec())), has_xattrs);
}

#[test]
fn a_swapped_path_opens_nothing() {
    let scratch = Scratch::new(&["dir/passwd", "fifo", "gone", "link"]);
    let entries = scratch.tree.list().unwrap();
    fs::remove_dir_all(scratch.tree.path().join("dir")).unwrap();
    ["fifo", "gone", "link"].iter().for_each(|name| fs::remove_file(scratch.path(name)).unwrap());
    symlink("/etc", scratch.path("dir")).unwrap();
    symlink("/etc/passwd", scratch.path("link")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, scratch.path("fifo"), rustix::fs::Mode::RUSR).unwrap();
    assert!(entries.iter().all(|entry| scratch.tree.open(entry).unwrap().is_none()));
}

#[test]
fn only_an_old_stamp_covers_a_file() {
    let scratch = Scratch::new(&["file"]);
    let entry = scratch.tree.list().unwrap().remove(1);
    assert!(!entry.stamp.covers(&entry));
    let settled = Stamp { is_settled: true, ..entry.stamp };
    assert!(settled.covers(&entry));
    assert!(!Stamp { ctime: Time::default(), ..settled }.covers(&entry));
    let is_old =
        |nanos, now_ms: u64| Stamp { ctime: Time { seconds: 10, nanos }, ..settled }.is_old_at(now_ms * 1_000_000);
    assert_eq!([9_000, 10_900, 11_100].map(|now| is_old(1, now)), [false, false, true]);
    assert_eq!([12_000, 13_000].map(|now| is_old(0, now)), [false, true]);
}

#[test]
fn the_moment_has_the_changes_up_to_the_freeze() {
    let scratch = Scratch::new(&["gone", "known", "old-name", "rewritten", "shrunk"]);
    let mut freezer = script(|| {
        fs::remove_file(scratch.path("gone")).unwrap();
        fs::rename(scratch.path("old-name"), scratch.path("new-name")).unwrap();
        fs::write(scratch.path("rewritten"), "REWRITTEN").unwrap();
        fs::hard_link(scratch.path("rewritten"), scratch.path("twin")).unwrap();
        fs::write(scratch.path("shrunk"), "s").unwrap();
        fs::write(scratch.path("created"), "created").unwrap();
    });
    let moment = scratch.capture(&mut freezer).unwrap();
    fs::write(scratch.path("rewritten"), "too late").unwrap();
    let texts =
        ["created", "new-name", "rewritten", "shrunk"].map(|name| fs::read_to_string(staged(&moment, name)).unwrap());
    assert_eq!(texts, ["created", "old-name", "REWRITTEN", "s"]);
    assert_eq!(staged(&moment, "twin"), staged(&moment, "rewritten"));
    assert_eq!((moment.roots[0].len(), &moment.roots[0][2].content), (7, &Content::Known));
    assert_eq!(fs::read_dir(staged(&moment, "twin").parent().unwrap()).unwrap().count(), 4);
    drop(moment);
    assert_eq!(fs::read_dir(scratch.staging()).unwrap().count(), 0);
}

#[test]
fn holes_survive_and_can_move() {
    let scratch = Scratch::new(&["sparse"]);
    let fill = |offset| {
        let file = File::create(scratch.path("sparse")).unwrap();
        file.set_len(16 << 20).unwrap();
        file.write_all_at(&vec![7; 300_000], offset).unwrap();
    };
    fill(1 << 20);
    let moment = scratch.capture(&mut script(|| fill(9 << 20))).unwrap();
    assert!(fs::read(staged(&moment, "sparse")).unwrap() == fs::read(scratch.path("sparse")).unwrap());
    assert!(fs::metadata(staged(&moment, "sparse")).unwrap().blocks() * 512 < 500_000);
}

#[test]
fn a_disturbed_freeze_is_repeated_and_a_slow_one_fails() {
    let scratch = Scratch::new(&["file"]);
    let mut freezes = 0;
    scratch.capture(&mut Script { disturbances: 1, ..script(|| freezes += 1) }).unwrap();
    assert_eq!(freezes, 2);
    let mut slow = Script { limit: Duration::ZERO, ..script(|| ()) };
    assert!(matches!(scratch.capture(&mut slow), Err(Error::TooSlow { .. })));
    assert!(!slow.is_frozen);
    assert_eq!(fs::read_dir(scratch.staging()).unwrap().count(), 0);
}

#[test]
fn only_staging_needs_space() {
    let scratch = Scratch::new(&["file"]);
    let roots = std::slice::from_ref(&scratch.tree);
    let run = |is_known: bool| capture_within(roots, &scratch.staging(), |_, _| is_known, &mut NoWriters, &|| false);
    assert!(run(true).is_ok());
    assert!(matches!(run(false), Err(Error::Full { .. })));
}

#[test]
fn a_sweep_spares_living_moments() {
    let scratch = Scratch::new(&["file"]);
    let moment = scratch.capture(&mut NoWriters).unwrap();
    let left = scratch.staging().join(".capture-killed");
    fs::create_dir_all(left.join("1")).unwrap();
    sweep(&scratch.staging());
    assert!(!left.exists() && staged(&moment, "file").exists());
}
