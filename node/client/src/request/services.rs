//! The endpoints for services, and for their secrets and configs.

use crate::endpoint::{LARGE_BODY_BYTES_MAX, endpoints};
use crate::payload::{Binary, parse};
use crate::problem::{Problem, ProblemDocument};
use crate::view::{
    Deployment, Done, FileChange, FileCreate, FileUpdate, FileView, InstanceView, JobView, LogView, PinView,
    ProjectFiles, RoutesView, ServiceView, StackChange, StackDefinition, StackView, TaskCreate, UploadedStack,
};
use scheduler::core::runs::RunView;
use scheduler::disruption::DisruptionPlan;
use service::ServiceSpec;
use service::history::RevisionSummary;

endpoints! {
    list service_endpoints;

    /// List services with their status
    ServiceList: Viewer[*] GET "/v1/services" => Vec<ServiceView>;

    /// Create a service
    ServiceCreate: Developer[body] POST "/v1/services" (ServiceSpec) => ServiceView, {
        /// Return the result without changing anything
        dry_run: bool,
        /// Pin the image's tag to its current digest (default: true)
        resolve: Option<bool>,
    } where
        creates: true,
        check_body: Some(check_template),
        example: r#"{"mode": {"replicated": {"replicas": 3}}, "name": "web",
            "template": {"image": "docker.io/library/nginx:1.27"}}"#;

    /// Get a service
    ServiceGet(name): Viewer[name] GET "/v1/services/{name}" => ServiceView;

    /// Update a service
    ServiceUpdate(name): Developer[name, body] PUT "/v1/services/{name}" (ServiceSpec) => ServiceView, {
        /// Fail with 409 unless the service, secret or config has this generation
        generation: Option<u64>,
        /// Return the result without changing anything
        dry_run: bool,
        /// Pin the image's tag to its current digest (default: true)
        resolve: Option<bool>,
    } where
        check_body: Some(check_template),
        example: r#"{"mode": {"replicated": {"replicas": 3}}, "name": "web",
            "template": {"image": "docker.io/library/nginx:1.27"}}"#;

    /// Remove a service and its instances
    ServiceRemove(name): Developer[name] DELETE "/v1/services/{name}" => Done;

    /// Preview the effects of removing a service
    ServiceRemovalPlan(name): Viewer[name] GET "/v1/services/{name}/removal-plan" => DisruptionPlan;

    /// Roll a service back to its last healthy revision
    ServiceRollback(name): Developer[name] POST "/v1/services/{name}/rollback" => ServiceView, {
        /// The revision to restore instead of the last healthy one
        revision: Option<u64>,
        /// Return the result without changing anything
        dry_run: bool,
    };

    /// Promote the canary or blue-green update that a service awaits
    ServicePromote(name): Developer[name] POST "/v1/services/{name}/promote" => ServiceView, {
        /// Return the result without changing anything
        dry_run: bool,
    };

    /// List the revisions of a service
    ServiceHistory(name): Viewer[name] GET "/v1/services/{name}/history" => Vec<RevisionSummary>;

    /// Abandon a service's lost volumes, and start with new ones
    ServiceNewVolumes(name): Developer[name] POST "/v1/services/{name}/new-volumes" => ServiceView, {
        /// Start the replicas only after the service's next update, or a request without this
        await_update: bool,
        /// Return the result without changing anything
        dry_run: bool,
    };

    /// Get the logs of a service's instances
    ServiceLogs(name): Viewer[name] GET "/v1/services/{name}/logs" => Vec<LogView>, {
        /// Number of lines from the end of each instance's or node's log
        tail: Option<usize>,
        /// Only lines written after this time, in nanoseconds since 1970
        since: Option<u64>,
        /// Begin each line with its time
        times: bool,
        /// `ID=POSITION,…`: continue each instance's or node's log from the `next` position of an
        /// earlier response
        after: Option<String>,
    };

    /// List the changes of a service in the last 24 hours
    ServiceDeployments(name): Viewer[name] GET "/v1/services/{name}/deployments" => Vec<Deployment>;

    /// Start a one-off task with the template of a service
    ///
    /// The task is a job of its own. The node removes it 15 seconds after the last `TaskKeep`.
    TaskStart(name): Developer[name] POST "/v1/services/{name}/tasks" (TaskCreate) => ServiceView where
        creates: true,
        example: r#"{"args": ["migrate"]}"#;

    /// Keep a one-off task, and list its instances
    ///
    /// The request must go to the node that started the task. `name` is that of the task's job.
    TaskKeep(name): Developer[name] POST "/v1/services/{name}/keep" => Vec<InstanceView> where needs_all_rows: false;

    /// List scheduled jobs, each with its open runs and its latest ended one
    ///
    /// A scheduled job is a service with a `schedule`. The endpoints of services create, change and
    /// remove it.
    JobList: Viewer[*] GET "/v1/jobs" => Vec<JobView>;

    /// Get a scheduled job with its runs
    JobGet(name): Viewer[name] GET "/v1/jobs/{name}" => JobView;

    /// Run a scheduled job now
    JobRun(name): Developer[name] POST "/v1/jobs/{name}/runs" => RunView where creates: true;

    /// Stop planning runs of a scheduled job
    JobPause(name): Developer[name] POST "/v1/jobs/{name}/pause" => Done;

    /// Plan the runs of a paused job again, from now on
    JobResume(name): Developer[name] POST "/v1/jobs/{name}/resume" => Done;

    /// Resolve an image tag to its digest
    ImagePin: Operator GET "/v1/images/pin" => PinView, {
        /// The image's name
        image: String,
    };

    /// List instances
    Instances: Viewer[*] GET "/v1/instances" => Vec<InstanceView>, {
        /// Only instances of this service
        service: Option<String>,
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    };

    /// List secrets, without their values
    SecretList: Viewer[*] GET "/v1/secrets" => Vec<FileView>;

    /// Create a secret
    SecretCreate: Developer[body] POST "/v1/secrets" (FileCreate) => FileChange, {
        /// Return the result without changing anything
        dry_run: bool,
    } where creates: true, example: r#"{"data": "aGVsbG8=", "labels": {"team": "web"}, "name": "greeting"}"#;

    /// Get a secret, without its value
    SecretGet(name): Viewer[name] GET "/v1/secrets/{name}" => FileView;

    /// Change a secret and update the services that use it
    SecretUpdate(name): Developer[name, body] PATCH "/v1/secrets/{name}" (FileUpdate) => FileChange, {
        /// Fail with 409 unless the service, secret or config has this generation
        generation: Option<u64>,
        /// Return the result without changing anything
        dry_run: bool,
    } where example: r#"{"data": "aGVsbG8="}"#;

    /// Remove an unused secret
    SecretRemove(name): Developer[name] DELETE "/v1/secrets/{name}" => Done, {
        /// Return the result without changing anything
        dry_run: bool,
    };

    /// List configs, without their values
    ConfigList: Viewer[*] GET "/v1/configs" => Vec<FileView>;

    /// Create a config
    ConfigCreate: Developer[body] POST "/v1/configs" (FileCreate) => FileChange, {
        /// Return the result without changing anything
        dry_run: bool,
    } where creates: true, example: r#"{"data": "aGVsbG8=", "labels": {"team": "web"}, "name": "greeting"}"#;

    /// Get a config, without its value
    ConfigGet(name): Viewer[name] GET "/v1/configs/{name}" => FileView;

    /// Change a config and update the services that use it
    ConfigUpdate(name): Developer[name, body] PATCH "/v1/configs/{name}" (FileUpdate) => FileChange, {
        /// Fail with 409 unless the service, secret or config has this generation
        generation: Option<u64>,
        /// Return the result without changing anything
        dry_run: bool,
    } where example: r#"{"data": "aGVsbG8="}"#;

    /// Remove an unused config
    ConfigRemove(name): Developer[name] DELETE "/v1/configs/{name}" => Done, {
        /// Return the result without changing anything
        dry_run: bool,
    };

    /// Get the value of a config, as bytes
    ConfigData(name): Developer[name] GET "/v1/configs/{name}/data" => Binary;

    /// List the stacks that have releases
    StackList: Viewer[*] GET "/v1/stacks" => Vec<StackView> where needs_member: true;

    /// Create or update a stack from the files of a compose project
    ///
    /// The node translates the project as `shoal stack deploy` does, and continues as
    /// `StackDeploy`. It reads only the files in the request, and no file or variable of its host.
    StackUpload: Developer[?] POST "/v1/stacks" (ProjectFiles) => UploadedStack, {
        /// Remove the stack's services and networks that the project lacks
        prune: bool,
        /// Return the plan and change nothing
        dry_run: bool,
    } where
        needs_member: true,
        example: r#"{"files": {"compose.yaml": "c2VydmljZXM6IHt3ZWI6IHtpbWFnZTogbmdpbnh9fQo="}, "name": "shop"}"#;

    /// Get the releases of a stack, and the progress of the latest one
    StackGet(name): Viewer[name] GET "/v1/stacks/{name}/releases" => StackView where needs_member: true;

    /// Compare a release of a stack with the one before it
    ///
    /// The steps are the services that it created, updated or left out, with their changed fields.
    ReleaseChanges(name): Developer[name] GET "/v1/stacks/{name}/changes" => StackChange, {
        /// The number of the release; by default the latest
        release: Option<u64>,
    } where needs_member: true;

    /// List published ports and services with their backends
    Routes: Viewer[*] GET "/v1/routes" => RoutesView;
}

endpoints! {
    list progress_endpoints;

    /// Create or update the services, networks, secrets and configs of a stack
    ///
    /// Ports, networks, images, secrets and configs are checked first. The whole release is stored
    /// before anything changes, and continues without the caller. With `depends_on`, or with
    /// `on_failure` set to `rollback`, the request returns at that point.
    StackDeploy(name): Developer[name, body] PUT "/v1/stacks/{name}" (StackDefinition) => StackChange, {
        /// Remove the stack's services and networks that the definition lacks
        prune: bool,
        /// Return the plan and change nothing
        dry_run: bool,
        /// Send server-sent events: `progress` for each step, then `done` or `failed`
        progress: bool,
    } where
        needs_member: true,
        events: Some(stack_events),
        body_bytes_max: LARGE_BODY_BYTES_MAX,
        check_body: Some(check_templates),
        example: r#"{"services": [{"name": "shop_web", "template": {"image": "docker.io/library/nginx:1.27"}}]}"#;
    /// Restore an earlier release of a stack, except its jobs
    ///
    /// The request returns once the rollback is stored as a new release.
    StackRollback(name): Developer[name] POST "/v1/stacks/{name}/rollback" => StackChange, {
        /// The number of the release; by default the last earlier one that succeeded
        to: Option<u64>,
        /// Remove the stack's services and networks that the release lacks
        prune: bool,
        /// Return the plan and change nothing
        dry_run: bool,
        /// Send server-sent events: `progress` for each step, then `done` or `failed`
        progress: bool,
    } where needs_member: true, events: Some(stack_events);
    /// Remove a stack with its services, networks, secrets and configs
    StackRemove(name): Developer[name] DELETE "/v1/stacks/{name}" => StackChange, {
        /// Return the plan and change nothing
        dry_run: bool,
        /// Send server-sent events: `progress` for each step, then `done` or `failed`
        progress: bool,
    } where needs_member: true, events: Some(stack_events);
}

fn stack_events(generator: &mut schemars::SchemaGenerator) -> serde_json::Value {
    serde_json::json!({"anyOf": [generator.subschema_for::<StackChange>(), generator.subschema_for::<ProblemDocument>()]})
}

/// Rejects unknown fields inside the container config of a service spec. The config is parsed again
/// on its own, because serde does not report unknown fields inside a flattened struct.
fn check_template(body: &[u8]) -> Result<(), Problem> {
    #[derive(serde::Deserialize)]
    struct Spec {
        #[serde(rename = "template")]
        _template: container::ContainerConfig,
    }
    // Unknown fields directly in `template` are stored in `template.extra` and checked later.
    parse::<Spec>(body, |path| path.starts_with("template.") && path.matches('.').count() > 1).map(drop)
}

/// Applies [`check_template`] to each service of a stack.
fn check_templates(body: &[u8]) -> Result<(), Problem> {
    let stack: serde_json::Value = serde_json::from_slice(body).map_err(Problem::bad_request)?;
    stack["services"].as_array().into_iter().flatten().try_for_each(|spec| check_template(spec.to_string().as_bytes()))
}
