//! The endpoints for the mesh itself: status, members, tokens, conflicts and backups.

use crate::endpoint::endpoints;
use crate::payload::Payload as _;
use crate::payload::{Binary, Text};
use crate::view::{
    ApiMember, ApiTokenAsk, ApiTokenView, BackupAsk, ConflictView, ControllerView, Done, HealthView, KeyRotation,
    MemberView, NodeView, Recovery, RecoveryRequest, Restored, SiteView, StatusView, TokenAsk, TokenMade, TokenView,
    VolumesAtDrain,
};
use peers::row::Resolve;
use scheduler::condition::Condition;
use scheduler::core::rebalance::RebalancePlan;
use scheduler::disruption::DisruptionPlan;
use serde_json::Value;

endpoints! {
    list cluster_endpoints;

    /// Get the status of this node and the mesh
    Status: Viewer[*] GET "/v1/status" => StatusView where needs_all_rows: false, needs_member: false;

    /// Check that this node is healthy
    Health: SignedIn GET "/v1/health" => HealthView where needs_all_rows: false, needs_member: false;

    /// Get the metrics of the mesh and the proxy for Prometheus
    Metrics: Reader GET "/v1/metrics" => Text where needs_all_rows: false, needs_member: false;

    /// List the root causes of all problems in the mesh
    Conditions: Viewer[*] GET "/v1/conditions" => Vec<Condition> where needs_all_rows: false;

    /// List the controllers of this node with their last pass and last error
    Controllers: Reader GET "/v1/controllers" => Vec<ControllerView> where needs_all_rows: false, needs_member: false;

    /// List members with liveness and latency
    Members: Viewer[*] GET "/v1/members" => Vec<MemberView> where needs_all_rows: false, needs_member: false;

    /// List the members that serve the API over TLS, with their addresses and keys
    ApiMembers: SignedIn GET "/v1/api-members" => Vec<ApiMember> where needs_all_rows: false, needs_member: true;

    /// List sites with latency and resources
    Sites: Reader GET "/v1/sites" => Vec<SiteView> where needs_all_rows: false, needs_member: false;

    /// Evict a node permanently, after it has handed its duties over
    Evict(node): Operator DELETE "/v1/members/{node}" => DisruptionPlan, {
        /// Return the plan and change nothing
        dry_run: bool,
        /// Accept the outages and losses in the plan; otherwise they fail the request with 422
        confirm: bool,
    } where needs_all_rows: false, needs_member: true;

    /// Evict a compromised node, revoke all tokens and rotate the keys
    EvictCompromised(node): Operator POST "/v1/members/{node}/compromised" (RecoveryRequest) => Recovery, {
        /// Return the result without changing anything
        dry_run: bool,
    } where needs_all_rows: false, for_page: false, example: r#"{"evict_others": true, "keep": ["n2"]}"#;

    /// Replace the keys that all members share
    RotateKeys: Operator POST "/v1/key-rotation" => KeyRotation where needs_all_rows: false, for_page: false;

    /// Hand this node's duties over, leave the mesh and stop the node
    Leave: Operator POST "/v1/leave" => DisruptionPlan, {
        /// Return the plan and change nothing
        dry_run: bool,
        /// Accept the outages and losses in the plan; otherwise they fail the request with 422
        confirm: bool,
    } where needs_all_rows: false, for_page: false;

    /// Stop this node; it stays a member. reboot=1 moves its replicas first
    Down: Operator POST "/v1/down" => DisruptionPlan, {
        /// Move the replicas to other nodes first; those whose volumes stay here stop and wait
        reboot: bool,
        /// Return the plan and change nothing
        dry_run: bool,
        /// Accept the outages and losses in the plan; otherwise they fail the request with 422
        confirm: bool,
    } where needs_all_rows: false, for_page: false;

    /// List admission tokens, without their secrets
    TokenList: Reader GET "/v1/tokens" => Vec<Value> where response: <Vec<TokenView>>::content;

    /// Create an admission token
    TokenCreate: Operator POST "/v1/tokens" (TokenAsk) => TokenMade where
        creates: true,
        for_page: false,
        needs_body: false,
        example: r#"{"role": "member", "ttl_ms": 3600000, "uses": 1}"#;

    /// Revoke an admission token
    TokenRevoke(id): Operator DELETE "/v1/tokens/{id}" => Done;

    /// List API tokens, without their secrets
    ApiTokenList: Reader GET "/v1/api-tokens" => Vec<Value> where response: <Vec<ApiTokenView>>::content;

    /// Create a token for the API over TLS
    ApiTokenCreate: Operator POST "/v1/api-tokens" (ApiTokenAsk) => TokenMade where
        creates: true,
        for_page: false,
        needs_body: false,
        example: r#"{"role": "reader", "ttl_ms": 3600000}"#;

    /// Revoke a token for the API
    ApiTokenRevoke(id): Operator DELETE "/v1/api-tokens/{id}" => Done;

    /// List conflicts between concurrent writes
    ConflictList: Reader GET "/v1/conflicts" => Vec<ConflictView>;

    /// Resolve a conflict
    ConflictResolve(id): Operator POST "/v1/conflicts/{id}" => Done, {
        /// `current` keeps the winning version, `lost` restores the losing one
        take: Option<Resolve>,
    };

    /// Download a backup of all shared rows
    Backup: Operator GET "/v1/backup" => Binary where needs_all_rows: false, for_page: false, needs_member: true;

    /// Download a backup that includes the keys for secrets, encrypted with a passphrase
    BackupWithKeys: Operator POST "/v1/backup" (BackupAsk) => Binary where
        needs_all_rows: false,
        for_page: false,
        needs_member: true,
        example: r#"{"passphrase": "several random words"}"#;

    /// Restore a backup; add the field `passphrase` to its JSON to restore its keys
    Restore: Operator POST "/v1/restore" (Binary) => Restored, {
        /// Return the plan and change nothing
        dry_run: bool,
        /// Also replace the secrets that have changed since the backup
        replace: bool,
        /// Also restore the tags of the registry whose images no live member has
        all_tags: bool,
    } where
        needs_all_rows: false,
        for_page: false,
        // With any limit, projects could store so much that no backup can be restored.
        body_bytes_max: usize::MAX;

    /// List nodes with labels, resources and availability
    NodeList: Viewer[*] GET "/v1/nodes" => Vec<NodeView> where needs_all_rows: false;

    /// Get a node by id, id prefix or name
    NodeGet(node): Viewer[*] GET "/v1/nodes/{node}" => NodeView where needs_all_rows: false;

    /// Change availability and labels of a node
    NodePatch(node): Operator PATCH "/v1/nodes/{node}" (crate::view::NodePatch) => Done
        where example: r#"{"availability": "drain", "label_add": {"disk": "ssd"}, "label_rm": ["old"]}"#;

    /// Get the progress of the latest rebalance, and the moves that a rebalance would make now
    RebalanceGet: Reader GET "/v1/rebalance" => RebalancePlan;

    /// Start to move stateless replicas to less loaded nodes, unless a rebalance is running
    RebalanceStart: Operator POST "/v1/rebalance" => RebalancePlan;

    /// Stop the running rebalance, and the automatic moves that are due
    RebalanceStop: Operator DELETE "/v1/rebalance" => RebalancePlan;

    /// Preview the effects of draining a node
    NodeDrainPlan(node): Reader GET "/v1/nodes/{node}/drain-plan" => DisruptionPlan, {
        /// `move` or `leave` the volumes of services
        volumes: Option<VolumesAtDrain>,
    };
}
