//! Shows the progress of builds on stderr.
//!
//! [`Display`] keeps the state of the running tasks, and a [`Style`] turns each change into text.

mod json;
mod plain;
mod task;
mod terminal;

use builder::excerpt::{warning, without_escapes};
use builder::host::environment::variable;
use builder::progress::{Event, Outcome, Progress, TaskId};
use kernel::sync::locked;
use rustix::fs::FileType;
use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use task::{Style, Task};

/// The time between two updates of a terminal.
const REFRESH_EVERY: Duration = Duration::from_millis(100);
/// The longest wait for a program to read the last lines.
const READER_WAIT_MAX: Duration = Duration::from_secs(1);
/// The number of bytes of a step's output that are printed. BuildKit has the same limit.
const LOG_BYTES_DEFAULT: usize = 2 << 20;
/// The number of warnings that are printed, because a Dockerfile can cause one on every line.
const WARNINGS_MAX: usize = 1000;
/// The number of lines of a failed step's output that its error repeats.
const FAILED_LINES: usize = 10;

/// The style of a build's progress output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Mode {
    /// tty on a terminal, plain otherwise
    #[default]
    Auto,
    /// One line per step, with the last output of the running steps
    Tty,
    /// Numbered lines with the whole output of each step
    Plain,
    /// One JSON object per line, in BuildKit's format
    #[value(alias = "json")]
    Rawjson,
    /// No progress output; `build` prints the image's ID
    Quiet,
    /// No progress output
    None,
}

impl Mode {
    /// Replaces [`Mode::Auto`] with the style that suits stderr.
    fn resolved(self) -> Self {
        match self {
            Self::Auto if std::io::stderr().is_terminal() && variable("TERM").as_deref() != Some("dumb") => Self::Tty,
            Self::Auto => Self::Plain,
            mode => mode,
        }
    }
}

/// The progress output of the builds of one command.
pub(super) struct Display(Mutex<State>);

struct State {
    style: Option<Box<dyn Style>>,
    running: BTreeMap<TaskId, Task>,
    started: usize,
    log_bytes_max: usize,
    warnings: Vec<String>,
}

impl Display {
    /// Shows progress while `work` runs.
    pub(super) fn show<T>(mode: Mode, work: impl FnOnce(&Arc<Self>) -> T) -> T {
        let mode = mode.resolved();
        let style: Option<Box<dyn Style>> = match mode {
            Mode::Tty => Some(Box::new(terminal::Terminal::new())),
            Mode::Auto | Mode::Plain => Some(Box::new(plain::Plain::default())),
            Mode::Rawjson => Some(Box::new(json::Json)),
            Mode::Quiet | Mode::None => None,
        };
        // As in BuildKit, -1 removes the limit.
        let limit = variable("BUILDKIT_STEP_LOG_MAX_SIZE").and_then(|text| text.parse::<i64>().ok());
        let log_bytes_max = limit.map_or(LOG_BYTES_DEFAULT, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let state = State { style, running: BTreeMap::new(), started: 0, log_bytes_max, warnings: Vec::new() };
        let display = Arc::new(Self(Mutex::new(state)));
        let result = std::thread::scope(|scope| {
            let (_alive, ended) = sync_channel::<()>(0);
            if mode == Mode::Tty {
                let display = &display;
                scope.spawn(move || {
                    while ended.recv_timeout(REFRESH_EVERY) == Err(RecvTimeoutError::Timeout) {
                        display.state().refresh(false);
                    }
                });
            }
            work(&display)
        });
        display.state().refresh(true);
        result
    }

    /// Returns the warnings so far, each with its excerpt of the Dockerfile.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.state().warnings.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.0)
    }
}

impl State {
    fn refresh(&mut self, is_last: bool) {
        let running: Vec<&Task> = self.running.values().filter(|_| !is_last).collect();
        write(&self.style.as_mut().map(|style| style.refresh(&running, is_last)).unwrap_or_default());
    }
}

/// Passes the events of one build to a [`Display`].
pub(super) struct Reporter {
    display: Arc<Display>,
    /// The name that is put before the names of the build's tasks, or nothing.
    name: String,
    failed_output: OnceLock<String>,
}

impl Reporter {
    pub(super) fn new(display: &Arc<Display>, name: &str) -> Arc<Self> {
        Arc::new(Self { display: display.clone(), name: name.to_owned(), failed_output: OnceLock::new() })
    }

    /// Returns the last output of the first step that failed.
    pub(super) fn failed_output(&self) -> String {
        self.failed_output.get().cloned().unwrap_or_default()
    }

    fn title(&self, title: &str) -> String {
        without_escapes(&match title.strip_prefix('[') {
            _ if self.name.is_empty() => title.to_owned(),
            Some(rest) => format!("[{} {rest}", self.name),
            None => format!("[{}] {title}", self.name),
        })
    }

    /// Applies an event to the state, and returns the text to print.
    fn apply(&self, state: &mut State, event: Event<'_>) -> Option<Vec<u8>> {
        let State { style, running, started, log_bytes_max, warnings } = state;
        match event {
            Event::Started { task, name, .. } => {
                *started += 1;
                let task = running.entry(task).or_insert_with(|| Task::new(*started, self.title(name)));
                Some(style.as_mut()?.started(task))
            }
            Event::Output { task, is_stderr, bytes } => {
                let task = running.get_mut(&task)?;
                let shown = task.record(bytes, *log_bytes_max)?;
                Some(style.as_mut()?.output(task, is_stderr, &shown))
            }
            Event::Status { task, text, done, total } => {
                let task = running.get_mut(&task)?;
                let status = task.update(without_escapes(text), done, total)?;
                Some(style.as_mut()?.status(task, &status))
            }
            Event::Finished { task, outcome, result } => {
                let task = running.remove(&task)?;
                if matches!(outcome, Outcome::Failed(_)) {
                    self.failed_output.get_or_init(|| task.last_lines(FAILED_LINES).join("\n"));
                }
                Some(style.as_mut()?.finished(&task, outcome, result))
            }
            Event::Warning { .. } if warnings.len() >= WARNINGS_MAX => None,
            Event::Warning { file, text, diagnostic } => {
                // Each platform of a build repeats the warnings.
                let long = Some(warning(file, text, diagnostic)).filter(|long| !warnings.contains(long))?;
                warnings.push(long.clone());
                match style {
                    Some(style) => Some(style.warning(&without_escapes(file), diagnostic)),
                    // A warning that is not about style, such as a leaked secret, is always shown.
                    None => diagnostic.rule.is_none().then(|| long.into_bytes()),
                }
            }
        }
    }
}

impl Progress for Reporter {
    fn event(&self, event: Event<'_>) {
        let mut state = self.display.state();
        write(&self.apply(&mut state, event).unwrap_or_default());
    }
}

/// Waits until stderr has been read, if it is a pipe. Docker compose closes that pipe when this
/// process ends, and loses the lines that it has not read by then.
pub(super) fn wait_for_reader() {
    let stderr = std::io::stderr();
    let began = Instant::now();
    let is_pipe = rustix::fs::fstat(&stderr).is_ok_and(|file| FileType::from_raw_mode(file.st_mode) == FileType::Fifo);
    while is_pipe && began.elapsed() < READER_WAIT_MAX && rustix::io::ioctl_fionread(&stderr).is_ok_and(|left| left > 0)
    {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn write(bytes: &[u8]) {
    // A closed stderr must not end the build.
    std::io::stderr().lock().write_all(bytes).ok();
}
