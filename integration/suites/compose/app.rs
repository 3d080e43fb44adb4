//! The fixture of the compose tests: a host with the test image and a project directory.

use integration::image::Builder;
use integration::{Cmd, Host, Outcome, Scratch};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

/// Timeout for a command or a state change on a busy two-core machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);

/// The start of every compose file. `*idle` is a service that prints a line and waits for SIGTERM.
const PRELUDE: &str = r#"
x-idle: &idle
  image: localhost/bb:1
  command: [sh, -c, 'trap "exit 0" TERM; echo ready; sleep 1000 & wait']
"#;

/// A project whose name is that of its directory.
pub(crate) struct App {
    pub(crate) host: Host,
    pub(crate) folder: PathBuf,
    /// The docker compose program to test in place of shoal.
    peer: Option<PathBuf>,
}

impl App {
    /// Creates the project `name` with this compose file.
    pub(crate) fn new(name: &str, compose: &str) -> Self {
        static IMAGE: OnceLock<Vec<u8>> = OnceLock::new();
        let image = IMAGE.get_or_init(|| {
            let scratch = Scratch::new("image");
            std::fs::read(Builder::busybox("localhost/bb:1").archive_in(scratch.path())).expect("it was written")
        });
        let host = Host::new("compose");
        let _ = host.shoal(["load", "-q"]).input(image.clone()).deadline(PATIENCE).ok();
        let folder = host.root().join(name);
        std::fs::create_dir(&folder).expect("the scratch folder is writable");
        let app = Self { host, folder, peer: std::env::var_os("SHOAL_COMPOSE_PEER").map(PathBuf::from) };
        app.write("compose.yaml", &format!("{PRELUDE}{compose}"));
        app
    }

    /// Like [`Self::new`], for tests of behaviour that only shoal has.
    pub(crate) fn of_shoal(name: &str, compose: &str) -> Self {
        let mut app = Self::new(name, compose);
        app.peer = None;
        app
    }

    /// Writes a file in the project directory.
    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.folder.join(name), text).expect("the scratch folder is writable");
    }

    /// Reads a file in the project directory. A missing file counts as empty.
    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.join(name)).unwrap_or_default()
    }

    /// Returns the command `compose LINE`. Arguments are split at spaces.
    pub(crate) fn cmd(&self, line: &str) -> Cmd {
        let compose = self.peer.as_ref().map_or_else(|| self.host.shoal(["compose"]), Cmd::new);
        compose.args(line.split(' ')).folder(&self.folder).deadline(PATIENCE)
    }

    /// Runs `compose LINE`, asserts success, and returns stdout without trailing whitespace.
    pub(crate) fn ok(&self, line: &str) -> String {
        self.cmd(line).run().expect_success().stdout.trim_end().to_owned()
    }

    /// Runs `compose LINE`, which must exit with code 1 and print `text` on stderr.
    pub(crate) fn refused(&self, line: &str, text: &str) -> Outcome {
        let outcome = self.cmd(line).run().expect_code(1);
        assert!(outcome.stderr.contains(text), "{line}: {text:?} is not in stderr: {}", outcome.stderr);
        outcome
    }

    /// Runs a shell script in a service and returns its output.
    pub(crate) fn sh(&self, service: &str, script: &str) -> String {
        self.cmd(&format!("exec {service} sh -c")).arg(script).run().expect_success().stdout.trim_end().to_owned()
    }

    /// Returns `NAME:STATE` for each container of the project, separated by spaces.
    pub(crate) fn states(&self) -> String {
        self.ok("ps -a --format {{.Name}}:{{.State}}").replace('\n', " ")
    }
}

impl Drop for App {
    fn drop(&mut self) {
        if self.peer.is_some() {
            let _ = self.cmd("--profile * down -v -t 0 --remove-orphans").attempt();
        }
    }
}
