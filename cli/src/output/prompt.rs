//! Asks the user to confirm an action. Each function fails if stdin is not a terminal.

use crate::error::Error;
use std::io::{self, IsTerminal};

/// Fails unless the user confirms `question`, or has passed `--yes`.
pub(crate) fn confirmed(question: &str, yes: bool) -> Result<(), Error> {
    if yes || ask(question, "--yes")? { Ok(()) } else { Err(Error::new("nothing was done")) }
}

/// Fails unless the user confirms `question`, or has passed `--force`.
pub(crate) fn accepted(question: &str, force: bool) -> Result<(), Error> {
    if force || ask(question, "--force")? { Ok(()) } else { Err(Error::new("nothing was done")) }
}

/// Prints `warning` as docker does, and returns true if the user wants to continue.
pub(crate) fn warned(warning: &str) -> Result<bool, Error> {
    ask(&format!("WARNING! {warning}\nAre you sure you want to continue?"), "-f")
}

/// Returns true if the user agrees to remove `objects`, or has passed `--force`.
pub(crate) fn agreed(objects: &str, force: bool) -> Result<bool, Error> {
    let question = format!("WARNING! This will remove {objects}.\nAre you sure you want to continue?");
    Ok(force || ask(&question, "--force").map_err(|error| error.code(2))?)
}

fn ask(question: &str, flag: &str) -> Result<bool, Error> {
    if !io::stdin().is_terminal() {
        return Err(Error::new("not confirmed: stdin is not a terminal").hint(format!("use {flag}")));
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
