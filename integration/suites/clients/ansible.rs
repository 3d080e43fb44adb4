//! Runs playbooks of Ansible 12.3 (`community.docker`) twice. As with dockerd 28.5.2, the second
//! run must change nothing.

use crate::api::rig::{self, Api, PATIENCE};
use crate::clients::snapshot;
use integration::binaries;
use integration::host::Lan;

fn run_twice(api: &Api, playbook: &str, containers: usize) {
    let clients = binaries::clients();
    let root = api.host.root();
    let libraries = std::env::join_paths([clients.join("ansible"), clients.join("python")]).expect("no colons");
    let command =
        api.client("python3").args(["-m", "ansible", "playbook", "--diff", "-e", &format!("count={containers}")]);
    let command = command.arg(snapshot::suite_file("files").join(playbook)).deadline(20 * PATIENCE);
    let command = command.env("PYTHONPATH", libraries).env("ANSIBLE_COLLECTIONS_PATH", clients.join("collections"));
    let command = command
        .env("HOME", root)
        .env("ANSIBLE_REMOTE_TMP", root)
        .env("ANSIBLE_PIPELINING", "1")
        .env("LC_ALL", "C.UTF-8");
    let first = command.ok();
    let second = command.ok();
    assert!(first.contains("changed: "), "{first}");
    assert!(second.contains(" changed=0 "), "{second}");
}

#[test]
fn a_second_run_keeps_a_network_a_volume_and_their_container() {
    run_twice(&Api::start(), "playbook.yml", 1);
}

#[test]
#[ignore = "takes minutes; run by `cargo xtask soak api`"]
fn a_second_run_keeps_containers_of_every_kind() {
    run_twice(&Api::start(), "playbook.yml", usize::MAX);
}

#[test]
#[ignore = "takes a minute; run by `cargo xtask soak api`"]
fn a_second_run_keeps_services() {
    let lan = Lan::new(78, 2);
    let api = Api::start();
    let address = lan.plug(&api.host).to_string();
    let (join, leave) = if rig::is_dockerd() {
        (api.docker(["swarm", "init", "--advertise-addr", &address]), api.docker(["swarm", "leave", "--force"]))
    } else {
        (
            api.host.shoal(["mesh", "up", "--detach", "--listen", &format!("{address}:4700")]),
            api.host.shoal(["mesh", "down"]),
        )
    };
    let _ = join.ok();
    run_twice(&api, "services.yml", 0);
    let _ = leave.ok();
}
