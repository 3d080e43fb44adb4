//! Tests `cp`: ownership, tar streams, volumes of stopped containers, and symlink attacks on the
//! host.

use crate::engine::case::Place;
use integration::Cmd;
use std::os::unix::fs::MetadataExt;

#[test]
fn cp_sets_owner_to_root_unless_archive_is_given() {
    let place = Place::new("cp-owner");
    let file = place.file("mine", "x");
    std::os::unix::fs::chown(&file, Some(1234), Some(1235)).expect("root has permission");
    let _ = place.ok("run -d --name box BB sh -c 'echo x > /own; chown 77:78 /own; sleep 1000'");
    integration::eventually("the owner has changed", crate::engine::case::PATIENCE, || {
        (place.run("exec box stat -c %u:%g /own").stdout.trim() == "77:78").then_some(())
    });
    let _ = place.ok("cp ~/mine box:/plain");
    let _ = place.ok("cp -a ~/mine box:/kept");
    assert_eq!(place.ok("exec box stat -c %u:%g /plain /kept"), "0:0\n1234:1235");
    let _ = place.ok("cp box:/own ~/plain");
    let _ = place.ok("cp -a box:/own ~/kept");
    let owner = |name: &str| {
        let meta = std::fs::metadata(place.host.root().join(name)).expect("copied");
        (meta.uid(), meta.gid())
    };
    assert_eq!((owner("plain"), owner("kept")), ((0, 0), (77, 78)));
}

#[test]
fn tar_streams_go_in_and_out() {
    let place = Place::new("cp-tar");
    let folder = place.host.root().join("tree");
    std::fs::create_dir_all(folder.join("sub")).expect("the test has permission");
    std::fs::write(folder.join("sub/file"), "inside").expect("the test has permission");
    std::fs::write(folder.join(".wh.name"), "no whiteout").expect("the test has permission");
    let _ = Cmd::new("tar")
        .args(["-C"])
        .arg(place.host.root())
        .args(["-cf"])
        .arg(place.host.root().join("in.tar"))
        .arg("tree")
        .ok();
    let _ = place.ok("run -d --name box BB sleep 1000");
    let tar = std::fs::read(place.host.root().join("in.tar")).expect("the path was created");
    let _ = place.cmd("cp - box:/tmp").input(tar.clone()).run().expect_success();
    assert_eq!(place.ok("exec box cat /tmp/tree/sub/file /tmp/tree/.wh.name"), "insideno whiteout");
    // dockerd 28.5.2 also unpacks a compressed archive.
    let _ = Cmd::new("gzip").arg("-k").arg(place.host.root().join("in.tar")).ok();
    let compressed = std::fs::read(place.host.root().join("in.tar.gz")).expect("gzip wrote it");
    let _ = place.cmd("cp - box:/etc").input(compressed).run().expect_success();
    assert_eq!(place.ok("exec box cat /etc/tree/sub/file"), "inside");
    let refused = place.cmd("cp - box:/etc/passwd").input(tar).run().expect_code(1);
    assert!(refused.stderr.contains("/etc/passwd"), "{}", refused.stderr);
    let _ = place
        .cmd("cp - box:/tmp")
        .input("no tar at all, but long enough to be read as one".repeat(20))
        .run()
        .expect_failure();
    // Copy `/tmp/tree` out of the container as a tar stream. Paths in the archive start with
    // `tree/`.
    let shoal = integration::binaries::shoal();
    let line =
        format!("{} cp box:/tmp/tree - | tar -C {} -xf -", shoal.display(), place.host.root().join("out").display());
    std::fs::create_dir(place.host.root().join("out")).expect("the test has permission");
    let _ = place.host.cmd("sh").args(["-c", &line]).ok();
    assert_eq!(std::fs::read_to_string(place.host.root().join("out/tree/sub/file")).expect("unpacked"), "inside");
}

#[test]
fn cp_sees_the_volumes_of_a_stopped_container() {
    let place = Place::new("cp-stopped");
    let _ = place.file("given", "given");
    let _ = place.ok("create --name box -v data:/vol -v /tmp:/ro:ro BB true");
    let _ = place.ok("start -a box");
    let _ = place.ok("cp ~/given box:/vol/file");
    assert_eq!(place.sh("-v data:/d", "cat /d/file"), "given");
    let _ = place.run("cp ~/given box:/ro/file").expect_code(1);
    let _ = place.ok("cp box:/vol/. ~/back");
    assert_eq!(std::fs::read_to_string(place.host.root().join("back/file")).expect("copied"), "given");
    let _ = place.ok("create --name shut --read-only BB true");
    let _ = place.run("cp ~/given shut:/etc/file").expect_code(1);
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
}

#[test]
fn a_device_of_the_host_is_not_replaced() {
    let place = Place::new("cp-device");
    let kind = nix::sys::stat::SFlag::S_IFCHR;
    let mode = nix::sys::stat::Mode::from_bits_truncate(0o666);
    // Create a private device node equivalent to `/dev/null` as the target of `cp`. If `cp` wrongly
    // replaced it, the host's real `/dev/null` would be unharmed.
    let device = place.host.root().join("null");
    nix::sys::stat::mknod(&device, kind, mode, nix::sys::stat::makedev(1, 3)).expect("root may make devices");
    let _ = place.ok("create --name box BB true");
    place.refused("cp box:/etc/passwd ~/null", 1, "is a device");
    let there = std::fs::metadata(&device).expect("the path still exists").file_type();
    assert!(std::os::unix::fs::FileTypeExt::is_char_device(&there));
}

#[test]
fn cp_cannot_be_redirected_to_the_host_by_a_symlink_race() {
    let place = Place::new("cp-hostile");
    let prey = place.host.root().join("prey");
    std::fs::create_dir(&prey).expect("the test has permission");
    std::fs::write(prey.join("secret"), "the host's").expect("the test has permission");
    let _ = place.file("bait", "bait");
    let host = prey.display();
    // The container keeps swapping `/w/d` between a real directory and a symlink to a path that
    // exists only on the host. `cp` must never follow the symlink onto the host.
    let _ = place.ok(&format!(
        "run -d --name box BB sh -c 'mkdir -p /w/real; ln -s {host} /w/link; cd /w; while :; do mv real d; mv d real; mv link d; mv d link; done'"
    ));
    for _ in 0..40 {
        let _ = place.run("cp -q ~/bait box:/w/d/");
        let out = place.run("cp -q -L box:/w/d/secret ~/stolen");
        assert!(!out.status.success(), "{out:?}");
    }
    let names: Vec<_> =
        std::fs::read_dir(&prey).expect("the test has permission").flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(names, ["secret"], "cp wrote to the host");
    assert!(!place.host.root().join("stolen").exists(), "cp read from the host");
}

#[test]
fn cp_maps_the_owners_in_the_volume_of_a_stopped_userns_container() {
    let place = Place::new("cp-userns");
    let _ = place.file("given", "text");
    let _ = place.ok("create --name box --network none --userns auto -v data:/data BB sh -c 'stat -c %u:%g /data/*'");
    for (name, owners) in [("before-the-first-start", "0:0"), ("later", "0:0\n0:0")] {
        let _ = place.ok(&format!("cp ~/given box:/data/{name}"));
        assert_eq!(place.ok("start -a box"), owners);
    }
}
