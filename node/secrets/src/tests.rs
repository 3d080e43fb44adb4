//! Tests the distribution of keys between real nodes on the loopback interface.

use super::*;
use p2p::membership::Role;
use p2p::mesh::{Config, Intent, TokenOptions};

const KIND: FileKind = FileKind::Secret;

struct Node {
    secrets: Secrets,
    folder: tempfile::TempDir,
}

impl Node {
    async fn start(name: &str, intent: Intent) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let listen = vec!["127.0.0.1:0".to_owned()];
        let config =
            Config { dir: folder.path().to_owned(), name: name.to_owned(), listen, intent, ..Config::default() };
        let secrets = Secrets::start(&Mesh::start(config).await.unwrap(), folder.path()).await.unwrap();
        tokio::spawn(super::fetch_keys(base::controller::Controllers::default().add("keys"), secrets.clone()));
        Self { secrets, folder }
    }

    async fn admit(&self, name: &str, role: Role) -> Self {
        let options = TokenOptions { role, ttl_ms: None, uses: None };
        let token = self.secrets.mesh.token_create(options, Actor::default()).await.unwrap();
        Self::start(name, Intent::Join(token)).await
    }

    async fn create(&self, name: &str, value: &[u8]) -> Record {
        let edit = Edit {
            kind: KIND,
            name,
            before: None,
            labels: BTreeMap::new(),
            value: Some(value),
            templated: false,
            now_ms: 1,
        };
        self.secrets.write(&edit, &Actor::default()).await.unwrap().0
    }

    async fn value(&self, record: &Record) -> Result<Vec<u8>, SecretError> {
        self.secrets.value(KIND, &record.name, &record.version).await
    }
}

async fn eventually(condition: impl AsyncFn() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect("the condition holds within 60 s");
}

#[tokio::test]
async fn a_joining_member_gets_the_key_from_any_member_and_a_worker_does_not() {
    let first = Node::start("n1", Intent::ResumeOrCreate).await;
    let value = vec![7; KIND.bytes_max()];
    let record = first.create("large", &value).await;
    let second = first.admit("n2", Role::Member).await;
    eventually(async || second.secrets.can_decrypt(&record)).await;
    eventually(async || second.value(&record).await.is_ok_and(|read| read == value)).await;
    first.secrets.mesh.stop().await.unwrap();
    let third = second.admit("n3", Role::Member).await;
    eventually(async || third.value(&record).await.is_ok_and(|read| read == value)).await;

    let worker = second.admit("n4", Role::Worker).await;
    assert!(matches!(worker.secrets.check_access().await, Err(SecretError::Worker)));
    assert!(worker.value(&record).await.is_err());
    // A malicious worker could skip its local permission check. Request the keys directly from a
    // peer, as such a node would. The peer must refuse.
    let request = super::keyring::ExchangeKeys { offered: Vec::new() };
    let answer = base::peers::call(&worker.secrets.mesh, second.secrets.mesh.id(), &request).await;
    assert!(answer.is_err());
    second.create("later", b"value").await;
    assert!(worker.secrets.keyring.all().is_empty());
}

#[tokio::test]
async fn values_written_after_an_eviction_have_a_new_key() {
    let first = Node::start("n1", Intent::ResumeOrCreate).await;
    let second = first.admit("n2", Role::Member).await;
    let old = first.create("a", b"1").await;
    assert_eq!(first.create("b", b"2").await.keys, old.keys);
    eventually(async || second.secrets.can_decrypt(&old)).await;
    first.secrets.mesh.evict(second.secrets.mesh.id(), Actor::default()).await.unwrap();
    let new = first.create("c", b"3").await;
    let _ = second.secrets.keyring.fetch().await;
    assert!(!second.secrets.can_decrypt(&new));
    assert_eq!(first.value(&old).await.unwrap(), b"1");

    let reopened = Keyring::open(first.secrets.mesh.clone(), first.folder.path()).unwrap();
    assert_eq!(reopened.all().len(), 2);
    assert_eq!(reopened.current().await.unwrap().id(), new.keys[0]);
}

#[tokio::test]
async fn useless_keys_from_a_member_do_not_block_a_new_key() {
    let first = Node::start("n1", Intent::ResumeOrCreate).await;
    let second = first.admit("n2", Role::Member).await;
    let old = first.create("a", b"1").await;
    let useless = (1..keyring::KEYS_MAX).map(|_| cipher::MeshKey::generate()).collect();
    first.secrets.keyring.import(useless).await.unwrap();
    first.secrets.mesh.evict(second.secrets.mesh.id(), Actor::default()).await.unwrap();
    let new = first.create("b", b"2").await;
    assert_eq!(first.value(&old).await.unwrap(), b"1");
    assert_eq!(first.value(&new).await.unwrap(), b"2");
}

#[tokio::test]
async fn pruning_keeps_needed_versions_and_a_stale_write_leaves_no_rows() {
    let node = Node::start("n1", Intent::ResumeOrCreate).await;
    let old = node.create("a", b"1").await;
    let edit = Edit {
        kind: KIND,
        name: "a",
        before: Some(&old),
        labels: BTreeMap::new(),
        value: Some(b"2"),
        templated: false,
        now_ms: 2,
    };
    let (new, _) = node.secrets.write(&edit, &Actor::default()).await.unwrap();
    assert!(node.secrets.write(&edit, &Actor::default()).await.is_err());
    assert_eq!(node.secrets.part_ids(KIND, "a").await.unwrap().len(), 2);
    node.secrets.prune(KIND, "a", &BTreeSet::from([new.version.clone()]), u64::MAX).await;
    assert!(matches!(node.value(&old).await, Err(SecretError::NoVersion { .. })));
    assert_eq!(node.value(&new).await.unwrap(), b"2");
    node.secrets.remove(KIND, "a", &Actor::default()).await.unwrap();
    assert_eq!(node.secrets.mesh.rows(Table::SECRET).await.unwrap(), []);
}

#[tokio::test]
async fn an_internal_secret_is_hidden_from_users_and_cannot_be_mounted() {
    let node = Node::start("n1", Intent::ResumeOrCreate).await;
    let name = "tls:own:shop";
    let actor = Actor::default();
    let edit = Edit {
        kind: KIND,
        name,
        before: None,
        labels: BTreeMap::new(),
        value: Some(b"key"),
        templated: false,
        now_ms: 1,
    };
    assert!(matches!(node.secrets.write(&edit, &actor).await, Err(SecretError::Name(_))));
    node.secrets.write_internal(&edit, &actor).await.unwrap();
    let record = node.secrets.list_internal("tls:").await.unwrap().remove(0);
    assert_eq!(node.value(&record).await.unwrap(), b"key");
    assert_eq!(node.secrets.list(KIND).await.unwrap(), []);
    for wanted in [name, &record.id] {
        assert!(matches!(node.secrets.find(KIND, wanted).await, Err(SecretError::NotFound { .. })));
    }
    let file = FileRef { version: record.version, ..FileRef::new(KIND, name) };
    let mut spec = service::ServiceSpec::new("web", "a");
    spec.template.files.push(file);
    assert!(matches!(node.secrets.contents(&spec).await, Err(SecretError::Name(_))));
}

#[tokio::test]
async fn a_record_whose_version_was_deleted_is_refused() {
    let node = Node::start("n1", Intent::ResumeOrCreate).await;
    let file = node.create("key", b"value").await.state(KIND).file;
    let row = node.secrets.mesh.get(rows::records(KIND).key("key")).await.unwrap().unwrap();
    assert_eq!(node.secrets.version_in(&row).await.unwrap().as_ref(), Some(&file));
    node.secrets.delete_version(&file).await;
    assert!(matches!(node.secrets.version_in(&row).await, Err(SecretError::NoVersion { .. })));
}

#[tokio::test]
async fn a_key_is_deleted_once_no_value_has_needed_it_for_long() {
    let node = Node::start("n1", Intent::ResumeOrCreate).await;
    let saved = node.create("saved", b"0").await;
    // A slow disk can miss the deadline once.
    assert!(node.secrets.keep_keys().await.unwrap() || node.secrets.keep_keys().await.unwrap());
    node.secrets.remove(KIND, "saved", &Actor::default()).await.unwrap();
    node.secrets.rotate_key().await.unwrap();
    let kept = node.create("a", b"1").await;
    node.secrets.rotate_key().await.unwrap();
    let removed = node.create("b", b"2").await;
    node.secrets.remove(KIND, "b", &Actor::default()).await.unwrap();
    let reopened = || Keyring::open(node.secrets.mesh.clone(), node.folder.path()).unwrap();
    for (passed_ms, stays) in [(u64::MAX, true), (keyring::UNUSED_MS - 1, true), (1, false)] {
        reopened().sweep(passed_ms).await.unwrap();
        assert_eq!(
            [&saved, &kept, &removed].map(|record| reopened().get(&record.keys[0]).is_some()),
            [true, true, stays]
        );
    }
}
