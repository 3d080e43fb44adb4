//! Tests that an update crosses a slow link as a delta and keeps its digest, and that it travels
//! whole after any doubt.

use crate::registry::place::{Served, ballast, disk, pulled, shoal, unfinished};
use crate::registry::proxy::Proxy;
use integration::image::Builder;
use integration::{Cmd, Scratch, binaries};
use std::path::{Path, PathBuf};

/// A limit on the bytes of a transfer with a delta. A whole layer has over 500 KB.
pub(crate) const DELTA_BYTES_MAX: u64 = 50_000;

/// Writes an image whose plain layer has busybox and a file with `version`. Returns its archive.
pub(crate) fn release(scratch: &Scratch, version: &str) -> PathBuf {
    let files = scratch.join("files");
    std::fs::create_dir_all(&files).expect("writable");
    std::fs::copy(binaries::tool("busybox", "busybox-static"), files.join("busybox")).expect("writable");
    std::fs::write(files.join("a-version"), version.repeat(300)).expect("writable");
    let tar = scratch.join("layer.tar");
    Cmd::new("tar").args(["--sort=name", "-cf"]).arg(&tar).arg("-C").arg(&files).arg(".").ok();
    let digest = format!("sha256:{}", &Cmd::new("sha256sum").arg(&tar).ok()[..64]);
    let archive = scratch.join(&format!("{version}.tar"));
    let layer = std::fs::read(tar).expect("it was written");
    let mut builder = Builder::new(&format!("localhost/app:{version}"));
    builder.packed_layer("application/vnd.oci.image.layer.v1.tar", layer, &digest).write(&archive);
    archive
}

/// Pushes a release with skopeo, which compresses its layer with pgzip.
fn publish(scratch: &Scratch, registry: &Served, version: &str) {
    let from = format!("oci-archive:{}", release(scratch, version).display());
    let skopeo = Cmd::new(binaries::tool("skopeo", "skopeo")).args(["copy", "--dest-tls-verify=false", &from]);
    skopeo.arg(format!("docker://{}", registry.name(&format!("app:{version}")))).ok();
}

fn is_clean(root: &Path) {
    let verified = shoal(root, &["image", "verify"]).ok();
    assert!(verified.ends_with(" 0 problems\n"), "{verified}");
    assert_eq!(unfinished(root), [""; 0]);
    assert_eq!(std::fs::read_dir(root.join("data/images/partial")).expect("the store exists").count(), 0);
}

#[test]
fn a_mirror_sends_only_the_difference_between_registries_of_shoal() {
    let scratch = Scratch::new("delta-mirror");
    let [near, far] = ["near", "far"].map(|name| Served::ours(&scratch, &scratch.join(name), false));
    let [source, destination] = [&near, &far].map(|registry| Proxy::far(&registry.address));
    let client = scratch.join("client");
    let mirror = |to: &str, flags: &[&str]| {
        let sides = [&source.address, to].map(|host| format!("{host}/app"));
        [&source, &destination].iter().for_each(|link| link.reset());
        shoal(&client, &["image", "mirror"]).args(sides).args(flags).run().expect_success()
    };
    publish(&scratch, &near, "v1");
    mirror(&destination.address, &[]);
    publish(&scratch, &near, "v2");
    let planned = mirror(&destination.address, &["--dry-run"]);
    let copied = mirror(&destination.address, &[]);
    assert_eq!(planned.stdout.replace("missing", "copied"), copied.stdout, "the estimate is exact");
    assert!(copied.stderr.contains("bytes saved by deltas"), "{copied:?}");
    assert!(source.down() + destination.up() < DELTA_BYTES_MAX, "{} and {}", source.down(), destination.up());
    assert_eq!(far.digest("app:v2"), near.digest("app:v2"));
    is_clean(&scratch.join("far"));
    let first_run = mirror(&format!("{}/empty", destination.address), &[]);
    assert!(first_run.stderr.contains("bytes saved by deltas"), "one tag is the base of the other: {first_run:?}");

    let other = Served::theirs(&scratch);
    let link = Proxy::far(&other.address);
    mirror(&link.address, &["--include", "v1"]);
    mirror(&link.address, &[]);
    assert_eq!(other.digest("app:v2"), near.digest("app:v2"));
    assert!(!link.requests().iter().any(|line| line.contains("shoal")), "{:?}", link.requests());
}

#[test]
fn push_and_pull_send_only_the_difference_over_a_slow_link() {
    let scratch = Scratch::new("delta-push");
    let registry = Served::ours(&scratch, &scratch.join("server"), false);
    let link = Proxy::far(&registry.address);
    let [laptop, host] = ["laptop", "host"].map(|name| scratch.join(name));
    let name = format!("{}/app:latest", link.address);
    for version in ["v1", "v2"] {
        shoal(&laptop, &["load", "-i"]).arg(release(&scratch, version)).ok();
        link.reset();
        let pushed = shoal(&laptop, &["push", &format!("localhost/app:{version}"), &name]).run().expect_success();
        let pull = shoal(&host, &["pull", &name]).run().expect_success();
        assert_eq!(pulled(&pull), registry.digest("app:latest"));
        for (outcome, bytes) in [(pushed, link.up()), (pull, link.down())] {
            assert_eq!(outcome.stderr.contains("Using a delta of"), version == "v2", "{outcome:?}");
            assert_eq!(bytes < DELTA_BYTES_MAX, version == "v2", "{bytes} bytes");
        }
    }
    assert_eq!(
        shoal(&host, &["run", "--rm", "--network=none", &name, "/busybox", "head", "-c2", "/a-version"]).ok(),
        "v2"
    );
    [laptop, host, scratch.join("server")].iter().for_each(|root| is_clean(root));
    assert_eq!(std::fs::read_dir(scratch.join("server/data/images/registry/uploads")).expect("it exists").count(), 0);
}

#[test]
fn a_layer_travels_whole_if_a_base_is_damaged_or_the_sender_has_no_space() {
    let scratch = Scratch::new("delta-doubt");
    let server = scratch.join("server");
    disk(&server, 300);
    let registry = Served::ours(&scratch, &server, false);
    let link = Proxy::far(&registry.address);
    let host = scratch.join("host");
    let pull = |version: &str| {
        let outcome = shoal(&host, &["pull", &format!("{}/app:{version}", link.address)]).run().expect_success();
        assert_eq!(pulled(&outcome), registry.digest(&format!("app:{version}")));
        outcome.stderr
    };
    ["v1", "v2", "v3"].iter().for_each(|version| publish(&scratch, &registry, version));
    pull("v1");
    // Only the checksum at the end is damaged, so that the sample of the base still matches.
    for blob in std::fs::read_dir(host.join("data/images/blobs/sha256")).expect("the store exists").flatten() {
        let mut bytes = std::fs::read(blob.path()).expect("readable");
        if bytes.starts_with(&[0x1f, 0x8b]) {
            *bytes.last_mut().expect("it is not empty") ^= 1;
            std::fs::write(blob.path(), bytes).expect("writable");
        }
    }
    let printed = pull("v2");
    assert!(printed.contains("Using the whole layer, because its delta failed: the gzip data is damaged"), "{printed}");
    ballast(&server, 5);
    let printed = pull("v3");
    assert!(printed.contains("its delta failed: the server's disk has too little space"), "{printed}");
}

#[test]
fn a_registry_gets_no_delta_against_a_blob_that_it_cannot_show() {
    let scratch = Scratch::new("delta-proof");
    let server = scratch.join("server");
    let registry = Served::ours(&scratch, &server, false);
    let link = Proxy::far(&registry.address);
    let laptop = scratch.join("laptop");
    let push = |version: &str| {
        shoal(&laptop, &["load", "-i"]).arg(release(&scratch, version)).ok();
        let to = format!("{}/app:{version}", link.address);
        shoal(&laptop, &["push", &format!("localhost/app:{version}"), &to]).run().expect_success()
    };
    push("v1");
    // The registry now knows only the digest and the size of the layer.
    for blob in std::fs::read_dir(server.join("data/images/blobs/sha256")).expect("the store exists").flatten() {
        let bytes = std::fs::read(blob.path()).expect("readable");
        if bytes.starts_with(&[0x1f, 0x8b]) {
            std::fs::write(blob.path(), vec![0; bytes.len()]).expect("writable");
        }
    }
    let pushed = push("v2");
    assert!(link.requests().iter().any(|line| line.contains("deltas/bases")));
    assert!(pushed.stderr.contains("Using the whole layer, because the sender no longer has"), "{pushed:?}");
}

#[test]
fn an_update_file_crosses_an_air_gap() {
    let scratch = Scratch::new("delta-file");
    let [outside, inside] = ["outside", "inside"].map(|name| scratch.join(name));
    let [first, second] = ["v1", "v2"].map(|version| release(&scratch, version));
    let load = |root: &Path, archive: &Path| shoal(root, &["load", "-i"]).arg(archive);
    load(&outside, &first).ok();
    load(&outside, &second).ok();
    let update = scratch.join("update.tar");
    shoal(&outside, &["save", "--base", "localhost/app:v1", "localhost/app:v2", "-o"]).arg(&update).ok();
    assert!(update.metadata().expect("it was written").len() < DELTA_BYTES_MAX);
    let _ = shoal(&outside, &["save", "--base", "localhost/app:v2", "localhost/app:v2"]).run().expect_code(2);
    let refused = load(&inside, &update).run().expect_failure();
    assert!(refused.stderr.contains("an update of localhost/app:v1"), "{refused:?}");
    load(&inside, &first).ok();
    let copy = shoal(&inside, &["image", "copy", &format!("oci-archive:{}", update.display()), "localhost/copy"]);
    assert!(copy.run().expect_failure().stderr.contains("only `shoal load"));
    assert_eq!(load(&inside, &update).ok(), "Loaded image: localhost/app:v2\n");
    let digests = |root| shoal(root, &["image", "inspect", "-f", "{{.RepoDigests}}", "localhost/app:v2"]).ok();
    assert_eq!(digests(&inside), digests(&outside));
    is_clean(&inside);
}
