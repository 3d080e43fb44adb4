//! Events of a running build, and its cancellation.

use crate::error::{BuildError, Diagnostic};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of a task in the progress output. It is unique within one `Builder`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub usize);

/// An event of a task: a step of the Dockerfile, a pull or an export.
#[derive(Debug, Clone)]
pub enum Event<'a> {
    /// `name` is a whole title, such as `[web 2/5] RUN make`. `stage` is empty outside of stages.
    Started {
        task: TaskId,
        stage: &'a str,
        name: &'a str,
    },
    Output {
        task: TaskId,
        is_stderr: bool,
        bytes: &'a [u8],
    },
    /// A transfer or another part of a task. `done` and `total` are bytes.
    Status {
        task: TaskId,
        text: &'a str,
        done: u64,
        total: Option<u64>,
    },
    /// `result` is a short id of the step's result, or empty.
    Finished {
        task: TaskId,
        outcome: Outcome<'a>,
        result: &'a str,
    },
    /// `text` is the content of the Dockerfile `file`.
    Warning {
        file: &'a str,
        text: &'a str,
        diagnostic: &'a Diagnostic,
    },
}

/// The end of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    Done,
    Cached,
    /// The target does not need the task.
    Skipped,
    Cancelled,
    Failed(&'a str),
}

/// A receiver of events. It is called from several threads.
pub trait Progress: Send + Sync {
    /// Handles one event.
    fn event(&self, event: Event<'_>);
}

/// A flag that stops a build. Clones share it. All work checks it at least every 100 ms.
#[derive(Debug, Clone, Default)]
pub struct Cancel {
    flag: Arc<AtomicBool>,
    parent: Option<Arc<Self>>,
}

impl Cancel {
    /// Asks all work to stop.
    pub fn cancel(&self) {
        self.flag.store(true, Ordering::Relaxed);
    }

    /// Returns true once [`cancel`](Self::cancel) was called.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.flag.load(Ordering::Relaxed) || self.parent.as_ref().is_some_and(|parent| parent.is_cancelled())
    }

    /// Fails once [`cancel`](Self::cancel) was called.
    pub(crate) fn check(&self) -> Result<(), BuildError> {
        if self.is_cancelled() { Err(BuildError::Cancelled) } else { Ok(()) }
    }

    /// Returns a flag that is cancelled with this one, and can also be cancelled on its own.
    #[must_use]
    pub fn child(&self) -> Self {
        Self { flag: Arc::default(), parent: Some(Arc::new(self.clone())) }
    }
}
