//! Deploys the stack `shop` with its secret `key`, and takes the steps of its releases by hand.

use crate::Bench;
use crate::samples::{spec, update};
use base::tables::shared::{ROLLOUTS, STACKS};
use client::request;
use operation::Call;
use p2p::table::{Body, Table};
use scheduler::release::Driver;
use serde_json::{Value, from_value, json};
use service::stack::{FileVersion, ReleaseState, StackRow};
use service::{FileKind, FileRef, ServiceSpec};
use services::operations::secrets;

// The tests of `services` are another build of that crate, whose functions cannot take the context
// of a bench.
pub use services::operations::stacks::driver::round;
pub use services::operations::stacks::lost_records::repeat_rotation;
pub use services::operations::stacks::merge::merge;
pub use services::operations::stacks::sweep::sweep;

/// Returns a deploy of services, each a name, an image and a count, with the fields of `more`.
pub fn deploy(services: &[(&str, &str, u32)], more: Value) -> request::StackDeploy {
    let each =
        |(name, image, replicas): &(&str, &str, u32)| ServiceSpec { name: (*name).into(), ..spec(image, *replicas) };
    let mut body = more;
    body["services"] = json!(Vec::from_iter(services.iter().map(each)));
    body["resolve_image"] = json!("never");
    let body = from_value(body).unwrap();
    let name = "shop".to_owned();
    request::StackDeploy { name, prune: true, dry_run: false, progress: false, body }
}

/// Returns a deploy of the service `web`, which has no replicas and uses the secret `key`.
pub fn with_key(image: &str, more: Value) -> request::StackDeploy {
    let mut request = deploy(&[("web", image, 0)], more);
    request.body.services[0].template.files = vec![FileRef::new(FileKind::Secret, "key")];
    request
}

/// Returns the request that gives the secret a value, which is in Base64.
pub fn key_update(data: &str) -> request::SecretUpdate {
    let body = from_value(json!({"data": data})).unwrap();
    request::SecretUpdate { name: "key".into(), generation: None, dry_run: false, body }
}

impl Bench {
    /// Returns the state of each release, oldest first.
    pub async fn release_states(&self) -> Vec<ReleaseState> {
        let view = self.call(request::StackGet { name: "shop".into() }).await.unwrap();
        view.releases.iter().map(|release| release.state).collect()
    }

    /// Counts the rows of all stacks and their definitions.
    pub async fn stack_rows(&self) -> usize {
        self.shared.mesh.rows(Table::STACK).await.unwrap().len()
    }

    /// Takes steps until no release runs.
    pub async fn end_releases(&self) {
        self.eventually(async || !round(&self.services, "shop").await).await;
    }

    /// Takes the steps up to the job `name`, and records its task in the list `done` or `failed`.
    pub async fn run_job(&self, name: &str, list: &str) {
        round(&self.services, "shop").await;
        let job = self.shown(name).await.unwrap();
        let mut results = json!({
            "v": 1, "service_id": job.id, "revision": job.spec.revision(), "generation": job.generation,
            "state": service::RolloutState::Completed, "started_ms": 0, "changed_ms": 0,
        });
        results[list] = json!([service::Slot::Number(0)]);
        self.shared.mesh.put(ROLLOUTS.key(name), Body::json(&results).unwrap()).await.unwrap();
    }

    /// Creates the secret.
    pub async fn create_key(&self) {
        let body = from_value(json!({"name": "key", "data": "YQ=="})).unwrap();
        self.call(request::SecretCreate { dry_run: false, body }).await.unwrap();
    }

    /// Stores a value of the secret `key` as `secret update` does, before that reaches the stacks.
    pub async fn begin_rotation(&self, data: &str) -> FileVersion {
        let call = Call::of_controller("test");
        let change = secrets::update(&self.services, &call, FileKind::Secret, key_update(data), None).await.unwrap();
        FileVersion { kind: FileKind::Secret, name: "key".into(), version: change.file.version }
    }

    /// Gives the secret `key` a value, and returns its version.
    pub async fn rotate(&self, data: &str) -> String {
        let change = self.call(key_update(data)).await.unwrap();
        assert_eq!(change.failures, [""; 0]);
        change.file.version
    }

    /// Returns the version of the secret that `service` uses.
    pub async fn key_of(&self, service: &str) -> String {
        self.shown(service).await.unwrap().spec.template.files[0].version.clone()
    }

    /// Rolls the stack back, and takes all steps.
    pub async fn roll_back(&self, to: Option<u64>) {
        let request = request::StackRollback { name: "shop".into(), to, prune: false, dry_run: false, progress: false };
        self.call(request).await.unwrap();
        self.end_releases().await;
    }

    /// Deploys [`with_key`] with the value `data`, and returns its version.
    pub async fn deploy_key(&self, data: &str) -> String {
        self.call(with_key("a:1", json!({"files": [{"kind": "secret", "name": "key", "data": data}]}))).await.unwrap();
        self.end_releases().await;
        self.current_key().await
    }

    /// Returns the current version of the secret.
    pub async fn current_key(&self) -> String {
        self.shared.secrets().get(FileKind::Secret, "key").await.unwrap().unwrap().version
    }

    /// Returns the stack's row.
    pub async fn stack_row(&self) -> StackRow {
        STACKS.get(&self.shared.mesh, "shop").await.unwrap().unwrap()
    }

    /// Replaces the stack's row, and waits until the scheduler has it.
    pub async fn put_stack_row(&self, row: &StackRow) {
        self.shared.mesh.put(STACKS.key("shop"), Body::json(row).unwrap()).await.unwrap();
        self.shared.handle.barrier.pass().await;
    }

    /// Updates one service.
    pub async fn edit(&self, service: &str, change: impl FnOnce(&mut ServiceSpec)) {
        let mut spec = self.shown(service).await.unwrap().spec;
        change(&mut spec);
        self.call(update(spec)).await.unwrap();
    }

    /// Returns the image of a service, if it exists.
    pub async fn image_of(&self, service: &str) -> Option<String> {
        Some(self.shown(service).await?.spec.template.container.image)
    }

    /// Deploys `a:2`, runs `then`, and returns the stack's row. The node then plays the other side,
    /// whose deploy gives `a:3` to the services `losing`, removes the others, and never ends.
    pub async fn deploy_on_both_sides(&self, then: impl AsyncFnOnce(), losing: &[&str]) -> StackRow {
        self.create_key().await;
        let mut rows = Vec::new();
        for image in ["a:1", "a:2"] {
            let mut request = with_key(image, json!({}));
            request.body.services.extend(deploy(&[("api", image, 0), ("db", image, 0)], json!({})).body.services);
            self.call(request).await.unwrap();
            self.end_releases().await;
            rows.push(self.stack_row().await);
        }
        then().await;
        let winner = self.stack_row().await;
        self.put_stack_row(&rows[0]).await;
        let services = Vec::from_iter(losing.iter().map(|name| (*name, "a:3", 0)).chain([("stuck", "a:3", 1)]));
        self.call(deploy(&services, json!({}))).await.unwrap();
        winner
    }

    /// Merges `other` into the stack's row, and takes the steps that follow.
    pub async fn heal(&self, other: &StackRow) {
        merge(&self.services, other, &mut Driver::default()).await.unwrap();
        *self.services.state.releases.of("shop").lock().await = Driver::begin(&self.stack_row().await);
        round(&self.services, "shop").await;
    }
}
