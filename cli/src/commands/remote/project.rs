//! Finds the files and variables of a compose project by loading it on the client. The server then
//! loads the project again, from these files and variables alone.

use super::parsed::Parsed;
use crate::commands::compose_files::{self, ProjectFlags};
use crate::commands::container::copy::End;
use crate::commands::stack::file::File as StackFlags;
use crate::error::Error;
use clap::FromArgMatches as _;
use client::remote::protocol::{Request, SentFile};
use compose::{Environment, Options, Project, Report};
use container::Setting;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// Commands that create containers, and so need secrets, configs and seccomp profiles.
const CREATING: [&str; 6] =
    ["compose up", "compose create", "compose run", "compose scale", "stack deploy", "stack plan"];
/// The other commands that always read the compose files.
const TRANSFERRING: [&str; 4] = ["compose build", "compose pull", "compose push", "compose watch"];

/// Adds the command's project to `request`, if it has one, and returns the images for which the
/// host may need a login. The server reports the project's errors.
pub(super) fn add(parsed: &Parsed<'_>, request: &mut Request) -> Result<Vec<String>, Error> {
    let Some(options) = options(parsed)? else { return Ok(Vec::new()) };
    let mut loader = Loader { parsed, options, files: RefCell::new(std::mem::take(&mut request.files)) };
    let whole = loader.load(&loader.options.environment);
    request.files = loader.files.borrow().clone();
    let mut environment = std::mem::take(&mut loader.options.environment);
    let mut names: Vec<String> = environment.keys().cloned().collect();
    names.retain(|name| !name.starts_with("COMPOSE_") && !request.variables.contains_key(name));
    remove_unneeded(&mut environment, &names, &|environment| loader.load(environment) == whole);
    request.variables.extend(environment);

    let (Some(project), name) = (whole.project, parsed.name.as_str()) else { return Ok(Vec::new()) };
    if CREATING.contains(&name) {
        for path in mounted_files(&project) {
            request.add_file(&path);
        }
    }
    let may_pull = name.starts_with("compose ") && (CREATING.contains(&name) || TRANSFERRING.contains(&name));
    Ok(project.services.iter().filter(|_| may_pull).map(|(name, service)| project.image(name, service)).collect())
}

/// Returns the options with which the command loads its project, or `None` if it loads none.
fn options(parsed: &Parsed<'_>) -> Result<Option<Options>, Error> {
    let name = parsed.name.as_str();
    if matches!(name, "stack deploy" | "stack plan") {
        return StackFlags::from_arg_matches(parsed.own)?.options(parsed.texts("stack").next()).map(Some);
    }
    let Some(("compose", matches)) = parsed.all.subcommand() else { return Ok(None) };
    let flags = ProjectFlags::from_arg_matches(matches)?;
    let has_only_a_name = flags.project_name.is_some() && flags.file.is_empty();
    if matches!(name, "compose ls" | "compose version")
        || has_only_a_name && !CREATING.contains(&name) && !TRANSFERRING.contains(&name)
    {
        return Ok(None);
    }
    let mut services: Vec<&str> = parsed.texts("services").chain(parsed.texts("service")).collect();
    if name == "compose scale" {
        services.extend(parsed.texts("scale").filter_map(|text| text.split('=').next()));
    }
    if let Some((End::Container(service, _), _, _) | (_, End::Container(service, _), _)) = parsed.copy() {
        services.push(service);
    }
    flags.options(&services.into_iter().map(str::to_owned).collect::<Vec<_>>()).map(Some)
}

/// Loads a project several times, and reads each file once.
struct Loader<'a> {
    parsed: &'a Parsed<'a>,
    options: Options,
    files: RefCell<BTreeMap<PathBuf, SentFile>>,
}

/// Everything that a command can observe of a loaded project.
#[derive(PartialEq)]
struct Loaded {
    /// The project, with only those variables that commands look up after loading.
    project: Option<Project>,
    /// The variables of `compose run --env-from-file`.
    from_files: Vec<Environment>,
    messages: BTreeSet<compose::Diagnostic>,
}

impl Loader<'_> {
    fn load(&self, environment: &Environment) -> Loaded {
        let options = Options { environment: environment.clone(), ..self.options.clone() };
        let mut report = Report::default();
        let mut project = compose::load(&options, &|path| self.read(path), &mut report);
        let mut from_files = Vec::new();
        if let Some(project) = &mut project {
            for file in self.parsed.texts("env_from_file") {
                from_files.push(project.variables_of(
                    file,
                    &self.read(Path::new(file)).unwrap_or_default(),
                    &mut report,
                ));
            }
            let mut used = variables_used_later(project, CREATING.contains(&self.parsed.name.as_str()));
            used.extend(self.parsed.texts("env").map(str::to_owned));
            project.environment.retain(|name, _| used.contains(name));
        }
        Loaded { project, from_files, messages: report.errors.into_iter().chain(report.warnings).collect() }
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        let read = || match path == Path::new(compose::STDIN) {
            true => SentFile::read(Ok(io::stdin())),
            false => SentFile::read(std::fs::File::open(path)),
        };
        compose_files::read(self.files.borrow_mut().entry(path.to_owned()).or_insert_with(read).content()?.as_slice())
    }
}

/// Removes each of `names` from `environment` if `is_same` still holds without it. Names are tried
/// in groups, because a project uses few of them.
fn remove_unneeded(environment: &mut Environment, names: &[String], is_same: &dyn Fn(&Environment) -> bool) {
    let mut smaller = environment.clone();
    smaller.retain(|name, _| !names.contains(name));
    if is_same(&smaller) {
        *environment = smaller;
    } else if names.len() > 1 {
        let (first, second) = names.split_at(names.len() / 2);
        remove_unneeded(environment, first, is_same);
        remove_unneeded(environment, second, is_same);
    }
}

/// Returns the variables that hooks name, and with `creates` those of secrets and configs.
fn variables_used_later(project: &Project, creates: bool) -> BTreeSet<String> {
    let hooks = project.services.values().flat_map(|service| service.post_start.iter().chain(&service.pre_stop));
    let of_hooks = hooks.flat_map(|hook| &hook.environment).filter(|(_, value)| value.is_none()).map(|(name, _)| name);
    let of_sources = used_sources(project).filter(|_| creates).map(|source| &source.environment);
    of_hooks.chain(of_sources).cloned().collect()
}

/// Returns the files of the secrets, configs and seccomp profiles of the enabled services.
fn mounted_files(project: &Project) -> Vec<PathBuf> {
    let sources = used_sources(project).filter(|source| !source.file.is_empty());
    let options = project.services.values().flat_map(|service| &service.security_opt);
    let profiles = options.filter_map(|option| Some(project.folder.join(Setting::from(option).seccomp_file()?)));
    sources.map(|source| PathBuf::from(&source.file)).chain(profiles).collect()
}

fn used_sources(project: &Project) -> impl Iterator<Item = &compose::model::FileSource> {
    project.services.values().flat_map(|service| {
        let secrets = service.secrets.iter().filter_map(|secret| project.secrets.get(&secret.source));
        secrets.chain(service.configs.iter().filter_map(|config| project.configs.get(&config.source)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_sends_only_the_files_and_variables_that_it_uses() {
        let folder = tempfile::tempdir().unwrap();
        let text = "# $CARGO_PKG_VERSION\nservices:\n  a:\n    image: i\n    secrets: [used]\n    \
                    environment: [A=$CARGO_PKG_NAME, PATH=/bin, CARGO_MANIFEST_DIR]\n\
                    secrets: {used: {file: used}, unused: {file: unused}}\n";
        for (name, content) in [("compose.yaml", text), ("used", "1"), ("unused", "2")] {
            std::fs::write(folder.path().join(name), content).unwrap();
        }
        let sent = |verb: &str| {
            let file = folder.path().join("compose.yaml");
            let matches =
                crate::definition().get_matches_from(["shoal", "compose", "-f", file.to_str().unwrap(), verb]);
            let mut request = Request::default();
            add(&Parsed::new(&matches), &mut request).unwrap();
            request.files.retain(|_, file| file.content().is_ok());
            let files = request.files.keys().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned());
            files.chain(request.variables.into_keys().filter(|name| !name.starts_with("COMPOSE_"))).collect::<Vec<_>>()
        };
        assert_eq!(sent("up"), ["compose.yaml", "used", "CARGO_MANIFEST_DIR", "CARGO_PKG_NAME"]);
        assert_eq!(sent("ps"), ["compose.yaml", "CARGO_MANIFEST_DIR", "CARGO_PKG_NAME"]);
    }
}
