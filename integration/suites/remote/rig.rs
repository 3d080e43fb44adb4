//! A server with an sshd or a node, and a client whose files the server cannot see.

use integration::{Cmd, Host, Scratch, binaries, eventually, image};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

/// The time for anything that must happen, on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
/// The image that the server has.
pub(crate) const IMAGE: &str = "localhost/bb:1";

/// A server, and the settings with which the client reaches it.
pub(crate) struct Rig {
    pub(crate) server: Host,
    pub(crate) url: String,
    /// Has the client's files in `real`. The client sees them in `project`, which is empty for the
    /// server.
    client: Scratch,
    variables: Vec<(&'static str, String)>,
    sshd: Option<Child>,
}

impl Rig {
    /// Starts an sshd. The client finds a wrapper of `ssh` that adds the test's keys.
    pub(crate) fn ssh() -> Self {
        let mut rig = Self::new("ssh://root@127.0.0.1:2222");
        let root = rig.server.root().display().to_string();
        let keys = rig.client.path().display().to_string();
        for key in ["host", "user"] {
            let _ = Cmd::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(rig.client.join(key)).ok();
        }
        let public = std::fs::read_to_string(rig.client.join("host.pub")).expect("ssh-keygen wrote it");
        let ssh = binaries::tool("ssh", "openssh-client");
        let path = rig.path();
        let options = format!("-F none -i {keys}/user -oUserKnownHostsFile={keys}/known -oBatchMode=yes");
        // With `UsePAM`, sshd accepts a key even if root's password is locked.
        let settings = format!(
            "ListenAddress 127.0.0.1:2222\nHostKey {keys}/host\nAuthorizedKeysFile {keys}/user.pub\nStrictModes no\n\
             PidFile none\nUsePAM yes\nSetEnv PATH={path} SHOAL_ROOT={root} HOME={root}\n"
        );
        for (name, text) in [
            ("known", format!("[127.0.0.1]:2222 {public}")),
            ("sshd_config", settings),
            ("ssh", format!("#!/bin/sh\nexec {} {options} \"$@\"\n", ssh.display())),
        ] {
            std::fs::write(rig.client.join(name), text).expect("writable");
        }
        std::fs::set_permissions(rig.client.join("ssh"), std::fs::Permissions::from_mode(0o755)).expect("it exists");
        std::fs::create_dir_all("/run/sshd").expect("root can create sshd's empty directory");
        let sshd = rig.server.cmd(binaries::tool("sshd", "openssh-server")).args(["-D", "-e", "-f"]);
        let sshd = sshd.arg(rig.client.join("sshd_config")).command().stderr(Stdio::null()).spawn();
        rig.sshd = Some(sshd.expect("sshd starts"));
        eventually("sshd listens", PATIENCE, || rig.server.cmd("ss").arg("-ltn").ok().contains(":2222").then_some(()));
        rig.load_image()
    }

    /// Starts a node with a TLS listener, and gives the client its pin and an operator's token.
    pub(crate) fn https() -> Self {
        let mut rig = Self::new("https://127.0.0.1:4702");
        let up = "mesh up --detach --name n1 --listen 127.0.0.1:4700 --api 127.0.0.1:4702";
        let _ = rig.server.shoal(up.split(' ')).ok();
        let status = rig.server.shoal(["mesh", "status", "-o", "json"]).run().stdout;
        let status: serde_json::Value = serde_json::from_str(&status).expect("the status is JSON");
        let pin = status["api"]["pin"].as_str().expect("the status has the pin").to_owned();
        rig.variables = vec![("SHOAL_TLS_PIN", pin), ("SHOAL_TOKEN", rig.token("operator"))];
        rig.load_image()
    }

    fn new(url: &str) -> Self {
        let client = Scratch::new("client");
        for folder in ["real", "project"] {
            std::fs::create_dir(client.join(folder)).expect("writable");
        }
        Self { server: Host::new("remote"), url: url.to_owned(), client, variables: Vec::new(), sshd: None }
    }

    fn load_image(self) -> Self {
        image::Builder::busybox(IMAGE).write(&self.file("image.tar"));
        let _ = self.shoal("load -i image.tar").ok();
        self
    }

    /// Creates an API token with this role.
    pub(crate) fn token(&self, role: &str) -> String {
        self.server.shoal(["mesh", "token", "create", "--api", "--role", role]).ok().trim().to_owned()
    }

    /// Returns a `shoal` command on the client. `words` are separated by spaces.
    pub(crate) fn shoal(&self, words: &str) -> Cmd {
        self.on_client().arg("shoal").args(words.split(' '))
    }

    /// Returns a shell command on the client.
    pub(crate) fn shell(&self, line: &str) -> Cmd {
        self.on_client().args(["sh", "-c", line])
    }

    fn on_client(&self) -> Cmd {
        let enter = r#"mount --bind real project && cd project && exec "$@""#;
        let command = (self.server.cmd("unshare").args(["-m", "sh", "-c", enter, "sh"]).folder(self.client.path()))
            .env("PATH", self.path())
            .env("XDG_CONFIG_HOME", self.file("config"))
            .env("SHOAL_ROOT", "")
            .env("SHOAL_HOST", &self.url);
        self.variables.iter().fold(command, |command, (name, value)| command.env(name, value))
    }

    fn path(&self) -> String {
        format!("{}:{}:/usr/sbin:/usr/bin:/sbin:/bin", self.client.path().display(), binaries::folder().display())
    }

    /// Returns the real path of one of the client's files.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.client.join("real").join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        let path = self.file(name);
        std::fs::create_dir_all(path.parent().expect("it is in a folder")).expect("writable");
        std::fs::write(path, text).expect("writable");
    }

    /// Returns the text of one of the client's files, or nothing if it is missing.
    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap_or_default()
    }

    /// Returns the command lines of the processes that run for a remote client.
    pub(crate) fn server_commands(&self) -> Vec<String> {
        let read = |pid: &str, file: &str| {
            String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default())
                .replace('\0', " ")
        };
        let pids = Cmd::new("ip").args(["netns", "pids", &self.server.netns]).ok();
        let served = pids.split_whitespace().filter(|pid| read(pid, "environ").contains("SHOAL_REMOTE_SESSION="));
        served.map(|pid| read(pid, "cmdline")).collect()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        match &mut self.sshd {
            Some(sshd) => drop(sshd.kill().and_then(|()| sshd.wait())),
            None => drop(self.server.shoal(["mesh", "down"]).attempt()),
        }
    }
}
