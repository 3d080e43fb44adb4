//! Reads a stack from compose files, with the values of its secrets and configs.

use crate::commands::compose_files::{ProjectFlags, load_with};
use crate::commands::container::flags::read;
use crate::error::Error;
use crate::remote::caller;
use compose::stack::Stack;
use compose::{Options, Project};
use engine::Engine;
use service::FileKind;
use std::path::{Path, PathBuf};

/// The flags that select the compose files of a stack.
#[derive(Debug, clap::Args)]
pub(crate) struct File {
    /// Compose file, or `-` for stdin; later files override earlier ones [default: compose.yaml and
    /// compose.override.yaml]
    #[arg(short = 'c', short_alias = 'f', long = "compose-file", value_name = "FILE", value_delimiter = ',')]
    files: Vec<PathBuf>,
    /// Read variables from this file instead of .env
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Enable the services of this profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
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
        Ok(Self::load(&self.options(name)?, |_| ())?.0)
    }

    /// Like [`Self::read`], for a stack that is only shown and so needs no name of its own.
    pub(super) fn preview(&self, name: Option<&str>) -> Result<Stack, Error> {
        Ok(Self::load(&Options { default_name: Some("stack".to_owned()), ..self.options(name)? }, |_| ())?.0)
    }

    /// Reads the stack of a project that `adapt` has changed first, and also returns its result.
    pub(crate) fn load<T>(options: &Options, adapt: impl FnOnce(&mut Project) -> T) -> Result<(Stack, T), Error> {
        let (adapted, folder, mut stack) = load_with(options, |mut project, report| {
            (adapt(&mut project), project.folder.clone(), Stack::new(project, report))
        })?;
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
        Ok((stack, adapted))
    }
}

/// Reads the value of a secret or config from a file.
pub(super) fn value(kind: FileKind, name: &str, path: &Path) -> Result<Vec<u8>, Error> {
    let value = caller::read(path, kind.bytes_max() as u64)
        .map_err(|error| Error::from(error).context(format!("failed to read {kind} {name}")))?;
    check_size(kind, name, &value)?;
    Ok(value)
}

/// Fails if `value` is too large. `described` identifies the value in the message.
pub(crate) fn check_size(kind: FileKind, described: &str, value: &[u8]) -> Result<(), Error> {
    if value.len() <= kind.bytes_max() {
        return Ok(());
    }
    let error = Error::new(format!("the {kind} {described} is larger than {} KiB", kind.bytes_max() / 1024));
    Err(error.hint("put large files into the image or a volume"))
}
