//! Extracts failure messages from a test runner's output and repeats them at the end, where they
//! are easy to find.

use crate::shell::{self, Result};
use std::io::{BufRead as _, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

/// Maximum number of lines kept per failed test.
const LINES_MAX: usize = 12;

/// Time to wait for remaining output after the command exits.
const REST: Duration = Duration::from_secs(10);

/// Combines two results, keeping both error messages.
pub(crate) fn both(one: Result<()>, other: Result<()>) -> Result<()> {
    match (one, other) {
        (Err(one), Err(other)) => Err(format!("{one}\n{other}")),
        (one, other) => one.and(other),
    }
}

/// An output stream of a command, captured by a background thread.
struct Capture {
    said: Arc<Mutex<Captured>>,
    ended: mpsc::Receiver<()>,
}

#[derive(Default)]
struct Captured {
    reasons: Reasons,
    text: String,
}

impl Capture {
    /// Starts capturing. Lines are printed immediately if `shown` is set, and buffered otherwise.
    fn of(stream: impl Read + Send + 'static, shown: bool) -> Self {
        let said = Arc::new(Mutex::new(Captured::default()));
        let (end, ended) = mpsc::channel();
        let shared = Arc::clone(&said);
        std::thread::spawn(move || {
            for line in BufReader::new(stream).split(b'\n').map_while(std::result::Result::ok) {
                let line = String::from_utf8_lossy(&line);
                let mut said = shared.lock().expect("nobody panics while holding it");
                said.reasons.hear(&line);
                if shown {
                    println!("{line}");
                } else {
                    said.text.extend([&*line, "\n"]);
                }
            }
            let _ = end.send(());
        });
        Self { said, ended }
    }

    /// Waits for the stream to close and returns the buffered output and the failure summary. The
    /// wait is limited, because a leaked process may hold the stream open.
    fn end(&self) -> (String, String) {
        let _ = self.ended.recv_timeout(REST);
        let mut said = self.said.lock().expect("nobody panics while holding it");
        (std::mem::take(&mut said.text), said.reasons.told())
    }
}

/// Runs a test command and streams its output. On failure, the error summarizes the failed tests.
pub(crate) fn status(mut command: Command) -> Result<()> {
    let line = shell::line(&command);
    eprintln!("+ {line}");
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(|error| format!("{line}: {error}"))?;
    let output = Capture::of(child.stdout.take().expect("it is piped"), true);
    let status = child.wait().map_err(|error| format!("{line}: {error}"))?;
    let (_, reasons) = output.end();
    if status.success() { Ok(()) } else { Err(format!("{line}: {status}{reasons}")) }
}

/// Like `status`, but prints the output only after the command exits, so that it does not mix with
/// that of concurrent commands.
pub(crate) fn status_buffered(mut command: Command) -> Result<()> {
    let line = shell::line(&command);
    let piped = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().map_err(|error| format!("{line}: {error}"))?;
    let output = Capture::of(child.stdout.take().expect("it is piped"), false);
    let errors = Capture::of(child.stderr.take().expect("it is piped"), false);
    let status = child.wait().map_err(|error| format!("{line}: {error}"))?;
    let ((output, reasons), (errors, _)) = (output.end(), errors.end());
    print!("{errors}{output}");
    if status.success() { Ok(()) } else { Err(format!("{line}: {status}{reasons}")) }
}

/// The `---- name stdout ----` sections that the test runner prints for failed tests.
#[derive(Debug, Default)]
struct Reasons {
    tests: Vec<(String, Vec<String>)>,
    is_within: bool,
}

impl Reasons {
    fn hear(&mut self, line: &str) {
        if let Some(name) = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" ----")) {
            self.tests.push((name.trim_end_matches(" stdout").to_owned(), Vec::new()));
            self.is_within = true;
        } else if line == "failures:" || line.starts_with("test result: ") || line == "stack backtrace:" {
            self.is_within = false;
        } else if let Some((_, said)) = self.tests.last_mut().filter(|_| self.is_within) {
            // When the panic message starts, drop the lines collected so far. They are ordinary
            // test output and would crowd the panic out of the summary.
            if line.contains(" panicked at ") {
                said.clear();
            }
            if said.len() < LINES_MAX && !line.trim().is_empty() {
                said.push(line.to_owned());
            }
        }
    }

    fn told(&self) -> String {
        self.tests.iter().map(|(name, said)| format!("\nfailed: {name}\n    {}", said.join("\n    "))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_keeps_only_the_failure_message() {
        let mut reasons = Reasons::default();
        let printed = "test a ... FAILED\n\nfailures:\n\n---- life::a stdout ----\nkilled after 3 s\n\n\
            thread 'life::a' (7) panicked at suites/life.rs:3:5:\nnot all came back\nstack backtrace:\n   0: std::panicking\n\n\
            ---- mounts::b ----\nno such mount\n\n\nfailures:\n    life::a\n    mounts::b\n\ntest result: FAILED. 0 passed; 2 failed";
        printed.lines().for_each(|line| reasons.hear(line));
        let told = "\nfailed: life::a\n    thread 'life::a' (7) panicked at suites/life.rs:3:5:\n    not all came back\
            \nfailed: mounts::b\n    no such mount";
        assert_eq!(reasons.told(), told);
    }
}
