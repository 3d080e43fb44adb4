//! A build in the background, whose progress is read with a deadline.

use integration::Cmd;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// The longest wait for an expected line, or for the end of the progress.
const PATIENCE: Duration = Duration::from_secs(120);

/// The process is killed on drop.
pub(crate) struct Running {
    child: Child,
    lines: Receiver<String>,
    progress: String,
}

impl Running {
    /// Starts a command that writes its progress to stderr.
    pub(crate) fn start(command: &Cmd) -> Self {
        let mut child = command.command().stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || stderr.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { child, lines, progress: String::new() }
    }

    /// Reads the progress up to a line that ends with `text`.
    #[track_caller]
    pub(crate) fn until(mut self, text: &str) -> Self {
        assert!(self.read(|line| line.trim_end().ends_with(text)), "no `{text}` in:\n{}", self.progress);
        self
    }

    /// Waits for the build to succeed, and returns its progress.
    #[track_caller]
    pub(crate) fn finish(mut self) -> String {
        self.read(|_| false);
        assert!(self.child.wait().unwrap().success(), "{}", self.progress);
        std::mem::take(&mut self.progress)
    }

    /// Kills the process, and returns the progress once its children have ended too.
    #[track_caller]
    pub(crate) fn kill(mut self) -> String {
        self.child.kill().unwrap();
        self.read(|_| false);
        std::mem::take(&mut self.progress)
    }

    /// Returns true after a line for which `is_last` holds, and false at the end of the progress.
    #[track_caller]
    fn read(&mut self, is_last: impl Fn(&str) -> bool) -> bool {
        let began = Instant::now();
        loop {
            match self.lines.recv_timeout(integration::scaled(PATIENCE).saturating_sub(began.elapsed())) {
                Ok(line) => {
                    self.progress.extend([&line, "\n"]);
                    if is_last(&line) {
                        return true;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return false,
                Err(RecvTimeoutError::Timeout) => panic!("the build hangs after:\n{}", self.progress),
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
