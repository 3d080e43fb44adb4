//! Runs dockerd on a simulated host, for tests that compare shoal with it.

use crate::{Cmd, Host, binaries, eventually};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

/// The longest wait for dockerd to start, and for one command of a client.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The number of lines of the log that a failed test prints.
const LOG_LINES_MAX: usize = 40;
/// A private `/run` keeps dockerd away from the machine's containerd and from other tests.
const WITH_PRIVATE_RUN: &str = r#"mount -t tmpfs tmpfs /run && exec "$@""#;

/// A running dockerd, which listens on `docker.sock` in its host's root directory.
///
/// Dropping it removes its containers and stops it. Drop it before its [`Host`].
#[derive(Debug)]
pub struct Dockerd {
    process: Child,
    /// Runs its arguments on the host, in the environment of a client.
    launcher: Cmd,
    log: PathBuf,
}

impl Dockerd {
    /// Starts dockerd 28.5, whose clients have buildx and compose 5.5. CI does not install it.
    ///
    /// # Panics
    /// Panics if `cargo xtask dockerd` has not installed it, or if it does not start.
    pub fn start(host: &Host) -> Self {
        let bin = binaries::clients_folder().join("dockerd/bin");
        assert!(bin.join("dockerd").exists(), "dockerd 28.5 is not installed; run: cargo xtask dockerd");
        let config = host.root().join("dockerd-client");
        let settings = serde_json::json!({ "cliPluginsExtraDirs": [bin] }).to_string();
        fs::create_dir_all(&config)
            .and_then(|()| fs::write(config.join("config.json"), settings))
            .expect("the scratch folder is writable");
        Self::start_from(host, &bin)
    }

    /// Starts the dockerd of the machine's `docker.io` package, which CI has.
    pub fn start_system(host: &Host) -> Self {
        let program = binaries::tool("dockerd", "docker.io");
        Self::start_from(host, program.parent().expect("a program is in a folder"))
    }

    fn start_from(host: &Host, bin: &Path) -> Self {
        let root = host.root();
        let address = format!("unix://{}", root.join("docker.sock").display());
        let path = format!("{}:{}:/usr/sbin", bin.display(), std::env::var("PATH").unwrap_or_default());
        let launcher = host.cmd("env").env("PATH", path).env("DOCKER_HOST", &address);
        let launcher = launcher.env("DOCKER_CONFIG", root.join("dockerd-client")).deadline(TIMEOUT);

        let mut daemon = launcher.clone().args(["unshare", "-m", "sh", "-c", WITH_PRIVATE_RUN, "sh", "dockerd"]);
        daemon = daemon.args(["--storage-driver", "vfs", "--ip6tables=false", "--log-level", "fatal", "-H", &address]);
        for (flag, name) in [("--data-root", "docker"), ("--exec-root", "x"), ("--pidfile", "dockerd.pid")] {
            daemon = daemon.arg(flag).arg(root.join(name));
        }
        let log = root.join("dockerd.log");
        let spawn = || {
            let log = fs::File::options().create(true).append(true).open(&log).expect("the scratch folder is writable");
            daemon.command().stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().expect("nsenter starts")
        };
        let mut dockerd = Self { process: spawn(), launcher, log: log.clone() };
        eventually("dockerd answers", TIMEOUT, || {
            // On a busy machine, dockerd gives up waiting for its containerd and exits.
            if dockerd.process.try_wait().is_ok_and(|status| status.is_some()) {
                dockerd.process = spawn();
            }
            (root.join("docker.sock").exists() && dockerd.docker(["version"]).run().status.success()).then_some(())
        });
        dockerd
    }

    /// Returns dockerd's process id.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns a command of the docker command line that belongs to this dockerd.
    pub fn docker<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        self.client("docker").args(args)
    }

    /// Returns a command that runs on the host, with `DOCKER_HOST`, `DOCKER_CONFIG` and `PATH` set.
    pub fn client(&self, program: impl AsRef<OsStr>) -> Cmd {
        self.launcher.clone().arg(program)
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // containerd's shims can repeat one line thousands of times.
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            log.lines().take(LOG_LINES_MAX).for_each(|line| eprintln!("{line}"));
        }
        let _ = self.client("sh").args(["-c", "docker ps -aq | xargs -r docker rm -f"]).attempt();
        let _ = Cmd::new("kill").arg(self.pid().to_string()).attempt();
        let _ = self.process.wait();
    }
}
