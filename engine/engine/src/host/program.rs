//! Finds the `shoal` executable, for commands that run later.

use std::io;
use std::path::PathBuf;

/// File name of the program with all commands. It is installed beside `shoal`, which executes it.
pub const FULL: &str = "shoal-full";

/// Returns the path of this executable. In [`FULL`], returns that of the `shoal` beside it, if
/// there is one. Systemd units and links then name the program that users run.
///
/// # Errors
/// Fails if `/proc` is not mounted.
pub fn shoal() -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    // After an upgrade has replaced the executable of a long-lived process, the kernel appends
    // " (deleted)" to its path. The command must then run the new executable.
    let replaced = own.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
    let own = replaced.unwrap_or(own);
    let launcher = own.with_file_name("shoal");
    Ok(if own.ends_with(FULL) && launcher.is_file() { launcher } else { own })
}
