//! Finds the repositories of a target, and runs `shoal-backup` on one of them.

use super::choice::{self, Candidate};
use super::loan::{LoanId, NO_LOAN};
use super::{Backups, failed};
use backup::{Action, Cancel, Credentials, Error, ErrorKind, Event, Identity, Key, Outcome, Request, Target};
use client::view::{Confidential, without_folder};
use kernel::sync::locked;
use serde::{Deserialize, Serialize};
use serve::limiter::Party;
use service::{BackupTarget, FileKind, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use storage::paths::hide_folders;

/// Maximum number of repositories that are remembered to have all keys.
const KEYED_MAX: usize = 256;

/// Receives the name of a repository and the news of a request on it.
pub(crate) type OnEvent = Arc<dyn Fn(&str, Event) + Send + Sync>;

/// Returns a receiver that only logs the warnings.
pub(crate) fn quiet() -> OnEvent {
    Arc::new(|repository, event| {
        if let Event::Warning(warning) = event {
            tracing::warn!(repository, "{warning}");
        }
    })
}

/// A target with the secrets that open it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Destination {
    pub(crate) target: BackupTarget,
    pub(crate) credentials: Option<Credentials>,
    /// A key from the user. It replaces the keys of the mesh, except in the stores of nodes.
    pub(crate) key: Option<Key>,
    /// Ends the requests of a job. Unlike a dropped future, they return after their cleanup.
    #[serde(skip)]
    pub(crate) cancel: Option<Cancel>,
    /// The party whose share of a store the requests use, unless it is that of the operators.
    #[serde(skip)]
    pub(crate) party: Option<Party>,
}

/// One repository: the store of a node, a folder of this node, or a bucket.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Repository {
    /// `NODE:/PATH`, or the address of the bucket.
    pub(crate) name: String,
    /// The node, if this is its store.
    pub(crate) store: Option<NodeId>,
    /// Set if `store` lends a folder instead of its store.
    pub(super) loan: Option<LoanId>,
    pub(super) destination: Destination,
}

impl Destination {
    /// Replaces the text of a store's failure if a project reads it, because it has host paths.
    fn conceal(&self, error: Error) -> Error {
        if self.party.is_none() {
            return error;
        }
        tracing::warn!("a project failed to use a store of backups: {error}");
        Error::new(error.kind, "the store is unavailable; an operator sees the cause with `shoal backup ls`")
    }
}

impl Repository {
    /// Returns the name for messages. A project learns only the node of a store.
    pub(crate) fn shown_name(&self) -> &str {
        if self.store.is_some() && self.destination.party.is_some() { without_folder(&self.name) } else { &self.name }
    }

    /// Lets the further requests on this repository run to their end if their job is cancelled.
    pub(crate) fn ignore_cancel(&mut self) {
        self.destination.cancel = None;
    }
}

/// The repositories of a target.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) repositories: Vec<Repository>,
    /// The members that may have a repository but did not answer, each with the reason.
    pub(crate) silent: BTreeMap<String, String>,
}

impl Backups {
    /// Reads the credentials for a bucket from the secret `secret`.
    pub(crate) async fn destination(&self, target: &BackupTarget, secret: Option<&str>) -> Result<Destination, Error> {
        let mut destination =
            Destination { target: target.clone(), credentials: None, key: None, cancel: None, party: None };
        if let (BackupTarget::S3(_), Some(name)) = (target, secret) {
            let unreadable = |error| failed(format!("read the credentials for {target}"), error);
            let record = self.secrets.find(FileKind::Secret, name).await.map_err(unreadable)?;
            let value =
                self.secrets.value(FileKind::Secret, &record.name, &record.version).await.map_err(unreadable)?;
            destination.credentials = Some(Credentials::parse(&String::from_utf8_lossy(&value))?);
        }
        Ok(destination)
    }

    /// Like [`Self::destination`], but a caller's `credentials` and `key` replace the mesh's.
    pub(crate) async fn destination_with(
        &self,
        target: &BackupTarget,
        secret: Option<&str>,
        credentials: Option<&Confidential>,
        key: Option<&Confidential>,
    ) -> Result<Destination, Error> {
        let mut destination = self.destination(target, secret.filter(|_| credentials.is_none())).await?;
        if let (BackupTarget::S3(_), Some(lines)) = (target, credentials) {
            destination.credentials = Some(Credentials::parse(&lines.0)?);
        }
        Ok(Destination { key: key.map(|key| Key::new(&key.0)), ..destination })
    }

    /// Returns the members that are not workers.
    pub(super) async fn candidates(&self) -> Result<Vec<Candidate>, Error> {
        let nodes = self.handle.query(|core, _| choice::candidates(core));
        nodes.await.ok_or_else(|| Error::new(ErrorKind::Cancelled, "the node is shutting down"))
    }

    /// Returns the store of a node, and whether it has a repository yet.
    pub(super) async fn store_of(&self, node: &Candidate, to: &Destination) -> Result<(Repository, bool), Error> {
        if !node.is_up {
            return Err(Error::new(ErrorKind::Unreachable, "the node is down"));
        }
        let status = self.status(&node.id).await.map_err(|error| to.conceal(error))?;
        let name = format!("{}:{}", node.name, status.path);
        Ok((
            Repository { name, store: Some(node.id.clone()), loan: None, destination: to.clone() },
            status.has_repository,
        ))
    }

    /// Returns the repository of a folder or a bucket, and `None` for the target `mesh`.
    pub(super) fn direct(&self, destination: &Destination) -> Option<Repository> {
        let name = match &destination.target {
            BackupTarget::Mesh => return None,
            BackupTarget::Directory(path) => format!("{}:{path}", self.name),
            BackupTarget::S3(address) => address.clone(),
        };
        Some(Repository { name, store: None, loan: None, destination: destination.clone() })
    }

    /// Returns the one repository of a folder or a bucket, which need not exist. For `mesh`, it
    /// returns those of all members, including the members that take no new backups.
    pub(crate) async fn repositories(&self, destination: &Destination) -> Result<Found, Error> {
        let mut found = Found { repositories: self.direct(destination).into_iter().collect(), ..Found::default() };
        if destination.target == BackupTarget::Mesh {
            let nodes = self.candidates().await?;
            let stores = futures::future::join_all(nodes.iter().map(|node| self.store_of(node, destination))).await;
            for (node, store) in nodes.into_iter().zip(stores) {
                match store {
                    Ok((repository, exists)) => found.repositories.extend(exists.then_some(repository)),
                    Err(error) => drop(found.silent.insert(node.name, error.message)),
                }
            }
        }
        Ok(found)
    }

    /// Runs one action on one repository. Dropping the future cancels it.
    pub(crate) async fn run(
        &self,
        repository: &Repository,
        action: Action,
        on_event: &OnEvent,
    ) -> Result<Outcome, Error> {
        self.run_as(repository, action, None, on_event).await
    }

    /// Like [`Self::run`]. A new snapshot is marked as a copy of the backup with the id `run`.
    pub(super) async fn run_as(
        &self,
        repository: &Repository,
        action: Action,
        run: Option<&str>,
        on_event: &OnEvent,
    ) -> Result<Outcome, Error> {
        let mut result = self.try_keys(repository, action, run, on_event).await;
        if let Err(error) = &mut result
            && repository.destination.party.is_some()
        {
            error.message = hide_folders(&error.message);
        }
        result
    }

    /// Runs the action with one key after another, until one opens the repository.
    async fn try_keys(
        &self,
        repository: &Repository,
        action: Action,
        run: Option<&str>,
        on_event: &OnEvent,
    ) -> Result<Outcome, Error> {
        let writes = matches!(action, Action::BackUp { .. } | Action::BackUpMesh { .. } | Action::Copy { .. });
        let mut error = Error::new(ErrorKind::WrongKey, "this mesh has no recovery key yet; give one with --key-file");
        let mut tried = Vec::new();
        loop {
            // Another node may have created its key and the repository since the last attempt.
            let (own, others) = self.keys_for(repository, writes).await?;
            let Some(key) = own.iter().chain(&others).find(|key| !tried.contains(*key)) else { break };
            let request = Request { run: run.map(str::to_owned), ..self.request(repository, key, action.clone())? };
            match self.spawn(repository, request, on_event).await {
                Err(refusal) if refusal.kind == ErrorKind::WrongKey => error = refusal,
                Ok(outcome) if writes && own.iter().any(|other| other != key) => {
                    self.add_keys(repository, key, &own, on_event).await;
                    return Ok(outcome);
                }
                result => return result,
            }
            tried.push(key.clone());
        }
        if repository.store.is_some() {
            error.message +=
                "; if the folder is from an earlier mesh, move it away, and remove the file that the next backup names";
        }
        Err(error)
    }

    /// Returns the keys to try: those of the mesh, and then the others.
    async fn keys_for(&self, repository: &Repository, writes: bool) -> Result<(Vec<Key>, Vec<Key>), Error> {
        let given = repository.destination.key.clone();
        if given.is_some() && (repository.store.is_none() || repository.loan.is_some()) {
            return Ok((Vec::new(), given.into_iter().collect()));
        }
        let own = if writes { self.keys().await? } else { self.known_keys().await? };
        // This host may have made the repository before it joined the mesh.
        Ok((own, given.into_iter().chain(self.host_key()).collect()))
    }

    /// Makes each key of the mesh open a repository that `key` opens.
    async fn add_keys(&self, repository: &Repository, key: &Key, all: &[Key], on_event: &OnEvent) {
        let mark = (repository.name.clone(), all.len());
        if all.contains(key) && locked(&self.shared.keyed).contains(&mark) {
            return;
        }
        let keys = all.iter().filter(|other| *other != key && other.is_generated()).cloned().collect();
        let add =
            async { self.spawn(repository, self.request(repository, key, Action::AddKeys { keys })?, on_event).await };
        match add.await {
            Ok(_) => {
                let mut keyed = locked(&self.shared.keyed);
                keyed.push_front(mark);
                keyed.truncate(KEYED_MAX);
            }
            Err(error) => {
                on_event(repository.shown_name(), Event::Warning(format!("failed to add a recovery key: {error}")))
            }
        }
    }

    fn request(&self, repository: &Repository, key: &Key, action: Action) -> Result<Request, Error> {
        let Destination { target, credentials, key: _, cancel: _, party: _ } = &repository.destination;
        let target = match repository.store {
            Some(_) => Target::Directory(self.folder()?),
            None => target.to_string().parse()?,
        };
        let mut may_be_empty = Vec::new();
        if let Action::BackUp { volumes, .. } = &action {
            may_be_empty.extend(volumes.iter().filter(|name| self.engine.may_be_empty(name)).cloned());
        }
        let request = Request::new(target, key.clone(), action);
        let identities = self.roots.as_ref().map(Identity::folder);
        Ok(Request { credentials: credentials.clone(), host: self.name.clone(), identities, may_be_empty, ..request })
    }

    async fn spawn(&self, repository: &Repository, mut request: Request, on_event: &OnEvent) -> Result<Outcome, Error> {
        let peer = repository.store.as_ref().filter(|node| **node != self.me);
        let party = repository.destination.party.clone().unwrap_or(Party::Operators);
        let relay = peer.map(|node| self.relay(node, repository.loan.unwrap_or(NO_LOAN), party)).transpose()?;
        if let Some(relay) = &relay {
            request.target = Target::Socket { path: relay.path.clone(), name: repository.name.clone() };
            // The node that has the folder checks it.
            request.identities = None;
        }
        let cancel = repository.destination.cancel.clone().unwrap_or_default();
        let _cancels = repository.destination.cancel.is_none().then(|| cancel.on_drop());
        let name = repository.shown_name().to_owned();
        let hidden_target = (name != repository.name).then(|| request.target.to_string());
        let on_event = Arc::clone(on_event);
        let on_event = Box::new(move |event| on_event(&name, event));
        let engine = Arc::clone(&self.engine);
        // The relay outlasts this future, because a cancelled child needs it to remove its lock.
        let child = host::spawn_blocking(move || (engine.run_backup(request, &cancel, on_event), relay));
        let (result, relay) = child.await.map_err(|error| failed("run shoal-backup", error))?;
        let result = result.map_err(|error| match hidden_target {
            Some(_) if error.kind == ErrorKind::Vanished => repository.destination.conceal(error),
            // The child needs the full name, by which backups to one store take turns.
            Some(target) => Error::new(error.kind, error.message.replace(&target, repository.shown_name())),
            None => error,
        });
        match result {
            Err(error) if error.kind == ErrorKind::Unreachable && relay.is_some_and(|relay| relay.has_ended()) => {
                Err(Error::new(error.kind, format!("the node of {} went down", repository.shown_name())))
            }
            result => result,
        }
    }
}
