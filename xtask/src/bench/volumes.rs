//! Benchmarks moves and backups of a volume with 200 files, of which two change.

mod backup;
mod moves;

use super::figure::Figures;
use super::services::number;
use crate::shell::Result;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

type Part = fn(&Options, &mut Figures) -> Result<()>;

const PARTS: &[(&str, Part)] = &[("move", moves::run), ("backup", backup::run)];
const OPTIONS: [&str; 4] = ["--only", "--megabytes", "--rounds", "--json"];
const FILES: u64 = 200;

struct Options {
    /// The size of the data set.
    megabytes: u64,
    rounds: u16,
}

impl Options {
    fn file_bytes(&self) -> u64 {
        self.megabytes * 1_000_000 / FILES
    }

    /// Writes the data set into `folder`: the random files `file-0` to `file-199`.
    fn fill(&self, folder: &Path) -> Result<()> {
        let write = |number| {
            let mut file = File::create(folder.join(format!("file-{number}")))?;
            io::copy(&mut File::open("/dev/urandom")?.take(self.file_bytes()), &mut file)?;
            file.sync_all()
        };
        (0..FILES).try_for_each(write).map_err(|error| format!("failed to fill {}: {error}", folder.display()))
    }
}

/// Runs the part that `--only` names, or all. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(super) fn run(args: &[String]) -> Result<()> {
    if let Some(pair) = args.chunks(2).find(|pair| pair.len() < 2 || !OPTIONS.contains(&pair[0].as_str())) {
        return Err(format!(
            "failed to parse `{}`: the options are {}, each with a value",
            pair[0],
            OPTIONS.join(", ")
        ));
    }
    let only = super::services::names(args, "--only", &PARTS.iter().map(|(name, _)| *name).collect::<Vec<_>>())?;
    let options = Options {
        megabytes: number(args, "--megabytes")?.unwrap_or(2_000).into(),
        rounds: number(args, "--rounds")?.unwrap_or(3),
    };
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    super::observe::isolate()?;
    let mut figures = Figures::default();
    let mut selected = PARTS.iter().filter(|(name, _)| only.is_empty() || only.contains(name));
    let measured = selected.try_for_each(|(_, part)| part(&options, &mut figures));
    if let Some(file) = super::value(args, "--json") {
        std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}"))?;
    }
    measured
}
