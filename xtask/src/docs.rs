//! Generates `docs/reference/cli.md` from the CLI definitions, keeping the handwritten text above
//! the marker line.

use crate::shell::{self, Result};
use std::fs;

/// The line in `docs/reference/cli.md` that separates the handwritten text from the generated
/// reference. A CLI test looks for the same line.
const GENERATED: &str = "<!-- below: made by `cargo xtask docs` -->";

/// Regenerates the command reference in `docs/reference/cli.md`.
pub(crate) fn run() -> Result<()> {
    let path = shell::top().join("docs/reference/cli.md");
    let page = fs::read_to_string(&path).map_err(|error| format!("read {}: {error}", path.display()))?;
    let (head, _) = page.split_once(GENERATED).ok_or_else(|| format!("{}: no line {GENERATED}", path.display()))?;
    shell::cargo(&["build", "-p", "shoal"], &[])?;
    let shoal = shell::target().join("debug/shoal");
    let reference = shell::output(&shoal.to_string_lossy(), &["man", "--markdown"])?;
    fs::write(&path, format!("{head}{GENERATED}\n\n{reference}"))
        .map_err(|error| format!("write {}: {error}", path.display()))
}
