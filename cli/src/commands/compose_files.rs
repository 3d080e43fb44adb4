//! Loads a compose project from the files of this host, and prints its errors and warnings.

use crate::error::Error;
use crate::remote::caller;
use compose::{Options, Project, Report};
use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Maximum size of a compose file or an env file. The limit also stops reading from an endless
/// device or pipe.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The flags that select a project.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ProjectFlags {
    /// Compose file, or `-` for stdin; later files override earlier ones [default: compose.yaml and
    /// compose.override.yaml]
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: Vec<PathBuf>,
    /// Name of the project [default: the `name` in the file, or the name of its directory]
    #[arg(short, long, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// Directory against which relative paths are resolved [default: that of the first file]
    #[arg(long, value_name = "DIR")]
    pub(crate) project_directory: Option<PathBuf>,
    /// Read variables from this file instead of .env
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Enable the services of this profile
    #[arg(long, value_name = "NAME")]
    pub(crate) profile: Vec<String>,
    /// Keep the networks, volumes, secrets and configs that no service uses
    #[arg(long)]
    pub(crate) all_resources: bool,
}

impl ProjectFlags {
    /// Returns the options for loading. `services` are the services named on the command line.
    pub(crate) fn options(&self, services: &[String]) -> Result<Options, Error> {
        let current_dir =
            caller::directory().map_err(|error| Error::from(error).context("failed to read the current directory"))?;
        let mut environment = caller::variables();
        // Define `PWD` if it is missing. Many compose files use `$PWD`, but it is not set under
        // sudo, cron and systemd.
        environment.entry("PWD".to_owned()).or_insert_with(|| current_dir.to_string_lossy().into_owned());
        Ok(Options {
            current_dir,
            environment,
            files: self.file.clone(),
            project_dir: self.project_directory.clone(),
            name: self.project_name.clone(),
            env_files: self.env_file.clone(),
            profiles: self.profile.clone(),
            services: services.to_vec(),
            ..Options::default()
        })
    }
}

/// Loads a project, lets `check` add its own findings, and prints all messages together.
pub(crate) fn load_with<T>(options: &Options, check: impl FnOnce(Project, &mut Report) -> T) -> Result<T, Error> {
    let mut report = Report::default();
    let checked = compose::load(options, &reader(), &mut report).map(|project| check(project, &mut report));
    finish(&report, checked)
}

/// Prints the warnings of `report`. Returns its errors if it has any, and otherwise `value`.
pub(crate) fn finish<T>(report: &Report, value: Option<T>) -> Result<T, Error> {
    for warning in &report.warnings {
        eprintln!("WARNING: {warning}");
    }
    value.filter(|_| report.errors.is_empty()).ok_or_else(|| Error::of_compose(&report.errors))
}

/// Returns a function that reads files for the `compose` crate. It keeps each file's content,
/// because standard input and pipes can be read only once.
pub(crate) fn reader() -> impl Fn(&Path) -> io::Result<String> {
    let contents = RefCell::new(HashMap::<PathBuf, String>::new());
    move |path| {
        if let Some(text) = contents.borrow().get(path) {
            return Ok(text.clone());
        }
        // A remote client sends the content of its stdin like a file.
        let is_stdin = path == Path::new(compose::STDIN) && !caller::is_remote();
        let text = if is_stdin { read(io::stdin())? } else { read(caller::open(path)?)? };
        contents.borrow_mut().insert(path.to_owned(), text.clone());
        Ok(text)
    }
}

/// Reads the text of a compose file or an env file.
pub(crate) fn read(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
