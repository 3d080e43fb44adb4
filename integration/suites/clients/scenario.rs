//! Runs the steps of a scenario on a fresh server and collects them in a transcript.

use crate::api::rig::{Api, PATIENCE};
use crate::clients::snapshot;
use integration::{Cmd, Outcome, binaries, soon};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

/// The longest time for one step. Starting Node.js or Traefik is slow on a busy machine.
const STEP_TIME_MAX: Duration = PATIENCE.saturating_mul(3);

/// A server, a working folder and the transcript so far. Steps are shell command lines.
pub(crate) struct Scenario {
    name: &'static str,
    api: Api,
    folder: PathBuf,
    transcript: String,
    background: Option<Child>,
}

impl Scenario {
    /// Starts a scenario whose snapshot is called `name`.
    pub(crate) fn start(name: &'static str) -> Self {
        let api = Api::start();
        // Compose derives the project's name from this folder.
        let folder = api.host.root().join("shop");
        fs::create_dir(&folder).expect("the scratch folder is writable");
        Self { name, api, folder, transcript: String::new(), background: None }
    }

    /// Copies a file from `files/` to the working folder. `SOCKET` becomes the server's socket.
    pub(crate) fn add_file(&self, name: &str) {
        let text = fs::read_to_string(snapshot::suite_file("files").join(name)).expect("the file exists");
        let text = text.replace("SOCKET", &self.api.socket.to_string_lossy());
        fs::write(self.folder.join(name), text).expect("the scratch folder is writable");
    }

    fn shell(&self, line: &str) -> Cmd {
        let clients = binaries::clients();
        let path = format!("{}:{}", clients.join("bin").display(), std::env::var("PATH").unwrap_or_default());
        self.api
            .client("sh")
            .args(["-c", line])
            .folder(&self.folder)
            .deadline(STEP_TIME_MAX)
            .env("PATH", path)
            .env("CLIENTS", clients)
            .env("HOME", self.api.host.root())
            .env("XDG_CONFIG_HOME", self.api.host.root().join("config"))
            .env("TMPDIR", self.api.host.root())
            .env("TMUX_TMPDIR", self.api.host.root())
            .env("TMUX", "")
            .env("LC_ALL", "C.UTF-8")
            .env("no_proxy", "*")
            // With newer versions, docker-compose 1.29 cannot replace a container of dockerd 28.5.
            .env("COMPOSE_API_VERSION", if crate::api::rig::is_dockerd() { "1.41" } else { "" })
            // Testcontainers can neither pull its helper image nor guess the simulated host.
            .env("TESTCONTAINERS_RYUK_DISABLED", "true")
            .env("TESTCONTAINERS_HOST_OVERRIDE", "127.0.0.1")
            .env("TESTCONTAINERS_CONNECTION_MODE", "docker_host")
    }

    /// Runs a step that must succeed. Its output, such as progress messages, is not compared.
    pub(crate) fn run(&mut self, line: &str) {
        let _ = self.shell(line).ok();
        self.transcript += &format!("$ {line}\n");
    }

    /// Runs a step and adds its standard output, standard error and exit code to the transcript.
    pub(crate) fn show(&mut self, line: &str) {
        let outcome = self.shell(line).run();
        self.record(line, &outcome.stdout);
        self.transcript.extend(outcome.stderr.lines().map(|line| format!("  stderr: {line}\n")));
        if !outcome.status.success() {
            self.transcript += &format!("  {}\n", outcome.status);
        }
    }

    /// Runs a step that must succeed, and adds only its standard output to the transcript.
    pub(crate) fn show_stdout(&mut self, line: &str) {
        let stdout = self.shell(line).ok();
        self.record(line, &stdout);
    }

    /// Repeats a step until it succeeds, then adds its standard output to the transcript.
    pub(crate) fn retry(&mut self, line: &str) {
        let mut last: Option<Outcome> = None;
        let stdout = soon(STEP_TIME_MAX, || {
            let outcome = last.insert(self.shell(line).run());
            if !outcome.status.success() {
                // A step starts several programs, so fast retries would starve the other tests.
                integration::pace(std::time::Duration::from_millis(250));
            }
            outcome.status.success().then(|| outcome.stdout.clone())
        });
        self.record(line, &stdout.unwrap_or_else(|| panic!("the step never succeeded: {last:#?}")));
    }

    /// Starts a program that runs until the scenario ends. Its output goes to `background.log`.
    pub(crate) fn spawn(&mut self, line: &str) {
        assert!(self.background.is_none(), "a scenario has one background program");
        let mut command = self.shell(&format!("exec {line} > background.log 2>&1")).command();
        self.background = Some(command.stdin(Stdio::null()).spawn().expect("the shell starts"));
        self.transcript += &format!("$ {line} &\n");
    }

    fn record(&mut self, line: &str, stdout: &str) {
        self.transcript += &format!("$ {line}\n");
        self.transcript.extend(stdout.lines().map(|line| format!("  {line}").trim_end().to_owned() + "\n"));
    }

    /// Asserts that the transcript equals the one that dockerd produced.
    pub(crate) fn compare(self) {
        let observed = snapshot::without_ids(&self.transcript);
        let expected = snapshot::expected(&self.api, self.name, &observed);
        let steps = |text: &str| text.split("\n$ ").map(str::to_owned).collect::<Vec<_>>();
        let pairs = steps(&expected).into_iter().zip(steps(&observed)).filter(|(theirs, ours)| theirs != ours);
        let report: Vec<_> = pairs.map(|(theirs, ours)| format!("snapshot: {theirs}\nthis run: {ours}")).collect();
        assert!(expected == observed, "{} differs from its snapshot:\n{}", self.name, report.join("\n\n"));
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if let Some(child) = &mut self.background {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.join("background.log")).unwrap_or_default();
            eprintln!("{}{log}", self.transcript);
        }
    }
}
