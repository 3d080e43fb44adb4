//! Builds command lines for the benchmarked runtimes and interleaves their runs.

use super::super::bundle::{Bundle, NO_OP};
use crate::shell::Result;
use std::ffi::OsString;
use std::path::PathBuf;

/// A runtime under measurement.
#[derive(Debug)]
pub(super) struct Tool {
    pub(super) name: &'static str,
    pub(super) path: PathBuf,
}

/// The runtimes and the bundle for one benchmark environment (cgroup v1, cgroup v2 or the VM). The
/// first entry of `tools` is `shoal-runtime`.
#[derive(Debug)]
pub(super) struct Bench {
    pub(super) tools: Vec<Tool>,
    pub(super) bundle: Bundle,
    pub(super) view: String,
}

impl Bench {
    /// Returns the `shoal-runtime` tool.
    pub(super) fn ours(&self) -> &Tool {
        &self.tools[0]
    }

    /// Returns `Some(goal)` if `tool` is the runtime against which performance goals are set, and
    /// `None` otherwise. That runtime is crun, or runc if crun is unavailable.
    pub(super) fn goal(&self, tool: &Tool, goal: f64) -> Option<f64> {
        let reference = self.tools.get(1).filter(|first| matches!(first.name, "crun" | "runc"));
        reference.is_some_and(|reference| reference.name == tool.name).then_some(goal)
    }

    /// Returns the number of measured rounds, which is reduced in the slow VM.
    pub(super) fn rounds(&self, usual: usize) -> usize {
        if self.view == "vm" { usual.div_ceil(3) } else { usual }
    }
}

impl Tool {
    /// Returns the command line `TOOL --root DIR ARGS…`.
    pub(super) fn line(&self, bundle: &Bundle, args: &[&str]) -> Vec<OsString> {
        let root = bundle.root().join(self.name);
        let head = [self.path.clone().into(), "--root".into(), root.into_os_string()];
        head.into_iter().chain(args.iter().map(OsString::from)).collect()
    }

    /// Returns the command line that runs or creates the bundle's container as `id`.
    pub(super) fn run(&self, bundle: &Bundle, verb: &str, id: &str) -> Vec<OsString> {
        let mut line = self.line(bundle, &[verb, "--bundle"]);
        line.extend([bundle.path().as_os_str().to_owned(), id.into()]);
        line
    }

    /// Returns a `run` command line with a container id unique to this round.
    pub(super) fn run_once(&self, bundle: &Bundle, round: usize) -> Vec<OsString> {
        self.run(bundle, "run", &format!("bench-{}-{}-{round}", std::process::id(), self.name))
    }

    /// Returns the command line for `probe floor`, a minimal container launcher whose cost is a
    /// lower bound for any runtime.
    pub(super) fn floor(&self, bundle: &Bundle) -> Vec<OsString> {
        let rootfs = bundle.path().join("rootfs").into_os_string();
        [self.path.clone().into(), "floor".into(), rootfs, NO_OP[0].into(), NO_OP[1].into()].into()
    }
}

/// Runs the tools in turn `warm + rounds` times and discards the first `warm` results.
///
/// A tool that fails is skipped from then on, and its entry holds the error.
pub(super) fn interleave<T>(
    tools: &[&Tool],
    rounds: usize,
    warm: usize,
    mut turn: impl FnMut(&Tool, usize) -> Result<T>,
) -> Vec<Result<Vec<T>>> {
    let mut all: Vec<Result<Vec<T>>> = tools.iter().map(|_| Ok(Vec::new())).collect();
    for round in 0..warm + rounds {
        for (tool, kept) in tools.iter().zip(&mut all) {
            let Ok(list) = kept else { continue };
            match turn(tool, round) {
                Ok(value) if round >= warm => list.push(value),
                Ok(_) => {}
                Err(why) => *kept = Err(format!("{} fails or hangs in round {round}: {why}", tool.name)),
            }
        }
    }
    all
}
