//! Compares a repeated `backup create` with `restic backup`, each into a folder of its own.
//!
//! A container runs with the volume, so shoal also freezes it. restic has its cache.

use super::{FILES, Options};
use crate::bench::figure::Figures;
use crate::bench::observe::rig::{Host, IMAGE, median, pack_busybox};
use crate::shell::{self, Result};
use std::path::Path;
use std::time::{Duration, Instant};

/// The highest ratio to restic's time.
const GOAL: f64 = 1.0;
/// The pause before each round. Real backups are far apart, so the last changes are not recent.
const REST: Duration = Duration::from_millis(1_500);

pub(super) fn run(options: &Options, figures: &mut Figures) -> Result<()> {
    let program = crate::clients::restic()?.display().to_string();
    let root = std::env::temp_dir().join(format!("shoal-bench-backup-{}", std::process::id()));
    let host = Host::new(&shell::bin_dir().join("shoal"), root.display().to_string())?;
    let [content, ours, theirs, cache, key] =
        ["data/volumes/data/_data", "ours", "theirs", "cache", "key"].map(|name| host.path(name));
    pack_busybox(&host.path(""))?;
    host.shoal(&["import", "-c", "ENV PATH=/bin", &host.path("image.tar"), IMAGE])?;
    host.shoal(&["run", "-d", "--network", "none", "-v", "data:/data", IMAGE, "sleep", "1d"])?;
    options.fill(Path::new(&content))?;
    std::fs::write(&key, "benchmark").map_err(|error| format!("failed to write {key}: {error}"))?;
    let restic =
        |args: &[&str]| shell::output(&program, &[&["-r", &theirs, "-p", &key, "--cache-dir", &cache], args].concat());
    restic(&["init"])?;
    let back_up = |contender: usize| {
        let began = Instant::now();
        let done = if contender == 0 {
            host.shoal(&["backup", "create", "--to", &ours, "data"])
        } else {
            restic(&["backup", &content])
        };
        done.map(|_| began.elapsed().as_secs_f64())
    };
    std::thread::sleep(REST);
    figures.ratio("backup-first", "s", back_up(0)?, "restic", back_up(1)?, None);
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..usize::from(options.rounds) {
        std::thread::sleep(REST);
        for file in [2 * round, 2 * round + 1] {
            let (to, size) =
                (format!("of={content}/file-{}", file as u64 % FILES), format!("bs={}", options.file_bytes()));
            shell::output("dd", &["if=/dev/urandom", &to, &size, "count=1", "iflag=fullblock", "conv=fsync"])?;
        }
        for contender in [round % 2, 1 - round % 2] {
            times[contender].push(back_up(contender)?);
        }
    }
    figures.ratio("backup-repeated", "s", median(&times[0]), "restic", median(&times[1]), Some(GOAL));
    Ok(())
}
