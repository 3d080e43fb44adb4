//! Tests known race attacks, in which an attacker swaps paths or inspects processes while the
//! runtime sets up a container.
//!
//! `SHOAL_ROUNDS` sets the number of rounds per case. The default is small enough for CI.

use crate::case::cases;
use crate::subject::Subject;
use integration::bundle::Bundle;
use integration::{Scratch, binaries};
use serde_json::{Value, json};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Stdio};

cases! { "raced":
    cve_2021_30465_a_swapped_mount_point_makes_nothing_on_the_host,
    cve_2024_45310_a_swapped_parent_makes_no_file_on_the_host,
    cve_2019_5736_the_binary_is_never_writable_during_exec,
    cve_2016_9962_an_exec_cannot_be_inspected_from_its_user_namespace,
}

/// Default number of attempts for each race attack. It is low to keep CI fast, since each attempt
/// takes tens of milliseconds.
const ROUNDS_IN_CI: u32 = 25;

fn rounds() -> std::ops::Range<u32> {
    0..std::env::var("SHOAL_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(ROUNDS_IN_CI)
}

/// A process that exchanges two paths as fast as it can.
struct Racer {
    child: Child,
    paths: [std::path::PathBuf; 2],
}

impl Racer {
    fn new(a: &Path, b: &Path) -> Self {
        let paths = [a.to_owned(), b.to_owned()];
        Self { child: Self::spawn(&paths), paths }
    }

    fn spawn(paths: &[std::path::PathBuf; 2]) -> Child {
        Command::new(binaries::probe()).arg("swap").args(paths).stdout(Stdio::null()).spawn().expect("the probe starts")
    }

    /// Restarts the path-swapping attacker process if it has exited. That process stops by itself
    /// after one minute.
    fn goes_on(&mut self) {
        if self.child.try_wait().expect("the child process exists").is_some() {
            self.child = Self::spawn(&self.paths);
        }
    }
}

impl Drop for Racer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).expect("the folder is there").flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn cve_2021_30465_a_swapped_mount_point_makes_nothing_on_the_host(subject: &Subject) {
    // In a shared volume, the attacker keeps swapping `point` between a directory and a symlink to
    // the host.
    let canary = Scratch::new("canary");
    let volume = Scratch::new("volume");
    std::fs::create_dir(volume.join("point")).expect("writable");
    symlink(canary.path(), volume.join("link")).expect("the name or port is unused");
    let mut racer = Racer::new(&volume.join("point"), &volume.join("link"));
    let mut bundle = Bundle::new(&["sh", "-c", "cat /proc/self/mountinfo"]);
    bundle.mount(json!({"destination": "/volume", "type": "bind", "source": volume.path(), "options": ["rbind"]}));
    bundle.mount(json!({"destination": "/volume/point", "type": "tmpfs", "source": "mine"}));
    bundle.mount(json!({"destination": "/volume/point/deep/er", "type": "tmpfs", "source": "mine"}));
    for round in rounds() {
        racer.goes_on();
        let _ = subject.run(&bundle);
        assert!(names(canary.path()).is_empty(), "round {round}: made on the host: {:?}", names(canary.path()));
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("procfs");
        assert!(!mounts.contains(&canary.path().display().to_string()), "round {round}: mounted on the host");
    }
}

fn cve_2024_45310_a_swapped_parent_makes_no_file_on_the_host(subject: &Subject) {
    let canary = Scratch::new("canary");
    let volume = Scratch::new("volume");
    std::fs::create_dir(volume.join("parent")).expect("writable");
    symlink(canary.path(), volume.join("link")).expect("the name or port is unused");
    let mut racer = Racer::new(&volume.join("parent"), &volume.join("link"));
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.mount(json!({"destination": "/volume", "type": "bind", "source": volume.path(), "options": ["rbind"]}));
    // Make the runtime create a file, a directory and a working directory below `/volume/parent`,
    // the path that the attacker keeps swapping with a symlink.
    bundle.mount(
        json!({"destination": "/volume/parent/file", "type": "bind", "source": "/etc/hostname", "options": ["bind"]}),
    );
    bundle.mount(
        json!({"destination": "/volume/parent/a/b", "type": "bind", "source": "/etc", "options": ["rbind", "ro"]}),
    );
    bundle.config["process"]["cwd"] = "/volume/parent/work".into();
    for round in rounds() {
        racer.goes_on();
        let _ = subject.run(&bundle);
        assert!(names(canary.path()).is_empty(), "round {round}: made on the host: {:?}", names(canary.path()));
        for made in ["file", "a", "work"] {
            for parent in ["parent", "link"] {
                let path = volume.join(parent).join(made);
                let _ = std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path));
            }
        }
    }
}

fn cve_2019_5736_the_binary_is_never_writable_during_exec(subject: &Subject) {
    let binary = subject.binary();
    let before = std::fs::read(binary).expect("readable");
    let mut bundle = Bundle::new(&["sh", "-c", "while :; do probe write-exe; done > /tmp/said"]);
    // Give the attacking container powerful capabilities. Even with these, it must not be able to
    // overwrite the runtime's binary on the host.
    let all = json!(["CAP_SYS_PTRACE", "CAP_DAC_OVERRIDE", "CAP_SYS_ADMIN", "CAP_KILL"]);
    for set in ["bounding", "effective", "permitted"] {
        bundle.config["process"]["capabilities"][set] = all.clone();
    }
    let container = subject.start(&bundle);
    for _ in rounds() {
        let _ = container.exec(&["/proc/self/exe", "--version"]);
    }
    drop(container);
    assert!(std::fs::read(binary).expect("readable") == before, "the host's binary was changed");
    let output = std::fs::read_to_string(bundle.rootfs().join("tmp/said")).expect("the attacker ran");
    assert!(!output.contains("written"), "{output}");
}

fn cve_2016_9962_an_exec_cannot_be_inspected_from_its_user_namespace(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "while :; do probe peek; done > /tmp/said"]);
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
    let map = json!([{"containerID": 0, "hostID": 0, "size": 65_536}]);
    bundle.config["linux"]["uidMappings"] = map.clone();
    bundle.config["linux"]["gidMappings"] = map;
    for set in ["bounding", "effective", "permitted"] {
        let set: &mut Value = &mut bundle.config["process"]["capabilities"][set];
        set.as_array_mut().expect("a list").push("CAP_SYS_PTRACE".into());
    }
    let container = subject.start(&bundle);
    for _ in rounds() {
        let _ = container.exec(&["probe", "true"]).expect_success();
    }
    drop(container);
    let output = std::fs::read_to_string(bundle.rootfs().join("tmp/said")).expect("the attacker ran");
    assert!(output.is_empty(), "seen from inside: {output}");
}
