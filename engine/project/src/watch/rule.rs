//! The rules of `develop.watch`, and the paths that each of them covers.

use crate::error::Error;
use crate::frontend::Frontend;
use builder::ignore::Ignore;
use compose::Service;
use compose::model::{Hook, MountType, WatchAction, WatchRule};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Repositories and the temporary files of editors, which no rule covers.
const ALWAYS_IGNORED: [&str; 9] = [
    "**/.git",
    "**/*~",
    "**/.*.sw[a-px]",
    "**/4913",
    "**/.#*",
    "**/#*#",
    "**/*___jb_*___",
    "**/.idea",
    "**/.*.kate-swp",
];

/// A checked rule.
#[derive(Debug)]
pub(super) struct Rule {
    pub(super) service: String,
    /// The watched file or directory, without symlinks.
    pub(super) path: PathBuf,
    pub(super) action: WatchAction,
    /// The command of a `sync+exec` rule.
    pub(super) exec: Option<Hook>,
    pub(super) initial_sync: bool,
    target: PathBuf,
    include: Option<Ignore>,
    /// Lists of patterns, each with the directory that they are relative to.
    ignored: Vec<(PathBuf, Ignore)>,
}

impl Rule {
    /// Returns the rules of a service.
    pub(super) fn all(name: &str, service: &Service, frontend: &dyn Frontend) -> Result<Vec<Self>, Error> {
        let mut rules = Vec::new();
        for written in service.develop.iter().flat_map(|develop| &develop.watch) {
            let rule = Self::new(name, service, written)?;
            if rule.syncs() && rule.is_mounted(service) {
                frontend.warn(&format!("service {name}: {} is a bind mount already, and is not synced", written.path));
                if rule.action == WatchAction::Sync {
                    continue;
                }
                rules.push(Self { target: PathBuf::new(), ..rule });
            } else {
                rules.push(rule);
            }
        }
        Ok(rules)
    }

    fn new(name: &str, service: &Service, written: &WatchRule) -> Result<Self, Error> {
        let WatchRule { path, action, target, exec, include, ignore, initial_sync, extensions: _, origin: _ } = written;
        let action = action.ok_or_else(|| Error::new(format!("the rule for {path} has no action")))?;
        let copies = !matches!(action, WatchAction::Rebuild | WatchAction::Restart);
        let exec = exec.clone().filter(|hook| action == WatchAction::SyncAndExec && hook.command.is_some());
        let missing = match action {
            _ if path.is_empty() => Some("a path"),
            _ if copies && !target.starts_with('/') => Some("an absolute target"),
            WatchAction::SyncAndExec if exec.is_none() => Some("exec.command"),
            WatchAction::Rebuild if service.build.is_none() => Some("a build section in the service"),
            _ => None,
        };
        if let Some(missing) = missing {
            return Err(Error::new(format!("the rule for {path} needs {missing}")));
        }
        let path = resolve(Path::new(path));
        let patterns: Vec<String> = ignore.iter().cloned().chain(ALWAYS_IGNORED.map(str::to_owned)).collect();
        let mut ignored = vec![(path.clone(), Ignore::from_patterns("ignore", &patterns)?)];
        // A rule for an excluded path, such as the Dockerfile, is meant to cover that path.
        ignored
            .extend(dockerignore(service)?.filter(|(base, ignore)| !below(base, &path, |rest| ignore.matches(rest))));
        Ok(Self {
            service: name.to_owned(),
            path,
            action,
            exec,
            initial_sync: *initial_sync,
            target: if copies { target.into() } else { PathBuf::new() },
            include: (!include.is_empty()).then(|| Ignore::from_patterns("include", include)).transpose()?,
            ignored,
        })
    }

    /// Returns true if the rule copies files into containers.
    pub(super) fn syncs(&self) -> bool {
        self.target.is_absolute()
    }

    /// Returns true if a change of `path` triggers the rule.
    pub(super) fn matches(&self, path: &Path) -> bool {
        path.starts_with(&self.path)
            && self.include.as_ref().is_none_or(|include| below(&self.path, path, |rest| include.matches(rest)))
            && !self.ignored.iter().any(|(base, ignore)| below(base, path, |rest| ignore.matches(rest)))
    }

    /// Returns true if `directory` can hold a path that triggers the rule.
    pub(super) fn enters(&self, directory: &Path) -> bool {
        let is_ignored =
            |(base, ignore): &(PathBuf, Ignore)| below(base, directory, |rest| ignore.matches_all_below(rest));
        self.path.starts_with(directory) || directory.starts_with(&self.path) && !self.ignored.iter().any(is_ignored)
    }

    /// Returns the place of a covered `path` in the container.
    pub(super) fn target_of(&self, path: &Path) -> PathBuf {
        self.target.components().chain(path.strip_prefix(&self.path).into_iter().flat_map(Path::components)).collect()
    }

    /// Returns true if a bind mount overlaps both the watched path and its target. A copy would
    /// then change watched files and trigger itself.
    fn is_mounted(&self, service: &Service) -> bool {
        let mut mounts = service.volumes.iter().filter(|mount| mount.kind == Some(MountType::Bind));
        mounts.any(|mount| {
            self.path.starts_with(resolve(Path::new(&mount.source))) && self.target.starts_with(&mount.target)
        })
    }
}

/// Tests the part of `path` below `base`. Returns false for `base` itself and for other paths.
fn below(base: &Path, path: &Path, test: impl Fn(&[u8]) -> bool) -> bool {
    path.strip_prefix(base).map(|rest| rest.as_os_str().as_bytes()).is_ok_and(|rest| !rest.is_empty() && test(rest))
}

/// Resolves the symlinks in the part of `path` that exists.
fn resolve(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(resolved), _, _) => resolved,
        (Err(_), Some(parent), Some(name)) => resolve(parent).join(name),
        _ => path.to_owned(),
    }
}

/// Reads the ignore file of the service's build context.
fn dockerignore(service: &Service) -> Result<Option<(PathBuf, Ignore)>, Error> {
    let Some(build) = &service.build else { return Ok(None) };
    let context = resolve(Path::new(&build.context));
    for name in [format!("{}.dockerignore", build.dockerfile), ".dockerignore".to_owned()] {
        let path = context.join(&name);
        match std::fs::read(&path) {
            Ok(text) => return Ok(Some((context, Ignore::parse(&name, &String::from_utf8_lossy(&text))?))),
            Err(_) if !path.exists() => {}
            Err(error) => return Err(Error::new(format!("failed to read {}: {error}", path.display()))),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Fixture;

    fn rules(rule: &str) -> Result<Vec<Rule>, Error> {
        let shop =
            Fixture::new(&format!("services: {{a: {{image: a, volumes: ['./m:/m'], develop: {{watch: [{rule}]}}}}}}"));
        Rule::all("a", shop.session.files()?.service("a")?, &*shop.session.frontend)
    }

    #[test]
    fn a_rule_covers_its_path_except_ignored_files() {
        let rule = rules("{action: sync, path: src, target: /app, ignore: [out]}").unwrap().remove(0);
        assert!(rule.matches(Path::new("/shop/src/a/b")));
        assert_eq!(rule.target_of(Path::new("/shop/src/a/b")), Path::new("/app/a/b"));
        for path in ["/shop/other", "/shop/src/out/a", "/shop/src/a~", "/shop/src/.git/HEAD"] {
            assert!(!rule.matches(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn a_bind_mount_is_not_synced_but_still_causes_a_restart() {
        assert!(rules("{action: sync, path: m, target: /m}").unwrap().is_empty());
        assert!(!rules("{action: sync+restart, path: m, target: /m}").unwrap()[0].syncs());
    }
}
