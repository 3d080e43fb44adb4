//! Writes to stdout without the panic of the standard macros.

use std::io::{self, Write as _};
use std::sync::OnceLock;

macro_rules! print {
    ($($text:tt)*) => { $crate::output::print(format_args!($($text)*)) };
}

macro_rules! println {
    ($($text:tt)*) => { print!("{}\n", format_args!($($text)*)) };
}

/// The first error of a write.
static ERROR: OnceLock<io::Error> = OnceLock::new();

pub(crate) fn print(text: std::fmt::Arguments<'_>) {
    if let Err(error) = io::stdout().write_fmt(text).and_then(|()| io::stdout().flush()) {
        ERROR.get_or_init(|| error);
    }
}

/// Returns the reason why output was lost. A closed pipe is no error.
pub(crate) fn error() -> Option<&'static io::Error> {
    ERROR.get().filter(|error| error.kind() != io::ErrorKind::BrokenPipe)
}
