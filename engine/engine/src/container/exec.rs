//! Builds the process spec for `exec` from the container's process and the user's options.

use crate::error::EngineError;
use oci::spec::{ConsoleSize, Process};

/// Options of `exec`.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct ExecOptions {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Environment overrides (`-e`).
    pub env: Vec<String>,
    /// Working directory (`-w`).
    pub workdir: String,
    /// User to run as (`-u`).
    pub user: String,
    /// Allocate a terminal (`-t`).
    pub tty: bool,
    /// Forward standard input (`-i`).
    pub interactive: bool,
    /// Run in the background (`-d`).
    pub detach: bool,
    /// Grant all capabilities (`--privileged`).
    pub privileged: bool,
    /// The key sequence that detaches and leaves the process running.
    pub detach_keys: Vec<u8>,
}

impl ExecOptions {
    /// Applies the arguments, environment and working directory to the container's `process`.
    /// `size` is the size of the caller's terminal.
    pub(crate) fn process(&self, mut process: Process, size: Option<ConsoleSize>) -> Result<Process, EngineError> {
        process.args.clone_from(&self.args);
        process.terminal = self.tty;
        process.console_size = size;
        for entry in &self.env {
            let name = entry.split('=').next().unwrap_or_default();
            process.env.retain(|known| known.split('=').next() != Some(name));
            if entry.contains('=') {
                process.env.push(entry.clone());
            }
        }
        if self.tty && !process.env.iter().any(|entry| entry.starts_with("TERM=")) {
            process.env.push("TERM=xterm".to_owned());
        }
        if !self.workdir.is_empty() {
            if !self.workdir.starts_with('/') {
                return Err(EngineError::Invalid(format!(
                    "-w {:?}: the working directory must be absolute",
                    self.workdir
                )));
            }
            process.cwd.clone_from(&self.workdir);
        }
        Ok(process)
    }

    /// Sets the effective and permitted capabilities of an `exec` process. With `--privileged` it
    /// gets all capabilities. Otherwise a root process gets those in its bounding set, and any
    /// other process gets none.
    pub(crate) fn grant(&self, process: &mut Process) -> Result<(), EngineError> {
        if let Some(capabilities) = &mut process.capabilities {
            if self.privileged {
                let all = container::conversion::capability::effective(true, &[], &[])?;
                capabilities.bounding.clone_from(&all);
                capabilities.effective.clone_from(&all);
                capabilities.permitted = all;
            } else if process.user.uid == 0 {
                capabilities.effective.clone_from(&capabilities.bounding);
                capabilities.permitted.clone_from(&capabilities.bounding);
            } else {
                capabilities.effective.clear();
                capabilities.permitted.clear();
            }
            capabilities.inheritable.clear();
            capabilities.ambient.clear();
        }
        Ok(())
    }
}
