//! The endpoints for the containers, images and metrics of all nodes. They also work without a
//! mesh.

use crate::endpoint::endpoints;
use crate::payload::Text;
use crate::view::{
    ContainerChange, ContainerDetails, ContainersView, EventsView, ImageRemoval, ImagesView, MetricsView, TasksView,
};

endpoints! {
    list fleet_endpoints;

    /// Get all metrics of this host for Prometheus
    NodeMetrics: Reader GET "/metrics" => Text where needs_all_rows: false, needs_member: false;

    /// Get the metrics of all nodes for Prometheus
    ClusterMetrics: Reader GET "/metrics/cluster" => Text where needs_all_rows: false, needs_member: false;

    /// Query the stored metrics of all nodes
    ObserveMetrics: Viewer[?] GET "/v1/observe/metrics" => MetricsView, {
        /// A selector as in PromQL, such as `node_load1{node="n1"}`
        r#match: String,
        /// The start: a duration before now (`15m`), seconds since 1970, or RFC 3339
        since: Option<String>,
        /// The end: a duration before now (`15m`), seconds since 1970, or RFC 3339
        until: Option<String>,
        /// The distance between points, such as `30s`
        step: Option<String>,
        /// Return the increase per second
        rate: bool,
        /// Combine the series with `sum`, `avg` or `max`
        aggregate: Option<String>,
        /// The labels that `aggregate` keeps, separated by commas
        by: Option<String>,
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false, needs_member: false;

    /// Evaluate a PromQL expression over all nodes
    ///
    /// With `since` or `step`, it is evaluated at each step of a range. `/prometheus/api/v1` offers
    /// the same in the format of Prometheus.
    ObserveQuery: Viewer[?] GET "/v1/observe/query" => crate::view::QueryView, {
        /// The expression
        query: String,
        /// The start: a duration before now (`15m`), seconds since 1970, or RFC 3339
        since: Option<String>,
        /// The end, or the time of an instant query, in the forms of `since`
        until: Option<String>,
        /// The distance between points, such as `30s`
        step: Option<String>,
    } where needs_all_rows: false, needs_member: false;

    /// List nodes and tasks, now or in the past
    ObserveTasks: Viewer[*] GET "/v1/observe/tasks" => TasksView, {
        /// The time: a duration before now (`15m`), seconds since 1970, or RFC 3339
        at: Option<String>,
    } where needs_all_rows: false;

    /// List the latest stored events of all nodes
    EventList: Viewer[?] GET "/v1/observe/events" => EventsView, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
        /// The earliest time, in ms since 1970
        since_ms: Option<u64>,
        /// The latest time, in ms since 1970
        until_ms: Option<u64>,
    } where needs_all_rows: false, needs_member: false;

    /// List the containers of all nodes
    ContainerList: Viewer[?] GET "/v1/containers" => ContainersView, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
        /// Only instances of this service
        service: Option<String>,
        /// Include removed containers (default: true)
        removed: Option<bool>,
    } where needs_all_rows: false, needs_member: false;

    /// Get a container with its processes
    ContainerGet(id): Viewer[?] GET "/v1/containers/{id}" => ContainerDetails, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false, needs_member: false;

    /// Start a container
    ContainerStart(id): Developer[?] POST "/v1/containers/{id}/start" => ContainerChange, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false;

    /// Stop a container
    ContainerStop(id): Developer[?] POST "/v1/containers/{id}/stop" => ContainerChange, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false;

    /// Restart a container
    ContainerRestart(id): Developer[?] POST "/v1/containers/{id}/restart" => ContainerChange, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false;

    /// List the images of all nodes
    ImageList: Reader GET "/v1/images" => ImagesView, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false, needs_member: false;

    /// Remove an image
    ImageRemove: Operator DELETE "/v1/images" => ImageRemoval, {
        /// The image's name
        image: String,
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
        /// Remove the image's names even if it has several or a container uses it
        force: bool,
    } where needs_all_rows: false;
}
