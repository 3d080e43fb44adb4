//! `cargo xtask lines`: counts the lines of Rust in each crate.
//!
//! Production lines are the code, comments and blank lines outside of tests. Test lines are the
//! items and modules under `#[cfg(test)]`, and everything in a folder `tests` or `integration`.

use crate::shell::Result;
use crate::workspace;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The crate that is neither shipped nor a test. The total leaves it out.
const TOOLS: &str = "xtask";

const TEST_ATTRIBUTE: &str = "#[cfg(test)]";

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Lines {
    code: usize,
    comment: usize,
    blank: usize,
    test: usize,
}

impl Lines {
    fn add(&mut self, other: Self) {
        self.code += other.code;
        self.comment += other.comment;
        self.blank += other.blank;
        self.test += other.test;
    }

    fn print(self, name: &str) {
        let Self { code, comment, blank, test } = self;
        println!("{name:20} {:>10} {code:>8} {comment:>8} {blank:>8} {test:>8}", code + comment + blank);
    }
}

/// Prints one row for each crate, and the total.
pub(crate) fn run() -> Result<()> {
    let crates = workspace::crates()?;
    let sources = workspace::sources()?;
    let test_modules: Vec<PathBuf> = sources.iter().flat_map(|(name, text)| test_modules(name, text)).collect();
    let mut rows: BTreeMap<&str, Lines> = BTreeMap::new();
    for (name, text) in &sources {
        let Some(owner) = workspace::owner(&crates, name) else { continue };
        let module = Path::new(name).with_extension("");
        let is_test = name.starts_with("integration/")
            || name.split('/').any(|folder| folder == "tests")
            || test_modules.iter().any(|test_module| module.starts_with(test_module));
        let lines = if is_test { Lines { test: text.lines().count(), ..Lines::default() } } else { count(text) };
        rows.entry(&owner.folder).or_default().add(lines);
    }
    let tools = rows.remove(TOOLS).unwrap_or_default();
    let mut total = Lines::default();
    println!("{:20} {:>10} {:>8} {:>8} {:>8} {:>8}", "crate", "production", "code", "comment", "blank", "test");
    for (name, lines) in rows {
        lines.print(name);
        total.add(lines);
    }
    total.print("total");
    tools.print("xtask (not shipped)");
    Ok(())
}

/// Returns the paths, without `.rs`, of the modules that the file `name` declares only for tests.
fn test_modules(name: &str, text: &str) -> Vec<PathBuf> {
    let mut folder = Path::new(name).with_extension("");
    if folder.ends_with("lib") || folder.ends_with("main") {
        folder.pop();
    }
    let next_lines = text.lines().zip(text.lines().skip(1)).filter(|(line, _)| *line == TEST_ATTRIBUTE);
    let modules = next_lines.filter_map(|(_, next)| next.strip_suffix(';')?.rsplit_once("mod "));
    modules.map(|(_, module)| folder.join(module)).collect()
}

/// Counts the lines of a file that is compiled without tests too.
fn count(text: &str) -> Lines {
    let mut counts = Lines::default();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        match line.trim_start() {
            "" => counts.blank += 1,
            TEST_ATTRIBUTE => counts.test += 1 + skip_item(&mut lines, line.trim_end_matches(TEST_ATTRIBUTE)),
            rest if rest.starts_with("//") => counts.comment += 1,
            _ => counts.code += 1,
        }
    }
    counts
}

/// Consumes the next item, field or statement, which rustfmt has formatted at `indent`. Returns the
/// number of its lines.
fn skip_item<'a>(lines: &mut impl Iterator<Item = &'a str>, indent: &str) -> usize {
    let mut skipped = 0;
    let mut is_block = false;
    for line in lines {
        skipped += 1;
        let Some(own) = line.strip_prefix(indent).filter(|rest| !rest.starts_with(' ')) else { continue };
        // Inside a block, a line of a string can have any indentation.
        let is_last = if is_block { own == "}" || own == "};" } else { own.ends_with([';', ',', '}']) };
        if is_last {
            break;
        }
        is_block |= own.ends_with('{');
    }
    skipped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_after_a_test_item_is_production_code() {
        let text = "//! A\n\n#[cfg(test)]\nmod samples;\nstruct A {\n    #[cfg(test)]\n    a: u8,\n}\n\
                    #[cfg(test)]\nmod tests {\n    fn b() {\n    }\nin a string;\n}\nfn c() {}\n";
        assert_eq!(count(text), Lines { code: 3, comment: 1, blank: 1, test: 10 });
        assert_eq!(test_modules("a/src/lib.rs", text), [Path::new("a/src/samples")]);
        assert_eq!(test_modules("a/src/b.rs", text), [Path::new("a/src/b/samples")]);
    }
}
