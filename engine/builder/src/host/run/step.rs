//! The description of a step that both kinds of isolation receive.

use super::secret::Values;
use super::volumes::Caches;
use crate::graph::Run;
use crate::progress::{Cancel, Progress, TaskId};
use crate::request::RunSettings;
use container::DeviceRequest;
use engine::{Engine, Sandbox, SandboxProcess};
use image::store::built::Stack;
use std::path::{Path, PathBuf};

/// A RUN step and its directories.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Step<'a> {
    pub(crate) run: &'a Run,
    /// The task that receives the command's output.
    pub(crate) task: TaskId,
    /// The layer directories of `run.base`, base first.
    pub(crate) lower: &'a [PathBuf],
    /// An empty directory that receives the changes, in the format of overlayfs. The caller gives
    /// it the owner, mode and time of the root directory of `run.base`.
    pub(crate) upper: &'a Path,
    /// An empty directory on the file system of `upper`.
    pub(crate) work: &'a Path,
    /// One entry for each of `run.mounts`: the layer directories, base first, of the node that a
    /// bind mount or the seed of a cache mount names. Other mounts have an empty list. The mount's
    /// source path is resolved inside these layers. For a context, the caller passes a directory
    /// that has the selected files at their paths.
    pub(crate) sources: &'a [Vec<PathBuf>],
}

/// Returns the directories of a stack, base first.
pub(in crate::host) fn directories(stack: &Stack) -> Vec<PathBuf> {
    stack.lower.iter().rev().cloned().collect()
}

/// A step with the resources that were reserved for it.
pub(super) struct Job<'a> {
    pub(super) step: &'a Step<'a>,
    pub(super) engine: &'a Engine,
    pub(super) sandbox: &'a Sandbox,
    pub(super) settings: &'a RunSettings,
    /// The working directory of shoal, which the step's thread leaves.
    pub(super) directory: &'a Path,
    pub(super) env: Vec<String>,
    pub(super) devices: Vec<DeviceRequest>,
    pub(super) secrets: &'a Values,
    pub(super) caches: &'a Caches,
    pub(super) progress: &'a dyn Progress,
    pub(super) cancel: &'a Cancel,
}

impl Job<'_> {
    /// Describes the step's process for the engine.
    pub(super) fn process(&self, mounts: Vec<oci::spec::Mount>) -> SandboxProcess {
        let run = self.step.run;
        SandboxProcess {
            args: run.argv.clone(),
            env: self.env.clone(),
            user: run.user.clone(),
            workdir: run.working_dir.clone(),
            privileged: run.insecure,
            devices: self.devices.clone(),
            mounts,
        }
    }
}
