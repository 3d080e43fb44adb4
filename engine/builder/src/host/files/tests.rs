//! Tests of selecting and copying that need control over time and order. The suite `build` compares
//! the resulting images with docker's.

use super::context::Query;
use super::manifest::Manifest;
use super::*;
use crate::error::BuildError;
use crate::graph::{self, CopySource, NodeId};
use crate::host::now;
use crate::ignore::Ignore;
use crate::progress::Cancel;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// A context directory, with a place for indexes and layers beside it.
struct Rig(tempfile::TempDir);

impl Rig {
    fn new(files: &[(&str, &str)]) -> Self {
        // No hash is kept on tmpfs, which many hosts mount on /tmp.
        let rig = Self(tempfile::tempdir_in("/var/tmp").unwrap());
        files.iter().for_each(|(path, text)| rig.write(path, text));
        rig
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join("context").join(path)
    }

    /// Writes a file in place, always with the same mtime.
    fn write(&self, path: &str, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), bytes).unwrap();
        File::open(self.path(path)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }

    fn context(&self) -> Context {
        Contexts::new(self.0.path().join("indexes")).open(&self.path(""), Ignore::default()).unwrap()
    }

    fn select(&self, pattern: &str) -> Arc<Selection> {
        Tree::Context(self.context()).select(pattern, &step(pattern), &Cancel::default()).unwrap()
    }

    /// Selects everything as a build in a minute would, for which all files have settled.
    fn select_later(&self) -> Arc<Selection> {
        let query = Query::Copy { pattern: ".".into(), exclude: Vec::new(), parents: false };
        Arc::new(select::from_context(&self.context(), &query, now() + 60, &Cancel::default()).unwrap())
    }

    /// Rewrites a file until its ctime moves, as it does for every change to a settled file.
    fn write_later(&self, path: &str, text: &str) {
        let ctime = || self.path(path).metadata().map(|file| (file.ctime(), file.ctime_nsec())).unwrap();
        let before = ctime();
        while ctime() == before {
            self.write(path, text);
        }
    }

    fn copy(
        &self,
        step: &graph::Copy,
        selection: &Arc<Selection>,
        previous: Option<&(Manifest, PathBuf)>,
    ) -> Result<(Manifest, PathBuf), BuildError> {
        let directory = tempfile::tempdir_in(self.0.path()).unwrap().keep();
        let target = Target { base: &View::default(), directory: &directory, cancel: &Cancel::default() };
        let previous = previous.map(|(manifest, layer)| (manifest, layer.as_path()));
        Ok((copy(step, std::slice::from_ref(selection), previous, target)?.0, directory))
    }
}

fn step(pattern: &str) -> graph::Copy {
    graph::Copy {
        base: NodeId(0),
        sources: vec![CopySource::Files { from: NodeId(0), pattern: pattern.into(), unpack: true }],
        destination: "/".into(),
        chown: None,
        chmod: None,
        exclude: Vec::new(),
        parents: false,
        link: false,
    }
}

fn digest(selection: &Selection) -> String {
    selection.digest(&Cancel::default()).unwrap()
}

#[test]
fn the_digest_ignores_times_and_location() {
    let files = [("a", "1"), ("d/b", "2")];
    let one = Rig::new(&files);
    let other = Rig::new(&files);
    File::open(other.path("d/b")).unwrap().set_modified(SystemTime::now()).unwrap();
    fs::hard_link(other.path("a"), other.0.path().join("outside")).unwrap();
    assert_eq!(digest(&one.select(".")), digest(&other.select(".")));
}

#[test]
fn the_digest_covers_bytes_names_modes_types_and_links() {
    let rig = Rig::new(&[("a", "1"), ("b", "2")]);
    let mut seen = std::collections::HashSet::from([digest(&rig.select("."))]);
    let mut is_new = |change: std::io::Result<()>| change.is_ok() && seen.insert(digest(&rig.select(".")));
    assert!(is_new(fs::write(rig.path("a"), "2")));
    assert!(is_new(fs::remove_file(rig.path("b")).and_then(|()| fs::hard_link(rig.path("a"), rig.path("b")))));
    assert!(is_new(fs::rename(rig.path("b"), rig.path("c"))));
    assert!(is_new(fs::set_permissions(rig.path("a"), fs::Permissions::from_mode(0o751))));
    assert!(is_new(fs::create_dir(rig.path("d"))));
    assert!(is_new(fs::remove_dir(rig.path("d")).and_then(|()| symlink("a", rig.path("d")))));
    assert!(is_new(fs::remove_file(rig.path("d")).and_then(|()| symlink("c", rig.path("d")))));
}

#[test]
fn the_index_has_only_settled_files_and_misses_other_bytes_of_equal_size_and_time() {
    let rig = Rig::new(&[("a", "1")]);
    let query = Query::Mount { path: "a".into() };
    let created = rig.path("a").metadata().unwrap().ctime();
    select::from_context(&rig.context(), &query, created, &Cancel::default()).unwrap();
    assert!(!rig.0.path().join("indexes").exists());

    let first = digest(&rig.select_later());
    let is_recalled = |selection: Arc<Selection>| selection.matches[0].entries[0].content.unwrap().is_settled;
    assert!(is_recalled(rig.select("a")));
    rig.write_later("a", "2");
    let second = digest(&rig.select_later());
    assert_ne!(second, first);

    let index = fs::read_dir(rig.0.path().join("indexes")).unwrap().next().unwrap().unwrap().path();
    File::options().write(true).open(index).unwrap().write_all_at(b"damage", 60).unwrap();
    assert_eq!(digest(&rig.select_later()), second);
}

#[test]
fn a_file_that_changes_after_it_was_hashed_never_enters_the_layer() {
    let changes: [fn(&Rig); 6] = [
        |rig| rig.write_later("d/a", "new"),
        |rig| rig.write("d/a", ""),
        |rig| fs::remove_file(rig.path("d/a")).unwrap(),
        |rig| fs::remove_file(rig.path("d/a")).and_then(|()| fs::create_dir(rig.path("d/a"))).unwrap(),
        |rig| fs::remove_file(rig.path("d/a")).and_then(|()| symlink("/etc/passwd", rig.path("d/a"))).unwrap(),
        |rig| fs::rename(rig.path("d"), rig.path("../d")).and_then(|()| symlink("../d", rig.path("d"))).unwrap(),
    ];
    for (number, change) in changes.iter().enumerate() {
        for is_settled in [false, true] {
            let rig = Rig::new(&[("d/a", "old")]);
            let selection = if is_settled { rig.select_later() } else { rig.select(".") };
            change(&rig);
            assert!(is_changed(&rig.copy(&step("."), &selection, None).unwrap_err()), "{number} {is_settled}");
        }
    }
}

#[test]
fn a_growing_file_is_copied_as_it_was_hashed() {
    let rig = Rig::new(&[("log", "one\n")]);
    let selection = rig.select(".");
    rig.write("log", "one\ntwo\n");
    let (_, layer) = rig.copy(&step("."), &selection, None).unwrap();
    assert_eq!(fs::read(layer.join("log")).unwrap(), b"one\n");
}

#[test]
fn a_selection_is_shared_until_one_of_its_files_has_changed() {
    let rig = Rig::new(&[("a", "1")]);
    let tree = Tree::Context(rig.context());
    let select = || tree.select(".", &step("."), &Cancel::default()).unwrap();
    let first = select();
    assert!(Arc::ptr_eq(&first, &select()));
    rig.write("a", "2");
    assert!(rig.copy(&step("."), &first, None).is_err());
    assert!(rig.copy(&step("."), &select(), None).is_ok());
}

#[test]
fn only_unchanged_files_are_linked_to_the_previous_version() {
    let rig = Rig::new(&[("same", "1"), ("twin", "1"), ("bytes", "1"), ("mode", "1"), ("time", "1"), ("lost", "1")]);
    let old = rig.copy(&step("."), &rig.select("."), None).unwrap();
    rig.write("bytes", "2");
    fs::set_permissions(rig.path("mode"), fs::Permissions::from_mode(0o751)).unwrap();
    File::open(rig.path("time")).unwrap().set_modified(SystemTime::now()).unwrap();
    fs::remove_file(old.1.join("lost")).unwrap();
    let (_, new) = rig.copy(&step("."), &rig.select("."), Some(&old)).unwrap();
    let links =
        ["same", "twin", "bytes", "mode", "time", "lost"].map(|name| new.join(name).metadata().unwrap().nlink());
    assert_eq!(links, [2, 2, 1, 1, 1, 1]);
    assert_eq!([&old.1, &new].map(|layer| fs::read(layer.join("bytes")).unwrap()), [b"1", b"2"]);
}

#[test]
fn holes_are_neither_read_nor_filled() {
    let rig = Rig::new(&[("sparse", "start")]);
    let file = File::options().write(true).open(rig.path("sparse")).unwrap();
    file.write_all_at(b"middle", 100 << 30).and_then(|()| file.set_len(200 << 30)).unwrap();
    let (_, layer) = rig.copy(&step("."), &rig.select("."), None).unwrap();
    let copy = File::open(layer.join("sparse")).unwrap();
    let mut middle = [0; 6];
    copy.read_exact_at(&mut middle, 100 << 30).unwrap();
    assert_eq!((&middle, copy.metadata().unwrap().len()), (b"middle", 200 << 30));
    assert!(copy.metadata().unwrap().blocks() < 10_000);

    file.set_len(2 << 40).unwrap();
    assert!(rig.copy(&step("."), &rig.select("."), None).unwrap_err().to_string().contains("1 TiB"));
}

#[test]
fn a_hole_has_the_digest_of_written_zeros() {
    let sparse = Rig::new(&[("a", "")]);
    let dense = Rig::new(&[]);
    File::options().write(true).open(sparse.path("a")).unwrap().write_all_at(b"x", 300_000).unwrap();
    dense.write("a", [&vec![0; 300_000][..], b"x"].concat());
    assert_eq!(digest(&sparse.select("a")), digest(&dense.select("a")));
}

#[test]
fn a_new_archive_with_long_runs_of_zeros_is_unpacked_from_its_start() {
    let mut tar = image::layer::write::Writer::new(Vec::new());
    tar.plain_file("zeros", 300_000, &mut &vec![0; 300_000][..]).unwrap();
    let rig = Rig::new(&[]);
    rig.write("a.tar", tar.finish().unwrap());
    let (_, layer) = rig.copy(&step("a.tar"), &rig.select("a.tar"), None).unwrap();
    assert_eq!(View::new(std::slice::from_ref(&layer)).names("/").unwrap(), ["zeros"]);
    assert_eq!(layer.join("zeros").metadata().unwrap().len(), 300_000);
}

#[test]
fn extended_attributes_are_copied_and_enter_the_digest() {
    let rig = Rig::new(&[("a", "")]);
    let before = digest(&rig.select("a"));
    if rustix::fs::setxattr(rig.path("a"), "user.key", b"value", rustix::fs::XattrFlags::empty()).is_err() {
        return testkit::skip("extended-attributes");
    }
    assert_ne!(digest(&rig.select("a")), before);
    rig.select_later();
    let (_, layer) = rig.copy(&step("a"), &rig.select("a"), None).unwrap();
    assert_eq!(view::xattrs(File::open(layer.join("a")).unwrap()).unwrap(), [(b"user.key".into(), b"value".into())]);
}

#[test]
fn a_view_merges_directories_and_keeps_symlinks_inside() {
    let rig = Rig::new(&[("1/d/a", "old"), ("1/d/b", ""), ("1/e/a", ""), ("2/d/a", "new"), ("2/e", ""), ("3/e/b", "")]);
    symlink("/../../d", rig.path("2/link")).and_then(|()| symlink("/etc/passwd", rig.path("1/out"))).unwrap();
    let view = View::new(&["1", "2", "3"].map(|layer| rig.path(layer)));
    assert_eq!(view.names("/link").unwrap(), ["a", "b"]);
    assert_eq!(view.names("/e").unwrap(), ["b"]);
    assert_eq!(view.read("link/a", 3).unwrap().unwrap(), b"new");
    assert!(view.read("link/a", 2).is_err());
    assert!(view.open("out").unwrap().is_none());
}

#[test]
fn an_ignore_file_that_cannot_be_read_stops_the_build() {
    let rig = Rig::new(&[("a", ""), ("../outside", "a")]);
    symlink("../outside", rig.path(".dockerignore")).unwrap();
    assert!(read_ignore(&rig.path(""), None).is_err());
    rig.write("x.dockerignore", "a");
    assert!(read_ignore(&rig.path(""), Some(Path::new(&rig.path("x")))).unwrap().matches(b"a"));
}

#[test]
fn a_cancelled_build_selects_nothing() {
    let rig = Rig::new(&[("a", "")]);
    let cancel = Cancel::default();
    cancel.cancel();
    assert!(matches!(Tree::Context(rig.context()).select(".", &step("."), &cancel), Err(BuildError::Cancelled)));
}
