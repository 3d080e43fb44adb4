//! Converts `-v`, `--mount` and `--tmpfs` to OCI runtime spec mounts.

use container::{Mount, SUBMOUNTS_WRITABLE};
use oci::spec::Mount as SpecMount;

/// The first kernel version with recursive read-only mounts (mount_setattr(2)).
const SINCE_RRO: (u32, u32) = (5, 12);

/// Returns a tmpfs mount. The user's options override docker's defaults.
pub(crate) fn tmpfs(mount: &Mount) -> SpecMount {
    let mut options: Vec<String> = ["nosuid", "nodev", "noexec"].map(str::to_owned).to_vec();
    for option in &mount.all_options() {
        match option.as_str() {
            "exec" | "suid" | "dev" => options.retain(|known| *known != format!("no{option}")),
            _ => {}
        }
        if !options.contains(option) {
            options.push(option.clone());
        }
    }
    if !options.iter().any(|option| option.starts_with("mode=")) {
        options.push("mode=1777".to_owned());
    }
    if mount.read_only && !options.iter().any(|option| option == "ro") {
        options.push("ro".to_owned());
    }
    entry(&mount.target, "tmpfs", "tmpfs", &options)
}

/// Returns a bind mount, recursive and private by default as in docker. `kernel` is the host's
/// kernel version.
pub(crate) fn bind(mount: &Mount, source: &str, kernel: (u32, u32)) -> SpecMount {
    const PROPAGATION: [&str; 8] =
        ["shared", "slave", "private", "unbindable", "rshared", "rslave", "rprivate", "runbindable"];
    let mut options: Vec<String> = Vec::new();
    options.push(if mount.options.iter().any(|option| option == "bind") { "bind" } else { "rbind" }.to_owned());
    for option in &mount.options {
        match option.as_str() {
            // Leave these options out of the runtime spec. `bind` or `rbind` was already added
            // above, and `cached` and `delegated` have no effect on Linux. The engine itself
            // handles the rest.
            "z" | "Z" | "bind" | "rbind" | "cached" | "delegated" | SUBMOUNTS_WRITABLE => {}
            _ => options.push(option.clone()),
        }
    }
    if !options.iter().any(|option| PROPAGATION.contains(&option.as_str())) {
        options.push("rprivate".to_owned());
    }
    if mount.read_only {
        // In a read-only bind mount, make the file systems mounted below the source read-only too,
        // as docker 25 and later do. This needs a recent kernel, and the user can opt out.
        let alone = |option: &String| option == "bind" || option == SUBMOUNTS_WRITABLE;
        let whole = kernel >= SINCE_RRO && !mount.options.iter().any(alone);
        options.push(if whole { "rro" } else { "ro" }.to_owned());
    }
    entry(&mount.target, "bind", source, &options)
}

/// Returns the spec entry that mounts `source`, a file system of the type `kind`, at `target`.
pub(crate) fn entry(target: &str, kind: &str, source: &str, options: &[impl ToString]) -> SpecMount {
    SpecMount {
        destination: target.to_owned(),
        kind: Some(kind.to_owned()),
        source: Some(source.to_owned()),
        options: options.iter().map(ToString::to_string).collect(),
        ..SpecMount::default()
    }
}
