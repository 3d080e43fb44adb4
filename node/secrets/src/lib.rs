//! Stores secrets and configs in the replicated table, encrypted and in versions.
//!
//! Both kinds are stored alike. `docs/internals/threat-model.md` describes who can read them.

mod cipher;
mod error;
mod internal;
mod keyring;
mod rows;

pub use cipher::{LockedKeys, MeshKey};
pub use error::SecretError;
pub use internal::is_internal;
pub use keyring::forget_keys;
pub use rows::{FileState, Record};

use base::controller::{Controller, Next};
use base::poll::Attempts;
use cluster::{Startup, worker_calls};
use host::file_memory::Charge;
use host::traits::FileContent;
use keyring::Keyring;
use p2p::Mesh;
use p2p::mesh::{self, Actor, Durability};
use p2p::table::{Key, Row, Table};
use scheduler::workload::InstanceConfig;
use serve::limiter::{Limiter, Party};
use service::stack::FileVersion;
use service::{FileKind, FileRef, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

/// Minimum length of an id prefix that selects a record.
const PREFIX_MIN: usize = 4;
/// First delay between attempts to get missing rows or keys.
const RETRY_MIN: Duration = Duration::from_millis(100);
/// Longest delay between attempts to fetch missing keys.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Maximum time that a starting instance waits for its rows and keys to reach this node.
const ARRIVE_WITHIN: Duration = Duration::from_secs(20);
/// Maximum size of the secrets and configs of a project's replica. They are held in memory.
const REPLICA_BYTES_MAX: usize = 16 << 20;
/// Maximum number of replicas whose Go templates are rendered at once.
const RENDERINGS_MAX: usize = 3;

static RENDERINGS: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(RENDERINGS_MAX, 1));

/// Fails if `spec` belongs to a project, and the files of one replica have too many `bytes`.
pub fn check_total(spec: &ServiceSpec, bytes: usize) -> Result<(), SecretError> {
    if bytes > REPLICA_BYTES_MAX && spec.project().is_some() {
        return Err(SecretError::TotalTooLarge { mebibytes: REPLICA_BYTES_MAX >> 20 });
    }
    Ok(())
}

fn charged(spec: &ServiceSpec, file: &FileRef, bytes: Vec<u8>) -> Result<FileContent, SecretError> {
    let charge = Charge::for_file(spec.project(), bytes.len()).map_err(|cause| SecretError::OverShare {
        kind: file.kind,
        name: file.source.clone(),
        cause: cause.into(),
    })?;
    Ok(FileContent { file: file.clone(), bytes, template: None, charge })
}

/// A handle to the secrets and configs of the mesh; clones share it.
#[derive(Debug, Clone)]
pub struct Secrets {
    mesh: Mesh,
    keyring: Keyring,
}

/// A change to one secret or config.
#[expect(missing_debug_implementations, reason = "it holds a value")]
pub struct Edit<'a> {
    pub kind: FileKind,
    pub name: &'a str,
    /// The record that the change is based on, or `None` to create one.
    pub before: Option<&'a Record>,
    pub labels: BTreeMap<String, String>,
    /// The value of a new version, or `None` to keep the current version.
    pub value: Option<&'a [u8]>,
    /// True if a new record is for a Go template. An existing record keeps its setting.
    pub templated: bool,
    pub now_ms: u64,
}

impl Edit<'_> {
    /// Validates the change and returns the resulting record, without the key of a new version.
    pub fn record(&self) -> Result<Record, SecretError> {
        let Self { kind, name, value, .. } = *self;
        kind.check_name(name)?;
        if let Some(value) = value.filter(|value| value.len() > kind.bytes_max()) {
            return Err(SecretError::TooLarge { kind, name: name.to_owned(), bytes: value.len() });
        }
        Ok(self.unchecked_record())
    }

    fn unchecked_record(&self) -> Record {
        let Self { kind: _, name, before, ref labels, value, templated, now_ms } = *self;
        let mut record = before.cloned().unwrap_or_else(|| Record {
            v: rows::FORMAT,
            id: hex::encode(rand::random::<[u8; 12]>()),
            name: name.to_owned(),
            labels: BTreeMap::new(),
            generation: 0,
            version: String::new(),
            keys: Vec::new(),
            templated,
            created_ms: now_ms,
            updated_ms: now_ms,
            extra: BTreeMap::new(),
        });
        record.labels.clone_from(labels);
        record.generation = record.generation.saturating_add(1);
        record.updated_ms = now_ms;
        if value.is_some() {
            record.version = rows::version_id(now_ms, rand::random());
        }
        record
    }
}

impl Secrets {
    /// Loads this node's keys from the mesh's directory `folder`, and serves them to other members.
    pub async fn start(mesh: &Mesh, folder: &Path) -> Result<Self, SecretError> {
        let keyring = Keyring::open(mesh.clone(), folder)?;
        keyring.serve().await?;
        Ok(Self { mesh: mesh.clone(), keyring })
    }

    /// Returns the missing keys of the current versions, or else those of the older ones.
    async fn missing_keys(&self) -> Result<BTreeSet<String>, SecretError> {
        let is_missing = |id: &String| self.keyring.get(id).is_none();
        let mut current = BTreeSet::new();
        let mut named = self.keyring.kept().await?;
        for kind in FileKind::ALL {
            for record in rows::records(kind).values(&self.mesh).await? {
                current.extend(record.keys.first().cloned());
                named.extend(record.keys);
            }
        }
        current.retain(is_missing);
        if !current.is_empty() || !named.iter().any(is_missing) {
            return Ok(current);
        }
        // A record also names the keys of deleted versions, which no member may have any more.
        Ok(self.keyring.needed().await?.into_iter().flatten().filter(is_missing).collect())
    }

    /// Returns the users' records of one kind, sorted by name.
    pub async fn list(&self, kind: FileKind) -> Result<Vec<Record>, SecretError> {
        let mut records = rows::records(kind).values(&self.mesh).await?;
        records.retain(|record| !internal::is_internal(&record.name));
        Ok(records)
    }

    /// Returns the user's record with exactly this name.
    pub async fn get(&self, kind: FileKind, name: &str) -> Result<Option<Record>, SecretError> {
        Ok(rows::records(kind).get(&self.mesh, name).await?.filter(|_| !internal::is_internal(name)))
    }

    /// Returns the version that `row` names, if it is the record of a user's secret or config.
    /// Fails if that version was deleted.
    pub async fn version_in(&self, row: &Row) -> Result<Option<FileVersion>, SecretError> {
        let kind = FileKind::ALL.into_iter().find(|kind| rows::records(*kind).table == row.key.table);
        let record = Record::parse(row).filter(|record| !row.deleted && !internal::is_internal(&record.name));
        let Some((kind, Record { name, version, .. })) = kind.zip(record) else { return Ok(None) };
        if !rows::parts(kind).exists(&self.mesh, &rows::part_id(&name, &version, 0)).await? {
            return Err(SecretError::NoVersion { kind, name, version });
        }
        Ok(Some(FileVersion { kind, name, version }))
    }

    /// Finds a record by name, id or id prefix.
    pub async fn find(&self, kind: FileKind, wanted: &str) -> Result<Record, SecretError> {
        if let Some(record) = self.get(kind, wanted).await? {
            return Ok(record);
        }
        let mut records = self.list(kind).await?;
        records.retain(|record| wanted.len() >= PREFIX_MIN && record.id.starts_with(wanted));
        match records.pop() {
            Some(record) if records.is_empty() => Ok(record),
            Some(_) => Err(SecretError::Ambiguous { kind, prefix: wanted.to_owned() }),
            None => Err(SecretError::NotFound { kind, name: wanted.to_owned() }),
        }
    }

    /// Returns true if this node has the key of the record's current version.
    pub fn can_decrypt(&self, record: &Record) -> bool {
        record.keys.first().is_some_and(|id| self.keyring.get(id).is_some())
    }

    /// Fails if this node is a worker, which gets no keys for secrets and configs.
    pub async fn check_access(&self) -> Result<(), SecretError> {
        self.keyring.check_access().await
    }

    /// Replaces the key with which this node encrypts new values.
    pub async fn rotate_key(&self) -> Result<(), SecretError> {
        self.keyring.rotate().await
    }

    /// Ages this node's unused keys by `passed`, and deletes old ones. Its table must be current.
    pub async fn sweep_keys(&self, passed: Duration) -> Result<(), SecretError> {
        // The losing row of a conflict can still be taken, and lost rows can return.
        if !self.mesh.conflicts().await?.is_empty() || self.mesh.store_status().await?.is_incomplete {
            return Ok(());
        }
        self.keyring.sweep(passed.as_secs() * 1000).await
    }

    /// Protects the keys of all stored versions from sweeps, for a backup that lacks them.
    /// Returns false if no disk has confirmed that.
    pub async fn keep_keys(&self) -> Result<bool, SecretError> {
        self.keyring.keep().await
    }

    /// Returns true if the version that `file` refers to exists.
    pub async fn has_version(&self, file: &FileRef) -> Result<bool, SecretError> {
        Ok(rows::parts(file.kind).exists(&self.mesh, &rows::part_id(&file.source, &file.version, 0)).await?)
    }

    /// Decrypts one version. If this node lacks the key, it asks other members for it first.
    pub async fn value(&self, kind: FileKind, name: &str, version: &str) -> Result<Vec<u8>, SecretError> {
        let damaged = || SecretError::Damaged { kind, name: name.to_owned() };
        let missing = || SecretError::NoVersion { kind, name: name.to_owned(), version: version.to_owned() };
        let mut encrypted = Vec::new();
        for index in 0.. {
            let part =
                rows::parts(kind).get(&self.mesh, &rows::part_id(name, version, index)).await?.ok_or_else(missing)?;
            let (count, bytes) = rows::parse_part(&part).ok_or_else(damaged)?;
            encrypted.extend_from_slice(bytes);
            if index + 1 >= count {
                break;
            }
        }
        let id = cipher::key_id(&encrypted).ok_or_else(damaged)?;
        if self.keyring.get(id).is_none() {
            self.keyring.fetch().await?;
        }
        let key = self.keyring.get(id).ok_or_else(|| SecretError::NoKey { kind, name: name.to_owned() })?;
        key.decrypt(&rows::context(kind, name, version), &encrypted).ok_or_else(damaged)
    }

    /// Returns the secrets and configs of an instance, with their templates rendered.
    pub async fn rendered(&self, instance: &InstanceConfig) -> Result<Vec<FileContent>, SecretError> {
        let stored = self.contents(&instance.service.spec).await?;
        if !stored.iter().any(|content| content.file.templated) {
            return Ok(stored);
        }
        let instance = instance.clone();
        let project = instance.service.spec.project().map(str::to_owned);
        let permit = RENDERINGS.acquire(&project.map_or(Party::Operators, Party::Project)).await;
        let render = move || -> Result<Vec<FileContent>, SecretError> {
            let _permit = permit;
            let all: Vec<_> = stored.iter().map(|content| (&content.file, content.bytes.as_slice())).collect();
            let mut contents = Vec::new();
            for &(file, text) in &all {
                let bytes =
                    if file.templated { instance.render(file, text, &all)?.into_bytes() } else { text.to_vec() };
                contents.push(charged(&instance.service.spec, file, bytes)?);
                check_total(&instance.service.spec, contents.iter().map(|content| content.bytes.len()).sum())?;
            }
            Ok(contents)
        };
        host::spawn_blocking(render).await.map_err(|_| mesh::Error::Stopped)?
    }

    /// Decrypts the secrets and configs of an instance. Waits for missing rows and keys, because
    /// the service's row can reach this node before they do.
    async fn contents(&self, spec: &ServiceSpec) -> Result<Vec<FileContent>, SecretError> {
        let deadline = tokio::time::Instant::now() + ARRIVE_WITHIN;
        let mut contents = Vec::new();
        let pauses = (1..u32::MAX).map(|count| RETRY_MIN * count);
        let mut attempts =
            Attempts::with_pauses(pauses.take_while(move |pause| tokio::time::Instant::now() + *pause < deadline));
        while let Some(file) = spec.template.files.get(contents.len()) {
            // The check refuses the names of internal secrets.
            file.kind.check_name(&file.source)?;
            match self.content(file).await {
                Ok(bytes) => contents.push(charged(spec, file, bytes)?),
                Err(error) => {
                    let may_arrive = matches!(
                        error,
                        SecretError::NoVersion { .. } | SecretError::NoKey { .. } | SecretError::NotHanded { .. }
                    );
                    if !may_arrive || !attempts.again().await {
                        return Err(error);
                    }
                }
            }
            check_total(spec, contents.iter().map(|content| content.bytes.len()).sum())?;
        }
        Ok(contents)
    }

    /// Returns the value of a file. A worker has neither its rows nor a key, and asks a member.
    async fn content(&self, file: &FileRef) -> Result<Vec<u8>, SecretError> {
        if !worker_calls::is_worker(&self.mesh).await? {
            return self.value(file.kind, &file.source, &file.version).await;
        }
        let answer = worker_calls::ask(&self.mesh, &worker_calls::ReadFile { file: file.clone() }).await;
        answer.map(|value| value.0).map_err(|cause| SecretError::NotHanded {
            kind: file.kind,
            name: file.source.clone(),
            cause: cause.into(),
        })
    }

    /// Writes a change: first the parts of a new version, then the record. Fails if the record has
    /// changed since `edit.before` was read.
    pub async fn write(&self, edit: &Edit<'_>, actor: &Actor) -> Result<(Record, Durability), SecretError> {
        self.store(edit, edit.record()?, actor).await
    }

    async fn store(
        &self,
        edit: &Edit<'_>,
        mut record: Record,
        actor: &Actor,
    ) -> Result<(Record, Durability), SecretError> {
        let kind = edit.kind;
        let name = edit.name;
        let mut parts = Vec::new();
        if let Some(value) = edit.value {
            let key = self.keyring.current().await?;
            record.use_key(key.id());
            parts = encrypted_parts(&key, kind, name, &record.version, value);
        }
        let part_ids: Vec<String> = parts.iter().map(|(id, _)| id.clone()).collect();
        let written = self.write_rows(edit, &record, parts, actor).await;
        // If the write was definitely rejected, delete the rows with the encrypted value, because
        // nothing refers to them. Keep them after other errors, such as a disk error, because the
        // record that refers to them may have been stored.
        if matches!(written, Err(mesh::Error::Changed { .. } | mesh::Error::Refused { .. })) {
            self.delete_parts(kind, part_ids).await;
        }
        Ok((record, written?))
    }

    /// Writes a version that a release names. It has no effect until [`Self::select`].
    pub async fn write_version(&self, file: &FileVersion, value: &[u8]) -> Result<(), SecretError> {
        let key = self.keyring.current().await?;
        for (part, body) in encrypted_parts(&key, file.kind, &file.name, &file.version, value) {
            rows::parts(file.kind).put(&part, &body).apply(&self.mesh).await?;
        }
        Ok(())
    }

    /// Returns the stored versions of a secret or config, except `file` itself.
    pub async fn other_versions(&self, file: &FileVersion) -> Result<BTreeSet<String>, SecretError> {
        let parts = self.part_ids(file.kind, &file.name).await?;
        let versions = parts.iter().filter_map(|part| rows::version_of(part));
        Ok(versions.filter(|it| *it != file.version).map(str::to_owned).collect())
    }

    /// Returns the size of all versions of a project's secrets or configs.
    pub async fn stored_bytes(&self, kind: FileKind, project: &str) -> Result<usize, SecretError> {
        let parts = rows::parts(kind).list_below(&self.mesh, project).await?;
        Ok(parts.iter().filter(|(id, _)| access::rights::owns(project, id)).map(|(_, part)| part.len()).sum())
    }

    /// Deletes a version that was never selected.
    pub async fn delete_version(&self, file: &FileVersion) {
        let mut parts = self.part_ids(file.kind, &file.name).await.unwrap_or_default();
        parts.retain(|part| rows::version_of(part) == Some(file.version.as_str()));
        self.delete_parts(file.kind, parts).await;
    }

    /// Makes a stored version the current one. Fails if the record differs from `before`.
    pub async fn select(
        &self,
        state: &FileState,
        before: Option<&Record>,
        now_ms: u64,
        actor: &Actor,
    ) -> Result<Record, SecretError> {
        let FileVersion { kind, ref name, ref version } = state.file;
        let missing = || SecretError::NoVersion { kind, name: name.clone(), version: version.clone() };
        let part = rows::parts(kind).get(&self.mesh, &rows::part_id(name, version, 0)).await?.ok_or_else(missing)?;
        let key_id = rows::parse_part(&part).and_then(|(_, bytes)| cipher::key_id(bytes));
        let labels = state.labels.clone();
        let edit = Edit { kind, name, before, labels, value: None, templated: state.templated, now_ms };
        let mut record = edit.record()?;
        record.version.clone_from(version);
        record.use_key(key_id.ok_or_else(|| SecretError::Damaged { kind, name: name.clone() })?.to_owned());
        self.write_rows(&edit, &record, Vec::new(), actor).await?;
        Ok(record)
    }

    async fn write_rows(
        &self,
        edit: &Edit<'_>,
        record: &Record,
        parts: Vec<(String, Vec<u8>)>,
        actor: &Actor,
    ) -> Result<Durability, mesh::Error> {
        let mut is_replicated = true;
        for (id, body) in parts {
            let written = rows::parts(edit.kind).put(&id, &body).apply(&self.mesh).await?;
            is_replicated &= written.durability == Durability::Replicated;
        }
        let records = rows::records(edit.kind);
        let before = edit.before.cloned();
        let unchanged = records.when(edit.name, move |stored| stored == before);
        let written = records.put(edit.name, record).only_if(unchanged).by(actor.clone()).apply(&self.mesh).await?;
        Ok(if is_replicated || written.durability == Durability::Remote {
            written.durability
        } else {
            Durability::Local
        })
    }

    /// Deletes a record and all its versions.
    pub async fn remove(&self, kind: FileKind, name: &str, actor: &Actor) -> Result<Durability, SecretError> {
        let parts = self.part_ids(kind, name).await?;
        let written = rows::records(kind).delete(name).by(actor.clone()).apply(&self.mesh).await?;
        self.delete_parts(kind, parts).await;
        Ok(written.durability)
    }

    /// Deletes the old versions of `name` that are not in `needed`.
    pub async fn prune(&self, kind: FileKind, name: &str, needed: &BTreeSet<String>, now_ms: u64) {
        let mut parts = self.part_ids(kind, name).await.unwrap_or_default();
        parts.retain(|part| rows::is_obsolete(part, needed, now_ms));
        self.delete_parts(kind, parts).await;
    }

    /// Returns the rows of the users' versions that are neither current nor in `needed`. A name
    /// whose record is unreadable keeps all its versions.
    pub async fn unused_parts(&self, needed: &BTreeSet<String>) -> Result<BTreeSet<Key>, SecretError> {
        let mut unused = BTreeSet::new();
        for kind in FileKind::ALL {
            for (id, _) in rows::parts(kind).list(&self.mesh).await? {
                let Some((name, version)) = id.split('/').next().zip(rows::version_of(&id)) else { continue };
                if needed.contains(version) || internal::is_internal(name) {
                    continue;
                }
                let stored = rows::records(kind).entry(&self.mesh, name).await?.value;
                if stored.is_ok_and(|record| record.is_none_or(|record| record.version != version)) {
                    unused.insert(rows::parts(kind).key(&id));
                }
            }
        }
        Ok(unused)
    }

    async fn part_ids(&self, kind: FileKind, name: &str) -> Result<Vec<String>, mesh::Error> {
        let parts = rows::parts(kind).list_below(&self.mesh, &format!("{name}/")).await?;
        Ok(parts.into_iter().map(|(id, _)| id).collect())
    }

    /// Deletes rows and ignores errors, because a leftover part only takes up space.
    async fn delete_parts(&self, kind: FileKind, parts: Vec<String>) {
        futures::future::join_all(parts.into_iter().map(|id| rows::parts(kind).delete(&id).apply(&self.mesh))).await;
    }

    /// Returns the mesh's keys for a backup, encrypted with `passphrase`. Fails if a backup with
    /// these keys could not restore every secret and config.
    pub async fn export_keys(&self, passphrase: String) -> Result<LockedKeys, SecretError> {
        self.keyring.fetch().await?;
        for kind in FileKind::ALL {
            if let Some(record) =
                rows::records(kind).values(&self.mesh).await?.into_iter().find(|record| !self.can_decrypt(record))
            {
                return Err(SecretError::NoKey { kind, name: record.name });
            }
        }
        let keys = self.keyring.all();
        host::spawn_blocking(move || LockedKeys::lock(&keys, &passphrase)).await.map_err(|_| mesh::Error::Stopped)?
    }

    /// Returns the mesh's keys, encrypted once with each recovery key. Adds the secrets and configs
    /// that they do not decrypt to `gaps`.
    pub async fn export_for_recovery(
        &self,
        recovery: Vec<backup::Key>,
        gaps: &mut Vec<String>,
    ) -> Result<Vec<LockedKeys>, SecretError> {
        self.keyring.fetch().await?;
        for kind in FileKind::ALL {
            let lost =
                rows::records(kind).values(&self.mesh).await?.into_iter().filter(|record| !self.can_decrypt(record));
            gaps.extend(lost.map(|record| format!("the key of {kind} {}", record.name)));
        }
        let keys = self.keyring.all();
        let lock = move || recovery.iter().map(|key| LockedKeys::lock_for_recovery(&keys, key)).collect();
        host::spawn_blocking(lock).await.map_err(|_| mesh::Error::Stopped)?
    }

    /// Adds decrypted keys of a backup to the mesh.
    pub async fn add_keys(&self, keys: Vec<MeshKey>) -> Result<(), SecretError> {
        self.keyring.import(keys).await
    }

    /// Decrypts the keys of a backup. The passphrase may be missing if this node already has all of
    /// them, and the result is then empty.
    pub async fn unlock_keys(
        &self,
        locked: LockedKeys,
        passphrase: Option<String>,
    ) -> Result<Vec<MeshKey>, SecretError> {
        self.check_access().await?;
        let Some(passphrase) = passphrase else {
            let has_all = locked.ids.iter().all(|id| self.keyring.get(id).is_some());
            return if has_all { Ok(Vec::new()) } else { Err(SecretError::NoPassphrase) };
        };
        host::spawn_blocking(move || locked.unlock(&passphrase)).await.map_err(|_| mesh::Error::Stopped)?
    }
}

/// Fetches the decryption key of each secret and config as soon as its record arrives. This node
/// can then decrypt every value even if all other nodes are lost.
async fn fetch_keys(mut controller: Controller, secrets: Secrets) {
    let mut missing: BTreeSet<String> = BTreeSet::new();
    // The pause between two attempts. It grows while the same keys are missing.
    let mut delay = RETRY_MIN;
    controller.on_table(&secrets.mesh, Table::SECRET).on_table(&secrets.mesh, Table::CONFIG);
    loop {
        controller.next().await;
        let pass = async {
            let before = std::mem::replace(&mut missing, secrets.missing_keys().await?);
            if missing.is_empty() || secrets.check_access().await.is_err() {
                return Ok(Next::OnWake);
            }
            secrets.keyring.fetch().await?;
            delay = if missing == before { text::backoff::doubled(delay, 1, RETRY_MAX) } else { RETRY_MIN };
            Ok(Next::Within(delay))
        };
        controller.done(pass.await);
    }
}

/// Returns the rows of one version.
fn encrypted_parts(key: &MeshKey, kind: FileKind, name: &str, version: &str, value: &[u8]) -> Vec<(String, Vec<u8>)> {
    let bodies = rows::split(&key.encrypt(&rows::context(kind, name, version), value));
    (0..).map(|index| rows::part_id(name, version, index)).zip(bodies).collect()
}

/// Loads this node's keys, and starts exchanging keys with the other members.
pub async fn start(node: &mut Startup) -> Result<Secrets, SecretError> {
    let secrets = Secrets::start(&node.mesh, &node.options.mesh.dir).await?;
    node.controllers.spawn(&mut node.tasks, "secret keys", |controller| fetch_keys(controller, secrets.clone()));
    Ok(secrets)
}

#[cfg(test)]
mod tests;
