//! Reads the files of a project and merges them, following `include` and `extends`.

use crate::model::{Extends, Project, Service};
use crate::options::{Files, Sources, list};
use crate::read::{Entry, Merge, Reader, forms, is_reset, sections};
use crate::report::suggestion;
use crate::{Environment, Options, ReadFile, Report, check, normalize, path, variable};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use yaml::{Node, Place, Value};

/// Maximum number of YAML documents that are parsed for one project. Without a limit, a chain of
/// files that each include the next one twice would take exponential time.
const FILES_MAX: usize = 1_000;
/// Maximum length of a chain of `include` or `extends`.
const CHAIN_MAX: usize = 64;
/// Maximum length of a project's name, which is copied into the name of each of its objects.
const NAME_BYTES_MAX: usize = 255;
/// The bytes that one `extends` is charged for each service among which it searches.
const SEARCH_BYTES: usize = 8;

const TOP_LEVEL_KEYS: [&str; 9] =
    ["name", "version", "include", "services", "networks", "volumes", "secrets", "configs", "models"];

/// Loads a project. Warnings and errors go to `report`.
///
/// Returns `None` if the files cannot be found or parsed, or expand too far. Otherwise it returns
/// the project, which is incomplete if `report` has errors. The caller may check it further to add
/// to the report, but must not act on it.
pub fn load(options: &Options, read: ReadFile<'_>, report: &mut Report) -> Option<Project> {
    let files = Files { read, current_dir: &options.current_dir };
    let Sources { files: paths, folder, env_files, mut environment } = options.sources(files, report)?;
    let mut loader = Loader { files, report, parsed: 0, including: Vec::new(), bases: BTreeMap::new() };
    let documents = loader.parse_all(&paths, &Place::default())?;
    if documents.iter().all(Document::is_empty) {
        report.error(&Place { file: files.name(paths.first()?).into(), line: 1, column: 1 }, "empty compose file");
        return None;
    }
    let name = project_name(options, &documents, &folder, &environment, loader.report);
    if name.len() > NAME_BYTES_MAX {
        report.error(&Place::default(), format!("the project's name is longer than {NAME_BYTES_MAX} bytes"));
        return None;
    }
    environment.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());
    let mut project = loader.merge(Project::default(), 0, documents, &folder, &environment);
    (project.name, project.folder, project.files) = (name, folder, paths);
    (project.env_files, project.environment) = (env_files, environment);
    if !report.may_continue() {
        return None;
    }

    normalize::fill_defaults(&mut project, !options.skip_normalization);
    let profiles = match options.profiles.is_empty() {
        true => list(&project.environment, "COMPOSE_PROFILES", ","),
        false => options.profiles.clone(),
    };
    project.apply_profiles(profiles, &options.services);
    if !options.skip_consistency {
        check::project(&project, report);
    }
    normalize::read_env_files(&mut project, files, options.skip_env_files, report);
    report.may_continue().then_some(project)
}

/// Returns the YAML documents of a project's files as they are written, with their variables.
pub fn documents(options: &Options, read: ReadFile<'_>, report: &mut Report) -> Option<Vec<Node>> {
    let files = Files { read, current_dir: &options.current_dir };
    let paths = options.sources(files, report)?.files;
    let mut loader = Loader { files, report, parsed: 0, including: Vec::new(), bases: BTreeMap::new() };
    Some(loader.parse_all(&paths, &Place::default())?.into_iter().map(|document| document.root).collect())
}

fn project_name(
    options: &Options,
    documents: &[Document],
    folder: &Path,
    environment: &Environment,
    report: &mut Report,
) -> String {
    let in_file =
        documents.iter().rev().find_map(|document| document.root.get("name")?.text().filter(|name| !name.is_empty()));
    // Problems with variables in `name` are reported later, when the whole file is expanded.
    let lookup = |name: &str| environment.get(name).cloned();
    let in_file = in_file.map(|name| variable::expand(name, &Place::default(), &lookup, &mut Report::default()));
    let given = options.name.clone().or_else(|| lookup("COMPOSE_PROJECT_NAME")).filter(|name| !name.is_empty());
    if options.any_name {
        return options.name.clone().or(in_file).or_else(|| options.default_name.clone()).unwrap_or_default();
    }
    let name = given.unwrap_or_else(|| {
        let of_folder = || normalize_name(&folder.file_name().unwrap_or_default().to_string_lossy());
        in_file.map(|name| normalize_name(&name)).filter(|name| !name.is_empty()).unwrap_or_else(of_folder)
    });
    if let Err(error) = check_project_name(&name) {
        report.error(&Place::default(), error.to_string());
    }
    name
}

/// A project name that is empty or has characters that are not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid project name {0:?}: use lowercase letters, digits, '-' and '_', start with a letter or digit, and set it \
     with -p"
)]
pub struct ProjectNameError(String);

/// Checks the name of a project.
///
/// # Errors
/// Fails if the name is not valid.
pub fn check_project_name(name: &str) -> Result<(), ProjectNameError> {
    if name.is_empty() || name != normalize_name(name) { Err(ProjectNameError(name.to_owned())) } else { Ok(()) }
}

/// Makes a project name from `name` by dropping the characters that are not allowed.
fn normalize_name(name: &str) -> String {
    let mut name = name.to_ascii_lowercase();
    name.retain(|letter| letter.is_ascii_alphanumeric() || "_-".contains(letter));
    name.trim_start_matches(['_', '-']).to_owned()
}

sections! {
    /// One entry of `include`.
    struct Include {
        path: Vec<String> = forms::one_or_many,
        env_file: Vec<String> = forms::one_or_many,
        project_directory: String = forms::path,
    }
}

/// One YAML document, and the file that it came from.
#[derive(Clone)]
struct Document {
    file: PathBuf,
    root: Node,
}

impl Document {
    /// Returns the charge for finding one service by its name.
    fn search_bytes(&self) -> usize {
        let count = |node: &Node| if let Value::Map(entries) = &node.value { entries.len() } else { 0 };
        SEARCH_BYTES * (count(&self.root) + self.root.get("services").map_or(0, count))
    }

    /// Returns true if the document has no key other than `version`.
    fn is_empty(&self) -> bool {
        matches!(&self.root.value, Value::Map(entries) if entries.iter().all(|(key, _)| key.text() == Some("version")))
    }
}

/// The folder and the variables with which a group of files is read.
#[derive(Clone, Copy)]
struct Scope<'a> {
    folder: &'a Path,
    environment: &'a Environment,
}

struct Loader<'a> {
    files: Files<'a>,
    report: &'a mut Report,
    /// The number of YAML documents parsed so far. An empty file counts as one.
    parsed: usize,
    /// The files whose `include` is being followed, outermost first.
    including: Vec<PathBuf>,
    /// A cache of the files that `extends` keys refer to, with their variables expanded. It is
    /// valid only for the current [`Scope`].
    bases: BTreeMap<PathBuf, Option<Rc<Document>>>,
}

impl Loader<'_> {
    /// Parses every file of `paths`. An unreadable file is reported at `place`.
    fn parse_all(&mut self, paths: &[PathBuf], place: &Place) -> Option<Vec<Document>> {
        // Parse all files before giving up, so that each one's syntax error is reported.
        let parsed: Vec<_> = paths.iter().map(|file| self.parse(file, place)).collect();
        Some(parsed.into_iter().collect::<Option<Vec<_>>>()?.into_iter().flatten().collect())
    }

    fn parse(&mut self, file: &Path, place: &Place) -> Option<Vec<Document>> {
        self.parsed += 1;
        if self.parsed > FILES_MAX {
            self.report.give_up(place, format_args!("the project has more than {FILES_MAX} files"));
        } else if file.as_os_str().len() > path::BYTES_MAX {
            self.report.give_up(place, format_args!("a path is longer than {} bytes", path::BYTES_MAX));
        }
        if !self.report.may_continue() {
            return None;
        }
        let name = self.files.name(file);
        let text =
            self.files.required(file, place, self.report).filter(|text| self.report.allow_copy(place, text.len()))?;
        if let Some(line) = text.lines().position(|line| line.contains(char::REPLACEMENT_CHARACTER)) {
            self.report.error(&Place { file: name.into(), line: line + 1, column: 1 }, "the line is not UTF-8");
            return None;
        }
        let mut roots =
            yaml::parse(&name, &text).map_err(|error| self.report.error(&error.place, error.reason)).ok()?;
        roots.retain(|root| root.value != Value::Null);
        self.parsed += roots.len().saturating_sub(1);
        if self.parsed > FILES_MAX || !self.report.allow_copy(place, roots.iter().map(Node::bytes).sum()) {
            self.report.error(place, format!("failed to read {name}: the project has too many documents"));
            return None;
        }
        Some(roots.into_iter().map(|root| Document { file: file.to_owned(), root }).collect())
    }

    fn expand(&mut self, document: &mut Document, environment: &Environment) {
        variable::expand_tree(&mut document.root, &|name| environment.get(name).cloned(), self.report);
    }

    fn reader<'a>(&'a mut self, scope: Scope<'a>, is_override: bool, keys: &[&str]) -> Reader<'a> {
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        Reader {
            report: self.report,
            environment: scope.environment,
            folder: scope.folder.to_owned(),
            is_override,
            keys,
        }
    }

    /// Merges `documents` into `project` in order, so that later ones override earlier ones.
    /// `bytes` estimates the size of `project`.
    fn merge(
        &mut self,
        mut project: Project,
        mut bytes: usize,
        documents: Vec<Document>,
        folder: &Path,
        environment: &Environment,
    ) -> Project {
        let scope = Scope { folder, environment };
        for (index, mut document) in documents.into_iter().enumerate() {
            self.expand(&mut document, environment);
            let document = Rc::new(document);
            let includes = document.root.get("include").filter(|node| node.value != Value::Null);
            let includes = includes.filter(|node| self.report.allow_copy(&node.place, bytes));
            let includes = includes.map(|node| (node, project.clone(), bytes));
            let copied = self.report.copied();
            for entry in self.reader(scope, false, &[]).entries(&document.root) {
                match entry.key {
                    "services" => self.services(&mut project.services, entry.node, &document, scope, index > 0),
                    _ => top_level_key(&mut project, &entry, &mut self.reader(scope, index > 0, &[])),
                }
            }
            if let Some((node, earlier, earlier_bytes)) = includes {
                self.including.push(document.file.clone());
                for node in self.reader(scope, false, &["include"]).list(node) {
                    if !self.report.may_continue() {
                        break;
                    }
                    if let Some(included) = self.include(node, &earlier, earlier_bytes, scope) {
                        import(&mut project, &earlier, included, &node.place, self.report);
                    }
                }
                self.including.pop();
            }
            // Port ranges, `extends` and included files add more than the size of the document.
            bytes += document.root.bytes() + (self.report.copied() - copied);
        }
        project
    }

    fn services(
        &mut self,
        services: &mut BTreeMap<String, Service>,
        node: &Node,
        document: &Rc<Document>,
        scope: Scope<'_>,
        is_override: bool,
    ) {
        if node.tag.is_some() {
            services.clear();
        }
        if is_reset(node) {
            return;
        }
        for Entry { key, place, node } in self.reader(scope, is_override, &["services"]).entries(node) {
            if !self.report.allow_copy(place, scope.folder.as_os_str().len()) {
                return;
            }
            if node.tag.is_some() {
                services.remove(key);
            }
            if is_reset(node) {
                continue;
            }
            let mut is_override = services.contains_key(key);
            let service = services.entry(key.to_owned()).or_default();
            for (document, name, folder) in self.chain(document, key, scope).iter().rev() {
                let node = document.root.get("services").and_then(|services| services.get(name)).unwrap_or(node);
                let is_empty_base = node.value == Value::Null && name != key;
                if !is_empty_base && self.report.allow_copy(place, node.bytes() + size_of::<Service>()) {
                    service.merge(node, &mut self.reader(Scope { folder, ..scope }, is_override, &["services", name]));
                    is_override = true;
                }
            }
            (service.extends, service.origin.place) = (None, place.clone());
            // The default context is the project's folder, even if `build` came from another file.
            if let Some(build) = service.build.as_mut().filter(|build| build.context.is_empty()) {
                build.context = scope.folder.to_string_lossy().into_owned();
            }
        }
    }

    /// Returns the service `name` and then each service that it extends, directly or not. Each
    /// comes with its document and with the folder for its relative paths.
    fn chain(&mut self, document: &Rc<Document>, name: &str, scope: Scope<'_>) -> Vec<(Rc<Document>, String, PathBuf)> {
        let mut chain = vec![(document.clone(), name.to_owned(), scope.folder.to_owned())];
        while let Some((document, name, folder)) = chain.last().cloned()
            && let Some(node) = document.root.get("services").and_then(|services| services.get(&name)?.get("extends"))
            && !is_reset(node)
        {
            let scope = Scope { folder: &folder, ..scope };
            let Extends { service, file, .. } = self.reader(scope, false, &["services", &name, "extends"]).read(node);
            let (base, folder) = match file.is_empty() {
                true => (Some(document.clone()), folder.clone()),
                false => (self.base(file.as_ref(), &node.place, scope), path::parent(file.as_ref())),
            };
            let Some(base) = base.filter(|base| self.report.allow_copy(&node.place, base.search_bytes())) else {
                break;
            };
            let problem = if base.root.get("services").and_then(|services| services.get(&service)).is_none() {
                format!("{} has no service {service:?}", self.files.name(&base.file))
            } else if chain.iter().any(|(other, name, _)| other.file == base.file && *name == service) {
                format!("service {service} extends itself")
            } else if chain.len() >= CHAIN_MAX {
                format!("more than {CHAIN_MAX} services extend each other")
            } else {
                chain.push((base, service, folder));
                continue;
            };
            self.report.error(&node.place, format!("services.{name}.extends: {problem}"));
            break;
        }
        chain
    }

    /// Returns the first document of a file that `extends` names.
    fn base(&mut self, file: &Path, place: &Place, scope: Scope<'_>) -> Option<Rc<Document>> {
        if !self.bases.contains_key(file) {
            let document = self.parse(file, place).map(|documents| {
                let empty = || Document { file: file.to_owned(), root: Node::default() };
                let mut document = documents.into_iter().next().unwrap_or_else(empty);
                self.expand(&mut document, scope.environment);
                Rc::new(document)
            });
            self.bases.insert(file.to_owned(), document);
        }
        self.bases.get(file)?.clone()
    }

    /// Loads the files of one `include` entry and merges them into a copy of `earlier`. They are
    /// read with their own project directory and their own `.env` file.
    fn include(&mut self, node: &Node, earlier: &Project, earlier_bytes: usize, scope: Scope<'_>) -> Option<Project> {
        let mut reader = self.reader(scope, false, &["include"]);
        let Include { path, env_file, project_directory, .. } = match node.text() {
            Some(path) => Include { path: vec![path.to_owned()], ..Include::default() },
            None => reader.read(node),
        };
        if path.is_empty() || path.iter().any(|path| path.contains("://") || path.starts_with("git@")) {
            reader.fail(&node.place, "expected the path of a local file; download remote files first");
            return None;
        }
        let [paths, mut env_files] =
            [path, env_file].map(|texts| texts.iter().map(|text| reader.path(text).into()).collect::<Vec<PathBuf>>());
        if paths.iter().any(|file| self.including.contains(file)) || self.including.len() > CHAIN_MAX {
            self.report.error(&node.place, format!("include: {} includes itself", self.files.name(&paths[0])));
            return None;
        }
        // Each level of `include` holds its own copy of the variables and of the earlier files.
        let variables =
            scope.environment.iter().map(|(name, value)| size_of::<[String; 2]>() + name.len() + value.len());
        if !self.report.allow_copy(&node.place, variables.sum::<usize>() + earlier_bytes) {
            return None;
        }
        let folder = if project_directory.is_empty() { path::parent(&paths[0]) } else { project_directory.into() };
        if env_files.is_empty() {
            env_files = self.files.default_env_file(&folder);
        }
        let mut environment = scope.environment.clone();
        self.files.add_variables(&env_files, &mut environment, &node.place, self.report);
        let documents = self.parse_all(&paths, &node.place)?;
        let outer_bases = std::mem::take(&mut self.bases);
        let project = self.merge(earlier.clone(), earlier_bytes, documents, &folder, &environment);
        self.bases = outer_bases;
        Some(project)
    }
}

/// Reads a top-level key other than `services`.
fn top_level_key(project: &mut Project, &Entry { key, place, node }: &Entry<'_>, reader: &mut Reader<'_>) {
    match key {
        "networks" => reader.apply(key, &mut project.networks, node, Merge::merge),
        "volumes" => reader.apply(key, &mut project.volumes, node, Merge::merge),
        "secrets" => reader.apply(key, &mut project.secrets, node, Merge::merge),
        "configs" => reader.apply(key, &mut project.configs, node, Merge::merge),
        "models" => reader.apply(key, &mut project.models, node, Merge::merge),
        // The project's name was read earlier, and `version` is obsolete. Only the type is checked.
        "name" | "version" => reader.apply(key, &mut String::new(), node, Merge::merge),
        "include" => {}
        "x-mesh" => reader.apply(key, &mut project.mesh, node, Merge::merge),
        _ if key.starts_with("x-") => {
            reader.apply(key, project.extensions.entry(key.to_owned()).or_default(), node, Merge::merge);
        }
        _ => reader.fail(place, format!("unknown key {key}{}", suggestion(key, TOP_LEVEL_KEYS))),
    }
}

/// Adds the services and resources of `included` to `project`. `earlier` is the project as it was
/// before the including file was read. An included file may override entries of `earlier`. It is an
/// error if it conflicts with an entry that was added or changed since then.
fn import(project: &mut Project, earlier: &Project, included: Project, place: &Place, report: &mut Report) {
    fn add<T: PartialEq>(
        own: &mut BTreeMap<String, T>,
        earlier: &BTreeMap<String, T>,
        mut new: BTreeMap<String, T>,
    ) -> Vec<String> {
        new.retain(|name, value| earlier.get(name) != Some(value));
        let conflicts =
            |name: &String, value: &T| own.get(name).is_some_and(|own| own != value && Some(own) != earlier.get(name));
        let names = new.iter().filter(|(name, value)| conflicts(name, value)).map(|(name, _)| name.clone()).collect();
        own.extend(new);
        names
    }
    for (kind, names) in [
        ("services", add(&mut project.services, &earlier.services, included.services)),
        ("networks", add(&mut project.networks, &earlier.networks, included.networks)),
        ("volumes", add(&mut project.volumes, &earlier.volumes, included.volumes)),
        ("secrets", add(&mut project.secrets, &earlier.secrets, included.secrets)),
        ("configs", add(&mut project.configs, &earlier.configs, included.configs)),
        ("models", add(&mut project.models, &earlier.models, included.models)),
    ] {
        for name in names {
            report.error(place, format!("{kind}.{name} is defined twice; list both files in the path of one include"));
        }
    }
}
