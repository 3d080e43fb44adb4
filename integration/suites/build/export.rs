//! Outputs, attestations and exported caches, checked with skopeo, podman and docker-registry.

use crate::build::project::Project;
use integration::{Cmd, Outcome, binaries, eventually};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

/// An image that needs neither a base image nor a container.
const SMALL: &str = "FROM scratch\nCOPY file /file\nENV A=1\n";
/// The first stage writes a random id, which shows whether it ran again.
const TWO_STAGES: &str = "FROM base AS tool\nRUN cat /proc/sys/kernel/random/uuid > /made\n\
                          FROM scratch\nCOPY --from=tool /made /id\n";
/// Every host has its own network, so the port is free.
const REGISTRY: &str = "127.0.0.1:5000";

/// A running docker-registry.
struct Registry(Child);

impl Registry {
    fn start(project: &Project) -> Self {
        let config = project.host.root().join("registry.yml");
        let data = project.host.root().join("registry");
        let text =
            json!({"version": "0.1", "storage": {"filesystem": {"rootdirectory": data}}, "http": {"addr": REGISTRY}});
        fs::write(&config, text.to_string()).unwrap();
        let serve = project.host.cmd(binaries::tool("docker-registry", "docker-registry")).arg("serve").arg(config);
        let registry = Self(serve.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let ping = project.host.cmd("curl").args(["-sf", "--noproxy", "*", &format!("http://{REGISTRY}/v2/")]);
        eventually("docker-registry listens", Duration::from_secs(60), || ping.run().status.success().then_some(()));
        registry
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn small(what: &str) -> Project {
    let project = Project::new(what, SMALL);
    project.write("file", "content");
    project
}

/// Runs a program in the context. `words` are split at white space.
fn tool(project: &Project, words: &str) -> Cmd {
    let mut words = words.split_whitespace();
    project.host.cmd(words.next().unwrap()).args(words).folder(&project.context)
}

/// Builds the context. A `store` other than "" is another store on the same host.
fn build(project: &Project, store: &str, flags: &str) -> Outcome {
    let root = project.host.root().join(store);
    let base = format!("oci-layout://{}", project.host.root().join("base").display());
    let base = if store.is_empty() { String::new() } else { format!("--build-context base={base}") };
    project.shoal(&format!("build --progress plain --network none {base} {flags} .")).env("SHOAL_ROOT", root).run()
}

fn built(project: &Project, store: &str, flags: &str) -> String {
    build(project, store, flags).expect_success().stderr
}

fn read_json(path: impl AsRef<Path>) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

fn text(project: &Project, path: &str) -> String {
    fs::read_to_string(project.context.join(path)).unwrap()
}

fn blob_path(layout: &Path, descriptor: &Value) -> std::path::PathBuf {
    layout.join("blobs").join(descriptor["digest"].as_str().unwrap().replace(':', "/"))
}

fn blob(layout: &Path, descriptor: &Value) -> Value {
    read_json(blob_path(layout, descriptor))
}

/// Returns the manifest or index that a layout lists first.
fn top(layout: &Path) -> Value {
    blob(layout, &read_json(layout.join("index.json"))["manifests"][0])
}

fn put(layout: &Path, descriptor: &mut Value, content: &[u8]) {
    descriptor["digest"] = format!("sha256:{}", hex::encode(Sha256::digest(content))).into();
    descriptor["size"] = content.len().into();
    fs::write(blob_path(layout, descriptor), content).unwrap();
}

fn skopeo(project: &Project, words: &str) -> Value {
    serde_json::from_str(&tool(project, &format!("skopeo inspect --tls-verify=false {words}")).ok()).unwrap()
}

#[test]
fn one_build_writes_files_archives_and_metadata_that_other_tools_read() {
    let project = small("export-outputs");
    let outputs = "-o out -o type=tar,dest=files.tar -o type=oci,dest=oci.tar -o type=docker,dest=docker.tar \
                   -o type=oci,dest=layout,tar=false";
    built(&project, "", &format!("-t app:1 {outputs} --iidfile iid --metadata-file metadata"));
    let id = text(&project, "iid");
    let metadata = read_json(project.context.join("metadata"));
    assert_eq!(text(&project, "out/file"), "content");
    assert_eq!(tool(&project, "tar -xOf files.tar file").ok(), "content");
    assert_eq!(metadata["containerimage.config.digest"], id);
    assert_eq!(metadata["image.name"], "docker.io/library/app:1");
    assert_eq!(skopeo(&project, "oci-archive:oci.tar:1")["Digest"], metadata["containerimage.digest"]);
    assert_eq!(skopeo(&project, "--raw oci:layout:1")["config"]["digest"], id);
    let podman =
        "podman --root ../p/root --runroot ../p/run --tmpdir ../p/tmp --storage-driver vfs --events-backend none";
    let loaded = tool(&project, &format!("{podman} load -q -i docker.tar")).ok();
    assert!(loaded.contains("app:1"), "{loaded}");
    // Without --load, the store does not get the image.
    let _ = project.shoal("image inspect app:1").run().expect_failure();
}

#[test]
fn bad_outputs_are_refused_before_any_step_runs() {
    let project = small("export-refused");
    for (flags, message) in [
        ("--push", "without a name"),
        ("-o type=tar,dest=.", "is a directory"),
        ("-o Dockerfile", "not a directory"),
        ("-o out --iidfile iid", "--iidfile"),
        ("-o type=image,compression=zstd,oci-mediatypes=false", "OCI media types"),
        ("--annotation layer:a=b", "invalid annotation"),
        ("--build-arg SOURCE_DATE_EPOCH=soon", "SOURCE_DATE_EPOCH"),
    ] {
        let stderr = build(&project, "", flags).expect_failure().stderr;
        assert!(stderr.contains(message) && !stderr.contains("COPY"), "{flags}: {stderr}");
    }
}

#[test]
fn platforms_share_a_directory_only_if_their_files_have_other_names() {
    let project = small("export-unsplit");
    let flags = "--platform linux/amd64,linux/arm64 -o type=local,dest=out,platform-split=false";
    let refused = build(&project, "", flags);
    assert!(!refused.status.success() && refused.stderr.contains("have the file \"file\""), "{}", refused.stderr);
    assert!(!project.context.join("out/file").exists());
    project.write("Dockerfile", "FROM scratch\nARG TARGETARCH\nCOPY file /bin/$TARGETARCH\n");
    built(&project, "", flags);
    assert_eq!([text(&project, "out/bin/amd64"), text(&project, "out/bin/arm64")], ["content"; 2]);
}

#[test]
fn the_epoch_gives_one_digest_for_two_runs_and_limits_exported_times() {
    let project = Project::new("export-epoch", "FROM base\nWORKDIR /w\nCOPY file .\nRUN echo 1 > made\nCMD [\"sh\"]\n");
    let digest = |flags: &str| {
        project.write("file", "content");
        built(&project, "", &format!("--no-cache --build-arg SOURCE_DATE_EPOCH=1000000000 --metadata-file m {flags}"));
        read_json(project.context.join("m"))["containerimage.digest"].as_str().unwrap().to_owned()
    };
    let first = digest("-t app");
    assert_eq!(project.shoal("image inspect -f {{.Id}} app").ok().trim(), first);
    let _ = project.shoal("builder prune -af").ok();
    assert_eq!(digest("-t app --load -o out"), first);
    assert_eq!(project.context.join("out/w/made").metadata().unwrap().mtime(), 1_000_000_000);
    assert_eq!(project.sh("stat -c %Y /w /w/file /w/made"), "1000000000\n".repeat(3));
    assert_ne!(digest("-o type=image,rewrite-timestamp=false"), first);
}

#[test]
fn a_pushed_index_has_platforms_annotations_and_attestations() {
    let project = Project::new("export-index", "FROM scratch\nARG TARGETARCH TOKEN\nCOPY $TARGETARCH /file\n");
    ["amd64", "arm64"].iter().for_each(|name| project.write(name, name));
    let _registry = Registry::start(&project);
    let flags =
        "--platform linux/amd64,linux/arm64 --annotation index,manifest[linux/arm64]:a=b --build-arg TOKEN=hush";
    built(
        &project,
        "",
        &format!("{flags} --provenance true --sbom true -t {REGISTRY}/app --push --metadata-file m --iidfile iid"),
    );
    let _ =
        tool(&project, &format!("skopeo copy -q --all --src-tls-verify=false docker://{REGISTRY}/app oci:copy")).ok();
    let copy = &project.context.join("copy");
    let index = top(copy);
    let metadata = read_json(project.context.join("m"));
    assert_eq!(read_json(copy.join("index.json"))["manifests"][0]["digest"], metadata["containerimage.digest"]);
    assert_eq!(metadata["containerimage.digest"], text(&project, "iid"));
    assert_eq!(index["annotations"]["a"], "b");
    for (at, architecture) in ["amd64", "arm64"].into_iter().enumerate() {
        let entry = &index["manifests"][at];
        let attestations = &index["manifests"][at + 2];
        let manifest = blob(copy, entry);
        assert_eq!(blob(copy, &manifest["config"])["architecture"], architecture);
        assert_eq!(manifest["annotations"]["a"] == "b", architecture == "arm64");
        assert_eq!(tool(&project, "tar -xzOf").arg(blob_path(copy, &manifest["layers"][0])).ok(), architecture);
        assert_eq!(attestations["annotations"]["vnd.docker.reference.digest"], entry["digest"]);
        let statements = blob(copy, attestations)["layers"].as_array().unwrap().clone();
        assert_eq!(statements.len(), 2);
        for statement in statements.iter().map(|statement| blob(copy, statement)) {
            assert_eq!(statement["subject"][0]["digest"]["sha256"], entry["digest"].as_str().unwrap()[7..]);
        }
    }
    let _ = tool(&project, "grep -r hush copy m").run().expect_code(1);
    built(&project, "", &format!("{flags} --provenance mode=max --build-arg HTTP_PROXY=hidden -o out"));
    let _ = tool(&project, "grep -r hidden out").run().expect_code(1);
    let provenance = read_json(project.context.join("out/linux_arm64/provenance.json"));
    assert_eq!(provenance["predicate"]["invocation"]["parameters"]["args"]["build-arg:TOKEN"], "hush");
    assert_eq!(
        provenance["subject"],
        json!([{"name": "file", "digest": {"sha256": hex::encode(Sha256::digest("arm64"))}}])
    );
}

#[test]
fn compression_and_media_types_follow_the_output_options() {
    let project = small("export-compression");
    let layer = |name: &str, options: &str| {
        built(&project, "", &format!("-o type=oci,tar=false,dest={name},{options}"));
        let layout = project.context.join(name);
        let layer = top(&layout)["layers"][0].clone();
        assert_eq!(tool(&project, "tar -xOf").arg(blob_path(&layout, &layer)).ok(), "content");
        (layer["mediaType"].as_str().unwrap().to_owned(), layer["size"].as_u64().unwrap())
    };
    assert!(layer("stored", "compression-level=0").1 > layer("gzip", "compression=gzip").1);
    assert_eq!(
        layer("docker", "compression=gzip,oci-mediatypes=false").0,
        "application/vnd.docker.image.rootfs.diff.tar.gzip"
    );
    // The layer of this base image is only known as gzip to the other store.
    project.write("Dockerfile", "FROM other\n");
    let flags = "--build-context other=oci-layout://gzip -o type=oci,tar=false,dest=forced,compression=zstd,force-compression=true";
    let _ = project.shoal(&format!("build {flags} .")).env("SHOAL_ROOT", project.host.root().join("other")).ok();
    assert_eq!(
        top(&project.context.join("forced"))["layers"][0]["mediaType"],
        "application/vnd.oci.image.layer.v1.tar+zstd"
    );
}

/// Installs two packages with rpm into `sqlite/`, and copies their headers into `berkeley/`.
const RPM_DATABASES: &str = r#"
printf '%s\n' 'Name: hello' 'Epoch: 2' 'Version: 1.5' 'Release: 3' 'Summary: s' 'License: MIT' 'BuildArch: noarch' \
    %description "$(seq 3000)" %files '%package libs' 'Summary: s' '%description libs' d '%files libs' > spec
rpmbuild --quiet -bb -D "_topdir $PWD/top" -D "_tmppath $PWD" spec
rpm --dbpath "$PWD/sqlite" -i --justdb --nodeps top/RPMS/noarch/*
mkdir berkeley
python3 - <<'END' | db_load berkeley/Packages
import sqlite3
print("VERSION=3\nformat=bytevalue\ntype=hash\nHEADER=END\n 00000000\n 02000000")
for number, header in sqlite3.connect("sqlite/rpmdb.sqlite").execute("select * from Packages"):
    print(f" {number:02x}000000\n {header.hex()}")
print("DATA=END")
END
test "$(rpm -D '_db_backend bdb_ro' --dbpath "$PWD/berkeley" -qa | wc -l)" = 2
"#;

#[test]
fn the_sbom_lists_the_packages_of_dpkg_apk_and_rpm() {
    let project = Project::new("export-sbom", "");
    let _ = tool(&project, "sh -ec").arg(RPM_DATABASES).ok();
    project.write("status", fs::read("/var/lib/dpkg/status").unwrap());
    project.write("installed", "C:Q1\nP:musl\nV:1.2.5-r0\nA:x86_64\nL:MIT\no:musl\nF:lib\n\n");
    let attempt = |copies: &str| {
        project.write("Dockerfile", format!("FROM scratch\n{copies}\n"));
        build(&project, "", "--sbom true -o out")
    };
    let urls = |copies: &str| {
        let _ = attempt(copies).expect_success();
        let packages = read_json(project.context.join("out/sbom.spdx.json"))["predicate"]["packages"].clone();
        let url = |package: &Value| package["externalRefs"][0]["referenceLocator"].as_str().map(str::to_owned);
        packages.as_array().unwrap().iter().filter_map(url).collect::<Vec<_>>()
    };
    let rpms = ["hello", "hello-libs"]
        .map(|name| format!("pkg:rpm/unknown/{name}@1.5-3?arch=noarch&epoch=2&upstream=hello-1.5-3.src.rpm"));
    assert_eq!(urls("COPY sqlite /usr/lib/sysimage/rpm"), rpms);
    assert_eq!(urls("COPY berkeley /var/lib/rpm"), rpms);
    // Debian's rpm lacks this format. rpm 4.20 wrote the file with `-D '_db_backend ndb'`.
    project.write("Packages.db", include_bytes!("rpm-ndb.db"));
    assert_eq!(urls("COPY Packages.db /var/lib/rpm/"), rpms);
    let found = urls("COPY status /var/lib/dpkg/\nCOPY installed /lib/apk/db/");
    let states = tool(&project, "dpkg-query --admindir . -W -f ${db:Status-Status}\\n").ok();
    assert_eq!(found[0], "pkg:apk/alpine/musl@1.2.5-r0?arch=x86_64");
    assert_eq!(
        found.len() - 1,
        states.lines().filter(|state| !["config-files", "not-installed"].contains(state)).count()
    );
    let stderr = attempt("COPY spec /var/lib/rpm/rpmdb.sqlite").expect_failure().stderr;
    assert!(stderr.contains("/var/lib/rpm/rpmdb.sqlite: it is not an SQLite file"), "{stderr}");
}

/// Returns a project whose base image other stores can read.
fn two_stages(what: &str) -> Project {
    let project = Project::new(what, TWO_STAGES);
    let _ = project.shoal("save --format oci-dir -o ../base base").ok();
    project
}

/// Builds in another store and returns the id that the RUN step wrote, with the progress.
fn id_in(project: &Project, store: &str, flags: &str) -> (String, String) {
    let progress = built(project, store, &format!("-o ../out-{store} {flags}"));
    (text(project, &format!("../out-{store}/id")), progress)
}

#[test]
fn registry_local_and_inline_caches_serve_a_new_store() {
    let project = two_stages("export-caches");
    let _registry = Registry::start(&project);
    let caches = format!(
        "--cache-to type=registry,ref={REGISTRY}/cache,mode=max --cache-to type=local,dest=../min --cache-to type=inline"
    );
    let (id, _) = id_in(&project, "", &format!("{caches} -t {REGISTRY}/app --push"));
    assert_eq!(id_in(&project, "inline", &format!("--cache-from {REGISTRY}/app")).0, id);
    assert_eq!(id_in(&project, "min", "--cache-from type=local,src=../min").0, id);
    // Only mode=max has the layer of the first stage.
    project.write("Dockerfile", format!("{TWO_STAGES}COPY --from=tool /bin/busybox /\n"));
    assert_eq!(id_in(&project, "max", &format!("--cache-from {REGISTRY}/cache")).0, id);
    assert_ne!(id_in(&project, "min-2", "--cache-from type=local,src=../min").0, id);
}

#[test]
fn a_local_cache_replaces_its_predecessor() {
    let project = small("export-replace");
    let blobs = |content| {
        project.write("file", content);
        built(&project, "", "-o type=cacheonly --cache-to type=local,dest=../cache");
        fs::read_dir(project.host.root().join("cache/blobs/sha256")).unwrap().count()
    };
    assert_eq!([blobs("one"), blobs("two")], [3, 3]);
}

#[test]
fn a_missing_damaged_or_lying_cache_is_only_a_warning() {
    let project = small("export-hostile");
    built(&project, "", "--cache-to type=local,dest=../good");
    let rewrite = |cache: &Path, change: &dyn Fn(&mut Value)| {
        let mut index = read_json(cache.join("index.json"));
        let mut manifest = top(cache);
        change(&mut manifest);
        put(cache, &mut index["manifests"][0], manifest.to_string().as_bytes());
        fs::write(cache.join("index.json"), index.to_string()).unwrap();
    };
    let attack = |name: &str, damage: &dyn Fn(&Path)| {
        let _ = tool(&project, &format!("cp -r ../good ../{name}")).ok();
        damage(&project.host.root().join(name));
        let flags = format!("build --progress plain --cache-from type=local,src=../{name} -o ../out-{name} .");
        let outcome = project.shoal(&flags).env("SHOAL_ROOT", project.host.root().join(format!("store-{name}"))).run();
        let stderr = outcome.expect_success().stderr;
        assert!(stderr.to_lowercase().contains("warn"), "{name}: {stderr}");
        assert_eq!(text(&project, &format!("../out-{name}/file")), "content", "{name}");
    };
    let layer = |cache: &Path| blob_path(cache, &top(cache)["layers"][0]);
    attack("missing", &|cache| fs::remove_dir_all(cache).unwrap());
    attack("cut", &|cache| fs::write(layer(cache), "x").unwrap());
    attack("endless", &|cache| {
        fs::remove_file(layer(cache)).unwrap();
        std::os::unix::fs::symlink("/dev/zero", layer(cache)).unwrap();
    });
    attack("records", &|cache| rewrite(cache, &|manifest| put(cache, &mut manifest["config"], b"[[[")));
    attack("size", &|cache| rewrite(cache, &|manifest| manifest["layers"][0]["size"] = (1_u64 << 60).into()));
    // This valid blob is not the layer that the record names.
    project.write("forged/file", "forged");
    let _ = tool(&project, "tar -czf forged.tgz -C forged file").ok();
    let forged = fs::read(project.context.join("forged.tgz")).unwrap();
    attack("swapped", &|cache| rewrite(cache, &|manifest| put(cache, &mut manifest["layers"][0], &forged)));
}
