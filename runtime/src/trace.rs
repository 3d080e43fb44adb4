//! Debug messages for each setup phase, so that `--debug` shows where a start hangs.

use std::fmt;
use std::rc::Rc;

type Write = dyn Fn(&str);

/// A destination for debug messages about container setup. `Trace::default()` discards them.
#[derive(Clone, Default)]
pub struct Trace(Option<Rc<Write>>);

impl Trace {
    /// Creates a sink that passes each message to `write`. The init process also uses it, until
    /// `execve`.
    pub fn new(write: impl Fn(&str) + 'static) -> Self {
        Self(Some(Rc::new(write)))
    }

    /// Emits a message. Calls `line` only if tracing is enabled.
    pub fn say<S: AsRef<str>>(&self, line: impl FnOnce() -> S) {
        if let Some(write) = &self.0 {
            write(line().as_ref());
        }
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Trace" } else { "no trace" })
    }
}
