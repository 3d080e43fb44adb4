//! Translates the secrets and configs of a compose project.

use super::Keys;
use crate::Report;
use crate::model::{FileReference, FileSource, Project, Service, TemplateOptions};
use service::{FileKind, FileRef, OnChange, Rendering, is_templated};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// The mode of a secret or config whose reference has none, as in docker.
const DEFAULT_MODE: u32 = 0o444;

/// A secret or config of a stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StackFile {
    pub kind: FileKind,
    /// The name in the mesh, by default `STACK_KEY`.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub source: StackFileSource,
    /// True if the value is a Go template.
    pub templated: bool,
}

/// The place where a deploy finds the value of a secret or config.
#[derive(Clone, PartialEq, Eq)]
pub enum StackFileSource {
    /// The mesh must already have it.
    External,
    /// A file on the machine that deploys.
    Path(PathBuf),
    /// The value itself, from a variable or from the compose file.
    Value(String),
}

/// Leaves the value out, because it may be a secret.
impl fmt::Debug for StackFileSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::External => out.write_str("External"),
            Self::Path(path) => out.debug_tuple("Path").field(path).finish(),
            Self::Value(_) => out.write_str("Value"),
        }
    }
}

fn declared(project: &Project, kind: FileKind) -> &BTreeMap<String, FileSource> {
    match kind {
        FileKind::Secret => &project.secrets,
        FileKind::Config => &project.configs,
    }
}

/// Returns the secrets and configs that `project` declares.
pub(super) fn sources(project: &Project, report: &mut Report) -> Vec<StackFile> {
    let mut files = Vec::new();
    for kind in FileKind::ALL {
        for (key, source) in declared(project, kind) {
            if !report
                .allow_copy(&source.origin.place, project.environment.get(&source.environment).map_or(0, String::len))
            {
                break;
            }
            let keys = &mut Keys { section: format!("{kind}s.{key}"), origin: &source.origin, report };
            files.push(stack_file(project, kind, source, keys));
        }
    }
    files
}

fn stack_file(project: &Project, kind: FileKind, source: &FileSource, keys: &mut Keys<'_>) -> StackFile {
    let FileSource {
        name,
        file,
        environment,
        content,
        external,
        labels,
        driver,
        driver_opts,
        template_driver,
        extensions: _,
        origin: _,
    } = source;
    let drivers = [("driver", driver.len()), ("driver_opts", driver_opts.len())];
    for (key, _) in drivers.into_iter().filter(|(_, length)| *length > 0) {
        keys.fail(key, "not supported: the mesh stores the value itself");
    }
    if !project.name.is_empty() {
        keys.check("name", kind.check_name(name));
    }
    let source = match () {
        () if *external => StackFileSource::External,
        () if !file.is_empty() => StackFileSource::Path(file.into()),
        () if !environment.is_empty() => {
            let value =
                project.environment.get(environment).ok_or_else(|| format!("variable {environment} is not set"));
            StackFileSource::Value(keys.check("environment", value).cloned().unwrap_or_default())
        }
        () => StackFileSource::Value(content.clone()),
    };
    let templated = keys.check("template_driver", is_templated(template_driver)).unwrap_or_default();
    StackFile { kind, name: name.clone(), labels: labels.clone(), source, templated }
}

fn rendering(options: &TemplateOptions, keys: &mut Keys<'_>) -> Rendering {
    let TemplateOptions { on_change, check, keys: prefixes, extensions: _, origin } = options;
    let on_change = if on_change.is_empty() { Ok(OnChange::None) } else { on_change.parse() };
    Rendering {
        on_change: keys.below("x-mesh.template", origin).check("on_change", on_change).unwrap_or_default(),
        check: check.clone().unwrap_or_default(),
        keys: prefixes.clone(),
    }
}

/// Returns the secrets and configs that `service` mounts. A deploy fills in their versions.
pub(super) fn references(project: &Project, service: &Service, keys: &mut Keys<'_>) -> Vec<FileRef> {
    let secrets = service.secrets.iter().map(|reference| (FileKind::Secret, reference));
    let configs = service.configs.iter().map(|reference| (FileKind::Config, reference));
    let translate = |(kind, reference): (FileKind, &FileReference)| {
        let FileReference { source, uid, gid, mode, mesh, target: _, extensions: _, origin } = reference;
        let keys = &mut keys.below(&format!("{kind}s"), origin);
        let template = mesh.as_ref().and_then(|mesh| mesh.template.as_ref());
        let rendering = template.map(|options| rendering(options, keys));
        let mut id = |key, text: &str| {
            let number = if text.is_empty() { Ok(0) } else { text.parse() };
            keys.check(key, number.map_err(|_| format!("expected a number, found {text:?}")))
        };
        Some(FileRef {
            kind,
            source: declared(project, kind).get(source)?.name.clone(),
            version: String::new(),
            target: reference.path(kind == FileKind::Secret),
            uid: id("uid", uid)?,
            gid: id("gid", gid)?,
            mode: mode.map_or(DEFAULT_MODE, |mode| mode.0),
            templated: false,
            rendering,
        })
    };
    secrets.chain(configs).filter_map(translate).collect()
}
