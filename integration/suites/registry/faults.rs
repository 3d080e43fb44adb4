//! Image transfer fault tests: dropped connections, killed processes, full disks, garbage
//! collection during a push, and concurrent pulls.

use crate::registry::place::{Served, ballast, bytes_of, disk, noise, pulled, shoal, unfinished, upload};
use crate::registry::proxy::Proxy;
use integration::{Cmd, Scratch, eventually};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MEBIBYTE: usize = 1 << 20;
/// Timeout for transferring a few hundred megabytes on a busy machine.
const LONG: Duration = Duration::from_secs(120);

fn pull(root: &Path, name: &str) -> Cmd {
    shoal(root, &["pull", "--progress", "plain"]).arg(name).deadline(LONG)
}

fn is_clean(root: &Path) {
    let verify = shoal(root, &["image", "verify"]).ok();
    assert!(verify.ends_with("0 problems\n"), "{verify}");
}

/// Returns the bytes of the whole and partial blobs in a store. The partial ones have holes.
fn downloaded(root: &Path) -> u64 {
    let folders = ["partial", "blobs/sha256"].map(|name| std::fs::read_dir(root.join("data/images").join(name)));
    let files = folders.into_iter().flatten().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.blocks() * 512).sum()
}

/// Starts `cmd` and kills it with SIGKILL as soon as `when` returns `true`.
fn killed(cmd: &Cmd, when: impl Fn() -> bool) {
    let mut child =
        cmd.command().stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
    eventually("half of the bytes passed", LONG, || {
        assert!(child.try_wait().expect("the child process exists").is_none(), "it ended before it could be killed");
        when().then_some(())
    });
    child.kill().expect("the process is running");
    let _ = child.wait().expect("the child process exists");
}

#[test]
fn a_pull_succeeds_when_every_connection_is_cut_after_8_mib() {
    for ours in [false, true] {
        let scratch = Scratch::new("cut");
        let registry =
            if ours { Served::ours(&scratch, &scratch.join("server"), false) } else { Served::theirs(&scratch) };
        let (archive, digest) = noise(scratch.path(), 3, 20 * MEBIBYTE);
        upload(&registry, &archive, "noise:1");
        let proxy = Proxy::new(&registry.address, Some(8 << 20));
        let outcome = pull(&scratch.join("client"), &format!("{}/noise:1", proxy.address)).run().expect_success();
        assert_eq!(pulled(&outcome), digest);
        assert!(proxy.cuts() >= 6, "60 MiB pass in pieces of 8: {}", proxy.cuts());
        let bytes = bytes_of(&archive);
        println!(
            "cut every 8 MiB ({} times): {:.3} of {bytes} bytes",
            proxy.cuts(),
            proxy.down() as f64 / bytes as f64
        );
        assert!(proxy.down() * 100 <= bytes * 105, "{} bytes for {bytes}", proxy.down());
        is_clean(&scratch.join("client"));
    }
}

#[test]
fn killed_pull_resumes() {
    let scratch = Scratch::new("killed");
    let registry = Served::theirs(&scratch);
    let (archive, digest) = noise(scratch.path(), 4, 24 * MEBIBYTE);
    upload(&registry, &archive, "noise:1");
    // The proxy's count includes the bytes in socket buffers, which a busy machine fills. The test
    // therefore kills the client when it has stored half.
    let proxy = Proxy::slow(&registry.address);
    let client = scratch.join("client");
    let name = format!("{}/noise:1", proxy.address);
    let bytes = bytes_of(&archive);
    killed(&pull(&client, &name), || downloaded(&client) >= bytes / 2);
    assert!(shoal(&client, &["images", "-q"]).ok().is_empty(), "an incomplete image must not be tagged");
    proxy.reset();
    let outcome = pull(&client, &name).run().expect_success();
    assert_eq!(pulled(&outcome), digest);
    println!("killed at half: {:.3} of {bytes} bytes in the second pull", proxy.down() as f64 / bytes as f64);
    assert!(proxy.down() * 100 <= bytes * 55, "{} bytes in the second run", proxy.down());
    is_clean(&client);
    let _ = shoal(&client, &["image", "gc"]).ok();
    assert!(unfinished(&client).is_empty());
}

#[test]
fn killed_push_resumes_within_a_blob() {
    let scratch = Scratch::new("killedpush");
    let root = scratch.join("server");
    let registry = Served::ours(&scratch, &root, false);
    // Test two layer sizes, because they are uploaded differently: the 24 MiB layer in one request
    // and the 80 MiB layer in several chunks.
    for (turn, mebibytes) in [24, 80].into_iter().enumerate() {
        let folder = scratch.join(&turn.to_string());
        std::fs::create_dir(&folder).expect("writable");
        let (archive, digest) = noise(&folder, 1, mebibytes * MEBIBYTE);
        let bytes = bytes_of(&archive);
        let client = folder.join("client");
        let proxy = Proxy::slow(&registry.address);
        let name = format!("{}/noise:{turn}", proxy.address);
        let _ = shoal(&client, &["load", "-i"]).arg(archive).ok();
        let _ = shoal(&client, &["tag", "noise:1", &name]).ok();
        let push = shoal(&client, &["push", "-q"]).arg(&name).deadline(LONG);
        killed(&push, || proxy.up() >= bytes / 2);
        proxy.reset();
        let _ = push.run().expect_success();
        println!("killed at half: {:.3} of {bytes} bytes in the second push", proxy.up() as f64 / bytes as f64);
        assert!(proxy.up() * 100 <= bytes * 55, "{} bytes in the second run of {bytes}", proxy.up());
        assert_eq!(registry.digest(&format!("noise:{turn}")), digest);
        let remembered = std::fs::read_dir(client.join("data/images/sending")).expect("a push makes it").count();
        assert_eq!(remembered, 0, "finished uploads must leave no state");
    }
    is_clean(&root);
}

#[test]
fn push_restarts_if_the_registry_lost_the_upload() {
    let scratch = Scratch::new("forgotpush");
    for ours in [true, false] {
        let folder = scratch.join(if ours { "ours" } else { "theirs" });
        std::fs::create_dir(&folder).expect("writable");
        let place = Scratch::new("forgetful");
        let root = place.join("server");
        let registry = if ours { Served::ours(&place, &root, false) } else { Served::theirs(&place) };
        let (archive, digest) = noise(&folder, 1, 24 * MEBIBYTE);
        let client = folder.join("client");
        let proxy = Proxy::slow(&registry.address);
        let name = format!("{}/noise:1", proxy.address);
        let _ = shoal(&client, &["load", "-i"]).arg(&archive).ok();
        let _ = shoal(&client, &["tag", "noise:1", &name]).ok();
        let push = shoal(&client, &["push", "-q"]).arg(&name).deadline(LONG);
        killed(&push, || proxy.up() >= bytes_of(&archive) / 2);
        let uploads = if ours {
            root.join("data/images/registry/uploads")
        } else {
            place.join("docker-registry/docker/registry/v2/repositories/noise/_uploads")
        };
        for upload in std::fs::read_dir(&uploads).into_iter().flatten().flatten() {
            std::fs::remove_dir_all(upload.path()).expect("the upload is there");
        }
        let _ = push.run().expect_success();
        assert_eq!(registry.digest("noise:1"), digest);
    }
}

#[test]
fn many_processes_that_pull_one_image_download_it_once() {
    let scratch = Scratch::new("many");
    let registry = Served::theirs(&scratch);
    let (archive, digest) = noise(scratch.path(), 3, 8 * MEBIBYTE);
    upload(&registry, &archive, "noise:1");
    let proxy = Proxy::new(&registry.address, None);
    let client = scratch.join("client");
    let name = format!("{}/noise:1", proxy.address);
    std::thread::scope(|scope| {
        for _ in 0..6 {
            let client = &client;
            let name = &name;
            let digest = &digest;
            scope.spawn(move || assert_eq!(&pulled(&pull(client, name).run().expect_success()), digest));
        }
    });
    let bytes = bytes_of(&archive);
    assert!(proxy.down() * 100 <= bytes * 105, "{} bytes for {bytes}", proxy.down());
    is_clean(&client);
}

#[test]
fn pull_reports_a_full_disk_and_succeeds_once_space_is_freed() {
    let scratch = Scratch::new("full");
    let registry = Served::theirs(&scratch);
    let (archive, digest) = noise(scratch.path(), 2, 24 * MEBIBYTE);
    upload(&registry, &archive, "noise:1");
    let root = scratch.join("disk");
    disk(&root, 300);
    let name = registry.name("noise:1");
    // Run out of disk space at three stages of the pull: at once (12 MiB free), during the download
    // (80 MiB, of which 64 stay free), and while unpacking (104 MiB).
    for left in [12, 80, 104] {
        let ballast = ballast(&root, left);
        let refused = pull(&root, &name).run().expect_failure();
        assert!(
            refused.stderr.contains("no space left") || refused.stderr.contains("not enough disk space"),
            "{left}: {}",
            refused.stderr
        );
        let space = nix::sys::statvfs::statvfs(&root).expect("it is mounted");
        let free = (space.blocks_available() * space.fragment_size()) >> 20;
        assert!(free + 8 >= left.min(64), "{free} of {left} MiB are left");
        assert!(shoal(&root, &["images", "-q"]).ok().is_empty(), "no image may be tagged");
        is_clean(&root);
        assert!(unfinished(&root).is_empty(), "{:?}", unfinished(&root));
        std::fs::remove_file(ballast).expect("the path exists");
    }
    assert_eq!(pulled(&pull(&root, &name).run().expect_success()), digest);
    is_clean(&root);
    let filler = root.join("filler");
    let fill = "for size in 16M 1M 64K 4K 1K; do while fallocate -o $(stat -c %s $0) -l $size $0; do :; done; done";
    std::fs::write(&filler, "").expect("the disk has space");
    let _ = Cmd::new("sh").args(["-c", &format!("sync -f $0; {fill}")]).arg(&filler).ok();
    assert_eq!(pulled(&pull(&root, &name).run().expect_success()), digest, "an unchanged image needs no space");
    std::fs::remove_file(filler).expect("the path exists");
    // Check that an unpack that runs out of disk space leaves no partial bundle behind.
    let full = ballast(&root, 20);
    let bundle = root.join("bundle");
    let unpack = shoal(&root, &["image", "unpack", "-q"]).arg(&name).arg(&bundle);
    let refused = unpack.run().expect_failure();
    assert!(
        refused.stderr.contains("no space left") || refused.stderr.contains("not enough disk space"),
        "{}",
        refused.stderr
    );
    assert!(
        !bundle.join("rootfs/noise-0").exists() && !bundle.join("config.json").exists(),
        "a partial bundle remains"
    );
    std::fs::remove_file(full).expect("the path exists");
    let _ = unpack.run().expect_success();
    assert_eq!(std::fs::metadata(bundle.join("rootfs/noise-1")).expect("unpacked").len(), 24 << 20);
}

#[test]
fn push_reports_a_full_server_disk_and_succeeds_once_space_is_freed() {
    let scratch = Scratch::new("fullserver");
    let (archive, digest) = noise(scratch.path(), 2, 24 * MEBIBYTE);
    let client = scratch.join("client");
    let _ = shoal(&client, &["load", "-i"]).arg(archive).ok();
    let root = scratch.join("disk");
    disk(&root, 200);
    let registry = Served::ours(&scratch, &root, false);
    let name = registry.name("noise:1");
    let _ = shoal(&client, &["tag", "noise:1", &name]).ok();
    let push = shoal(&client, &["push"]).arg(&name).deadline(LONG);
    let full = ballast(&root, 30);
    let refused = push.run().expect_failure();
    assert!(refused.stderr.contains("disk is full"), "{}", refused.stderr);
    is_clean(&root);
    std::fs::remove_file(full).expect("the path exists");
    let _ = push.run().expect_success();
    assert_eq!(registry.digest("noise:1"), digest);
    is_clean(&root);
}

#[test]
fn nothing_that_is_pushed_while_gc_runs_is_lost() {
    let scratch = Scratch::new("gc");
    let root = scratch.join("server");
    let registry = Served::ours(&scratch, &root, false);
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let collector = scope.spawn(|| {
            let mut runs = 0;
            while !over.load(Ordering::Relaxed) {
                let _ = shoal(&root, &["image", "gc"]).ok();
                runs += 1;
            }
            runs
        });
        let pushed: Vec<(String, String)> = std::thread::scope(|inner| {
            let push = |thread: usize| {
                let scratch = &scratch;
                let registry = &registry;
                move || -> Vec<(String, String)> {
                    let turn = |n: usize| {
                        let folder = scratch.join(&format!("push-{thread}-{n}"));
                        std::fs::create_dir(&folder).expect("writable");
                        let (archive, digest) = noise(&folder, 3, 64 << 10);
                        let name = format!("gc/{thread}:{n}");
                        upload(registry, &archive, &name);
                        (name, digest)
                    };
                    (0..6).map(turn).collect()
                }
            };
            let threads: Vec<_> = (0..2).map(|thread| inner.spawn(push(thread))).collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("a push succeeds")).collect()
        });
        over.store(true, Ordering::Relaxed);
        assert!(collector.join().expect("a collection succeeds") >= 3);
        for (name, digest) in pushed {
            assert_eq!(registry.digest(&name), digest);
            let outcome = pull(&scratch.join("client"), &registry.name(&name)).run().expect_success();
            assert_eq!(pulled(&outcome), digest);
        }
    });
    is_clean(&root);
    is_clean(&scratch.join("client"));
}

#[test]
fn mirror_writes_tags_last_and_resumes_after_a_kill() {
    let scratch = Scratch::new("mirror");
    let source = Served::theirs(&scratch);
    let second = Scratch::new("mirrored");
    let target = Served::ours(&second, &second.join("server"), false);
    let mut digests = Vec::new();
    let mut bytes = 0;
    for tag in ["v1", "v2"] {
        let folder = scratch.join(tag);
        std::fs::create_dir(&folder).expect("writable");
        // Use many small layers, so that little progress is lost when the test interrupts the
        // mirror. An interrupted blob is copied again from the beginning.
        let (archive, digest) = noise(&folder, 20, MEBIBYTE + MEBIBYTE / 2);
        upload(&source, &archive, &format!("a/noise:{tag}"));
        bytes += bytes_of(&archive);
        digests.push((tag, digest));
    }
    let from = Proxy::new(&source.address, None);
    let to = Proxy::slow(&target.address);
    let root = scratch.join("client");
    let mirror = shoal(&root, &["image", "mirror", "-q"])
        .arg(format!("{}/a/noise", from.address))
        .arg(format!("{}/b/noise", to.address))
        .deadline(LONG);
    killed(&mirror, || to.up() >= bytes / 2);
    let before = to.requests();
    from.reset();
    to.reset();
    let _ = mirror.run().expect_success();
    assert!(to.up() * 100 <= bytes * 65, "{} bytes of {bytes} sent in the second run", to.up());
    for (tag, digest) in &digests {
        assert_eq!(&target.digest(&format!("b/noise:{tag}")), digest);
    }
    let requests = [before, to.requests()].concat();
    let is_tag = |line: &str| line.starts_with("PUT /v2/b/noise/manifests/v");
    let tags = requests.iter().filter(|line| is_tag(line)).count();
    assert!(tags >= 2, "{requests:?}");
    assert!(
        is_tag(requests.last().expect("there is a request"))
            || requests.last().is_some_and(|line| line.starts_with("HEAD") || line.starts_with("GET")),
        "{:?}",
        requests.last()
    );
    // The mirror's last write request must be the one that sets a tag, so that no tag is visible
    // before its content has been uploaded.
    let last_write = requests.iter().rfind(|line| !line.starts_with("GET") && !line.starts_with("HEAD"));
    assert!(is_tag(last_write.expect("something was written")), "{last_write:?}");
    // Mirror the repository again. It is already up to date, so no blobs may be transferred.
    from.reset();
    to.reset();
    assert!(mirror.ok().lines().all(|line| line.ends_with("equal")));
    assert!(from.down() + to.up() < 64 << 10, "{} {}", from.down(), to.up());
}

#[test]
fn mirror_round_trips_through_directories() {
    let scratch = Scratch::new("folders");
    let registry = Served::ours(&scratch, &scratch.join("server"), false);
    let (archive, digest) = noise(scratch.path(), 2, 1000);
    upload(&registry, &archive, "a/noise:v1");
    upload(&registry, &archive, "a/noise:v2");
    let mirror = |from: &str, to: &str, more: &[&str]| {
        shoal(&scratch.join("client"), &["image", "mirror", "-q", "--tls-verify=false", from, to]).args(more).ok()
    };
    let whole = format!("{}/a/noise", registry.address);
    for kind in ["oci", "dir"] {
        let folder = format!("{kind}:{}", scratch.join(kind).display());
        assert_eq!(mirror(&whole, &folder, &[]).matches("copied").count(), 2);
        assert_eq!(mirror(&whole, &folder, &[]).matches("equal").count(), 2);
        let back = format!("{}/{kind}/noise", registry.address);
        assert!(mirror(&folder, &back, &["--include", "v2"]).starts_with(&format!("v2 {digest} copied")));
        assert_eq!(registry.digest(&format!("{kind}/noise:v2")), digest);
    }
    // Check that a tag such as `../escaped`, which would lead out of the destination directory, is
    // rejected.
    let hostile = scratch.join("hostile");
    let out = scratch.join("out");
    let place = format!("oci:{}:../escaped", hostile.display());
    let _ =
        shoal(&scratch.join("client"), &["image", "copy", "-q", &format!("oci-archive:{}", archive.display()), &place])
            .ok();
    let sides = [format!("oci:{}", hostile.display()), format!("dir:{}", out.display())];
    let refused = shoal(&scratch.join("client"), &["image", "mirror", "-q"]).args(&sides).run().expect_failure();
    assert!(refused.stdout.contains("not a valid tag") && !scratch.join("escaped").exists(), "{}", refused.stdout);
    assert!(refused.stderr.contains("1 tag, 0 bytes"), "{}", refused.stderr);
    let tagged = [&format!("{whole}:v1"), "oci:x"];
    let refused = shoal(&scratch.join("client"), &["image", "mirror"]).args(tagged).run().expect_failure();
    assert!(refused.stderr.contains("--include v1"), "{}", refused.stderr);
}
