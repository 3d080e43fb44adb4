//! Tests of whiteouts and of malicious layers, which must not modify files outside the root.
//!
//! These run unprivileged. The integration suite covers owners and devices.

use super::*;
use crate::layer::write::Writer;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

fn entry(path: &str, kind: Kind) -> Entry {
    Entry {
        path: path.as_bytes().to_vec(),
        kind,
        link: Vec::new(),
        mode: 0o755,
        uid: 0,
        gid: 0,
        size: 0,
        mtime: (1_000_000_000, 0),
        device: (0, 0),
        xattrs: Vec::new(),
        data_offset: 0,
        stored: 0,
        sparse: None,
    }
}

fn link(path: &str, kind: Kind, target: &str) -> Entry {
    Entry { link: target.as_bytes().to_vec(), ..entry(path, kind) }
}

/// Builds a tar in which each file contains its own path.
fn tar(entries: &[Entry]) -> Vec<u8> {
    let mut writer = Writer::new(Vec::new());
    for entry in entries {
        match entry.kind {
            Kind::File => {
                let data = entry.path.clone();
                writer.file(&Entry { size: data.len() as u64, ..entry.clone() }, &mut data.as_slice()).unwrap();
            }
            _ => writer.entry(entry).unwrap(),
        }
    }
    writer.finish().unwrap()
}

/// A temporary directory with the destination `root` and a sibling `outside` that must not change.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("root")).unwrap();
        std::fs::create_dir(dir.path().join("outside")).unwrap();
        std::fs::write(dir.path().join("outside/canary"), "alive").unwrap();
        std::fs::set_permissions(dir.path().join("outside"), std::fs::Permissions::from_mode(0o711)).unwrap();
        Self(dir)
    }

    fn outside(&self) -> String {
        self.0.path().join("outside").display().to_string()
    }

    fn root(&self) -> std::path::PathBuf {
        self.0.path().join("root")
    }

    fn unpack(&self, layers: &[&[Entry]], whiteouts: Whiteouts) -> Result<(), ExtractError> {
        let raw: Vec<Vec<u8>> = layers.iter().map(|entries| tar(entries)).collect();
        self.unpack_raw(&raw, whiteouts)
    }

    fn unpack_raw(&self, layers: &[Vec<u8>], whiteouts: Whiteouts) -> Result<(), ExtractError> {
        let root = sys::open_dir(&self.root()).unwrap();
        let mut extractor = Extractor::new(root, Options { whiteouts, owners: false });
        let result = layers.iter().try_for_each(|raw| extractor.layer(&mut Reader::new(raw.as_slice())));
        self.check_canary();
        result
    }

    fn check_canary(&self) {
        let outside = self.0.path().join("outside");
        assert_eq!(std::fs::read_to_string(outside.join("canary")).unwrap(), "alive");
        assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 1, "nothing was made outside");
        assert_eq!(std::fs::metadata(&outside).unwrap().mode() & 0o777, 0o711);
        assert_eq!(std::fs::read_dir(self.0.path()).unwrap().count(), 2);
    }

    fn names(&self) -> Vec<String> {
        let mut names = Vec::new();
        walk(&self.root(), "", &mut names);
        names.sort();
        names
    }
}

fn walk(dir: &Path, prefix: &str, names: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.file_type().unwrap().is_dir() {
            walk(&entry.path(), &format!("{name}/"), names);
        }
        names.push(name);
    }
}

use Kind::{Directory, File, HardLink, Symlink};

#[test]
fn links_never_lead_outside() {
    for target in ["OUTSIDE", "../outside", "../../../../../../../../OUTSIDE"] {
        let fixture = Fixture::new();
        let target = target.replace("OUTSIDE", fixture.outside().trim_start_matches('/'));
        for absolute in [target.clone(), format!("/{target}")] {
            let fixture = Fixture::new();
            // Each attempt creates a symlink `x` that points outside the root. It then tries to
            // reach the target by creating a file through `x`, replacing `x`, hard-linking through
            // `x` or deleting through `x` with a whiteout.
            let attempts: [&[Entry]; 6] = [
                &[link("x", Symlink, &absolute), entry("x/evil", File)],
                &[link("x", Symlink, &absolute), entry("x/evil/deep", Directory)],
                &[link("x", Symlink, &format!("{absolute}/canary")), entry("x", File)],
                &[link("x", Symlink, &absolute), Entry { mode: 0o777, ..entry("x", Directory) }],
                &[link("x", Symlink, &absolute), link("y", HardLink, "x/canary")],
                &[link("x", Symlink, &absolute), entry("x/.wh.canary", File), entry("x/.wh..wh..opq", File)],
            ];
            for entries in attempts {
                // Ignore the result. The only requirement is that no file outside the root changes,
                // and the fixture asserts that itself.
                let _ = fixture.unpack(&[entries], Whiteouts::Apply);
                let _ = fixture.unpack(&[entries], Whiteouts::OverlayUser);
            }
        }
    }
}

#[test]
fn a_directory_replaces_a_link_and_never_changes_its_target() {
    let fixture = Fixture::new();
    let entries =
        [link("x", Symlink, &fixture.outside()), Entry { mode: 0o700, ..entry("x", Directory) }, entry("x/f", File)];
    fixture.unpack(&[&entries], Whiteouts::Apply).unwrap();
    assert_eq!(std::fs::symlink_metadata(fixture.root().join("x")).unwrap().mode() & 0o170_777, 0o040_700);
    assert_eq!(fixture.names(), ["x", "x/f"]);
}

#[test]
fn dot_dot_paths_are_rejected_and_absolute_paths_stay_inside() {
    for path in ["../evil", "a/../../evil", "..", "a/../.."] {
        let fixture = Fixture::new();
        assert!(fixture.unpack(&[&[entry(path, File)]], Whiteouts::Apply).is_err(), "{path}");
        let hard = [entry("f", File), link("l", HardLink, "../outside/canary")];
        assert!(fixture.unpack(&[&hard], Whiteouts::Apply).is_err());
    }
    let fixture = Fixture::new();
    let path = format!("{}/evil", fixture.outside());
    fixture.unpack(&[&[entry(&path, File)]], Whiteouts::Apply).unwrap();
}

#[test]
fn a_link_named_like_the_root_is_refused() {
    for path in [".", "/", "./"] {
        let fixture = Fixture::new();
        let evil = link(path, Symlink, &fixture.outside());
        assert!(fixture.unpack(&[&[evil, entry("f", File)]], Whiteouts::Apply).is_err(), "{path}");
    }
}

#[test]
fn whiteouts_affect_only_lower_layers() {
    let fixture = Fixture::new();
    let lower = [
        entry("d", Directory),
        entry("d/old", File),
        entry("d/sub", Directory),
        entry("d/sub/deep", File),
        entry("gone", File),
        entry("kept", File),
    ];
    let upper = [
        entry("d/new", File),
        entry("d/.wh..wh..opq", File),
        entry("d/late", File),
        entry(".wh.gone", File),
        entry(".wh.never", File),
        entry("d/sub", Directory),
    ];
    fixture.unpack(&[&lower, &upper], Whiteouts::Apply).unwrap();
    assert_eq!(fixture.names(), ["d", "d/late", "d/new", "d/sub", "kept"]);
}

#[test]
fn whiteout_and_entry_of_one_name_in_one_layer_leave_the_entry() {
    for upper in [[entry(".wh.x", File), entry("x", File)], [entry("x", File), entry(".wh.x", File)]] {
        let fixture = Fixture::new();
        fixture.unpack(&[&[entry("x", Directory), entry("x/old", File)], &upper], Whiteouts::Apply).unwrap();
        assert_eq!(fixture.names(), ["x"]);
    }
}

#[test]
fn many_opaque_markers_cost_no_more_than_one() {
    let fixture = Fixture::new();
    let mut lower = vec![entry("d", Directory)];
    lower.extend((0..50).map(|n| entry(&format!("d/{n}"), File)));
    let mut upper: Vec<Entry> = (0..50).map(|n| entry(&format!("d/new{n}"), File)).collect();
    upper.extend((0..500).map(|_| entry("d/.wh..wh..opq", File)));
    // Also add 500 pairs of entries that create the directory `d` and delete it with a whiteout.
    // Like an opaque marker, each pair asks to remove the lower layer's files from `d`.
    upper.extend((0..500).flat_map(|_| [entry("d", Directory), entry(".wh.d", File)]));
    let mut extractor =
        Extractor::new(sys::open_dir(&fixture.root()).unwrap(), Options { whiteouts: Whiteouts::Apply, owners: false });
    for layer in [&lower, &upper] {
        extractor.layer(&mut Reader::new(tar(layer).as_slice())).unwrap();
    }
    assert_eq!(fixture.names().len(), 51);
    assert_eq!(extractor.cleared, 1, "the directory is read once for a thousand markers");
}

#[test]
fn a_layer_reports_its_dependencies_on_lower_layers() {
    let alone = |entries: &[Entry]| {
        let fixture = Fixture::new();
        let root = sys::open_dir(&fixture.root()).unwrap();
        let mut extractor = Extractor::new(root, Options { whiteouts: Whiteouts::OverlayUser, owners: false });
        let done = extractor.layer(&mut Reader::new(tar(entries).as_slice()));
        let mut implied = Vec::from_iter(extractor.implied());
        implied.sort();
        done.map(|()| implied.into_iter().map(|path| String::from_utf8(path).unwrap()).collect::<Vec<_>>())
    };
    assert_eq!(alone(&[entry("a", Directory), entry("a/f", File)]).unwrap(), [""; 0]);
    assert_eq!(alone(&[entry("a/b/f", File)]).unwrap(), ["a", "a/b"]);
    assert_eq!(alone(&[entry("a/b/f", File), entry("a", Directory)]).unwrap(), ["a/b"], "mentioned later");
    let linked = [entry("usr/x", Directory), link("lib", Symlink, "usr"), entry("lib/y/f", File)];
    assert_eq!(alone(&linked).unwrap(), ["usr", "usr/y"], "through a link of its own");
    let through = [link("lib", Symlink, "usr/lib"), entry("lib/f", File)];
    assert!(matches!(alone(&through), Err(ExtractError::Below { .. })));
    for needs in [vec![link("hard", HardLink, "file")], vec![link("hard", HardLink, "a/b/file")]] {
        assert!(matches!(alone(&needs), Err(ExtractError::Below { .. })), "{needs:?}");
        // When all layers are unpacked into one directory, a missing hard link target cannot come
        // from a lower layer, so the entry is rejected as invalid.
        let merged = Fixture::new().unpack(&[&needs], Whiteouts::Merge);
        assert!(matches!(merged, Err(ExtractError::Refused { .. })), "{merged:?}");
    }
}

/// The expected names come from running the same two layers with docker 20.10 and podman 4.3.
#[test]
fn only_symlinks_of_the_current_layer_are_followed() {
    let lower = [
        entry("real", Directory),
        entry("real/old", File),
        link("link", Symlink, "real"),
        link("abs", Symlink, "/real"),
        link("lost", Symlink, "nowhere"),
        entry("file", File),
        entry("deep", Directory),
        link("deep/link", Symlink, "../real"),
    ];
    let wh = |path| entry(path, File);
    let cases: [(&[Entry], &[&str]); 14] = [
        (&[entry("link/new", File)], &["link/new"]),
        (&[entry("abs/a/b/new", File)], &["abs/a", "abs/a/b", "abs/a/b/new"]),
        (&[entry("deep/link/new", File)], &["deep/link/new"]),
        (&[entry("lost/new", File)], &["lost/new"]),
        (&[entry("file/new", File)], &["file/new"]),
        (&[entry("link/sub", Directory)], &["link/sub"]),
        (&[wh("link/.wh.old")], &[]),
        (&[wh("link/.wh..wh..opq")], &[]),
        (&[entry("link/new", File), wh("link/.wh..wh..opq")], &["link/new"]),
        (&[entry("link/new", File), wh(".wh..wh..opq"), entry("deep", Directory)], &["link/new"]),
        (&[entry("link/new", File), link("copy", HardLink, "link/new")], &["copy", "link/new"]),
        (&[link("link", Symlink, "real"), entry("link/new", File)], &["real/new"]),
        (&[link("own", Symlink, "link"), entry("own/new", File)], &["link/new", "own"]),
        (&[link("deep/own", Symlink, "../deep/../abs"), entry("deep/own/new", File)], &["abs/new", "deep/own"]),
    ];
    let before = {
        let fixture = Fixture::new();
        fixture.unpack(&[&lower], Whiteouts::Merge).unwrap();
        fixture.names()
    };
    for (upper, expected) in cases {
        let fixture = Fixture::new();
        fixture.unpack(&[&lower, upper], Whiteouts::Merge).unwrap();
        let names = fixture.names();
        let new: Vec<&String> = names.iter().filter(|name| !before.contains(name)).collect();
        assert_eq!(new, expected, "{upper:?}");
        let is_cleared = upper.iter().any(|entry| entry.path == b".wh..wh..opq");
        assert_eq!(names.iter().any(|name| name == "real/old"), !is_cleared, "{upper:?}");
    }
}

#[test]
fn types_replace_each_other_and_hard_links_keep_their_file() {
    let fixture = Fixture::new();
    let first = [
        entry("a", Directory),
        entry("a/f", File),
        entry("b", File),
        link("c", HardLink, "b"),
        link("s", Symlink, "b"),
    ];
    let second = [entry("a", File), entry("b", Directory), entry("s", File), link("d", HardLink, "c")];
    fixture.unpack(&[&first, &second], Whiteouts::Apply).unwrap();
    assert_eq!(fixture.names(), ["a", "b", "c", "d", "s"]);
    assert_eq!(std::fs::read_to_string(fixture.root().join("d")).unwrap(), "b");
    assert_eq!(std::fs::metadata(fixture.root().join("c")).unwrap().nlink(), 2);
    assert_eq!(std::fs::read_to_string(fixture.root().join("s")).unwrap(), "s");
}

#[test]
fn times_and_modes_of_directories_come_last() {
    let fixture = Fixture::new();
    let entries = [
        Entry { mode: 0o750, mtime: (1_234_567_890, 5), ..entry("", Directory) },
        Entry { mode: 0o500, mtime: (1_111_111_111, 0), ..entry("d", Directory) },
        entry("d/f", File),
    ];
    fixture.unpack(&[&entries], Whiteouts::Apply).unwrap();
    let d = std::fs::metadata(fixture.root().join("d")).unwrap();
    assert_eq!((d.mode() & 0o777, d.mtime()), (0o500, 1_111_111_111));
    let root = std::fs::metadata(fixture.root()).unwrap();
    assert_eq!((root.mode() & 0o777, root.mtime(), root.mtime_nsec()), (0o750, 1_234_567_890, 5));
    std::fs::set_permissions(fixture.root().join("d"), std::fs::Permissions::from_mode(0o700)).unwrap();
}

#[test]
fn attributes_of_overlayfs_itself_are_not_taken_from_layers() {
    let fixture = Fixture::new();
    let evil = vec![(b"user.overlay.redirect".to_vec(), b"/etc".to_vec()), (b"user.fine".to_vec(), b"1".to_vec())];
    fixture.unpack(&[&[Entry { xattrs: evil, ..entry("f", File) }]], Whiteouts::Apply).unwrap();
    let mut names = vec![0; 4096];
    let length = rustix::fs::listxattr(fixture.root().join("f"), &mut names).unwrap();
    let names = String::from_utf8_lossy(&names[..length]).into_owned();
    assert!(!names.contains("overlay"), "{names}");
}

#[test]
fn the_pax_size_overrides_the_header_size() {
    // Build a tar entry whose size is 0 in the ustar header but 512 in the PAX header, and whose
    // data is itself a tar header. A reader that trusted the ustar size would parse that data as a
    // second, smuggled file.
    let mut inner = Writer::new(Vec::new());
    inner.plain_file("smuggled", 0, &mut &b""[..]).unwrap();
    let smuggled = inner.finish().unwrap();
    let mut raw = tar(&[Entry { mtime: (1, 5), ..entry("outer", File) }]);
    // The archive starts with four 512-byte blocks: the PAX header, the PAX records, the header of
    // the file "outer", and that file's data. Patch the size fields, then overwrite the file's data
    // with the header of the file "smuggled".
    let pax = b"12 size=512\n";
    raw[512..1024].fill(0);
    raw[512..512 + pax.len()].copy_from_slice(pax);
    raw[124..136].copy_from_slice(b"00000000014\0");
    raw[1024 + 124..1024 + 136].copy_from_slice(b"00000000000\0");
    for start in [0, 1024] {
        raw[start + 148..start + 156].fill(b' ');
        let sum: u64 = raw[start..start + 512].iter().map(|byte| u64::from(*byte)).sum();
        raw[start + 148..start + 156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    }
    raw[1536..2048].copy_from_slice(&smuggled[..512]);
    let fixture = Fixture::new();
    fixture.unpack_raw(&[raw], Whiteouts::Apply).unwrap();
    assert_eq!(fixture.names(), ["outer"]);
    assert_eq!(std::fs::metadata(fixture.root().join("outer")).unwrap().len(), 512);
}

#[test]
fn hard_links_to_a_skipped_device_are_skipped() {
    let raw = tar(&[
        Entry { device: (1, 3), ..entry("a", Kind::Char) },
        link("b", Kind::HardLink, "a"),
        link("c", Kind::HardLink, "b"),
        entry("a", Kind::File),
        link("d", Kind::HardLink, "a"),
    ]);
    let keeps_all: Filter = Some;
    let drops_devices: Filter = |entry| (entry.kind != Kind::Char).then_some(entry);
    for filter in [keeps_all, drops_devices] {
        let fixture = Fixture::new();
        let root = sys::open_dir(&fixture.root()).unwrap();
        let mut extractor = Extractor::new(root, Options { whiteouts: Whiteouts::Keep, owners: false });
        extractor.filtered_layer(&mut Reader::new(raw.as_slice()), filter).unwrap();
        assert_eq!(["a", "b", "c", "d"].map(|name| fixture.root().join(name).exists()), [true, false, false, true]);
    }
}
