//! Tests layers that have no blob: their readers, their damage and their number.

use crate::build::project::Project;
use integration::{Cmd, Host, binaries, scratch};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// Writes one of everything that a tar can get wrong.
const ODDITIES: &str = r#"FROM base
RUN mkdir -p /t/old/inner && touch /t/gone /t/old/inner/file
RUN <<END
set -e
cd /t
rm -r gone old && mkdir -m 1770 old && touch old/new
echo linked > one && ln one two && chown 1000:2000 one && chmod 6755 one
echo end | dd of=sparse bs=1k seek=4096 2>/dev/null
mkfifo pipe && mknod null c 1 3 && ln -s /nowhere link
echo long > $(printf 'n%.0s' $(seq 200)) && echo bytes > "$(printf '\377 é')"
touch -d '2001-02-03 04:05:06' old/new
END
"#;
const LISTING: &str = "cd /t; find . | sort | while read -r f; do stat -c '%N %F %a %u:%g %t:%T %y' \"$f\"; \
                       if [ -f \"$f\" ]; then stat -c '%h %s' \"$f\"; md5sum < \"$f\"; fi; done | tr -d '\\377'";
const ONE_FILE: &str = "FROM base\nRUN echo original > /file\n";

fn store(project: &Project) -> PathBuf {
    project.host.root().join("data/images")
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Returns the directories of the built layers.
fn trees(project: &Project) -> Vec<PathBuf> {
    let is_tree = |path: &PathBuf| path.extension().is_some_and(|suffix| suffix == "t");
    entries(&store(project).join("layers")).into_iter().filter(is_tree).collect()
}

/// Returns the path that the blob of the top layer of `app` would have.
fn top_blob(project: &Project) -> PathBuf {
    let layers = project.shoal("image inspect app -f").arg("{{json .RootFS.Layers}}").ok();
    let layers: Vec<String> = serde_json::from_str(&layers).unwrap();
    store(project).join("blobs").join(layers.last().unwrap().replace(':', "/"))
}

/// Overwrites `/file` in the store, and keeps its size and mtime.
fn damage(project: &Project) {
    let path = trees(project).into_iter().map(|tree| tree.join("fs/file")).find(|path| path.exists()).unwrap();
    let before = path.metadata().unwrap();
    fs::write(&path, "X".repeat(usize::try_from(before.len()).unwrap())).unwrap();
    fs::File::open(&path).unwrap().set_modified(before.modified().unwrap()).unwrap();
}

/// Makes the layers look as if they had been built just before a power loss.
fn reboot(project: &Project) {
    for meta in trees(project).into_iter().map(|tree| tree.join("meta.json")) {
        let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&meta).unwrap()).unwrap();
        record["boot"] = "earlier".into();
        fs::write(meta, record.to_string()).unwrap();
    }
}

fn skopeo(project: &Project) -> Cmd {
    project.host.cmd(binaries::tool("skopeo", "skopeo")).arg("--insecure-policy").folder(project.host.root())
}

#[test]
fn a_built_directory_equals_its_unpacked_tar() {
    let project = Project::new("store-tar", ODDITIES);
    let _ = project.build("").expect_success();
    let built = project.sh(LISTING);
    assert!(built.contains("6755 1000:2000") && !built.contains("gone") && !built.contains("inner"), "{built}");
    let _ = project.shoal("save -o ../app.tar app").ok();
    assert!(!top_blob(&project).exists(), "no reader has written the blob");
    assert!(project.shoal("image verify").ok().contains(" 0 problems"));

    let other = Project::new("store-tar-other", "");
    let _ = other.shoal("load -q -i").arg(project.host.root().join("app.tar")).ok();
    assert_eq!(other.sh(LISTING), built);
    let size = |project: &Project| project.shoal("image inspect -f {{.Size}} app").ok();
    assert_eq!(size(&other), size(&project));
}

#[test]
fn other_tools_read_the_store_after_write_blobs() {
    let project = Project::new("store-skopeo", ONE_FILE);
    let _ = project.build("").expect_success();
    let copy = skopeo(&project).args(["copy", "oci:data/images:docker.io/library/app:latest", "dir:copy"]);
    let _ = copy.run().expect_failure();
    assert!(project.shoal("image write-blobs app").ok().contains("wrote 1 "));
    let _ = project.shoal("image gc").ok();
    let _ = copy.ok();
}

#[test]
fn changed_bytes_are_an_error_and_the_next_build_repairs_them() {
    let project = Project::new("store-changed", ONE_FILE);
    let _ = project.build("").expect_success();
    damage(&project);
    for words in ["save -o ../app.tar app", "save -o ../app.tar app", "image write-blobs", "image verify"] {
        let failed = project.shoal(words).run().expect_failure();
        assert!((failed.stdout + &failed.stderr).contains("were changed"), "{words}");
        assert!(!project.host.root().join("app.tar").exists() && !top_blob(&project).exists(), "{words}");
    }
    let _ = project.build("").expect_success();
    assert_eq!(project.sh("cat /file").trim(), "original");
    let _ = project.shoal("save -o ../app.tar app").ok();
}

#[test]
fn after_a_power_loss_a_layer_is_verified_before_its_first_use() {
    let project = Project::new("store-reboot", ONE_FILE);
    let _ = project.build("").expect_success();
    let first = trees(&project);
    reboot(&project);
    let _ = project.build("").expect_success();
    assert_eq!(trees(&project), first, "an intact layer is a cache hit");

    reboot(&project);
    damage(&project);
    let failed = project.shoal("run --rm --network none app cat /file").run().expect_failure();
    assert!(failed.stderr.contains("lost in a crash"), "{}", failed.stderr);
    let _ = project.build("").expect_success();
    assert_eq!(project.sh("cat /file").trim(), "original");
}

#[test]
fn a_push_compresses_once_and_reports_the_digest_of_the_registry() {
    let project = Project::new("store-push", "FROM scratch\nCOPY Dockerfile /\nCMD [\"none\"]\n");
    let _ = project.build("").expect_success();
    let registry = Host::new("store-registry");
    let serve = project.shoal("image serve --listen 127.0.0.1:5000 --root").arg(registry.root());
    let mut server = serve.command().stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(server.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    let name = "127.0.0.1:5000/app:1";
    let _ = project.shoal("tag app").arg(name).ok();
    let source = format!("docker://{name}");
    for (flags, format) in [("--compression none", "tar\""), ("--compression zstd", "tar+zstd"), ("", "tar+gzip")] {
        let _ = project.shoal(&format!("push -q {flags} {name}")).ok();
        let manifest = skopeo(&project).args(["inspect", "--raw", "--tls-verify=false", &source]).ok();
        assert!(manifest.contains(format), "{flags}: {manifest}");
    }
    let pinned = project.shoal("image inspect app -f").arg("{{json .RepoDigests}}").ok();
    let pinned = pinned.split('"').find(|name| name.starts_with("127.")).unwrap();
    let _ = project.shoal("image inspect").arg(pinned).ok();
    // For this format skopeo decompresses the layer.
    let copy = ["copy", "--src-tls-verify=false", &format!("docker://{pinned}"), "docker-archive:copy.tar"];
    let _ = skopeo(&project).args(copy).ok();

    // A push that read the layer again would fail now.
    let _ = project.shoal("image gc").ok();
    fs::write(trees(&project)[0].join("fs/extra"), "").unwrap();
    let _ = project.shoal("push -q app 127.0.0.1:5000/again:1").ok();
    assert!(!top_blob(&project).exists());
    server.kill().unwrap();
    server.wait().unwrap();
}

#[test]
fn an_image_with_more_than_200_layers_is_built_and_runs() {
    let steps: Vec<String> = (0..205).map(|step| format!("COPY Dockerfile /steps/{step}\n")).collect();
    let dockerfile = format!("FROM base\nRUN rm /etc/group\n{}RUN rm /steps/7\n", steps.concat());
    let project = Project::new("store-many", &dockerfile);
    let _ = project.build("").expect_success();
    assert_eq!(project.sh("test ! -e /etc/group && ls /steps | wc -l").trim(), "204");
}

#[test]
fn a_commit_writes_no_blob_and_leaves_nothing_on_a_full_disk() {
    let project = Project::new("store-commit", "");
    let images = store(&project);
    let small = project.host.root().join("small");
    fs::create_dir(&small).unwrap();
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(&small).ok();
    let _ = Cmd::new("cp").arg("-a").arg(images.join(".")).arg(&small).ok();
    let _ = Cmd::new("mount").arg("--bind").arg(&small).arg(&images).ok();
    let _ = project.shoal("run --name box --network none base dd if=/dev/urandom of=/file bs=1M count=4").ok();
    let resize = |bytes: u64| Cmd::new("mount").args(["-o", &format!("remount,size={bytes}")]).arg(&small).ok();
    let stat = nix::sys::statvfs::statvfs(&small).unwrap();
    let used = (stat.blocks() - stat.blocks_free()) * stat.fragment_size();
    resize(used + (2 << 20));
    let failed = project.shoal("commit box app").run().expect_failure();
    assert!(failed.stderr.contains("space") || failed.stderr.contains("full"), "{}", failed.stderr);
    assert_eq!((entries(&images.join("tmp")), trees(&project)), (Vec::new(), Vec::new()));

    resize(used + (256 << 20));
    let _ = project.shoal("commit box app").ok();
    let _ = project.shoal("rm box").ok();
    assert!(!top_blob(&project).exists());
    assert_eq!(project.sh("wc -c < /file").trim(), "4194304");
    let _ = project.shoal("rmi app").ok();
    assert_eq!((trees(&project), scratch::mounts_below(&images)), (Vec::new(), vec![images]));
}
