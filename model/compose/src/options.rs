//! The options that select a project, and the search for its files and variables.

use crate::{Report, dotenv, path};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use yaml::Place;

/// Environment variables by name.
pub type Environment = BTreeMap<String, String>;

/// A function that returns the content of a file. It receives an absolute path or [`STDIN`], and
/// may be called more than once for the same file. It must replace invalid UTF-8 with U+FFFD. The
/// parsers reject that character everywhere except in the comments of env files.
pub type ReadFile<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

/// The file name that stands for standard input.
pub const STDIN: &str = "-";

/// The names of a project's main file and of its override file, in order of preference.
const MAIN_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];

/// The options of `docker compose` that select a project. Paths may be relative.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The absolute path of the current directory. With `.`, the project's paths stay relative.
    pub current_dir: PathBuf,
    /// The environment of the process.
    pub environment: Environment,
    /// `-f`. Defaults to `COMPOSE_FILE`, then to the files in the current directory or above it.
    pub files: Vec<PathBuf>,
    /// `--project-directory`. Defaults to the folder of the first file.
    pub project_dir: Option<PathBuf>,
    /// `-p`. Defaults to `COMPOSE_PROJECT_NAME`, then to `name`, then to the directory's name.
    pub name: Option<String>,
    /// If true, the project name is not validated. `stack deploy` sets this, because stack names
    /// follow other rules, which it checks itself.
    pub any_name: bool,
    /// With `any_name`, the name of a project that has no other.
    pub default_name: Option<String>,
    /// `--env-file`. Defaults to `COMPOSE_ENV_FILES`, then to `.env` in the project directory.
    pub env_files: Vec<PathBuf>,
    /// `--profile`. Defaults to `COMPOSE_PROFILES`. The profile `*` enables every service.
    pub profiles: Vec<String>,
    /// Services named on the command line. Their profiles are enabled too.
    pub services: Vec<String>,
    /// Leaves the files of `env_file` unread (`--no-env-resolution`).
    pub skip_env_files: bool,
    /// Leaves out the checks between services and resources (`--no-consistency`).
    pub skip_consistency: bool,
    /// Leaves out the default network and the implied dependencies (`--no-normalize`).
    pub skip_normalization: bool,
}

/// The files and variables of a project. All paths are absolute.
pub(crate) struct Sources {
    pub(crate) files: Vec<PathBuf>,
    pub(crate) folder: PathBuf,
    pub(crate) env_files: Vec<PathBuf>,
    pub(crate) environment: Environment,
}

/// Reads files, and names them in messages.
#[derive(Clone, Copy)]
pub(crate) struct Files<'a> {
    pub(crate) read: ReadFile<'a>,
    pub(crate) current_dir: &'a Path,
}

impl Files<'_> {
    /// Returns the name of `file` for messages: relative if it is below the current directory.
    pub(crate) fn name(&self, file: &Path) -> String {
        match file == Path::new(STDIN) {
            true => "<stdin>".to_owned(),
            false => file.strip_prefix(self.current_dir).unwrap_or(file).to_string_lossy().into_owned(),
        }
    }

    /// Returns the content of `file`, or reports at `place` why it cannot be read.
    pub(crate) fn required(&self, file: &Path, place: &Place, report: &mut Report) -> Option<String> {
        report.check(place, &format!("failed to read {}", self.name(file)), (self.read)(file))
    }

    pub(crate) fn exists(&self, file: &Path) -> bool {
        let absent = [ErrorKind::NotFound, ErrorKind::IsADirectory, ErrorKind::NotADirectory];
        !(self.read)(file).is_err_and(|error| absent.contains(&error.kind()))
    }

    /// Adds the variables of `env_files` to `environment`, without changing those that it has.
    pub(crate) fn add_variables(
        &self,
        env_files: &[PathBuf],
        environment: &mut Environment,
        place: &Place,
        report: &mut Report,
    ) {
        let mut variables = Environment::new();
        for file in env_files {
            let text = self.required(file, place, report).unwrap_or_default();
            if !report.allow_copy(place, text.len()) {
                break;
            }
            dotenv::parse(&self.name(file), &text, &|name| environment.get(name).cloned(), &mut variables, report);
        }
        for (name, value) in variables {
            environment.entry(name).or_insert(value);
        }
    }

    /// Returns the `.env` file of `folder`, if there is one.
    pub(crate) fn default_env_file(&self, folder: &Path) -> Vec<PathBuf> {
        Some(folder.join(".env")).filter(|file| self.exists(file)).into_iter().collect()
    }
}

impl Options {
    /// Finds the files of the project and reads its variables.
    pub(crate) fn sources(&self, files: Files<'_>, report: &mut Report) -> Option<Sources> {
        let mut env_files = self.absolute(&self.env_files);
        if env_files.is_empty() {
            env_files = self.absolute(&list(&self.environment, "COMPOSE_ENV_FILES", ","));
        }
        let use_default = env_files.is_empty() && !is_true(&self.environment, "COMPOSE_DISABLE_ENV_FILE");
        let mut environment = self.environment.clone();
        files.add_variables(&env_files, &mut environment, &Place::default(), report);
        let add_default = |folder: &Path, environment: &mut Environment, report: &mut Report| {
            let env_files = if use_default { files.default_env_file(folder) } else { Vec::new() };
            files.add_variables(&env_files, environment, &Place::default(), report);
        };

        // `.env` may set `COMPOSE_FILE`, which may move the project directory to a folder that has
        // another `.env`. Both files are read.
        let mut paths = self.absolute(&self.files);
        let first_folder = self.folder(&paths);
        add_default(&first_folder, &mut environment, report);
        if paths.is_empty() {
            let separator = environment.get("COMPOSE_PATH_SEPARATOR").filter(|text| !text.is_empty());
            paths = self.absolute(&list(&environment, "COMPOSE_FILE", separator.map_or(":", String::as_str)));
        }
        if paths.is_empty() {
            paths = search(&first_folder, files, report)?;
        }
        let folder = self.folder(&paths);
        if folder != first_folder {
            add_default(&folder, &mut environment, report);
        }
        Some(Sources { files: paths, folder, env_files, environment })
    }

    fn absolute(&self, paths: &[impl AsRef<Path>]) -> Vec<PathBuf> {
        let absolute = |file: &Path| match file == Path::new(STDIN) {
            true => file.to_owned(),
            false => path::clean(&self.current_dir.join(file)),
        };
        paths.iter().map(|file| absolute(file.as_ref())).collect()
    }

    /// Returns the project directory for the compose files `paths`.
    fn folder(&self, paths: &[PathBuf]) -> PathBuf {
        match (&self.project_dir, paths.iter().find(|file| *file != Path::new(STDIN))) {
            (Some(folder), _) => path::clean(&self.current_dir.join(folder)),
            (None, Some(file)) => path::parent(file),
            (None, None) => self.current_dir.clone(),
        }
    }
}

/// Returns the main file and the override file of `start`, or of the nearest folder above it.
fn search(start: &Path, files: Files<'_>, report: &mut Report) -> Option<Vec<PathBuf>> {
    let mut find = |folder: &Path, names: [&str; 4]| {
        let mut found = names.into_iter().map(|name| folder.join(name)).filter(|file| files.exists(file));
        let first = found.next()?;
        for other in found {
            report.warn(&Place::default(), format!("using {} and not {}", files.name(&first), files.name(&other)));
        }
        Some(first)
    };
    for folder in start.ancestors() {
        if let Some(main) = find(folder, MAIN_FILES) {
            return Some([main].into_iter().chain(find(folder, OVERRIDE_FILES)).collect());
        }
    }
    let names = MAIN_FILES.join(", ");
    let message = format!("no configuration file provided: none of {names} is in {} or above it", start.display());
    report.error(&Place::default(), message);
    None
}

/// Splits the value of the variable `name` at `separator`.
pub(crate) fn list(environment: &Environment, name: &str, separator: &str) -> Vec<String> {
    let parts = environment.get(name).into_iter().flat_map(|value| value.split(separator));
    parts.map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

fn is_true(environment: &Environment, name: &str) -> bool {
    environment.get(name).is_some_and(|value| ["1", "t", "true"].contains(&value.to_ascii_lowercase().as_str()))
}
