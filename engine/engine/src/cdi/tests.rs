//! Tests of CDI files, their precedence and their edits.

use super::*;
use oci::spec::Spec;
use serde_json::{Value, json};

const GPUS: &str = r#"---
cdiVersion: 0.5.0
kind: acme.com/gpu
devices:
- name: all
  containerEdits:
    deviceNodes: [{path: /dev/gpu0}, {path: /dev/gpu1}]
- name: GPU-ab
  containerEdits:
    deviceNodes: [{path: /dev/gpu0}]
- name: "0"
  containerEdits:
    deviceNodes: [{path: /dev/gpu0}]
- name: 1
  containerEdits:
    env: [LEVEL=device]
    deviceNodes:
    - {path: /dev/gpu1, type: c, major: 195, minor: 1, permissions: rw, fileMode: 8630, gid: 44}
containerEdits:
  env: [LEVEL=file]
  additionalGids: [0, 44]
  mounts:
  - {hostPath: /opt/acme, containerPath: /usr/acme, options: [ro, bind]}
  hooks:
  - {hookName: createContainer, path: /bin/hook, args: [hook, link]}
"#;

fn file(name: &str, edits: &Value) -> Result<CdiFile, String> {
    let devices = json!([{"name": name, "containerEdits": edits}]);
    CdiFile::parse(&json!({"cdiVersion": "1.0.0", "kind": "acme.com/gpu", "devices": devices}).to_string(), true)
}

fn registry(folders: Vec<Vec<Result<CdiFile, String>>>) -> Registry {
    let mut registry = Registry::default();
    for files in folders {
        registry.add_folder(files.into_iter().enumerate().map(|(at, file)| (format!("f{at}").into(), file)).collect());
    }
    registry
}

/// Applies a `--gpus` request to a small spec, on a host that has only `/dev/gpu0`.
fn applied(registry: &Registry, request: &str) -> Result<Value, String> {
    let process = json!({"user": {"uid": 7, "gid": 8}, "env": ["LEVEL=image", "A=1"]});
    let spec = json!({"process": process, "mounts": [{"destination": "/usr"}, {"destination": "/usr/acme/data"}]});
    let mut spec: Spec = serde_json::from_value(spec).unwrap();
    let lookup = |path: &str| match path {
        "/dev/gpu0" => Ok(HostNode { kind: "c", major: 195, minor: 0, mode: 0o660 }),
        _ => Err(std::io::ErrorKind::NotFound.into()),
    };
    for edits in registry.edits(&[request.parse().unwrap()]).map_err(|error| error.to_string())? {
        edits.apply(&mut spec, &lookup).map_err(|error| error.to_string())?;
    }
    Ok(serde_json::to_value(spec).unwrap())
}

#[test]
fn other_names_of_one_gpu_are_aliases() {
    let catalog = registry(vec![vec![CdiFile::parse(GPUS, false)]]).catalog();
    assert_eq!(json!(catalog), json!({"acme.com/gpu": {"distinct": ["0", "1"], "aliases": ["GPU-ab", "all"]}}));
    let only_all = registry(vec![vec![file("all", &json!({"env": ["A=1"]}))]]).catalog();
    assert_eq!(only_all.0["acme.com/gpu"].distinct, ["all"]);
}

#[test]
fn edits_of_the_file_apply_once_and_before_those_of_its_devices() {
    let registry = registry(vec![vec![CdiFile::parse(GPUS, false)]]);
    let spec = applied(&registry, "2").unwrap();
    assert_eq!(spec["process"]["env"], json!(["A=1", "LEVEL=device"]));
    assert_eq!(spec["process"]["user"]["additionalGids"], json!([44]));
    assert_eq!(spec["hooks"], json!({"createContainer": [{"path": "/bin/hook", "args": ["hook", "link"]}]}));
    assert_eq!(spec["mounts"][1]["destination"], "/usr/acme", "it must not hide the mount below it");
    let devices = json!([
        {"path": "/dev/gpu0", "type": "c", "major": 195, "minor": 0, "fileMode": 0o660, "uid": 7, "gid": 8},
        {"path": "/dev/gpu1", "type": "c", "major": 195, "minor": 1, "fileMode": 0o666, "uid": 7, "gid": 44},
    ]);
    assert_eq!(spec["linux"]["devices"], devices);
    assert_eq!(spec["linux"]["resources"]["devices"][1]["access"], "rw");
    assert!(applied(&registry, "all").unwrap_err().contains("device node /dev/gpu1"));
}

#[test]
fn a_later_folder_wins_and_a_conflict_affects_only_its_device() {
    let with_env = |name: &str, text: &str| file(name, &json!({"env": [format!("A={text}")]}));
    let early = vec![with_env("a", "early"), with_env("a", "twice"), with_env("b", "early"), Err("broken".to_owned())];
    let registry = registry(vec![early, vec![with_env("a", "late"), with_env("b", "late"), with_env("b", "twice")]]);
    assert_eq!(applied(&registry, "device=a").unwrap()["process"]["env"][1], "A=late");
    let error = applied(&registry, "device=b").unwrap_err();
    assert!(
        error.contains("acme.com/gpu=b is in both f1 and f2") && error.contains("f3 was skipped: broken"),
        "{error}"
    );
}

#[test]
fn invalid_files_are_refused() {
    for edits in [
        json!({"env": ["=1"]}),
        json!({"deviceNodes": [{"path": "gpu"}]}),
        json!({"deviceNodes": [{"path": "/dev/gpu", "type": "x"}]}),
        json!({"deviceNodes": [{"path": "/dev/gpu", "permissions": "rx"}]}),
        json!({"hooks": [{"hookName": "sometime", "path": "/bin/hook"}]}),
        json!({"intelRdt": {"closID": "a"}}),
    ] {
        assert!(file("a", &edits).is_err(), "{edits}");
    }
    assert!(file("a b", &json!({})).is_err());
    assert!(file("a", &json!({"env": null})).is_ok());
    assert!(CdiFile::parse(&GPUS.replace("0.5.0", "2.0.0"), false).is_err());
    assert!(CdiFile::parse(&GPUS.replace("GPU-ab", "all"), false).is_err());
}
