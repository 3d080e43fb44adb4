//! Keeps the users and projects of a mesh in the table `account`, and finds API tokens.
//!
//! Only members get that table. A node that is alone in its mesh adopts the accounts of its host,
//! and every member keeps a copy of the rows for the host's other processes. A registry without
//! accounts is open to all, so a change of mesh removes only the credentials from that copy.

use crate::startup::Startup;
use access::Role;
use access::directory::{Directory, KEY_PREFIX, Refusal, Rows, Write};
use base::controller::{Controller, Next};
use base::tables::shared::{ACCOUNTS, REVOCATIONS};
use base::tables::{Format, Ids, Owner, Record, require};
use futures::future::BoxFuture;
use host::error::brief;
use identity::file::{Contents, FileStore, drop_credentials};
use identity::{ApiGrant, Identity, Store, StoreError};
use p2p::Mesh;
use p2p::membership::Role as MeshRole;
use p2p::table::{Body, Key, Table};
use scheduler::condition::report::Symptom;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// The pause before the node tries again to write the accounts or its copy of them.
const WRITE_AGAIN: Duration = Duration::from_secs(5);
/// A robot is reported for at most this long before and after it expires.
const ROBOT_NOTICE_MS: u64 = 14 * 86_400_000;
/// The field of a session key's row that lists the members that were evicted before its creation.
const EVICTED: &str = "evicted";

/// The API tokens, by id.
pub static API_TOKENS: Record<ApiTokenRow> = Record {
    table: Table::API_TOKEN,
    ids: Ids::All,
    format: Format::JSON,
    check: |_, row| require(row.v == 1, "it has another version"),
    owner: Owner::User,
};

/// An API token as stored in the replicated `api-token` table (format version 1).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiTokenRow {
    /// Format version.
    pub v: u32,
    pub role: Role,
    /// Expiry time in ms since 1970, or 0 for no expiry.
    pub expires_ms: u64,
    /// Hash of the secret, as hex.
    pub verifier: String,
    pub created_ms: u64,
    /// The caller that created the token.
    pub issuer: String,
    /// The node that issued this API token. If that node is evicted, the token becomes invalid.
    /// That node's role is also the highest role that the token's holder may grant to new nodes.
    #[serde(default)]
    pub node: String,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub other: serde_json::Map<String, serde_json::Value>,
}

impl ApiTokenRow {
    /// Returns the token `id`, unless it has expired or the node that issued it was evicted.
    pub async fn find(mesh: &Mesh, id: &str) -> Option<Self> {
        let row = API_TOKENS.get(mesh, id).await.ok()??;
        let is_expired = row.expires_ms != 0 && kernel::time::now_ms() >= row.expires_ms;
        let revocation = REVOCATIONS.entry(mesh, &row.node).await.ok()?.value.ok()?;
        let is_evicted = revocation.is_some_and(|own| !own.left);
        (!is_expired && !is_evicted).then_some(row)
    }
}

/// An expelled node accepts no credentials, because it would never learn of their revocation.
#[derive(Debug)]
struct MeshStore(Mesh);

fn failed(error: p2p::mesh::Error) -> StoreError {
    StoreError::Failed(format!("failed to use the accounts of the mesh: {error}"))
}

impl Store for MeshStore {
    fn load(&self) -> BoxFuture<'_, Result<Rows, StoreError>> {
        Box::pin(async {
            let mut rows = Rows::from_iter(ACCOUNTS.list(&self.0).await.map_err(failed)?);
            if self.0.is_expelled().await.map_err(failed)? {
                drop_credentials(&mut rows);
            }
            Ok(rows)
        })
    }

    fn write(&self, writes: Vec<Write>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async {
            let mut pending = Vec::new();
            for Write { key, mut value } in writes {
                if let Some(row) = value.as_mut().filter(|row| row.is_object() && key.starts_with(KEY_PREFIX)) {
                    // A node whose certificate has yet to arrive may have been a member.
                    let mut ids = Vec::new();
                    for node in evicted(&self.0).await.map_err(failed)? {
                        if !self.0.is_worker(node).await.map_err(failed)? {
                            ids.push(node.to_string());
                        }
                    }
                    row[EVICTED] = ids.into();
                }
                pending.push(ACCOUNTS.set(&key, value.as_ref()).begin(&self.0).await.map_err(failed)?);
            }
            futures::future::try_join_all(pending).await.map(drop).map_err(failed)
        })
    }

    fn lock(&self) -> BoxFuture<'_, Result<Box<dyn Send + Sync>, StoreError>> {
        Box::pin(async {
            if !has_accounts(&self.0).await {
                return Err(Refusal::Conflict(NO_ACCOUNTS.to_owned()).into());
            }
            Ok(Box::new(()) as Box<dyn Send + Sync>)
        })
    }

    fn api_token<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Option<ApiGrant>> {
        Box::pin(async move {
            if self.0.is_expelled().await.ok()? {
                return None;
            }
            ApiTokenRow::find(&self.0, id).await.map(|row| ApiGrant { role: row.role, verifier: row.verifier })
        })
    }
}

/// The message of a node for which [`has_accounts`] is false.
pub const NO_ACCOUNTS: &str = "this node is a worker, and knows no accounts; ask a member";

/// Returns true if this node's role lets it have the table `account`.
pub async fn has_accounts(mesh: &Mesh) -> bool {
    mesh.role(mesh.id()).await.is_ok_and(|role| role >= MeshRole::Member)
}

/// Deletes the keys that sign sessions, which ends all sessions.
pub async fn end_sessions(identity: &Identity) -> Result<Arc<Directory>, StoreError> {
    let delete = |id: &String| Write::delete(format!("{KEY_PREFIX}{id}"));
    identity.change(|directory| Ok(directory.session_keys().keys().map(delete).collect())).await
}

/// The start of the keys of the rows that projects can own.
const OWNED_ROWS: [&str; 11] = [
    "loss/",
    "service/",
    "stack/",
    "scale/",
    "quota/",
    "network/",
    "kv/",
    "volume-home/",
    "route/route/",
    "secret/name/",
    "config/name/",
];

/// Returns the id of the project that owns a row.
fn project_of_row(directory: &Directory, key: &Key, body: Option<&Body>) -> Option<String> {
    if key.table == Table::MUTING {
        let silence: serde_json::Value = serde_json::from_slice(&body?.0).ok()?;
        return silence["project_id"].as_str().map(str::to_owned);
    }
    let key = key.to_string();
    let of_risk = || Some(key.strip_prefix("accepted-risk/service/")?.split_once('/')?.1);
    let name = OWNED_ROWS.iter().find_map(|prefix| key.strip_prefix(prefix)).or_else(of_risk)?;
    directory.owner(name).map(|(_, project)| project.id.clone())
}

fn symptoms(identity: &Identity) -> Vec<Symptom> {
    let issuers = identity.oidc_failures().into_iter();
    let issuers = issuers.map(|failure| Symptom::Oidc { issuer: failure.issuer, error: brief(&failure.cause) });
    issuers.chain(expiring_robots(&identity.directory(), kernel::time::now_ms())).collect()
}

/// Reports the robots near their expiry, except those that were made for a short task.
fn expiring_robots(directory: &Directory, now_ms: u64) -> Option<Symptom> {
    let due = directory.robots.values().filter(|robot| is_expiring(robot.created_ms, robot.expires_ms, now_ms));
    let mut names: Vec<String> = due.map(|robot| format!("{}/{}", robot.project, robot.name)).collect();
    names.sort();
    (!names.is_empty()).then_some(Symptom::Robots { names })
}

fn is_expiring(created_ms: u64, expires_ms: u64, now_ms: u64) -> bool {
    let lifetime_ms = expires_ms.saturating_sub(created_ms);
    lifetime_ms >= ROBOT_NOTICE_MS && expires_ms.abs_diff(now_ms) < ROBOT_NOTICE_MS.min(lifetime_ms / 4)
}

/// Returns the nodes that have not left by themselves, and so have not deleted their keys.
async fn evicted(mesh: &Mesh) -> Result<Vec<p2p::NodeId>, p2p::mesh::Error> {
    let revocations = REVOCATIONS.values(mesh).await?.into_iter();
    Ok(revocations.filter(|it| p2p::NodeId::of_key(&it.issuer) != it.subject).map(|it| it.subject).collect())
}

/// Deletes the session keys that may be on the disk of an evicted member.
async fn delete_exposed_keys(mesh: &Mesh, identity: &Identity) -> Result<(), StoreError> {
    let mut members = Vec::new();
    for node in evicted(mesh).await.map_err(failed)? {
        if mesh.role(node).await.map_err(failed)? >= MeshRole::Member {
            members.push(serde_json::Value::from(node.to_string()));
        }
    }
    let mut writes = Vec::new();
    for (key, row) in identity.directory().rows().iter().filter(|(key, _)| key.starts_with(KEY_PREFIX)) {
        if !members.iter().all(|id| row[EVICTED].as_array().is_some_and(|earlier| earlier.contains(id))) {
            writes.push(Write::delete(key));
        }
    }
    if writes.is_empty() {
        return Ok(());
    }
    identity.change(|_| Ok(writes)).await.map(drop)
}

/// Ends the sessions after each eviction. Every member does so, because the evicting one can crash.
async fn protect_sessions(mut controller: Controller, mesh: Mesh, identity: Identity) {
    controller.retry_max(WRITE_AGAIN);
    // An eviction refreshes the directory too.
    controller.on(identity.watch()).batched(Duration::ZERO);
    loop {
        controller.next().await;
        let pass = async {
            delete_exposed_keys(&mesh, &identity).await?;
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

/// Reloads the directory without a pause, because a client's next request may come to any member.
async fn reload(mut controller: Controller, mesh: Mesh, identity: Identity) {
    controller.on_record(&mesh, &ACCOUNTS).batched(Duration::ZERO);
    // A refresh also makes open streams check their caller.
    controller.on_record(&mesh, &API_TOKENS).on_record(&mesh, &REVOCATIONS);
    loop {
        controller.next().await;
        let pass = async {
            let directory = identity.refresh().await?;
            for id in &directory.unreadable {
                ACCOUNTS.reject(&mesh, id, "not an account that this version can read").await?;
            }
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

/// Loads the accounts, and starts following their changes.
pub async fn start(node: &mut Startup) -> Result<Identity, p2p::mesh::Error> {
    let mesh = node.mesh.clone();
    let identity = Identity::new(MeshStore(mesh.clone()));
    let directory = identity.watch();
    mesh.attribute_writes(move |key, body| project_of_row(&directory.borrow(), key, body)).await?;
    let _ = identity.refresh().await;
    if let Some(file) = node.engine.roots().map(|roots| FileStore::new(&roots.data)) {
        let unadopted = adopt(&mesh, &identity, &file).await.err();
        unadopted.iter().for_each(|error| warn!("the mesh does not know the accounts of this host: {error}"));
        let copy = |controller| keep_host_copy(controller, identity.clone(), file, unadopted);
        node.controllers.spawn(&mut node.tasks, "copy of the accounts", copy);
    }
    node.symptoms.add(&identity, symptoms);
    node.defer("OIDC issuers", identity.clone().retry_issuers());
    node.controllers.spawn(&mut node.tasks, "session keys", |controller| {
        protect_sessions(controller, mesh.clone(), identity.clone())
    });
    node.controllers.spawn(&mut node.tasks, "accounts", |controller| reload(controller, mesh, identity.clone()));
    Ok(identity)
}

fn is_own(contents: &Contents) -> bool {
    !contents.is_copy && !contents.rows.is_empty()
}

/// Moves the host's own accounts into the table. A host that has joined others keeps them apart,
/// because its administrators would otherwise become root on every node.
async fn adopt(mesh: &Mesh, identity: &Identity, file: &FileStore) -> Result<(), StoreError> {
    if !is_own(&file.blocking(FileStore::read).await?) {
        return Ok(());
    }
    if mesh.joined() || mesh.members().await.map_err(failed)?.len() > 1 {
        return Ok(());
    }
    let _lock = file.blocking(FileStore::lock_file).await?;
    let rows = file.blocking(FileStore::read).await?.rows;
    let missing = |directory: &Directory| {
        let rows = rows.into_iter().filter(|(key, _)| !directory.rows().contains_key(key));
        Ok(rows.map(|(key, value)| Write { key, value: Some(value) }).collect())
    };
    let rows = identity.change(missing).await?.rows().clone();
    info!("the mesh has adopted the users and projects of this host");
    file.blocking(|file| file.replace(&Contents { is_copy: true, rows })).await
}

/// Writes `rows` to the host's file, apart from the session keys. Without `rows`, removes the
/// credentials from the file. Leaves the host's own accounts alone. Returns true if the file then
/// has other accounts than the mesh.
fn update_copy(file: &FileStore, rows: Option<Rows>) -> Result<bool, StoreError> {
    let old = file.read()?;
    if is_own(&old) {
        return Ok(true);
    }
    let is_former = rows.is_none();
    let mut rows = rows.unwrap_or_else(|| old.clone().without_mesh().rows);
    rows.retain(|key, _| !key.starts_with(KEY_PREFIX));
    let is_apart = is_former && !rows.is_empty();
    if old.rows == rows {
        return Ok(is_apart);
    }
    let _lock = file.lock_file()?;
    if is_own(&file.read()?) {
        return Ok(true);
    }
    file.replace(&Contents { is_copy: true, rows }).map(|()| is_apart)
}

/// Writes each state of the directory to the host's file.
///
/// `unadopted` is the error of the adoption.
async fn keep_host_copy(
    mut controller: Controller,
    identity: Identity,
    file: FileStore,
    unadopted: Option<StoreError>,
) {
    let mut had_accounts = false;
    controller.on(identity.watch()).batched(Duration::ZERO);
    loop {
        let turn = controller.next().await;
        let directory = identity.directory();
        // Only a removal that this process has seen may empty the copy. Otherwise the table is that
        // of a worker or of another mesh, or has not arrived yet.
        had_accounts |= !directory.is_empty();
        let rows = had_accounts.then(|| directory.rows().clone());
        let is_apart = file.blocking(move |file| update_copy(file, rows)).await;
        let error = is_apart.as_ref().err().inspect(|error| warn!("{error}")).or(unadopted.as_ref());
        let symptom = Symptom::Accounts { error: error.map(|error| brief(&error.to_string())) };
        turn.report(if is_apart == Ok(false) { Vec::new() } else { vec![symptom] });
        controller.done(Ok(if is_apart.is_ok() { Next::OnWake } else { Next::After(WRITE_AGAIN) }));
    }
}

/// Ends the credentials of an earlier mesh before the host enters a new one, whose membership would
/// make them valid again. A founder adopts the users and projects that remain.
pub fn prepare(config: &p2p::mesh::Config, data: &Path) -> Result<(), StoreError> {
    if !matches!(config.dir.join("cluster.json").try_exists(), Ok(false)) {
        return Ok(());
    }
    let is_founder = config.intent == p2p::mesh::Intent::ResumeOrCreate;
    if is_founder { inherit(data) } else { forget(data) }
}

/// Turns the copy into accounts of the host, without credentials.
fn inherit(data: &Path) -> Result<(), StoreError> {
    let file = FileStore::new(data);
    if !file.read()?.is_copy {
        return Ok(());
    }
    let _lock = file.lock_file()?;
    file.replace(&file.read()?.without_mesh())
}

/// Removes the credentials from the copy. The rest stays until the host has other accounts.
pub fn forget(data: &Path) -> Result<(), StoreError> {
    update_copy(&FileStore::new(data), None).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_of_a_newer_build_keeps_its_fields() {
        let text =
            r#"{"v":1,"role":"operator","expires_ms":5,"verifier":"00","created_ms":1,"issuer":"uid 0","new":[1]}"#;
        let row: ApiTokenRow = serde_json::from_str(text).unwrap();
        assert_eq!((row.role, row.expires_ms), (Role::Operator, 5));
        assert!(serde_json::to_string(&row).unwrap().contains(r#""new":[1]"#));
    }

    /// The rows of an earlier mesh. The first three hold no credentials.
    const EARLIER: [&str; 6] = ["member/shop/ann", "project/shop", "user/ann", "login/ann", "robot/ci", "token/1"];

    fn rows(keys: &[&str]) -> Rows {
        keys.iter().map(|key| ((*key).to_owned(), serde_json::json!({}))).collect()
    }

    fn write(file: &FileStore, is_copy: bool) {
        let _lock = file.lock_file().unwrap();
        file.replace(&Contents { is_copy, rows: rows(&EARLIER) }).unwrap();
    }

    fn read(file: &FileStore) -> (bool, Rows) {
        let contents = file.read().unwrap();
        (contents.is_copy, contents.rows)
    }

    #[test]
    fn credentials_end_before_the_next_mesh_and_only_a_founder_takes_the_users() {
        use p2p::mesh::{Config, Intent};
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("mesh");
        let file = FileStore::new(data.path());
        let prepared = |intent: Intent| {
            write(&file, true);
            prepare(&Config { dir: dir.clone(), intent, ..Config::default() }, data.path()).unwrap();
            read(&file)
        };
        assert_eq!(prepared(Intent::ResumeOrCreate), (false, rows(&EARLIER[..3])));
        assert_eq!(prepared(Intent::Join("token".to_owned())), (true, rows(&EARLIER[..3])));

        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("cluster.json"), "{}").unwrap();
        for intent in [Intent::ResumeOrCreate, Intent::Resume, Intent::Join("token".to_owned())] {
            assert_eq!(prepared(intent), (true, rows(&EARLIER)), "a node with a membership resumes");
        }
    }

    #[test]
    fn a_host_that_cannot_end_the_credentials_enters_no_mesh() {
        use p2p::mesh::{Config, Intent};
        let data = tempfile::tempdir().unwrap();
        write(&FileStore::new(data.path()), true);
        let lock = data.path().join("accounts/lock");
        std::fs::remove_file(&lock).unwrap();
        std::fs::create_dir(&lock).unwrap();
        for intent in [Intent::ResumeOrCreate, Intent::Join("token".to_owned())] {
            let config = Config { dir: data.path().join("mesh"), intent, ..Config::default() };
            assert!(prepare(&config, data.path()).is_err());
        }
    }

    #[test]
    fn a_copy_keeps_its_users_until_the_mesh_has_accounts() {
        let data = tempfile::tempdir().unwrap();
        let file = FileStore::new(data.path());
        assert_eq!(update_copy(&file, None), Ok(false));
        assert!(!data.path().join("accounts").exists());

        write(&file, true);
        assert_eq!(update_copy(&file, None), Ok(true));
        assert_eq!(read(&file), (true, rows(&EARLIER[..3])));
        let session_key = format!("{KEY_PREFIX}1");
        assert_eq!(update_copy(&file, Some(rows(&["user/bob", session_key.as_str()]))), Ok(false));
        assert_eq!(read(&file), (true, rows(&["user/bob"])));

        write(&file, false);
        for new in [None, Some(rows(&["user/bob"]))] {
            assert_eq!(update_copy(&file, new), Ok(true));
            assert_eq!(read(&file), (false, rows(&EARLIER)), "the host's own accounts stay");
        }
    }

    #[tokio::test]
    async fn only_the_session_keys_from_before_an_eviction_are_deleted() {
        use p2p::mesh::{Actor, Config, Intent, TokenOptions};
        let data = tempfile::tempdir().unwrap();
        let config = |name: &str, intent: Intent| {
            let dir = data.path().join(name);
            std::fs::create_dir(&dir).unwrap();
            Config { dir, name: name.to_owned(), listen: vec!["127.0.0.1:0".to_owned()], intent, ..Config::default() }
        };
        let mesh = Mesh::start(config("n1", Intent::ResumeOrCreate)).await.unwrap();
        let options = TokenOptions { role: MeshRole::Member, ttl_ms: None, uses: None };
        let token = mesh.token_create(options, Actor::default()).await.unwrap();
        let other = Mesh::start(config("n2", Intent::Join(token))).await.unwrap();
        let identity = Identity::new(MeshStore(mesh.clone()));
        let key = access::session::Key::generate();
        identity.change(|_| Ok(vec![Write::put("key/old", &key)])).await.unwrap();
        mesh.evict(other.id(), Actor::default()).await.unwrap();
        identity.change(|_| Ok(vec![Write::put("key/new", &key)])).await.unwrap();
        delete_exposed_keys(&mesh, &identity).await.unwrap();
        assert!(identity.directory().session_keys().keys().eq(["new"]));
    }

    #[test]
    fn only_a_lasting_robot_is_reported_around_its_expiry() {
        let cases = [(90, 75, false), (90, 77, true), (90, 91, true), (90, 105, false), (16, 11, false), (3, 3, false)];
        for (days, today, is_reported) in cases {
            assert_eq!(is_expiring(0, days * 86_400_000, today * 86_400_000), is_reported, "{today} of {days}");
        }
    }
}
