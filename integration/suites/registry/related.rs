//! Tests that signatures and referrers travel with an image, on docker-registry 2.8.

use crate::registry::place::{Served, noise, shoal, upload};
use integration::{Cmd, Scratch};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

fn curl(registry: &Served, repository: &str, name: &str) -> Cmd {
    let url = format!("http://{}/v2/{repository}/manifests/{name}", registry.address);
    Cmd::new("curl").args(["-fsS", "--noproxy", "*", "-H", &format!("Accept: {INDEX}, {MANIFEST}"), &url])
}

fn descriptor(raw: &str) -> Value {
    json!({"mediaType": MANIFEST, "digest": format!("sha256:{}", hex::encode(Sha256::digest(raw))), "size": raw.len()})
}

/// Gives the image `v1` a referrer, a signature and an attestation, each annotated with the name of
/// the repository. They reuse the image's blobs.
fn attach(registry: &Served, repository: &str, tag: &str) {
    let put = |name: &str, kind: &str, document: &Value| {
        let request = curl(registry, repository, name).args(["-XPUT", "-H", &format!("Content-Type: {kind}")]);
        request.arg("--data-binary").arg(document.to_string()).ok();
    };
    let raw = curl(registry, repository, "v1").ok();
    let mut artifact: Value = serde_json::from_str(&raw).expect("JSON");
    artifact["layers"][0]["annotations"] = json!({"by": repository});
    put(&format!("{tag}.sig"), MANIFEST, &artifact);
    put(&format!("{tag}.att"), MANIFEST, &artifact);
    artifact["subject"] = descriptor(&raw);
    artifact["annotations"] = json!({"by": repository});
    let mut entry = descriptor(&artifact.to_string());
    put(entry["digest"].as_str().expect("text"), MANIFEST, &artifact);
    entry["annotations"] = json!({"by": repository});
    put(tag, INDEX, &json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [entry]}));
}

/// `cosign copy` 3.0.4 brings the tags `.sig` and `.att` along, and `oras cp -r` 1.2.3 keeps the
/// referrers of both sides. Cosign refuses to replace the destination's signatures; shoal merges.
#[test]
fn signatures_and_referrers_are_followed_and_merged_on_every_path() {
    let scratch = Scratch::new("related");
    let registry = Served::theirs(&scratch);
    let ours = Served::ours(&scratch, &scratch.join("server"), false);
    let (archive, digest) = noise(scratch.path(), 1, 100);
    let tag = digest.replace(':', "-");
    let host = &registry.address;
    let image = |line: &str| shoal(&scratch.join("root"), &["image"]).args(line.split(' ')).folder(scratch.path());
    upload(&registry, &archive, "src:v1");
    attach(&registry, "src", &tag);
    let mirror = "mirror --all --include v*";
    let copy = "copy --referrers";
    let own = ours.name("own");
    let paths = [
        format!("{mirror} {host}/src TO"),
        format!("mirror {host}/src TO"),
        format!("{mirror} {host}/src oci:a;{mirror} oci:a dir:b;{mirror} dir:b {own};mirror --all {own} TO"),
        format!("{copy} docker://{host}/src:v1 oci:c;{copy} oci:c dir:d;{copy} dir:d TO:v1"),
    ];
    for (number, path) in paths.iter().enumerate() {
        let name = format!("to{number}");
        let to = format!("docker://{host}/{name}");
        image(&format!("copy docker://{host}/src:v1 {to}:v1")).ok();
        attach(&registry, &name, &tag);
        for line in path.replace("TO", &to).split(';') {
            image(line).ok();
        }
        for (suffix, list) in [("", "manifests"), (".sig", "layers"), (".att", "layers")] {
            let raw = curl(&registry, &name, &format!("{tag}{suffix}")).ok();
            let document: Value = serde_json::from_str(&raw).expect("JSON");
            let entries = document[list].as_array().expect("a list").iter();
            let authors: Value = entries.map(|entry| entry["annotations"]["by"].clone()).collect();
            assert_eq!(authors, json!([name, "src"]), "{path}: {tag}{suffix}");
        }
    }
    let again = image(&format!("mirror {host}/src {host}/to1")).ok();
    assert!(again.lines().all(|line| line.ends_with(" equal")), "{again}");
    let refused = image(&format!("{copy} docker://{host}/src:v1 oci-archive:e")).run().expect_failure();
    assert!(refused.stderr.contains("cannot hold its signatures"), "{}", refused.stderr);
}

#[test]
fn a_referrer_that_was_collected_as_garbage_is_skipped() {
    let scratch = Scratch::new("stale");
    let registry = Served::theirs(&scratch);
    let (archive, digest) = noise(scratch.path(), 1, 100);
    let tag = digest.replace(':', "-");
    let sign = |name: &str| {
        upload(&registry, &archive, &format!("{name}:v1"));
        attach(&registry, name, &tag);
    };
    sign("stale");
    let all = |flag: &str, from: &str, to: &str| {
        shoal(&scratch.join("root"), &["image", "mirror", "--all", flag, from, to]).folder(scratch.path()).ok()
    };
    let twin = registry.name("twin");
    shoal(&scratch.join("root"), &["image", "mirror", &registry.name("stale"), &twin]).ok();
    all("--include=v*", &twin, "oci:saved");
    let collect = Cmd::new("docker-registry").args(["garbage-collect", "--delete-untagged"]);
    collect.arg(scratch.join("docker-registry.yml")).ok();
    let mirror = |flag: &str, from: &str, to: &str| {
        let command = shoal(&scratch.join("root"), &["image", "mirror", flag]);
        command.args([registry.name(from), registry.name(to)]).run().expect_success().stderr
    };
    for (flag, to) in [("--all", "all"), ("--include=*", "tags")] {
        let warnings = mirror(flag, "stale", to);
        assert!(warnings.contains("skipping the referrer"), "{warnings}");
        assert_eq!(registry.digest(&format!("{to}:v1")), digest);
    }
    let files = Cmd::new("find").arg(scratch.join("docker-registry")).args(["-type", "f", "-printf", "%p %T@\n"]);
    let written = files.ok();
    mirror("--include=*", "stale", "tags");
    assert_eq!(files.ok(), written, "a second run writes nothing");
    // Both sides have one stale list. Then a source that still has the referrer restores it.
    all(&format!("--include={tag}"), &registry.name("stale"), &twin);
    let listed: Value = serde_json::from_str(&curl(&registry, "twin", &tag).ok()).expect("JSON");
    let referrer = curl(&registry, "twin", listed["manifests"][0]["digest"].as_str().expect("text"));
    assert!(!referrer.run().status.success());
    all("--include=v*", "oci:saved", &twin);
    referrer.ok();
    sign("fresh");
    mirror("--all", "fresh", "stale");
    let list = curl(&registry, "stale", &tag).ok();
    assert!(list.contains("fresh") && !list.contains("stale"), "{list}");
}

#[test]
fn a_two_way_mirror_does_not_bring_a_deleted_signature_back() {
    let scratch = Scratch::new("revoked");
    let registry = Served::ours(&scratch, &scratch.join("server"), false);
    let (archive, digest) = noise(scratch.path(), 1, 100);
    let tag = digest.replace(':', "-");
    for name in ["a", "b"] {
        upload(&registry, &archive, &format!("{name}:v1"));
        attach(&registry, name, &tag);
    }
    let attestation = format!("{tag}.att");
    let own = curl(&registry, "a", &attestation).ok();
    let mirror = shoal(&scratch.join("root"), &["image", "mirror", "--all", "--two-way", "--include=v*"]);
    let mirror = mirror.args([registry.name("a"), registry.name("b")]);
    mirror.ok();
    let list: Value = serde_json::from_str(&curl(&registry, "a", &tag).ok()).expect("JSON");
    let names = [format!("{tag}.sig"), list["manifests"][0]["digest"].as_str().expect("text").to_owned()];
    for name in &names {
        curl(&registry, "a", name).arg("-XDELETE").ok();
    }
    let kind = format!("Content-Type: {MANIFEST}");
    curl(&registry, "a", &attestation).args(["-XPUT", "-H", &kind, "--data-binary", &own]).ok();
    mirror.ok();
    mirror.ok();
    for name in &names {
        assert_eq!(["a", "b"].map(|side| curl(&registry, side, name).run().status.success()), [false, true], "{name}");
    }
    assert_eq!(curl(&registry, "b", &attestation).ok(), own, "one entry of a list was removed");
}

#[test]
fn a_dry_run_creates_no_destination() {
    let scratch = Scratch::new("dryrun");
    let _ = noise(scratch.path(), 1, 100);
    let image = |line: &str| shoal(&scratch.join("root"), &["image"]).args(line.split(' ')).folder(scratch.path()).ok();
    image("copy oci-archive:noise.tar oci:from:v1");
    for kind in ["oci", "dir"] {
        assert!(image(&format!("mirror --dry-run oci:from {kind}:to")).contains(" missing "));
        assert!(!scratch.join("to").exists(), "{kind}");
    }
}
