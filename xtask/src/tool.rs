//! Container tools that benchmarks and comparisons drive through docker's command line.

use crate::shell::{self, Result};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A command line tool under measurement.
#[derive(Debug, Clone)]
pub(crate) struct Tool {
    pub(crate) name: &'static str,
    pub(crate) program: PathBuf,
    /// Global arguments passed before every subcommand, such as `--root DIR`.
    pub(crate) head: Vec<OsString>,
}

impl Tool {
    pub(crate) fn line(&self, args: &[&str]) -> Vec<OsString> {
        let program = std::iter::once(self.program.clone().into_os_string());
        program.chain(self.head.iter().cloned()).chain(args.iter().map(OsString::from)).collect()
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.head).args(args).stdin(Stdio::null());
        command
    }

    pub(crate) fn output(&self, args: &[&str]) -> Result<String> {
        let output = self.command(args).output().map_err(|error| format!("{}: {error}", self.name))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        Err(format!("{} {}: {}", self.name, args.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
    }
}

/// The docker client and a private `dockerd`, which is stopped on drop.
pub(crate) struct Docker {
    pub(crate) tool: Tool,
    pub(crate) daemon: Child,
}

impl Docker {
    /// Starts `dockerd` with its files in `folder`. Returns `None` if docker is not installed or
    /// does not start.
    pub(crate) fn start(folder: &Path, flags: &[&str]) -> Result<Option<Self>> {
        let (Ok(client), Ok(server)) = (shell::output("which", &["docker"]), shell::output("which", &["dockerd"]))
        else {
            return Ok(None);
        };
        Self::launch(client.trim().into(), Command::new(server.trim()), folder, flags)
    }

    /// Like [`Self::start`], with the programs in the folder `bin`.
    pub(crate) fn start_from(bin: &Path, folder: &Path, flags: &[&str]) -> Result<Option<Self>> {
        let mut server = Command::new(bin.join("dockerd"));
        server.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap_or_default()));
        Self::launch(bin.join("docker"), server, folder, flags)
    }

    fn launch(client: PathBuf, mut server: Command, folder: &Path, flags: &[&str]) -> Result<Option<Self>> {
        let place = |name: &str| folder.join(name).display().to_string();
        let host = format!("unix://{}", place("sock"));
        fs::create_dir_all(folder).map_err(|error| format!("make {}: {error}", folder.display()))?;
        let config = place("daemon.json");
        fs::write(&config, "{}").map_err(|error| format!("write {config}: {error}"))?;
        let log = fs::File::create(folder.join("log")).map_err(|error| error.to_string())?;
        let daemon = server
            .args(["--host", &host, "--data-root", &place("data"), "--exec-root", &place("exec")])
            .args(["--pidfile", &place("pid"), "--config-file", &config])
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| format!("start dockerd: {error}"))?;
        let tool = Tool { name: "docker", program: client, head: vec!["--host".into(), host.into()] };
        let docker = Self { tool, daemon };
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = docker.tool.output(&["info"]) {
            if Instant::now() > deadline {
                println!("dockerd does not answer here: {error}");
                return Ok(None);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(Some(docker))
    }

    /// Returns a client that builds with BuildKit. It prefers the client that was installed with
    /// `dockerd`, because another one may lack the buildx plugin.
    pub(crate) fn buildkit(&self) -> Tool {
        let sibling = shell::find("dockerd").and_then(|daemon| Some(daemon.parent()?.join("../bin/docker")));
        let client = sibling.filter(|path| path.exists()).unwrap_or_else(|| self.tool.program.clone());
        let head = [vec!["DOCKER_BUILDKIT=1".into(), client.into()], self.tool.head.clone()].concat();
        Tool { name: "buildkit", program: "/usr/bin/env".into(), head }
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        // Stop dockerd with SIGTERM rather than SIGKILL, so that it can unmount its containers'
        // file systems.
        let _ = Command::new("kill").arg(self.daemon.id().to_string()).status();
        let _ = self.daemon.wait();
    }
}

/// Returns a tar archive of a minimal Debian 12. It is made once, and `./demo` uses it too.
pub(crate) fn debian() -> Result<String> {
    let archive = shell::target().join("demo/debian.tar").display().to_string();
    shell::run("sh", &["xtask/demo/debian", &archive])?;
    Ok(archive)
}
