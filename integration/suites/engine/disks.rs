//! Tests commands on a disk that loses power or is full.

use crate::engine::case::Place;
use integration::{Cmd, Host};
use std::fs;

/// Creates a host with its own disk. `~/files/note` and its archive `~/files.tar` lie outside it.
fn place(what: &str) -> Place {
    let place = Place::on(Host::new(what).with_disk(128));
    let root = place.host.root();
    fs::create_dir(root.join("files")).expect("the test has permission");
    fs::write(root.join("files/note"), "kept").expect("the test has permission");
    let _ = Cmd::new("tar").args(["-C", "files", "-cf", "files.tar", "note"]).folder(root).ok();
    place
}

#[test]
fn finished_commands_survive_a_power_cut() {
    let place = place("power");
    let mut lost = Vec::new();
    for (command, query, expected) in [
        ("volume create data", "volume ls -q", "data"),
        ("volume import data ~/files.tar", "run --rm -v data:/v BB cat /v/note", "kept"),
        ("volume rm data", "volume ls -q", ""),
        ("run --rm -v filled:/bin BB true", "run --rm -v filled:/v BB /v/busybox echo whole", "whole"),
        ("network create web", "network inspect -f {{.Name}} web", "web"),
        ("network rm web", "network ls -q -f name=web", ""),
        ("tag BB other:1", "run --rm --pull never other:1 echo tagged", "tagged"),
        ("create --name one BB cat /note", "inspect -f {{.State.Status}} one", "created"),
        ("cp ~/files/note one:/note", "start -a one", "kept"),
        ("rename one two", "inspect -f {{.Name}} two", "/two"),
        ("rm two", "ps -aq -f name=two", ""),
        ("run -d --name solo --restart unless-stopped BB sleep 1000", "boot", "solo"),
        ("stop -t 0 solo", "boot", ""),
    ] {
        place.host.disk().flush();
        let done = place.run(command);
        place.host.power_off();
        place.host.power_on();
        let found = place.run(query);
        if !done.status.success() || !found.status.success() || found.stdout.trim() != expected {
            lost.push(format!("{command}: {}{}{}", done.stderr, found.stdout, found.stderr));
        }
    }
    assert!(lost.is_empty(), "{lost:#?}");
}

#[test]
fn an_empty_state_or_name_file_does_not_hide_a_container() {
    let place = Place::new("repair");
    let id = place.ok("run -d --name solo --restart always BB sleep 1000");
    let _ = place.ok("stop -t 0 solo");
    let data = place.host.root().join("data");
    for file in [data.join("names/solo"), data.join("containers").join(&id).join("state.json")] {
        fs::write(file, "").expect("the test has permission");
    }
    let _ = place.refused("create --name solo BB true", 125, "solo");
    assert_eq!(place.ok("boot"), "solo");
    assert_eq!(place.state("solo", "Status"), "running");
}

#[test]
fn cleanup_commands_work_on_a_full_disk() {
    let place = place("full");
    fs::write(place.host.root().join("files/Dockerfile"), "FROM scratch\nCOPY note /\n").expect("a file");
    for line in [
        "build -t built ~/files",
        "import ~/files.tar first",
        "import -c 'ENV A=b' ~/files.tar second",
        "tag BB other",
        "network create web",
        "network create unused",
        "run --name one -v data:/v BB echo one",
        "run --name two -v /v BB echo two",
        "run --name three -v /v BB echo three",
    ] {
        let _ = place.ok(line);
    }
    for line in [
        "tag BB other",
        "rmi other",
        "rmi first built",
        "image gc",
        "builder prune -af",
        "image prune -af",
        "rm one two",
        "volume rm data",
        "volume prune -f",
        "network rm web",
        "system prune -af --volumes --history",
        "system prune -f --history",
        "system df",
    ] {
        place.host.disk().fill();
        let _ = place.ok(line);
    }
    assert_eq!(place.ok("images -q"), "");
    for folder in ["blobs/sha256", "layers", "tmp"] {
        let left = fs::read_dir(place.host.root().join("data/images").join(folder)).expect("a store");
        assert_eq!(left.count(), 0, "{folder}");
    }
}
