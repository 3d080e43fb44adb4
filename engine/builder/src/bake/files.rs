//! Reads bake files in JSON, and turns the services of compose files into targets.

use super::definition::{Attributes, Definition, Group, combine};
use super::target::malformed;
use crate::error::BuildError;
use crate::host::environment::read_text;
use compose::Project;
use compose::model::Build;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The files that are read without `--file`, in buildx's order.
const DEFAULT_FILES: [&str; 8] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
    "docker-bake.json",
    "docker-bake.hcl",
    "docker-bake.override.json",
    "docker-bake.override.hcl",
];

/// Reads and merges the files. Bake files override compose files. `load_project` gets the path and
/// the text of each compose file.
pub fn load<E: From<BuildError>>(
    given: &[PathBuf],
    load_project: impl FnOnce(&[(PathBuf, String)]) -> Result<Project, E>,
) -> Result<Definition, E> {
    let found = || DEFAULT_FILES.iter().map(PathBuf::from).filter(|path| path.exists()).collect();
    let paths: Vec<PathBuf> = if given.is_empty() { found() } else { given.to_vec() };
    if paths.is_empty() {
        return Err(BuildError::invalid("found no compose.yaml and no docker-bake.json")
            .with_hint("name a file with --file")
            .into());
    }
    let mut compose_files = Vec::new();
    let mut bake_files = Vec::new();
    for path in paths {
        let text = read_text(&path)?;
        match parse(&path, &text).map_err(|error| in_file(error, &path))? {
            Some(file) => bake_files.push((path, file)),
            None => compose_files.push((path, text)),
        }
    }
    let mut all =
        if compose_files.is_empty() { Definition::default() } else { of_compose(&load_project(&compose_files)?)? };
    bake_files.iter_mut().for_each(|(_, file)| all.variable.append(&mut file.variable));
    all.set_variables(|name| std::env::var(name).ok())?;
    for (path, mut file) in bake_files {
        all.expand(&mut file).map_err(|error| in_file(error, &path))?;
        all.merge(file);
    }
    Ok(all)
}

/// Parses a bake file. Returns `None` for a compose file.
fn parse(path: &Path, text: &str) -> Result<Option<Definition>, BuildError> {
    let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    let is_block = |line: &str| ["target \"", "group \""].iter().any(|start| line.starts_with(start));
    if extension == "hcl" || text.lines().any(is_block) {
        return Err(BuildError::invalid("bake files in HCL are not supported")
            .with_hint("use JSON or a compose file; docker's `buildx bake --print` converts HCL to JSON"));
    }
    let has_services = serde_json::from_str::<Value>(text).is_ok_and(|file| file.get("services").is_some());
    if has_services || matches!(extension, "yml" | "yaml") || !text.trim_start().starts_with('{') {
        return Ok(None);
    }
    let file: Definition = serde_json::from_str(text).map_err(malformed)?;
    let is_valid = |name: &&String| name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    match file.target.keys().chain(file.group.keys()).find(|name| name.is_empty() || !is_valid(name)) {
        Some(name) => Err(BuildError::invalid(format!("invalid name {name:?}: use letters, digits, - and _"))),
        None => Ok(Some(file)),
    }
}

fn in_file(error: BuildError, path: &Path) -> BuildError {
    error
        .context(format!("failed to read {}", if path == Path::new("-") { Path::new("stdin") } else { path }.display()))
}

/// Returns a target for each service with a `build` section, and a default group of them all.
fn of_compose(project: &Project) -> Result<Definition, BuildError> {
    let mut all = Definition::default();
    for (name, service) in &project.services {
        if let Some(section) = &service.build {
            let target = target(project, &service.image, section);
            let target = target.map_err(|error| error.context(format!("failed to use the service {name}")))?;
            all.target.insert(target_name(name), target);
        }
    }
    let group = Group { targets: Some(all.target.keys().cloned().collect()), description: String::new() };
    all.group.insert("default".to_owned(), group);
    Ok(all)
}

fn target(project: &Project, image: &str, section: &Build) -> Result<Attributes, BuildError> {
    let mut all = super::section::attributes(project, section, target_name)?;
    if let Some(more) = section.extensions.get("x-bake") {
        for (key, value) in
            serde_json::to_value(more).and_then(serde_json::from_value::<Attributes>).map_err(malformed)?
        {
            // Its lists may be written as one string.
            let value = if value.is_string() { json!([value]) } else { value };
            combine(all.entry(key).or_insert(Value::Null), value, true);
        }
    }
    if !image.is_empty() {
        all.entry("tags").or_insert_with(|| json!([image]));
    }
    Ok(all)
}

/// Returns the name of a service's target, which cannot have dots.
fn target_name(service: &str) -> String {
    service.replace('.', "_")
}
