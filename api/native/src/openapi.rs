//! Generates the OpenAPI 3.1 document from the route table and the request and response types.

use super::reply::Problem;
use super::route::{Op, ROUTES, Route};
use client::view::{
    ApiTokenAsk, ApiTokenView, AuthorityView, BackupAsk, CertificateAdd, CertificateView, ConflictView,
    ContainerChange, ContainerDetails, ContainersView, CopyState, Deployment, Done, FileChange, FileCreate, FileUpdate,
    FileView, HealthView, ImageRemoval, ImagesView, InstanceView, KeyRotation, KvView, LogView, Login, LogsView,
    MemberView, MetricsView, MirrorView, NodeLog, NodePatch, NodeStats, NodeView, PinView, ProxySettings, Recovery,
    RecoveryRequest, RouteChange, RouteDetails, RouteList, RoutesView, RowView, ServiceView, SessionView, SiteView,
    Standby, StatusView, TasksView, TokenAsk, TokenMade, TokenView, VolumesView,
};
use routes::explain::{Explanation, Question};
use scheduler::core::moves::Move;
use scheduler::mirror::Policy;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Value, json};
use service::ServiceSpec;
use service::history::RevisionSummary;

/// The JSON pointer to the schema definitions in the document.
const SHAPES: &str = "/components/schemas";

/// The media type of binary bodies.
const BYTES: &str = "application/octet-stream";
/// The media type of server-sent events.
const EVENTS: &str = "text/event-stream";

/// Returns the OpenAPI 3.1 document for the whole API.
#[must_use]
pub fn open_api() -> Value {
    let mut paths = serde_json::Map::new();
    let mut shapes = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = SHAPES.into())
        .with_transform(RecursiveTransform(signed))
        .into_generator();
    for route in ROUTES {
        let path = route.path.replace("*}", "}");
        let entry = paths.entry(path).or_insert_with(|| json!({}));
        entry[route.method.to_lowercase()] = operation(route, &mut shapes);
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "shoal node", "version": env!("CARGO_PKG_VERSION")},
        "paths": paths,
        "components": {
            "schemas": shapes.take_definitions(true),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        // The empty `{}` entry makes authentication optional, because requests on the unix socket
        // need no token.
        "security": [{"token": []}, {}],
    })
}

/// Rewrites unsigned integer formats to `int64`. OpenAPI defines only `int32` and `int64`, and code
/// generators treat other formats as `int32`.
fn signed(schema: &mut Schema) {
    if schema.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
        schema.insert("format".to_owned(), "int64".into());
    }
}

fn operation(route: &Route, shapes: &mut SchemaGenerator) -> Value {
    let in_path = route.path.split('/').filter_map(|part| part.strip_prefix('{'));
    let names = in_path.map(|name| name.trim_end_matches('}').trim_end_matches('*'));
    let mut parameters: Vec<Value> =
        names.map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}})).collect();
    parameters.extend(route.query.iter().map(|name| parameter(route.op, name)));
    let mut responses = json!({
        "default": {
            "description": "400: malformed request. 401: missing or invalid token. 403: insufficient role. 404: not found. \
                            409: already exists or changed concurrently. 422: rejected, see `detail`. 502: another node did not \
                            answer. 503: this node is shutting down, or a disk write timed out (check the result before retrying)",
            "content": {"application/problem+json": {"schema": shapes.subschema_for::<Problem>()}},
        },
    });
    let done = json!({"description": "done", "content": answer(route.op, shapes)});
    match route.op {
        Op::Exec => responses["101"] = json!({"description": EXEC}),
        Op::Command => responses["101"] = json!({"description": "Switches to the protocol of `shoal --host`"}),
        Op::Builder => responses["101"] = json!({"description": "Switches to the protocol of `shoal build`"}),
        Op::Terminal => responses["101"] = json!({"description": TERMINAL}),
        Op::VolumeContent => responses["101"] = json!({"description": CONTENT}),
        Op::ServiceCreate | Op::SecretCreate | Op::ConfigCreate => {
            (responses["201"], responses["200"]) = (done.clone(), done)
        }
        Op::TokenCreate | Op::ApiTokenCreate | Op::MirrorAdd | Op::Login => responses["201"] = done,
        _ => responses["200"] = done,
    }
    let mut operation = json!({
        "summary": route.summary,
        "operationId": format!("{:?}", route.op),
        "parameters": parameters,
        "x-role": format!("{:?}", route.role).to_lowercase(),
        "responses": responses,
    });
    if matches!(route.op, Op::Events | Op::Rows | Op::KvList) {
        operation["description"] = if route.op == Op::Events { FOLLOWED } else { WATCHED }.into();
    }
    if let Some(content) = ask(route.op, shapes) {
        let required = !matches!(route.op, Op::TokenCreate | Op::ApiTokenCreate | Op::KvPut);
        operation["requestBody"] = json!({"content": content, "required": required});
    }
    operation
}

/// Description of the exec protocol for API clients, see [`scheduler::exec`].
const EXEC: &str = "Switches to frames: one byte of kind, four of length (big-endian), then the body. The client first \
                    sends kind 0, as JSON: instance, args, env, workdir, user, tty, interactive, privileged, size. Then kind 1 is \
                    stdin (empty at end of input), 2 the terminal's rows and columns, 3 stdout, 4 stderr, 5 the exit code, 6 the \
                    error if the process failed to start.";

/// Description of the terminal's protocol for API clients.
const TERMINAL: &str = "Switches to a WebSocket. Binary messages carry input and output. The client may send the text \
                        `{\"type\":\"resize\",\"rows\":R,\"columns\":C}`. The last message is the text \
                        `{\"type\":\"exit\",\"code\":N}` or `{\"type\":\"error\",\"message\":TEXT}`.";

/// Description of the volume protocol for API clients, see [`crate::volumes::protocol`].
const CONTENT: &str = "Switches to frames: one byte of kind, four of length (big-endian), then the body. Kind 0 is a \
                       JSON message, kind 1 a part of a tar archive. Send `{\"export\":{\"volume\":NAME}}` and read parts until \
                       `{\"end\":{\"bytes\":N,\"digest\":BLAKE3}}`; or send `{\"import\":{\"volume\":NAME}}`, the parts and an `end` message, and \
                       wait for `\"done\"`. `\"busy\"` is a keep-alive, `{\"failed\":WHY}` ends the stream.";

const FOLLOWED: &str = "Server-sent events, each named by its kind. `Last-Event-ID` resumes the stream; `reset` means that events were lost.";

const WATCHED: &str = "With `watch=1`, sends server-sent events: `row` for each existing row, `synced`, then `row` and `gone` for changes. \
                       `Last-Event-ID` resumes the stream. After `reset`, discard all rows that are not sent again before `synced`.";

/// Returns the OpenAPI description of a query parameter. Most names have the same meaning in every
/// endpoint.
fn parameter(op: Op, name: &str) -> Value {
    let observes = matches!(op, Op::ObserveMetrics | Op::ObserveLogs);
    let (kind, text) = match name {
        "after" if observes => ("string", "Only lines after the line with this `id`"),
        "service" if observes => ("string", "Only these services (`web`) or replicas (`web.2`), separated by commas"),
        "since" if observes => ("string", "The start: a duration before now (`15m`), seconds since 1970, or RFC 3339"),
        "force" if op == Op::HomeAdopt => ("boolean", "Also replace a home that is down or lacks the data"),
        "replica" => ("integer", "The number of the replica, counted from 1"),
        "volumes" => ("string", "`move` or `leave` (default) the volumes of services"),
        "wait_ms" => ("integer", "Answer 425 if the targets of volumes need longer to fetch images (at most 40 s)"),
        "until" => ("string", "The end: a duration before now (`15m`), seconds since 1970, or RFC 3339"),
        "at" => ("string", "The time: a duration before now (`15m`), seconds since 1970, or RFC 3339"),
        "aggregate" => ("string", "Combine the series with `sum`, `avg` or `max`"),
        "before" => ("string", "Only lines before the line with this `id`"),
        "buckets" => ("integer", "Add a histogram with at most this many buckets"),
        "by" => ("string", "The labels that `aggregate` keeps, separated by commas"),
        "case" => ("string", "The rule for upper and lower case; the default is `smart`"),
        "container" => ("string", "Only these containers: names or id prefixes, separated by commas"),
        "count" => ("boolean", "Count all matching lines"),
        "follow" => ("boolean", "Send server-sent events: `answer` once, then `lines`"),
        "force" => ("boolean", "Remove the image's names even if it has several or a container uses it"),
        "kind" => ("string", "`nodes` (the default), or `programs` for the containers that ask to be scraped"),
        "limit" => ("integer", "The maximum number of lines"),
        "match" => ("string", "A selector as in PromQL, such as `node_load1{node=\"n1\"}`"),
        "past" => ("boolean", "Begin with the stored events"),
        "q" => ("string", "The query, as for `shoal grep`"),
        "rate" => ("boolean", "Return the increase per second"),
        "removed" => ("boolean", "Include removed containers (default: true)"),
        "step" => ("string", "The distance between points, such as `30s`"),
        "timeout" => ("string", "The time for which each node searches, such as `10s`"),
        "after" => (
            "string",
            "`ID=POSITION,…`: continue each instance's or node's log from the `next` position of an earlier response",
        ),
        "command" => ("string", "The name of the command or program, without arguments"),
        "columns" => ("integer", "The width of the terminal (default: 80)"),
        "rows" => ("integer", "The height of the terminal (default: 24)"),
        "user" => ("string", "The user to run the program as (default: the container's user)"),
        "create" => ("boolean", "Fail with 409 if the route exists"),
        "dry_run" => ("boolean", "Return the result without changing anything"),
        "id" => ("string", "A unique id for this request, chosen by the caller"),
        "name" => ("string", "The name of the copy"),
        "to" => ("string", "The destination node: name, id or id prefix"),
        "generation" => ("integer", "Fail with 409 unless the service, secret or config has this generation"),
        "revision" => ("integer", "The revision to restore instead of the last healthy one"),
        "image" => ("string", "The image's name"),
        "node" => ("string", "Restrict to this node: name, id or id prefix"),
        "over" => ("string", "Fail with 409 unless the key has this `version` on this node; `none` requires a new key"),
        "prefix" => ("string", "Only keys with this prefix"),
        "reboot" => ("boolean", "Move the replicas to other nodes first; those with a volume stop and wait"),
        "repository" => ("string", "The repository that was pushed to"),
        "resolve" => ("boolean", "Pin the image's tag to its current digest (default: true)"),
        "service" => ("string", "Only instances of this service"),
        "since" => ("integer", "Only lines written after this time, in nanoseconds since 1970"),
        "skip_stack" => ("string", "Do not update the services of this stack; the caller deploys them next"),
        "tail" => ("integer", "Number of lines from the end of each instance's or node's log"),
        "take" => ("string", "`current` keeps the winning version, `lost` restores the losing one"),
        "times" => ("boolean", "Begin each line with its time"),
        "watch" => ("boolean", "Keep the connection open and stream changes"),
        _ => ("string", ""),
    };
    let required =
        matches!(name, "command" | "id" | "image" | "match" | "name" | "repository" | "to") && op != Op::Terminal;
    json!({"name": name, "in": "query", "required": required, "description": text, "schema": {"type": kind}})
}

/// Returns a JSON content entry that references the schema of `T`.
fn json_of<T: JsonSchema>(shapes: &mut SchemaGenerator) -> Value {
    json!({"application/json": {"schema": shapes.subschema_for::<T>()}})
}

/// Describes the response body of an operation.
pub(super) fn answer(op: Op, shapes: &mut SchemaGenerator) -> Value {
    let of = match op {
        Op::Status => json_of::<StatusView>,
        Op::Health => json_of::<HealthView>,
        Op::Conditions => json_of::<Vec<scheduler::condition::Condition>>,
        Op::Members => json_of::<Vec<MemberView>>,
        Op::EvictCompromised => json_of::<Recovery>,
        Op::RotateKeys => json_of::<KeyRotation>,
        Op::Sites => json_of::<Vec<SiteView>>,
        Op::TokenCreate | Op::ApiTokenCreate => json_of::<TokenMade>,
        Op::TokenList => json_of::<Vec<TokenView>>,
        Op::ApiTokenList => json_of::<Vec<ApiTokenView>>,
        Op::ConflictList => json_of::<Vec<ConflictView>>,
        Op::Rows => json_of::<Vec<RowView>>,
        Op::KvList => json_of::<Vec<KvView>>,
        Op::KvPut => json_of::<KvView>,
        Op::NodeList => json_of::<Vec<NodeView>>,
        Op::NodeGet => json_of::<NodeView>,
        Op::Restore => json_of::<client::view::Restored>,
        Op::NodeMoves => json_of::<Vec<Move>>,
        Op::ServiceList => json_of::<Vec<ServiceView>>,
        Op::ServiceCreate | Op::ServiceGet | Op::ServiceUpdate | Op::ServiceRollback | Op::ServiceNewVolumes => {
            json_of::<ServiceView>
        }
        Op::ServiceHistory => json_of::<Vec<RevisionSummary>>,
        Op::ServiceLogs => json_of::<Vec<LogView>>,
        Op::ServiceDeployments => json_of::<Vec<Deployment>>,
        Op::ObserveMetrics => json_of::<MetricsView>,
        Op::ObserveLogs => json_of::<LogsView>,
        Op::ObserveTasks => json_of::<TasksView>,
        Op::ContainerList => json_of::<ContainersView>,
        Op::ContainerGet => json_of::<ContainerDetails>,
        Op::ContainerStart | Op::ContainerStop | Op::ContainerRestart => json_of::<ContainerChange>,
        Op::ImageList => json_of::<ImagesView>,
        Op::ImageRemove => json_of::<ImageRemoval>,
        Op::ImagePin => json_of::<PinView>,
        Op::Instances => json_of::<Vec<InstanceView>>,
        Op::SecretList | Op::ConfigList => json_of::<Vec<FileView>>,
        Op::SecretGet | Op::ConfigGet => json_of::<FileView>,
        Op::SecretCreate | Op::SecretUpdate | Op::ConfigCreate | Op::ConfigUpdate => json_of::<FileChange>,
        Op::CertificateList => json_of::<Vec<CertificateView>>,
        Op::CertificateAdd => json_of::<CertificateView>,
        Op::AuthorityGet | Op::AuthorityCreate => json_of::<AuthorityView>,
        Op::MirrorList => json_of::<Vec<MirrorView>>,
        Op::MirrorAdd | Op::MirrorGet => json_of::<MirrorView>,
        Op::VolumeList => json_of::<VolumesView>,
        Op::VolumeCopies => json_of::<Vec<CopyState>>,
        Op::VolumeCopy => json_of::<CopyState>,
        Op::HttpRouteList => json_of::<RouteList>,
        Op::HttpRouteGet => json_of::<RouteDetails>,
        Op::HttpRoutePut => json_of::<RouteChange>,
        Op::HttpRouteRemove => json_of::<Done>,
        Op::ProxyExplain => json_of::<Explanation>,
        Op::ProxyStats => json_of::<Vec<NodeStats>>,
        Op::ProxyLog => json_of::<Vec<NodeLog>>,
        Op::ProxySettingsGet => json_of::<ProxySettings>,
        Op::ProxySettingsPut => json_of::<Done>,
        Op::Routes => json_of::<RoutesView>,
        Op::Session | Op::Login => json_of::<SessionView>,
        Op::Logout => json_of::<Done>,
        Op::StandbyCreate => json_of::<Standby>,
        Op::OpenApi => json_of::<serde_json::Map<String, Value>>,
        Op::Evict
        | Op::Leave
        | Op::Down
        | Op::TokenRevoke
        | Op::ApiTokenRevoke
        | Op::ConflictResolve
        | Op::KvDelete
        | Op::NodePatch
        | Op::ServiceRemove
        | Op::SecretRemove
        | Op::ConfigRemove
        | Op::CertificateRemove
        | Op::CertificateRetry
        | Op::MirrorRemove
        | Op::HomeForget
        | Op::HomeAdopt
        | Op::VolumeRemove
        | Op::Pushed => json_of::<Done>,
        Op::ObserveTargets => json_of::<Vec<client::view::TargetGroup>>,
        Op::Metrics | Op::NodeMetrics | Op::ClusterMetrics => return json!({"text/plain": {}}),
        Op::Backup | Op::BackupWithKeys | Op::ConfigData | Op::KvGet => return json!({BYTES: {}}),
        Op::Events => return json!({EVENTS: {}}),
        Op::Exec | Op::Command | Op::Builder | Op::Terminal | Op::VolumeContent => return json!({}),
    };
    let mut content = of(shapes);
    if matches!(op, Op::Rows | Op::KvList | Op::ObserveLogs) {
        // With `watch=1` or `follow=1`, the response is an event stream.
        content[EVENTS] = json!({});
    }
    content
}

/// Describes the request body of an operation, with an example.
fn ask(op: Op, shapes: &mut SchemaGenerator) -> Option<Value> {
    let mut content = match op {
        Op::KvPut | Op::Restore => return Some(json!({BYTES: {}})),
        Op::TokenCreate => json_of::<TokenAsk>(shapes),
        Op::ApiTokenCreate => json_of::<ApiTokenAsk>(shapes),
        Op::EvictCompromised => json_of::<RecoveryRequest>(shapes),
        Op::Login => json_of::<Login>(shapes),
        Op::NodePatch => json_of::<NodePatch>(shapes),
        Op::ServiceCreate | Op::ServiceUpdate => json_of::<ServiceSpec>(shapes),
        Op::SecretCreate | Op::ConfigCreate => json_of::<FileCreate>(shapes),
        Op::SecretUpdate | Op::ConfigUpdate => json_of::<FileUpdate>(shapes),
        Op::CertificateAdd => json_of::<CertificateAdd>(shapes),
        Op::BackupWithKeys => json_of::<BackupAsk>(shapes),
        Op::MirrorAdd => json_of::<Policy>(shapes),
        Op::HttpRoutePut => json_of::<routes::Route>(shapes),
        Op::ProxyExplain => json_of::<Question>(shapes),
        Op::ProxySettingsPut => json_of::<ProxySettings>(shapes),
        _ => return None,
    };
    content["application/json"]["example"] = example(op);
    Some(content)
}

fn example(op: Op) -> Value {
    match op {
        Op::TokenCreate => json!({"role": "member", "ttl_ms": 3_600_000, "uses": 1}),
        Op::ApiTokenCreate => json!({"role": "reader", "ttl_ms": 3_600_000}),
        Op::EvictCompromised => json!({"keep": ["n2"], "evict_others": true}),
        Op::Login => json!({"token": "the API token"}),
        Op::NodePatch => json!({"availability": "drain", "label_add": {"disk": "ssd"}, "label_rm": ["old"]}),
        Op::ServiceCreate | Op::ServiceUpdate => json!({
            "name": "web",
            "mode": {"replicated": {"replicas": 3}},
            "template": {"image": "docker.io/library/nginx:1.27"},
        }),
        Op::SecretCreate | Op::ConfigCreate => {
            json!({"name": "greeting", "labels": {"team": "web"}, "data": "aGVsbG8="})
        }
        Op::SecretUpdate | Op::ConfigUpdate => json!({"data": "aGVsbG8="}),
        Op::CertificateAdd => json!({"chain": "the chain in PEM", "key": "the private key in PEM"}),
        Op::BackupWithKeys => json!({"passphrase": "several random words"}),
        Op::MirrorAdd => json!({
            "v": 1,
            "name": "base",
            "from": "docker.io/library/alpine",
            "to": "registry.example/base/alpine",
            "include": ["3.*"],
            "every_ms": 3_600_000,
        }),
        Op::HttpRoutePut => json!({
            "name": "shop",
            "rule": "Host(`shop.example.com`)",
            "targets": [{"endpoint": {"service": "shop_web", "port": 8080}, "weight": 1}],
        }),
        Op::ProxyExplain => json!({"url": "https://shop.example.com/cart", "method": "GET", "client": "192.0.2.1"}),
        Op::ProxySettingsPut => json!({"trusted_proxies": ["10.0.0.0/8"], "access_log": "combined"}),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::super::route::FLAGS;
    use super::*;

    #[test]
    fn examples_parse_as_request_bodies() {
        fn reads<T: serde::de::DeserializeOwned>(op: Op) -> bool {
            serde_json::from_value::<T>(example(op)).is_ok()
        }
        assert!(reads::<TokenAsk>(Op::TokenCreate));
        assert!(reads::<ApiTokenAsk>(Op::ApiTokenCreate));
        assert!(reads::<NodePatch>(Op::NodePatch));
        assert!(reads::<ServiceSpec>(Op::ServiceCreate));
        assert!(reads::<FileCreate>(Op::SecretCreate));
        assert!(reads::<FileUpdate>(Op::SecretUpdate));
        assert!(reads::<BackupAsk>(Op::BackupWithKeys));
        assert!(reads::<Policy>(Op::MirrorAdd));
        assert!(reads::<routes::Route>(Op::HttpRoutePut));
        assert!(reads::<Question>(Op::ProxyExplain));
        assert!(reads::<ProxySettings>(Op::ProxySettingsPut));
    }

    #[test]
    fn document_has_every_route_and_referenced_schema() {
        let document = open_api();
        let count: usize =
            document["paths"].as_object().unwrap().values().map(|path| path.as_object().unwrap().len()).sum();
        assert_eq!(count, ROUTES.len());
        let text = document.to_string();
        let named = text.split("\"$ref\":\"#").skip(1).map(|rest| rest.split('"').next().unwrap());
        let missing: Vec<&str> = named.filter(|place| document.pointer(place).is_none()).collect();
        assert!(missing.is_empty(), "{missing:?}");
        assert!(document["components"]["schemas"].as_object().unwrap().len() > 40);
        let all = || ROUTES.iter().flat_map(|route| route.query.iter().map(|name| (route.op, *name)));
        let wordless = all().find(|(op, name)| parameter(*op, name)["description"] == "");
        assert_eq!(wordless, None);
        let is_flag = |op, name| parameter(op, name)["schema"]["type"] == "boolean";
        let misread = all().find(|(op, name)| is_flag(*op, name) != FLAGS.contains(name));
        assert_eq!(misread, None, "boolean parameters must match FLAGS");
    }
}
