//! The hidden commands `system compact` and `system import-metrics`.

use crate::commands::Global;
use crate::error::Error;
use engine::Roots;
use observe::Host;
use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

/// Maximum number of compactions in one process. It repeats while much data is handed over, but
/// ends even if a container floods its log.
const ROUNDS_MAX: usize = 4;

/// Move recent metrics and kept logs to long-term storage, and enforce their budgets
#[derive(Debug, clap::Args)]
pub(crate) struct CompactArgs {}

/// Add samples with timestamps to this host's stored metrics
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// A file in the text format of OpenMetrics
    file: PathBuf,
}

pub(crate) fn compact(global: &Global, _args: &CompactArgs) -> Result<(), Error> {
    let host = Host::open_existing(&Roots::from_option(global.root.as_deref())?);
    let Some(_lock) = host.lock_compaction()? else { return Ok(()) };
    let settings = host.engine().observe_settings()?;
    for _ in 0..ROUNDS_MAX {
        let now = kernel::time::now();
        // Each step runs even if the other fails, since it may free the space that the other lacks.
        let metrics = host.compact_metrics((now / 1_000_000).cast_signed());
        let logs = host.archive_logs(now);
        host.expire_removed(&settings, now);
        metrics?;
        logs?;
        if !host.engine().take_backlog(&settings) {
            break;
        }
    }
    Ok(())
}

pub(crate) fn import(global: &Global, args: &ImportArgs) -> Result<(), Error> {
    let host = Host::open(&Roots::from_option(global.root.as_deref())?)?;
    let name = args.file.display().to_string();
    let file = File::open(&args.file).map_err(|error| Error::new(format!("failed to open {name}: {error}")))?;
    let data = &host.engine().roots().data;
    std::fs::create_dir_all(data)
        .map_err(|error| Error::new(format!("failed to create {}: {error}", data.display())))?;
    println!("Imported {} samples", host.import_metrics(&name, BufReader::new(file))?);
    Ok(())
}
