//! Wrappers for the runtime under test and its containers.

use integration::bundle::Bundle;
use integration::{Cmd, Outcome, Scratch, eventually};
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a state change on a busy two-core machine.
pub(crate) const SOON: Duration = Duration::from_secs(20);

/// The runtime under test, with its own state directory.
#[derive(Debug, Clone)]
pub(crate) struct Subject {
    /// The file name of the binary: `runc`, `crun`, `shoal-runtime`.
    pub(crate) name: String,
    path: PathBuf,
    root: Arc<Scratch>,
}

impl Subject {
    /// Wraps the runtime binary at `path`.
    pub(crate) fn new(path: PathBuf) -> Self {
        let name = path.file_name().expect("a binary has a name").to_string_lossy().into_owned();
        Self { root: Arc::new(Scratch::new("state")), name, path }
    }

    /// Returns a runtime command with `--root` set to the state directory.
    pub(crate) fn cmd<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        Cmd::new(&self.path).arg("--root").arg(self.root.path()).args(args)
    }

    /// Returns the runtime's state directory, which is passed as `--root`.
    pub(crate) fn root(&self) -> &std::path::Path {
        self.root.path()
    }

    /// Returns the binary under test.
    pub(crate) fn binary(&self) -> &std::path::Path {
        &self.path
    }

    /// Runs the bundle's container in the foreground until it exits.
    pub(crate) fn run(&self, bundle: &Bundle) -> Outcome {
        bundle.write();
        let _guard = Container { subject: self, id: bundle.id().to_owned() };
        self.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).run()
    }

    /// Runs a bundle whose command is the `probe` test program, and parses the program's stdout as
    /// JSON.
    pub(crate) fn report(&self, bundle: &Bundle) -> Value {
        let outcome = self.run(bundle).expect_success();
        serde_json::from_str(&outcome.stdout)
            .unwrap_or_else(|error| panic!("not a report: {error}\n{}", outcome.stdout))
    }

    /// Returns a handle that deletes the bundle's container on drop, without creating the
    /// container.
    pub(crate) fn container(&self, bundle: &Bundle) -> Container<'_> {
        Container { subject: self, id: bundle.id().to_owned() }
    }

    /// Creates the bundle's container without starting it.
    pub(crate) fn create(&self, bundle: &Bundle) -> Container<'_> {
        bundle.write();
        let container = Container { subject: self, id: bundle.id().to_owned() };
        let outcome = self.cmd(["create", "--bundle"]).arg(bundle.path()).arg(bundle.id()).run();
        let _ = outcome.expect_success();
        container
    }

    /// Creates and starts the bundle's container.
    pub(crate) fn start(&self, bundle: &Bundle) -> Container<'_> {
        let container = self.create(bundle);
        let _ = container.cmd("start").ok();
        container
    }
}

/// A container that is force-deleted on drop.
#[derive(Debug)]
pub(crate) struct Container<'a> {
    subject: &'a Subject,
    pub(crate) id: String,
}

impl Container<'_> {
    /// Returns the runtime subcommand `verb` with this container's id as its argument.
    pub(crate) fn cmd(&self, verb: &str) -> Cmd {
        self.subject.cmd([verb, &self.id])
    }

    /// Returns a runtime command with `args`. The container's id is not added.
    pub(crate) fn subject_cmd<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        self.subject.cmd(args)
    }

    /// Runs `exec ID ARGS…` to completion.
    pub(crate) fn exec(&self, args: &[&str]) -> Outcome {
        self.cmd("exec").args(args).run()
    }

    /// Returns the parsed output of `state`.
    pub(crate) fn state(&self) -> Value {
        serde_json::from_str(&self.cmd("state").ok()).expect("state prints JSON")
    }

    /// Returns the `status` field of [`Container::state`].
    pub(crate) fn status(&self) -> String {
        self.state()["status"].as_str().expect("status is text").to_owned()
    }

    /// Waits until the runtime reports `status`, such as `stopped`, for this container.
    pub(crate) fn await_status(&self, status: &str) {
        eventually(&format!("{} is {status}", self.id), SOON, || (self.status() == status).then_some(()));
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        let _ = self.subject.cmd(["delete", "--force", &self.id]).attempt();
    }
}
