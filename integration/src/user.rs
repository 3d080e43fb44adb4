//! Temporary unprivileged user accounts for tests.

use crate::{Cmd, binaries};
use std::ffi::OsStr;
use std::path::Path;

/// A user account that is deleted on drop. Debian's useradd assigns it subordinate ids.
#[derive(Debug)]
pub struct User {
    /// The account name, unique on this machine.
    pub name: String,
    pub uid: u32,
    pub gid: u32,
}

impl User {
    /// Creates the account.
    ///
    /// # Panics
    /// Panics if useradd(8) is missing or fails.
    pub fn new(what: &str) -> Self {
        let name = format!("shoal-{what}-{}", std::process::id());
        let _ = Cmd::new(binaries::tool("useradd", "passwd")).args(["--no-create-home", "--user-group", &name]).ok();
        let id = |flag: &str| Cmd::new("id").args([flag, &name]).ok().trim().parse().expect("a number");
        Self { uid: id("-u"), gid: id("-g"), name }
    }

    /// Returns the start and length of the user's id range in `file`, such as `/etc/subuid`.
    ///
    /// # Panics
    /// Panics if the file has no entry for the user.
    pub fn subordinate(&self, file: &str) -> (u32, u32) {
        let text = std::fs::read_to_string(file).expect("uidmap is installed");
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("{}:", self.name)));
        let (first, count) = line.expect("useradd gives subordinate ids").split_once(':').expect("FIRST:COUNT");
        (first.parse().expect("a number"), count.parse().expect("a number"))
    }

    /// Returns a command prefix that runs a program as this user, with only the variables in `env`.
    pub fn words(&self, env: &[&str]) -> Vec<String> {
        let ids = ["setpriv".into(), format!("--reuid={}", self.uid), format!("--regid={}", self.gid)];
        let clean = ["--clear-groups", "/usr/bin/env", "-i"].map(str::to_owned);
        ids.into_iter().chain(clean).chain(env.iter().map(|word| (*word).to_owned())).collect()
    }

    /// Returns a command that runs `program` as this user, with only the variables in `env`.
    pub fn cmd(&self, env: &[&str], program: impl AsRef<OsStr>) -> Cmd {
        let words = self.words(env);
        Cmd::new(&words[0]).args(&words[1..]).arg(program)
    }

    /// Recursively changes the owner of `path` to this user.
    pub fn own(&self, path: &Path) {
        let _ = Cmd::new("chown").args(["-R", "-h", &format!("{}:{}", self.uid, self.gid)]).arg(path).ok();
    }

    /// Returns `true` if this user can execute `program`.
    pub fn can_execute(&self, program: impl AsRef<OsStr>) -> bool {
        self.cmd(&["PATH=/usr/bin:/bin"], "test").arg("-x").arg(program).run().status.success()
    }
}

impl Drop for User {
    fn drop(&mut self) {
        // The holder of the rootless namespaces may still run as this user.
        let _ = Cmd::new(binaries::tool("userdel", "passwd")).args(["--force", &self.name]).attempt();
    }
}

/// Asserts that no thread of the process `pid` is root or can gain privileges, that each has a
/// seccomp filter, and that its capabilities are exactly the mask `capabilities`.
pub fn assert_confined(pid: impl std::fmt::Display, capabilities: u64) {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs").flatten();
    for status in threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("status"))) {
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).expect("a field").trim();
        for name in ["Uid:", "Gid:", "Groups:"] {
            assert!(field(name).split_whitespace().all(|id| id != "0"), "{name} {}", field(name));
        }
        for name in ["CapPrm:", "CapEff:", "CapBnd:"] {
            assert_eq!(field(name), format!("{capabilities:016x}"), "{name}");
        }
        assert_eq!([field("NoNewPrivs:"), field("Seccomp:")], ["1", "2"]);
    }
}
