//! Reads a stack from compose files, and stores its secrets and configs in the mesh.

use super::secrets::{Prepared, ensure, require, set_versions};
use crate::commands::compose::files::{ProjectFlags, load_with};
use crate::commands::container::flags::read;
use crate::commands::mesh::client::Client;
use crate::error::Error;
use crate::remote::caller;
use compose::Options;
use compose::stack::{Stack, StackFile, StackFileSource, Unencrypted};
use engine::Engine;
use std::path::PathBuf;

/// The flags that select the compose files of a stack.
#[derive(Debug, clap::Args)]
pub(crate) struct File {
    /// Compose file, or `-` for stdin; later files override earlier ones [default: compose.yaml and
    /// compose.override.yaml]
    #[arg(short = 'c', long = "compose-file", value_name = "FILE", value_delimiter = ',')]
    files: Vec<PathBuf>,
    /// Read variables from this file instead of .env
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Enable the services of this profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Accept networks that ask for encryption, although the mesh sends the traffic of containers
    /// unencrypted; only safe if the nodes are connected through a VPN
    #[arg(long)]
    allow_unencrypted: bool,
}

impl File {
    /// Returns the options for loading the files. `name` overrides the name in the files.
    pub(crate) fn options(&self, name: Option<&str>) -> Result<Options, Error> {
        let flags = ProjectFlags {
            file: self.files.clone(),
            project_name: name.map(str::to_owned),
            env_file: self.env_file.clone(),
            profile: self.profile.clone(),
            ..ProjectFlags::default()
        };
        Ok(Options { any_name: true, ..flags.options(&[])? })
    }

    /// Reads the stack and prints its warnings. `name` overrides the name in the files.
    pub(super) fn read(&self, name: Option<&str>) -> Result<Stack, Error> {
        let unencrypted = if self.allow_unencrypted { Unencrypted::Allow } else { Unencrypted::Refuse };
        let options = self.options(name)?;
        let (folder, mut stack) =
            load_with(&options, |project, report| (project.folder.clone(), Stack::new(project, unencrypted, report)))?;
        for spec in &mut stack.services {
            let container = &mut spec.template.container;
            let profile = container.seccomp_file();
            container.seccomp_profile =
                profile.map(|file| read(&folder.join(file)).map_err(|error| error.code(1))).transpose()?;
            // Validate every service before deploying any. The node runs the same check, but one
            // service at a time, so a failure there would leave the stack partly deployed.
            Engine::check_template(container)
                .map_err(|error| Error::from(error).context(format!("service {} cannot run", spec.name)).code(1))?;
        }
        Ok(stack)
    }
}

/// Creates or updates the secrets and configs of `stack`, and makes its services use their current
/// versions. Nothing is stored unless a dry run has succeeded for all of them.
pub(super) fn store(client: &Client, stack: &mut Stack, dry_run: bool) -> Result<Vec<Prepared>, Error> {
    let values: Vec<Option<Vec<u8>>> = stack.files.iter().map(value).collect::<Result<_, _>>()?;
    let prepare_all = |dry_run: bool| -> Result<Vec<Prepared>, Error> {
        let prepare = |(file, value): (&StackFile, &Option<Vec<u8>>)| match value {
            Some(value) => ensure(client, &stack.name, file, value, dry_run),
            None => require(client, file.kind, &file.name),
        };
        stack.files.iter().zip(&values).map(prepare).collect()
    };
    let planned = prepare_all(true)?;
    let prepared = if dry_run { planned } else { prepare_all(false)? };
    stack.services.iter_mut().for_each(|spec| set_versions(spec, &prepared));
    Ok(prepared)
}

/// Returns the value of a secret or config, or `None` for an external one.
fn value(file: &StackFile) -> Result<Option<Vec<u8>>, Error> {
    Ok(match &file.source {
        StackFileSource::External => None,
        StackFileSource::Value(value) => Some(value.clone().into_bytes()),
        StackFileSource::Path(path) => Some(
            caller::read(path, file.kind.bytes_max() as u64)
                .map_err(|error| Error::from(error).context(format!("failed to read {} {}", file.kind, file.name)))?,
        ),
    })
}
