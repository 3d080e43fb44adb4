//! The endpoints that depend on their connection: streams, upgrades and sessions. The server has a
//! handler for each.

use crate::endpoint::endpoints;
use crate::payload::Stream;
use crate::public::public_fields;
use crate::view::{Done, KvView, LogsView, RowView, SessionView, TargetGroup, TargetKind};
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::json;
use serde_json::{Map, Value};

endpoints! {
    list connection_endpoints;

    /// List targets for Prometheus's HTTP service discovery
    ObserveTargets: Reader GET "/v1/observe/targets" => Vec<TargetGroup>, {
        /// `nodes` (the default), or `programs` for the containers that ask to be scraped
        kind: Option<TargetKind>,
    } where needs_member: false;

    /// List or watch the rows of a table
    ///
    /// With `watch=1`, sends server-sent events: `row` for each existing row, `synced`, then `row`
    /// and `gone` for changes. `Last-Event-ID` resumes the stream. After `reset`, discard all rows
    /// that are not sent again before `synced`.
    Rows(table): Viewer[*] GET "/v1/rows/{table}" => Vec<RowView>, {
        /// Only keys with this prefix
        prefix: Option<String>,
        /// Keep the connection open and stream changes
        watch: bool,
    } where needs_all_rows: false, events: Some(table_events::<RowView>);

    /// List or watch keys
    ///
    /// With `watch=1`, sends server-sent events: `row` for each existing row, `synced`, then `row`
    /// and `gone` for changes. `Last-Event-ID` resumes the stream. After `reset`, discard all rows
    /// that are not sent again before `synced`.
    KvList: Viewer[*] GET "/v1/kv" => Vec<KvView>, {
        /// Only keys with this prefix
        prefix: Option<String>,
        /// Keep the connection open and stream changes
        watch: bool,
    } where needs_member: false, events: Some(table_events::<KvView>);

    /// Search or follow the logs of all nodes
    ObserveLogs: Viewer[?] GET "/v1/observe/logs" => LogsView, {
        /// The query, as for `shoal grep`; `-shoal-check` hides shoal's own checks and scrapes
        q: Option<String>,
        /// The rule for upper and lower case; the default is `smart`
        case: Option<String>,
        /// The start: a duration before now (`15m`), seconds since 1970, or RFC 3339
        since: Option<String>,
        /// The end: a duration before now (`15m`), seconds since 1970, or RFC 3339
        until: Option<String>,
        /// Only lines before the line with this `id`
        before: Option<String>,
        /// Only lines after the line with this `id`
        after: Option<String>,
        /// Only the line with this `id`, for its context; give its `node` too
        around: Option<String>,
        /// Add this many preceding lines of its log to each line, as `before`; at most 500
        before_context: Option<usize>,
        /// Add this many following lines of its log to each line, as `after`; at most 500
        after_context: Option<usize>,
        /// The maximum number of lines
        limit: Option<usize>,
        /// Add a histogram with at most this many buckets
        buckets: Option<u32>,
        /// Count all matching lines
        count: bool,
        /// The time for which each node searches, such as `10s`
        timeout: Option<String>,
        /// Only these services (`web`) or replicas (`web.2`), separated by commas
        service: Option<String>,
        /// Only these containers: names or id prefixes, separated by commas
        container: Option<String>,
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
        /// Send server-sent events: `answer` once, then `lines`
        follow: bool,
    } where needs_all_rows: false, needs_member: false, events: Some(log_events);

    /// Run a process in an instance: a stream of frames after `Upgrade: shoal-exec/1`
    ///
    /// Switches to frames: one byte of kind, four of length (big-endian), then the body. The client
    /// first sends kind 0, as JSON: instance, args, env, workdir, user, tty, interactive,
    /// privileged, size. Then kind 1 is stdin (empty at end of input), 2 the terminal's rows and
    /// columns, 3 stdout, 4 stderr, 5 the exit code, 6 the error if the process failed to start.
    Exec(id): Developer[?] POST "/v1/instances/{id}/exec" => Stream where
        protocol: Some(crate::exec::UPGRADE),
        for_page: false;

    /// Run a shoal command on this host, over TLS only: a stream of frames after `Upgrade:
    /// shoal-command/1`
    ///
    /// Switches to the protocol of `shoal --host`
    Command: Operator POST "/v1/commands" => Stream, {
        /// The name of the command or program, without arguments
        command: String,
    } where protocol: Some("shoal-command/1"), for_page: false;

    /// Read or write volumes as tar: a stream of frames after `Upgrade: shoal-volume/1`
    ///
    /// Switches to frames: one byte of kind, four of length (big-endian), then the body. Kind 0 is
    /// a JSON message, kind 1 a part of a tar archive. Send `{"export":{"volume":NAME}}` and read
    /// parts until `{"end":{"bytes":N,"digest":BLAKE3}}`; or send `{"import":{"volume":NAME}}`, the
    /// parts and an `end` message, and wait for `"done"`. `"busy"` is a keep-alive,
    /// `{"failed":WHY}` ends the stream.
    VolumeContent(node): Developer[volume] POST "/v1/volumes/{node}/content" => Stream, {
        /// The only volume that a member's stream may name
        volume: Option<String>,
    } where protocol: Some("shoal-volume/1"), for_page: false;

    /// Reach the mesh's registry: HTTP/1.1 after `Upgrade: shoal-registry/1`
    ///
    /// Switches to the OCI distribution API, with the rights of the caller. This works without
    /// `registry enable`.
    StackImagesContent(name): Developer[name] POST "/v1/stacks/{name}/images/content" => Stream where
        protocol: Some("shoal-registry/1"),
        needs_member: true,
        for_page: false;

    /// Stream this node's events as server-sent events
    ///
    /// Server-sent events, each named by its kind. `Last-Event-ID` resumes the stream; `reset`
    /// means that events were lost.
    Events: Viewer[?] GET "/v1/events" => Stream, {
        /// Begin with the stored events
        past: bool,
    } where needs_member: false, events: Some(journal_events);

    /// Get the caller's role and the node that answers
    Session: SignedIn GET "/v1/session" => SessionView where needs_all_rows: false, needs_member: false;

    /// Log a browser in with a one-time key or an API token
    Login: Anyone POST "/v1/session" (crate::view::Login) => SessionView where
        creates: true,
        needs_member: false,
        example: r#"{"token": "the API token"}"#;

    /// Log a browser out
    Logout: SignedIn DELETE "/v1/session" => Done where needs_member: false;

    /// Open a terminal in a container, as a WebSocket
    ///
    /// Switches to a WebSocket. Binary messages carry input and output. The client may send the
    /// text `{"type":"resize","rows":R,"columns":C}`. The last message is the text
    /// `{"type":"exit","code":N}` or `{"type":"error","message":TEXT}`.
    Terminal(id): Developer[?] GET "/v1/containers/{id}/terminal" => Stream, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
        /// The height of the terminal (default: 24)
        rows: Option<u16>,
        /// The width of the terminal (default: 80)
        columns: Option<u16>,
        /// The name of the command or program, without arguments
        command: Option<String>,
        /// The user to run the program as (default: the container's user)
        user: Option<String>,
    } where protocol: Some("websocket");

    /// Get this OpenAPI document
    OpenApi: SignedIn GET "/v1/openapi.json" => Map<String, Value> where needs_member: false;
}

fn table_events<Row: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    json!({"anyOf": [generator.subschema_for::<Row>(), public_fields(&["key", "id", "deleted", "rows"])]})
}

fn log_events(generator: &mut SchemaGenerator) -> Value {
    json!({"anyOf": [generator.subschema_for::<LogsView>(), generator.subschema_for::<telemetry::answer::Batch>()]})
}

fn journal_events(_: &mut SchemaGenerator) -> Value {
    public_fields(&["time_ms", "kind", "subject", "message", "type"])
}
