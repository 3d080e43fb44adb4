//! Tests of `--gpus` and CDI devices, with CDI files that describe `/dev/zero` and `/dev/full`.

use crate::engine::case::Place;

const GPUS: &str = r#"cdiVersion: 0.7.0
kind: acme.com/gpu
devices:
- name: "0"
  containerEdits:
    deviceNodes: [{path: /dev/gpu0, hostPath: /dev/zero}]
- name: "1"
  containerEdits:
    deviceNodes: [{path: /dev/gpu1, hostPath: /dev/full}]
containerEdits:
  env: [DRIVER=one]
  additionalGids: [44]
  mounts:
  - {hostPath: ROOT/library, containerPath: /usr/lib/libacme.so, options: [ro, nosuid, bind]}
  hooks:
  - {hookName: createContainer, path: /bin/sh, args: [sh, -c, "echo created > ROOT/hooks"]}
  - {hookName: poststop, path: /bin/sh, args: [sh, -c, "echo stopped >> ROOT/hooks"]}
"#;

#[test]
fn cdi_files_supply_gpus_and_are_read_at_each_start() {
    let place = Place::new("cdi");
    let root = place.host.root();
    place.refused("run --gpus all BB true", 125, "nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml");
    assert_eq!(place.ok("ps -aq"), "");

    std::fs::create_dir(root.join("cdi")).expect("the scratch folder is writable");
    let gpus = GPUS.replace("ROOT", &root.to_string_lossy());
    place.file("cdi/acme.yaml", &gpus);
    place.file("cdi/other.json", "{broken");
    place.file("library", "library\n");
    let script = "ls /dev/gpu*; head -c 3 /dev/gpu0 | wc -c; cat /usr/lib/libacme.so; id -G; echo $DRIVER";
    assert_eq!(place.sh("--gpus all -u 7:7", script), "/dev/gpu0\n/dev/gpu1\n3\nlibrary\n7 44\none");
    integration::eventually("both hooks have run", crate::engine::case::PATIENCE, || {
        (std::fs::read_to_string(root.join("hooks")).ok()? == "created\nstopped\n").then_some(())
    });
    assert_eq!(place.sh("--gpus 1", "ls /dev/gpu*"), "/dev/gpu0");
    assert_eq!(place.sh("--device acme.com/gpu=1", "ls /dev/gpu*"), "/dev/gpu1");
    place.refused("run --gpus 3 BB true", 125, "the host has 2");
    place.refused("run --device other.com/card=0 BB true", 125, "other.json was skipped");

    place.ok("create --name later --gpus device=1 BB sh -c 'echo $DRIVER'");
    assert_eq!(place.inspect("later")["HostConfig"]["DeviceRequests"][0]["DeviceIDs"][0], "1");
    place.file("cdi/acme.yaml", &gpus.replace("DRIVER=one", "DRIVER=two"));
    assert_eq!(place.ok("start -a later"), "two");
}
