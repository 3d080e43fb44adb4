//! The backups of one host, which need no node.
//!
//! ```text
//! data/backups/recovery-key         the host's key
//! data/backups/recovery-key.shown   exists once the user has seen the key
//! data/backups/status.json          the outcomes of backups, and the repositories in use
//! data/backups/*.lock               the locks of that file and of each target's scheduled backups
//! ```

mod health;
mod key;
mod schedule;
mod status;

pub use health::{Problem, Report};

use crate::{Action, Cancel, Credentials, Error, ErrorKind, Event, Filter, Forgotten, Hook, Key, Outcome, Request};
use crate::{Identity, Restored, Saved, SnapshotInfo, Verified};
use engine::{Container, Engine};
use kernel::time::now_ms;
use service::{BackupPolicy, BackupTarget, Retention};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// Maximum size of a file with a key or with credentials.
const SECRET_BYTES_MAX: u64 = 65_536;

/// The key, the schedules and the known repositories of one engine.
#[derive(Debug, Clone)]
pub struct Host {
    engine: Engine,
    folder: PathBuf,
    /// A key to use instead of the host's own.
    pub key: Option<Key>,
    /// Credentials to use instead of those of a policy.
    pub credentials: Option<Credentials>,
}

/// A backup on demand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub volumes: Vec<String>,
    /// The targets of the containers' policy, if they have one.
    pub targets: Vec<BackupTarget>,
    /// The name of the running container in which the commands run.
    pub container: Option<String>,
    pub before: Vec<String>,
    pub after: Vec<String>,
}

type OnEvent<'a> = &'a mut dyn FnMut(Event);

impl Host {
    /// Creates a handle that uses the host's own key, without any I/O.
    pub fn new(engine: &Engine) -> Self {
        Self { engine: engine.clone(), folder: engine.roots().data.join("backups"), key: None, credentials: None }
    }

    /// Returns the containers that have a valid policy, newest first.
    fn policies(&self) -> Vec<(Container, BackupPolicy)> {
        let (containers, _damaged) = self.engine.all().unwrap_or_default();
        containers.into_iter().filter_map(|container| policy_of(&container).map(|policy| (container, policy))).collect()
    }

    /// Returns the targets of the containers' policies, and those of recent backups.
    pub fn targets(&self) -> BTreeSet<BackupTarget> {
        let planned = self.policies().into_iter().flat_map(|(_, policy)| policy.to);
        planned.chain(self.status().repositories.into_keys()).collect()
    }

    /// Returns true if this host has made a backup to the target.
    pub fn has_used(&self, target: &BackupTarget) -> bool {
        self.status().repositories.contains_key(target)
    }

    /// Returns true if the policy of a container covers the volume.
    pub fn has_policy_for(&self, volume: &str) -> bool {
        self.policies().iter().any(|(container, policy)| volumes_of(container, policy).any(|name| name == volume))
    }

    /// Plans a backup of the `named` volumes. Unless `only` is set, it adds the other volumes of
    /// their containers. The oldest container with a policy provides the targets and the commands.
    pub fn plan(&self, named: &[String], only: bool) -> Result<Plan, engine::EngineError> {
        let mut users = Vec::new();
        for name in named {
            self.engine.volumes().find(name)?;
            users.extend(users_of(&self.engine, name)?);
        }
        let mut users: Vec<_> = users.into_iter().map(|user| (policy_of(&user), user)).collect();
        users.sort_by_key(|(policy, user)| (policy.is_none(), user.record.created));
        let mut volumes: BTreeSet<String> = named.iter().cloned().collect();
        for (policy, user) in users.iter().filter(|_| !only) {
            volumes.extend(volumes_of(user, &policy.clone().unwrap_or_default()));
        }
        let targets = users.first().and_then(|(policy, _)| policy.clone()).unwrap_or_default().to;
        let running = users.into_iter().find(|(_, user)| user.state.status.is_active());
        let container = running.as_ref().map(|(_, user)| user.name().to_owned());
        let BackupPolicy { before, after, .. } = running.and_then(|(policy, _)| policy).unwrap_or_default();
        Ok(Plan { volumes: volumes.into_iter().collect(), targets, container, before, after })
    }

    /// Makes a backup on demand. The retention of a policy never deletes its snapshot.
    pub fn back_up(&self, plan: &Plan, target: &BackupTarget, on_event: OnEvent<'_>) -> Result<Saved, Error> {
        let began_ms = now_ms();
        let saved = self.save(plan, None, target, on_event)?;
        if self.uses_own_key() {
            let is_covered = |(container, policy): &(Container, BackupPolicy)| {
                policy.to.contains(target) && volumes_of(container, policy).all(|name| plan.volumes.contains(&name))
            };
            let covered: Vec<_> = self.policies().into_iter().filter(is_covered).collect();
            self.update(|status| {
                status.repository(target, began_ms);
                covered.iter().for_each(|(container, _)| status.attempts(container, target).succeed(began_ms));
            });
        }
        Ok(saved)
    }

    fn save(
        &self,
        plan: &Plan,
        owner: Option<crate::Owner>,
        target: &BackupTarget,
        on_event: OnEvent<'_>,
    ) -> Result<Saved, Error> {
        let before = Hook::required(&plan.before, plan.container.as_deref())?;
        let after = Hook::required(&plan.after, plan.container.as_deref())?;
        if self.key.is_none() {
            self.create_key()?;
        }
        let roots = self.engine.roots().into();
        self.run(target, Action::BackUp { roots, volumes: plan.volumes.clone(), owner, before, after }, on_event)?
            .try_into()
    }

    /// Deletes the snapshots on demand of this host's `volume` that `keep` does not keep.
    pub fn forget(
        &self,
        volume: &str,
        keep: Retention,
        target: &BackupTarget,
        on_event: OnEvent<'_>,
    ) -> Result<Forgotten, Error> {
        let filter = Filter { volume: Some(volume.to_owned()), manual: true, ..Filter::default() };
        self.thin_out(filter, keep, true, target, on_event)
    }

    fn thin_out(
        &self,
        filter: Filter,
        keep: Retention,
        prune: bool,
        target: &BackupTarget,
        on_event: OnEvent<'_>,
    ) -> Result<Forgotten, Error> {
        let filter = Filter { host: Some(kernel::machine::hostname()), ..filter };
        self.run(target, Action::Forget { filter, keep, prune }, on_event)?.try_into()
    }

    /// Deletes the snapshots with these ids, and frees their space.
    pub fn remove(
        &self,
        ids: BTreeSet<String>,
        target: &BackupTarget,
        on_event: OnEvent<'_>,
    ) -> Result<Forgotten, Error> {
        self.run(target, Action::Remove { ids }, on_event)?.try_into()
    }

    /// Returns the name of a container whose policy has no later backup than `snapshot`. Fails if
    /// the repository of such a policy is unreadable, because it may be the one with `snapshot`.
    pub fn container_needing(&self, snapshot: &SnapshotInfo) -> Result<Option<String>, Error> {
        let all =
            self.engine.all_or_fail().map_err(|error| Error::failed("read the policies of containers", &error))?;
        for container in &all {
            let Some(policy) = &policy_of(container) else { continue };
            let is_covered = snapshot.host == kernel::machine::hostname()
                && volumes_of(container, policy).all(|name| snapshot.volumes.contains_key(&name));
            if !is_covered {
                continue;
            }
            let name = container.name();
            let mut status = self.status_or_fail()?;
            for target in &policy.to {
                let attempts = status.attempts(container, target);
                if !attempts.has_succeeded || !(attempts.history.since_ms..=now_ms()).contains(&snapshot.time_ms) {
                    continue;
                }
                match self.snapshots(None, target, &mut |_| ()) {
                    Ok(held) if held.iter().any(|other| other.id == snapshot.id) => return Ok(Some(name.to_owned())),
                    Err(error) if !matches!(error.kind, ErrorKind::NoRepository | ErrorKind::Vanished) => {
                        let message = format!(
                            "failed to look up the last backup of {name} in {target}: {error}; make that repository \
                             readable, or create {name} again without that target"
                        );
                        return Err(Error::new(ErrorKind::Other, message));
                    }
                    Ok(_) | Err(_) => {}
                }
            }
        }
        Ok(None)
    }

    /// Lists the snapshots of volumes, or only those that hold `volume`, oldest first.
    pub fn snapshots(
        &self,
        volume: Option<&str>,
        target: &BackupTarget,
        on_event: OnEvent<'_>,
    ) -> Result<Vec<SnapshotInfo>, Error> {
        let filter = Filter { volume: volume.map(str::to_owned), ..Filter::default() };
        let all: Vec<SnapshotInfo> = self.run(target, Action::List { filter }, on_event)?.try_into()?;
        Ok(all.into_iter().filter(|snapshot| !snapshot.volumes.is_empty()).collect())
    }

    /// Restores `volume` of a snapshot as the volume `name`.
    pub fn restore(
        &self,
        (target, snapshot, volume): (&BackupTarget, &str, &str),
        name: &str,
        replace: bool,
        on_event: OnEvent<'_>,
    ) -> Result<Restored, Error> {
        let action = Action::Restore {
            roots: self.engine.roots().into(),
            snapshot: Some(snapshot.to_owned()),
            volume: volume.to_owned(),
            name: name.to_owned(),
            labels: None,
            replace,
        };
        self.run(target, action, on_event)?.try_into()
    }

    /// Reads and checks all data of a repository, and records the outcome if the host uses it.
    pub fn verify(&self, target: &BackupTarget, on_event: OnEvent<'_>) -> Result<Verified, Error> {
        let verified = self.check(target, 0, 1, on_event);
        if self.uses_own_key() && self.has_used(target) {
            self.update(|status| status.repository(target, 0).verified(now_ms(), verified.as_ref().err()));
        }
        verified
    }

    fn check(&self, target: &BackupTarget, round: u64, parts: u32, on_event: OnEvent<'_>) -> Result<Verified, Error> {
        self.run(target, Action::Verify { round, parts }, on_event)?.try_into()
    }

    fn run(&self, target: &BackupTarget, action: Action, on_event: OnEvent<'_>) -> Result<Outcome, Error> {
        if *target == BackupTarget::Mesh {
            return Err(Error::new(ErrorKind::Invalid, "the target `mesh` needs the running node of a mesh"));
        }
        let key = self.key.clone().map_or_else(|| self.own_key(), |key| Ok(Some(key)))?;
        let has_key = key.is_some();
        // Any key finds out that a target is empty.
        let request = Request::new(target.to_string().parse()?, key.unwrap_or_else(Key::generate), action);
        let identities = Some(Identity::folder(self.engine.roots()));
        let request = Request { credentials: self.credentials_for(target)?, identities, ..request };
        crate::run(&request, &Cancel::default(), on_event).map_err(|error| match error.kind {
            ErrorKind::WrongKey if !has_key => {
                Error::new(error.kind, format!("failed to open {target}: this host has no recovery key"))
            }
            _ => error,
        })
    }

    fn credentials_for(&self, target: &BackupTarget) -> Result<Option<Credentials>, Error> {
        if self.credentials.is_some() || !matches!(target, BackupTarget::S3(_)) {
            return Ok(self.credentials.clone());
        }
        let policies = self.policies().into_iter().filter(|(_, policy)| policy.to.contains(target));
        let planned = policies.filter_map(|(_, policy)| policy.credentials).next();
        let file = planned.or_else(|| self.status().repositories.remove(target)?.credentials);
        file.as_deref().map(read_credentials).transpose()
    }

    /// Opens a lock file. The data directory is not created, so that a deleted one stays deleted.
    fn open_lock(&self, name: &str) -> std::io::Result<File> {
        // An error shows up when the file is opened.
        std::fs::DirBuilder::new().mode(0o700).create(&self.folder).ok();
        kernel::file::open_lock(&self.folder.join(format!("{name}.lock")))
    }

    /// Waits for a lock, and holds it until the file is dropped.
    fn lock(&self, name: &str) -> Result<File, Error> {
        let locked = self.open_lock(name).and_then(|file| file.lock().map(|()| file));
        locked.map_err(|error| Error::failed(format!("take a lock in {}", self.folder.display()), &error))
    }
}

/// Returns the containers that use a volume. Fails if one is unreadable, because a backup would
/// miss its other volumes and its hooks.
pub fn users_of(engine: &Engine, volume: &str) -> Result<Vec<Container>, engine::EngineError> {
    let loaded = engine.volumes().users(volume)?.into_iter().map(|id| engine.load(&id));
    // A container may have been removed meanwhile.
    loaded.filter(|user| !matches!(user, Err(engine::EngineError::NoSuchContainer { .. }))).collect()
}

/// Reads the file of credentials that the policy of a container names.
pub fn read_credentials(path: &str) -> Result<Credentials, Error> {
    let bytes = kernel::file::read(path.as_ref(), SECRET_BYTES_MAX);
    let bytes =
        bytes.map_err(|error| Error { kind: ErrorKind::Denied, ..Error::failed("read the credentials", &error) });
    Credentials::parse(&String::from_utf8_lossy(&bytes?))
}

fn policy_of(container: &Container) -> Option<BackupPolicy> {
    BackupPolicy::of_container(&container.record.config).ok().flatten()
}

fn volumes_of<'a>(container: &'a Container, policy: &'a BackupPolicy) -> impl Iterator<Item = String> + 'a {
    policy.mounts(&container.record.config.mounts).map(|mount| mount.source.clone())
}
