//! Carries out the plan: merges, downsamples and deletes blocks.
//!
//! Every step writes its output before it deletes its input. A process that is killed between the
//! two leaves copies of samples, which queries and the next merge drop.

use super::filter::Filter;
use super::folder::{Folder, StoreError, failed};
use super::head;
use super::merge::Merge;
use super::plan::{self, Job, Policy, Source, State};
use crate::series::Millis;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::time::{Duration, SystemTime};

/// The age at which an unfinished file counts as left behind by a killed process.
const DRAFT_AGE: Duration = Duration::from_secs(600);
/// The most jobs for one project in one run. Its scrapers could otherwise keep the run from ending.
const MAX_PROJECT_JOBS: usize = 128;

/// Turns all head files into blocks. One that fails does not hold up the others.
pub(super) fn seal_heads(folder: &Folder) -> Result<(), StoreError> {
    let heads = folder.heads().map_err(failed("list", &folder.0))?;
    let results: Vec<_> = heads.iter().map(|path| head::seal(folder, path)).collect();
    results.into_iter().collect()
}

/// Deletes unfinished files, and the blocks that exceed retention or budget. It writes nothing, so
/// it works on a full disk.
pub(super) fn delete_excess(folder: &Folder, policy: &Policy, now: Millis) -> Result<(), StoreError> {
    for name in folder.names().map_err(failed("list", &folder.0))?.iter().filter(|name| kernel::file::is_draft(name)) {
        let changed = fs::metadata(folder.0.join(name)).and_then(|metadata| metadata.modified());
        let age = |changed| SystemTime::now().duration_since(changed).unwrap_or_else(|ahead| ahead.duration());
        if changed.is_ok_and(|changed| age(changed) > DRAFT_AGE) {
            folder.delete(name)?;
        }
    }
    let blocks = folder.blocks().map_err(failed("list", &folder.0))?;
    let mut heads = [0; 2];
    for path in folder.heads().map_err(failed("list", &folder.0))? {
        heads[usize::from(Source::of(&path).is_scraped())] += fs::metadata(&path).map_or(0, |metadata| metadata.len());
    }
    plan::deletions(&blocks, heads, policy, now).into_iter().try_for_each(|block| folder.delete(&block.name))
}

/// Merges and downsamples blocks until nothing is due.
pub(super) fn rewrite(folder: &Folder, policy: &Policy, now: Millis) -> Result<(), StoreError> {
    let mut jobs: BTreeMap<Source, usize> = BTreeMap::new();
    loop {
        let mut blocks = folder.blocks().map_err(failed("list", &folder.0))?;
        blocks.retain(|block| block.source.project().is_none() || jobs.get(&block.source) < Some(&MAX_PROJECT_JOBS));
        let Some(job) = plan::next_job(&blocks, policy, now) else { return Ok(()) };
        *jobs.entry(job.source.clone()).or_default() += 1;
        run(folder, &job)?;
    }
}

fn run(folder: &Folder, job: &Job<'_>) -> Result<(), StoreError> {
    let mut merge = Merge::new(Filter::ALL);
    job.inputs.iter().for_each(|block| merge.add_block(folder.0.join(&block.name), None));
    folder.write(
        job.source,
        job.tier,
        job.state,
        merge.by_ref().map(|track| track.downsample(job.tier.resolution())),
    )?;
    for (path, error) in merge.failures {
        if error.kind() != io::ErrorKind::InvalidData && error.raw_os_error() != Some(nix::libc::EIO) {
            return Err(failed("read", &path)(error));
        }
        tracing::warn!("failed to read {}: {error}", path.display());
        fs::rename(&path, path.with_extension(State::Damaged.extension())).map_err(failed("rename", &path))?;
    }
    job.inputs.iter().try_for_each(|block| folder.delete(&block.name))
}
