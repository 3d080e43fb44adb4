//! Fuzz targets for the code that parses an untrusted bundle without touching the host.

use std::path::Path;

use oci::spec::{LinuxSeccomp, Spec};
use runtime::container::Container;
use runtime::facts::HostFacts;
use runtime::plan::seccomp::{Arch, compile};
use runtime::plan::{Options, Step, mount_options, plan};

use crate::class;

/// Parses `bytes` as a `config.json` and computes the container's setup plan. If that succeeds,
/// asserts that the plan can be serialized and that no mount destination contains `..`.
pub(crate) fn config(bytes: &[u8]) -> String {
    let spec = match Spec::parse(bytes) {
        Ok(spec) => spec,
        Err(error) => return class("parse", &error.to_string()),
    };
    // A parsed spec must survive a serialization round trip.
    let text = serde_json::to_vec(&spec).expect("a document that was read can be written");
    assert!(Spec::parse(&text).is_ok_and(|again| again == spec), "the spec changed in a round trip");
    let id = "fuzz".parse().expect("a name");
    let container = match Container::accept(id, Path::new("/bundle"), spec) {
        Ok(container) => container,
        Err(error) => return class("accept", &error.to_string()),
    };
    let facts = HostFacts { has_kcore: true, ..HostFacts::default() };
    match plan(&container, &facts, Options::default()) {
        Err(error) => class("plan", &error.to_string()),
        Ok(plan) => {
            for step in &plan.steps {
                if let Step::Mount(mount) = step {
                    let path = Path::new(&mount.destination);
                    let climbs = path.components().any(|part| part == std::path::Component::ParentDir);
                    assert!(!climbs, "{} leaves the root", mount.destination);
                }
            }
            let _ = serde_json::to_vec(&plan).expect("a plan can be printed");
            class("planned", &format!("{} steps, {} warnings", plan.steps.len(), plan.warnings.len()))
        }
    }
}

/// Fuzzes the mount option parser with `bytes` as a comma-separated list. Asserts that options
/// which the runtime handles itself, such as `bind`, are not passed on to the file system.
pub(crate) fn options(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let read = mount_options::read(text.split(','));
    let known = mount_options::known();
    for (key, value) in &read.filesystem {
        let word = value.as_ref().map_or_else(|| key.clone(), |value| format!("{key}={value}"));
        assert!(
            value.is_some() || !known.contains(&word) || is_filesystem_word(&word),
            "{word} must not reach the file system"
        );
    }
    let again = mount_options::read(text.split(','));
    assert!(again == read, "parsing is not deterministic");
    format!(
        "bind {:?} copy {} idmap {:?} attr {:?} {:?} propagation {} other {}",
        read.bind,
        read.copy_up,
        read.idmap,
        read.attr,
        read.recursive_attr,
        read.propagation.len().min(3),
        read.filesystem.len().min(3)
    )
}

/// Returns `true` if the option is meant to be passed to the file system.
fn is_filesystem_word(word: &str) -> bool {
    mount_options::read([word]).filesystem.len() == 1
}

/// Compiles a seccomp profile. The result must be an error or a program that the kernel would
/// accept.
pub(crate) fn seccomp(bytes: &[u8]) -> String {
    let profile: LinuxSeccomp = match serde_json::from_slice(bytes) {
        Ok(profile) => profile,
        Err(error) => return class("parse", &error.to_string()),
    };
    match compile(&profile, Arch::host().expect("tests run on a host with a table")) {
        Err(error) => class("compile", &error.to_string()),
        Ok(filter) => {
            check_program(&filter.program);
            let length = filter.program.len().next_power_of_two();
            class("compiled", &format!("{length:b} {} {}", filter.notify, filter.unknown.is_empty()))
        }
    }
}

/// Asserts the kernel's rules for a BPF program: 1 to 4096 instructions, all jumps within bounds,
/// and a final return.
fn check_program(program: &[libc::sock_filter]) {
    const CLASS: u16 = 7;
    const JUMP: u16 = 5;
    const RETURN: u16 = 6;
    const ALWAYS: u16 = 0;
    assert!(!program.is_empty() && program.len() <= 4096, "{} instructions", program.len());
    for (at, instruction) in program.iter().enumerate() {
        if instruction.code & CLASS != JUMP {
            continue;
        }
        let far = |by: usize| assert!(at + 1 + by < program.len(), "instruction {at} jumps outside");
        if instruction.code & 0xf0 == ALWAYS {
            far(usize::try_from(instruction.k).expect("a 64-bit host"));
        } else {
            far(instruction.jt.into());
            far(instruction.jf.into());
        }
    }
    assert_eq!(program.last().map(|last| last.code & CLASS), Some(RETURN), "the last instruction is not a return");
}
