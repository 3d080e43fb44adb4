//! Runs a command in a small cgroup v2 VM that mounts the host's file system read-only.
//!
//! The default is user-mode-linux, which boots in seconds and can enable AppArmor or SELinux
//! (`--lsm`) and load kernel modules (`--drivers`, or with `--lsm`).
//! With `--systemd`, QEMU emulates Debian's cloud kernel with systemd as PID 1. `--disk` adds a
//! disk that keeps all writes. The exit code 75 then reboots the VM, and the command runs again.
//! `--tap` connects the VM's `eth0` to a TAP device of the host.

mod archive;
mod systemd;
mod uml;

use crate::shell::Result;

const USAGE: &str =
    "usage: cargo xtask vm [--systemd [--disk | --tap DEVICE] | --drivers | --lsm apparmor|selinux] -- COMMAND…";

/// Runs the command after `--` in the VM, and fails if the command fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let drivers = args.first().is_some_and(|flag| ["--drivers", "--lsm"].contains(&flag.as_str()));
    let has_disk = args.get(..2).is_some_and(|flags| flags == ["--systemd", "--disk"]);
    let tap = args.get(2).filter(|_| args[..2] == ["--systemd", "--tap"]).map(String::as_str);
    let (systemd, module, rest) = match args {
        [_, _, _, rest @ ..] if tap.is_some() => (true, None, rest),
        [_, _, rest @ ..] if has_disk => (true, None, rest),
        [flag, rest @ ..] if flag == "--drivers" => (false, None, rest),
        [flag, rest @ ..] if flag == "--systemd" => (true, None, rest),
        [flag, module, rest @ ..] if flag == "--lsm" => (false, Some(uml::Module::parse(module).ok_or(USAGE)?), rest),
        _ => (false, None, args),
    };
    let command = match rest.split_first() {
        Some((dashes, command)) if dashes == "--" && !command.is_empty() => command,
        _ => return Err(USAGE.into()),
    };
    let folder = Folder::make()?;
    let line = line(command);
    if has_disk {
        systemd::boot_with_disk(&folder.0, &line)
    } else if systemd {
        systemd::boot(&folder.0, &line, tap)
    } else {
        uml::boot(&folder.0, &line, module, drivers)
    }
}

/// The temporary directory of one VM run, removed on drop.
struct Folder(std::path::PathBuf);

impl Folder {
    fn make() -> Result<Self> {
        let path = std::env::temp_dir().join(format!("shoal-vm-{}", std::process::id()));
        std::fs::create_dir_all(&path).map_err(|error| format!("create {}: {error}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // Ignore a failure to remove the directory, so that it does not change the result of the
        // command that ran in the VM.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Quotes a command for the shell and prepends the environment variables that tests need.
fn line(command: &[String]) -> String {
    let quoted = |word: &str| format!("'{}'", word.replace('\'', r"'\''"));
    let names = ["SHOAL_BIN_DIR", "SHOAL_TEST_CACHE", "SHOAL_TIME_SCALE", "RUST_BACKTRACE"];
    let env =
        names.iter().filter_map(|name| std::env::var(name).ok().map(|value| format!("{name}={} ", quoted(&value))));
    let words = command.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
    format!("{}{words}", env.collect::<String>())
}

/// Converts the exit code in the VM's status file to a result.
fn outcome(status: &std::path::Path) -> Result<()> {
    match std::fs::read_to_string(status).map(|text| text.trim().to_owned()) {
        Ok(code) if code == "0" => Ok(()),
        Ok(code) if !code.is_empty() => Err(format!("the command exited with {code} in the VM")),
        _ => Err("the VM exited before the command finished".into()),
    }
}
