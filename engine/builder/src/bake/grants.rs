//! Keeps bake files from using files, agents and entitlements that the user did not grant.

use super::definition::Override;
use super::target::Target;
use crate::address::GitAddress;
use crate::error::BuildError;
use crate::excerpt::without_escapes;
use crate::host::environment::variable;
use crate::request::{CacheLocation, DockerfileSource, Entitlement, Output, Request, SecretSource, Source};
use std::path::{Path, PathBuf};
use text::boolean;

/// The privileges that the user gives to the targets.
#[derive(Debug, Default)]
pub struct Grants {
    /// The targets get every privilege that they ask for.
    is_trusted: bool,
    entitlements: Vec<Entitlement>,
    has_ssh: bool,
    read: Vec<PathBuf>,
    written: Vec<PathBuf>,
}

impl Grants {
    /// Returns the privileges of the values of `--allow`, and access to the current directory.
    pub fn new(allowed: &[String], is_trusted: bool) -> Result<Self, BuildError> {
        let mut grants = Self { is_trusted, ..Self::default() };
        let checks_paths = variable("BUILDX_BAKE_ENTITLEMENTS_FS").and_then(|text| boolean(&text)) != Some(false);
        grants.add(if checks_paths { "fs=." } else { "fs=*" })?;
        allowed.iter().try_for_each(|text| grants.add(text))?;
        Ok(grants)
    }

    /// Adds the privileges that an override needs. The user typed it, so it needs no permission.
    pub fn cover(&mut self, value: &Override) -> Result<(), BuildError> {
        let request = &Target::parse(value.attributes())?.job("")?.request;
        let (read, written) = paths(request);
        self.read.extend(read);
        self.written.extend(written);
        self.entitlements.extend(needed(request));
        self.has_ssh |= !request.run.ssh.is_empty() || uses_agent(request);
        Ok(())
    }

    fn add(&mut self, text: &str) -> Result<(), BuildError> {
        let (kind, path) = text.split_once('=').unwrap_or((text, "*"));
        let path = resolved(Path::new(if path == "*" { "/" } else { path }));
        match kind {
            "ssh" => self.has_ssh = true,
            "fs.read" => self.read.push(path),
            "fs.write" => self.written.push(path),
            "fs" => [&mut self.read, &mut self.written].into_iter().for_each(|paths| paths.push(path.clone())),
            _ => {
                let mut request = Request::default();
                request.allow(text)?;
                self.entitlements.extend(request.run.entitlements);
            }
        }
        Ok(())
    }

    /// Gives a request the granted entitlements, or refuses it if it needs further privileges.
    pub(super) fn apply(&self, request: &mut Request) -> Result<(), BuildError> {
        let (read, written) = paths(request);
        let outside = |kind: &str, used: Vec<PathBuf>, allowed: &[PathBuf]| -> Vec<String> {
            let used = used.iter().filter(|path| !allowed.iter().any(|top| path.starts_with(top)));
            used.map(|path| format!("--allow fs.{kind}={}", path.display())).collect()
        };
        let mut missing = [outside("read", read, &self.read), outside("write", written, &self.written)].concat();
        let entitlements = needed(request).filter(|wanted| !self.entitlements.contains(wanted));
        missing.extend(entitlements.map(|wanted| format!("--allow {wanted}")));
        if !self.has_ssh && uses_agent(request) {
            missing.push("--allow ssh".to_owned());
        }
        if missing.is_empty() || self.is_trusted {
            request.run.entitlements.extend(&self.entitlements);
            return Ok(());
        }
        missing.dedup();
        let hint = without_escapes(&format!("if you trust the file, add {}", missing.join(" ")));
        Err(BuildError::invalid("it needs privileges that were not granted").with_hint(hint))
    }
}

/// Returns the entitlements that a request needs. A named network counts as the host's, because it
/// gives access to the user's containers.
fn needed(request: &Request) -> impl Iterator<Item = Entitlement> {
    request.run.entitlements.iter().copied().chain(request.run.network_name.as_ref().map(|_| Entitlement::NetworkHost))
}

/// Returns true if a request uses the user's ssh agent, as a context at an ssh address does.
fn uses_agent(request: &Request) -> bool {
    let is_ssh =
        |source: &Source| matches!(source, Source::Git(url) if GitAddress::parse(url).is_ok_and(|git| git.uses_ssh()));
    let mut contexts = request.named_contexts.values().chain([&request.context]);
    request.run.ssh.values().any(Vec::is_empty) || (!request.run.ssh.contains_key("default") && contexts.any(is_ssh))
}

/// Returns the paths of the host that a request reads, and those that it writes.
fn paths(request: &Request) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let mut read: Vec<&Path> = request.run.ssh.values().flatten().map(PathBuf::as_path).collect();
    for source in request.named_contexts.values().chain([&request.context]) {
        match source {
            Source::Directory(path) | Source::Archive(path) => read.push(path),
            Source::Layout(path) => {
                // The path may end with a tag or a digest.
                read.extend(path.match_indices([':', '@']).map(|(at, _)| Path::new(&path[..at])));
                read.push(Path::new(path));
            }
            Source::Stdin | Source::Url(_) | Source::Git(_) | Source::Image(_) => {}
        }
    }
    if let (DockerfileSource::Path(path), Source::Directory(_)) = (&request.dockerfile, &request.context) {
        read.push(path);
    }
    for secret in request.run.secrets.values() {
        if let SecretSource::File(path) = secret {
            read.push(path);
        }
    }
    fn directory(location: &CacheLocation) -> Option<&Path> {
        if let CacheLocation::Local(path) = location { Some(path) } else { None }
    }
    read.extend(request.cache_from.iter().filter_map(directory));
    let outputs = request.outputs.iter().filter_map(Output::destination);
    let written = outputs.chain(request.cache_to.iter().filter_map(|cache| directory(&cache.location)));
    (read.into_iter().map(resolved).collect(), written.map(resolved).collect())
}

/// Returns an absolute path without links and `..`. Its last parts need not exist.
fn resolved(path: &Path) -> PathBuf {
    let mut out = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).components() {
        if part == std::path::Component::ParentDir {
            out.pop();
        } else {
            out.push(part);
            match out.canonicalize() {
                Ok(real) => out = real,
                // A link to a missing file may lead anywhere, so it counts as the root directory.
                Err(_) if out.is_symlink() => return "/".into(),
                Err(_) => {}
            }
        }
    }
    out
}
