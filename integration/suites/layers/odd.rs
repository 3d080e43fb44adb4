//! Odd but harmless archives, and options of `import` and `images`. All expected values are those
//! of dockerd 28.5.2.

use super::hostile::header;
use super::{load, shoal};
use integration::{Cmd, Scratch};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::path::Path;

const END: [u8; 1024] = [0; 1024];

fn entry(name: &str, kind: u8, data: &[u8]) -> Vec<u8> {
    let mut bytes = [&header(name, kind, "", data.len(), 0o755)[..], data].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

fn file(name: &str, data: &[u8]) -> Vec<u8> {
    entry(name, b'0', data)
}

/// Lists the name, type and owner of each entry of the directory `t`, and the content of files.
fn contents(root: &Path) -> String {
    let script = r#"for n in *; do find "$n" -prune -printf ' %p:%y%U' -type f -exec cat {} ';'; done"#;
    Cmd::new("sh").args(["-c", script]).folder(&root.join("t")).ok().trim().to_owned()
}

fn mounted(scratch: &Scratch, image: &str, form: &str) -> String {
    let path = scratch.join("mounted");
    shoal(scratch, &["image", "mount", image]).arg(&path).env("SHOAL_LAYER_FORM", form).ok();
    let found = contents(&path);
    shoal(scratch, &["image", "unmount"]).arg(&path).ok();
    found
}

#[test]
fn odd_tar_entries_are_read_as_by_dockerd_on_every_path() {
    let tar = [
        file("", b"no name"),
        entry("global", b'g', b"8 uid=5\n11 mtime=5\n"),
        header("t/d", b'5', "", 4096, 0o755).to_vec(),
        header("t/s", b'2', "f", 1, 0o777).to_vec(),
        file("t/a/../f", b"x"),
        entry("pax", b'x', b"9 size=1\n"),
        header("t/h", b'1', "t/a/../f", 0, 0o755).to_vec(),
        entry("pax", b'x', b"9 uid=-1\n"),
        file("t/unpadded", b"y")[..513].to_vec(),
    ]
    .concat();
    let expected = "d:d0 f:f0x h:f0x s:l0 unpadded:f0y";
    let scratch = Scratch::new("odd");
    load(&scratch, std::slice::from_ref(&tar));
    assert_eq!(mounted(&scratch, "layers:1", "index"), expected);
    shoal(&scratch, &["import", "-", "imported"]).input(tar.clone()).ok();
    assert_eq!(mounted(&scratch, "imported", "directory"), expected);
    for (step, rest) in [("ADD x /", file("x", &tar)), ("COPY t /t", tar.clone())] {
        let context = [file("Dockerfile", format!("FROM scratch\n{step}\n").as_bytes()), rest].concat();
        shoal(&scratch, &["build", "-q", "-t", "built", "-"]).input(context).ok();
        assert_eq!(mounted(&scratch, "built", "directory"), expected, "{step}");
    }
    shoal(&scratch, &["import", "-", "other"]).input(file("other", b"")).ok();
    shoal(&scratch, &["create", "--network=none", "--name=box", "other", "/other"]).ok();
    shoal(&scratch, &["cp", "-", "box:/"]).input(tar).ok();
    shoal(&scratch, &["cp", "box:/t"]).arg(scratch.path()).ok();
    assert_eq!(contents(scratch.path()), expected);
}

#[test]
fn the_character_device_zero_is_a_whiteout() {
    let scratch = Scratch::new("devicezero");
    load(&scratch, &[[file("t/a", b""), file("t/b", b"")].concat(), entry("t/a", b'3', b"")]);
    for form in ["index", "directory"] {
        assert_eq!(mounted(&scratch, "layers:1", form), "b:f0", "{form}");
    }
}

#[test]
fn load_takes_omitted_layers_from_the_store() {
    let scratch = Scratch::new("omitted");
    let [base, top] = ["t/base", "t/top"].map(|name| [file(name, b""), END.to_vec()].concat());
    let ids = [&base, &top].map(|layer| format!("sha256:{}", hex::encode(Sha256::digest(layer))));
    let config = json!({"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ids}});
    let send = |path: &str, more: Vec<u8>| {
        let manifest = json!([{"Config": "config", "RepoTags": ["app:1"], "Layers": [path, "link/top"]}]);
        let archive = [
            more,
            file("layers/top", &top),
            header("link", b'2', "layers", 0, 0o777).to_vec(),
            file("config", config.to_string().as_bytes()),
            file("manifest.json", manifest.to_string().as_bytes()),
        ];
        shoal(&scratch, &["load"]).input(archive.concat()).run()
    };
    let refused = send("", Vec::new()).expect_failure();
    load(&scratch, std::slice::from_ref(&base));
    let blob = format!("blobs/{}", ids[0].replace(':', "/"));
    for (path, more) in [
        ("", Vec::new()),
        ("absent", Vec::new()),
        ("empty", file("empty", b"")),
        (blob.as_str(), file(&blob, b"")),
        ("", [file("config", b"replaced"), entry("pipe", b'6', b""), file("blobs/sha256/._x", b"x")].concat()),
        ("", [file("oci-layout", b"{}"), file("index.json", br#"{"schemaVersion":2,"manifests":null}"#)].concat()),
    ] {
        assert_eq!(send(path, more).expect_success().stdout, "Loaded image: app:1\n");
    }
    shoal(&scratch, &["rmi", "layers:1"]).ok();
    assert_eq!(mounted(&scratch, "app:1", "directory"), "base:f0 top:f0");
    assert!(refused.stderr.contains("nor in the store"), "{}", refused.stderr);
}

#[test]
fn changes_expand_variables_like_a_dockerfile() {
    let scratch = Scratch::new("changes");
    let config = |image: &str| -> Value {
        serde_json::from_str(&shoal(&scratch, &["image", "inspect", "-f", "{{json .Config}}", image]).ok())
            .expect("JSON")
    };
    shoal(&scratch, &["import", "-c", "ENV PATH=/bin$PATH", "-", "base"]).input(file("f", b"")).ok();
    assert_eq!(config("base")["Env"], json!(["PATH=/bin"]));
    shoal(&scratch, &["create", "--network=none", "--name=box", "base", "/f"]).ok();
    let changes = ["ENV PATH=/opt:$PATH A=$PATH", "ENV B='$A' D=${NO:-d}\nWORKDIR /w/$D", r#"ENTRYPOINT ["$A"]"#];
    shoal(&scratch, &["commit"]).args(changes.map(|text| format!("--change={text}"))).args(["box", "new"]).ok();
    let new = config("new");
    assert_eq!(new["Env"], json!(["PATH=/opt:/bin", "A=/bin", "B=$A", "D=d"]));
    assert_eq!(json!([new["WorkingDir"], new["Entrypoint"], new["Cmd"]]), json!(["/w/d", ["$A"], null]));
    let refused = shoal(&scratch, &["commit", "-c", "RUN x", "box"]).run().expect_failure();
    assert!(refused.stderr.contains("RUN is not a valid change command"), "{}", refused.stderr);
}

#[test]
fn the_reference_filter_knows_character_classes() {
    let scratch = Scratch::new("reference");
    shoal(&scratch, &["import", "-", "aes/app"]).input(file("f", b"")).ok();
    let list = |pattern: &str| {
        shoal(&scratch, &["images", "--format={{.Repository}}", &format!("--filter=reference={pattern}")])
    };
    for (pattern, expected) in [("aes/[ab]pp", "aes/app"), ("aes/[^a]pp", ""), (r"aes/a\pp", "aes/app"), ("*", "")] {
        assert_eq!(list(pattern).ok().trim(), expected, "{pattern}");
    }
    let _ = list("[").run().expect_failure();
}
