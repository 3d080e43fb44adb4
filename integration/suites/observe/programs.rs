//! The monitoring programs that `cargo xtask clients` installs.

use integration::{Cmd, binaries};
use std::path::PathBuf;
use std::process::{Child, Stdio};

/// Returns the path of a program of Prometheus 3, Alertmanager or VictoriaMetrics.
pub(crate) fn monitoring(name: &str) -> PathBuf {
    installed(&format!("monitoring/usr/bin/{name}"))
}

/// Returns the `PYTHONPATH` that holds aiosmtpd.
pub(crate) fn mail_path() -> PathBuf {
    installed("mail")
}

fn installed(name: &str) -> PathBuf {
    let path = binaries::clients_folder().join(name);
    assert!(path.exists(), "{} is missing; run `cargo xtask clients`", path.display());
    path
}

/// A process that is killed when the value is dropped.
pub(crate) struct Server(Child);

impl Server {
    pub(crate) fn start(command: &Cmd) -> Self {
        Self(command.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the program starts"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
