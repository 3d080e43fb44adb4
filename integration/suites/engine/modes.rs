//! Tests that other users cannot access anything in the `data` and `run` directories.
//!
//! Both directories have mode 0700. Sensitive files also have restrictive modes of their own, in
//! case someone relaxes the directories' modes.

use crate::engine::case::{PATIENCE, Place};
use integration::{Cmd, eventually};
use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

/// Paths whose own mode must deny access to other users. `ID` stands for any container id.
const PRIVATE: [&str; 7] = [
    "data/containers/ID",
    "data/images",
    "run/containers",
    "run/containers/ID",
    "run/events.jsonl",
    "run/runtime/ID/config.json",
    "run/runtime/ID/state.json",
];

/// Directories that the permission check skips. They hold files of images, containers or volumes,
/// and shoal does not choose the modes of those files.
const CONTENT: [&str; 6] = ["_data", "blobs", "layers", "rootfs", "upper", "work"];

#[test]
fn no_other_user_reaches_anything_below_the_root_folders() {
    let place = Place::new("modes");
    let _ = place.ok("network create back");
    let _ =
        place.ok("run -d --name web --network back -v data:/data --health-cmd true --health-interval 1s BB sleep 60");
    let _ = place.ok("exec web true");
    let file = place.host.root().join("run/events.jsonl");
    eventually("the health check has left an event", PATIENCE, || {
        std::fs::read_to_string(&file).ok()?.contains("health_status").then_some(())
    });

    let root = place.host.root();
    let mode = |path: &Path| std::fs::symlink_metadata(path).expect("the path exists").permissions().mode() & 0o777;
    assert_eq!([mode(&root.join("data")), mode(&root.join("run"))], [0o700; 2]);
    assert_eq!(mode(&root.join("data/volumes/data")), 0o700);
    let mut closed = BTreeSet::new();
    collect_closed(&root.join("data"), root, &mut closed);
    collect_closed(&root.join("run"), root, &mut closed);
    let wanted: BTreeSet<String> = PRIVATE.iter().map(|line| (*line).to_owned()).collect();
    let gone: Vec<&String> = wanted.difference(&closed).collect();
    assert!(gone.is_empty(), "no longer private: {gone:#?}; private: {closed:#?}");

    // Make the `run` directory world-readable. The next shoal command must make it private again.
    std::fs::set_permissions(root.join("run"), std::fs::Permissions::from_mode(0o755)).expect("root has permission");
    let _ = place.ok("ps -q");
    let others =
        Cmd::new("setpriv").args(["--reuid=65534", "--regid=65534", "--clear-groups", "ls"]).arg(root.join("run"));
    assert!(!others.run().status.success(), "another user lists the folder");
}

/// Collects the paths that other users may neither read, write nor enter.
fn collect_closed(folder: &Path, root: &Path, closed: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).expect("root may read").flatten() {
        let Ok(meta) = entry.path().symlink_metadata() else { continue };
        let name = entry.file_name().to_string_lossy().into_owned();
        if meta.is_symlink() || CONTENT.contains(&name.as_str()) {
            continue;
        }
        let path = entry.path();
        let parts =
            path.strip_prefix(root).expect("the path is under the root").iter().map(|part| part.to_string_lossy());
        let plain = parts.map(|part| match part.len() >= 12 && part.bytes().any(|byte| byte.is_ascii_digit()) {
            true => "ID".to_owned(),
            false => part.into_owned(),
        });
        let plain = plain.collect::<Vec<_>>().join("/");
        if meta.permissions().mode() & 0o077 == 0 {
            closed.insert(plain.clone());
        }
        assert!(!meta.file_type().is_socket() || plain.starts_with("run/containers/ID/"), "{plain}: a new socket");
        if meta.is_dir() {
            collect_closed(&path, root, closed);
        }
    }
}
