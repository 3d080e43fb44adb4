//! Engine benchmarks that move many bytes: `commit`, `logs` and the page cache of image files.

use super::super::figure::Figures;
use super::super::measured::{cost, least_and_median};
use super::{Bench, FILE_BYTES, IMAGE, Tool};
use crate::shell::{self, Result};
use std::ffi::OsString;
use std::time::Instant;

/// Number of times each tool is measured. The median is reported.
const ROUNDS: usize = 3;

/// The line that the container prints repeatedly to fill its log. With the log format's overhead,
/// each copy takes 180 bytes on disk.
const LINE: &str =
    "2026-01-02T15:04:05Z INFO request method=GET path=/api/v1/orders/1234567 status=200 bytes=5120 duration=1.2ms";

impl Bench {
    /// Measures `commit` of 500 MB plus the first run of the new image.
    pub(super) fn commit(&self, figures: &mut Figures) -> Result<()> {
        let tools: Vec<&Tool> = self.builds().chain(self.docker.as_ref().map(|docker| &docker.tool)).collect();
        let count = format!("count={}", 500 / self.part);
        for tool in &tools {
            tool.output(&[
                "run",
                "--name",
                "written",
                IMAGE,
                "busybox",
                "dd",
                "if=/dev/urandom",
                "of=/data",
                "bs=1000000",
                &count,
            ])?;
        }
        let seconds = medians(&tools, |tool| {
            shell::output("sync", &[])?;
            let begun = Instant::now();
            tool.output(&["commit", "written", "committed:1"])?;
            tool.output(&["run", "--rm", "committed:1", "true"])?;
            let seconds = begun.elapsed().as_secs_f64();
            tool.output(&["rmi", "committed:1"])?;
            Ok(seconds)
        })?;
        figures.bound("commit-and-run", "s", seconds[0], 2.9);
        for (tool, theirs) in tools.iter().zip(&seconds).skip(1) {
            figures.ratio("commit-and-run", "s", seconds[0], tool.name, *theirs, None);
        }
        tools.iter().try_for_each(|tool| self.remove_all(tool))
    }

    /// Measures the CPU time of `shoal logs` on a 1 GB log. The reference is the time that ripgrep
    /// needs to scan the same log file.
    pub(super) fn logs(&self, figures: &mut Figures) -> Result<()> {
        if shell::output("rg", &["--version"]).is_err() {
            figures.unmeasured("logs-cpu", "ripgrep is not installed");
            return Ok(());
        }
        let script = format!("busybox yes '{LINE}' | busybox head -n {}", 1_000_000_000 / 180 / self.part);
        let id = self.ours.output(&["run", "-d", "--log-opt", "max-size=2g", IMAGE, "busybox", "sh", "-c", &script])?;
        self.ours.output(&["wait", &id])?;
        let file = self.ours.output(&["inspect", "-f", "{{.LogPath}}", &id])?;
        let search = ["sh", "-c", "rg -c timeout \"$0\"; test $? = 1", &file].map(OsString::from).to_vec();
        let mut readers = vec![("shoal", self.ours.line(&["logs", &id])), ("rg", search)];
        if let Some(baseline) = &self.baseline {
            let on_our_log = Tool { head: self.ours.head.clone(), ..baseline.clone() };
            readers.push((baseline.name, on_our_log.line(&["logs", &id])));
        }
        let cpu = medians(&readers, |(_, line)| Ok(cost(line)?.cpu_ms))?;
        for ((name, _), theirs) in readers.iter().zip(&cpu).skip(1) {
            figures.ratio("logs-cpu", "ms", cpu[0], name, *theirs, (*name == "rg").then_some(5.0));
        }
        self.remove_all(&self.ours)
    }

    /// Measures how much page cache a container uses to read an uncached image file, as a multiple
    /// of the file's size.
    pub(super) fn page_cache(&self, figures: &mut Figures) -> Result<()> {
        let tools: Vec<&Tool> = self.builds().collect();
        let filled = medians(&tools, |tool| {
            // Evict this tool's image layers from the page cache, without dropping the whole host's
            // cache.
            let evict =
                "sync; for tar in \"$0\"/data/images/layers/*/tar; do dd if=\"$tar\" iflag=nocache count=0; done; true";
            shell::output("sh", &["-c", evict, &self.folder.join(tool.name).to_string_lossy()])?;
            let cached = cache_of_reader(tool)?;
            self.remove_all(tool)?;
            Ok(cached / FILE_BYTES as f64)
        })?;
        // Ideally the page cache grows by exactly the file's size, a ratio of 1.0. The goal allows
        // 5 % more, because the container's own executable is cached too.
        figures.bound("page-cache-per-byte", "x", filled[0], 1.05);
        if let Some(theirs) = filled.get(1) {
            figures.ratio("page-cache-per-byte", "x", filled[0], "baseline", *theirs, None);
        }
        Ok(())
    }
}

/// Starts a container that reads the image's large file and keeps running. Returns the bytes of
/// page cache charged to it.
pub(super) fn cache_of_reader(tool: &Tool) -> Result<f64> {
    let id = tool.output(&["run", "-d", "--network", "none", IMAGE, "sleep", "1000"])?;
    tool.output(&["exec", &id, "busybox", "dd", "if=/big", "of=/dev/null", "bs=1M"])?;
    let stat = tool.output(&["exec", &id, "cat", "/sys/fs/cgroup/memory/memory.stat"])?;
    let cache = stat.lines().find_map(|line| line.strip_prefix("total_cache ")?.parse().ok());
    cache.ok_or_else(|| format!("memory.stat of {id} has no total_cache: {stat}"))
}

/// Calls `measure` on each of the competitors in `sides` in turn, for [`ROUNDS`] rounds. Returns
/// each competitor's median.
pub(super) fn medians<T>(sides: &[T], measure: impl Fn(&T) -> Result<f64>) -> Result<Vec<f64>> {
    let mut values = vec![Vec::new(); sides.len()];
    for _ in 0..ROUNDS {
        for (side, values) in sides.iter().zip(&mut values) {
            values.push(measure(side)?);
        }
    }
    Ok(values.iter().map(|values| least_and_median(values).1).collect())
}
