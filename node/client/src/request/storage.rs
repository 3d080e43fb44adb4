//! The endpoints for keys, volumes and image mirrors.

use crate::endpoint::{LARGE_BODY_BYTES_MAX, endpoints};
use crate::payload::Binary;
use crate::view::{AdoptedVolume, CopyState, Done, KvView, MirrorView, NewVolume, VolumeDetails};
use service::mirror::Policy;

endpoints! {
    list storage_endpoints;

    /// Get the value of a key, as bytes
    KvGet(key): Viewer[key] GET "/v1/kv/{*key}" => Binary where needs_member: false;

    /// Write the body as the value of a key
    KvPut(key): Developer[key] PUT "/v1/kv/{*key}" (Binary) => KvView, {
        /// Fail with 409 unless the key has this `version` on this node; `none` requires a new key
        over: Option<String>,
    } where body_bytes_max: LARGE_BODY_BYTES_MAX, needs_body: false;

    /// Delete a key
    KvDelete(key): Developer[key] DELETE "/v1/kv/{*key}" => Done;

    /// Use a node's copy of a volume whose home is gone; with `force`, also if it is down or lacks
    /// the data. On the home itself, take the present content for the data
    HomeAdopt(volume): Developer[volume] POST "/v1/volume-homes/{*volume}" => AdoptedVolume, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
        /// The number of the replica, counted from 1
        replica: Option<u64>,
        /// Also replace a home that is down or lacks the data
        force: bool,
        /// Never again count an empty folder as a loss of data
        may_be_empty: bool,
    };

    /// Record that a volume was removed from a node
    HomeForget(volume): Developer[volume] DELETE "/v1/volume-homes/{*volume}" => Done, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    };

    /// Move a replica and its volumes to the best other node, with every write
    ///
    /// The answer names that node. The move continues if the caller disconnects.
    VolumeMove(volume): Operator POST "/v1/volume-moves/{volume}" => Done, {
        /// The node that has the volume: name, id or id prefix [default: this node]
        node: Option<String>,
    } where for_page: false, needs_member: true;

    /// Start a replica on the standby copy of its volumes; 425 while its old lease lasts
    VolumePromote(volume): Developer[volume] POST "/v1/volume-standbys/{volume}" => crate::view::VolumePromotion, {
        /// The number of the replica, counted from 1
        replica: Option<u64>,
        /// Only return the period of writes that would be given up
        dry_run: bool,
    } where needs_member: true;

    /// Acknowledge a loss of data, which ends its condition and its alert
    LossAcknowledge(name): Developer[name] DELETE "/v1/losses/{*name}" => Done;

    /// List mirror policies with their status
    MirrorList: Reader GET "/v1/mirrors" => Vec<MirrorView>;

    /// Create a mirror policy
    MirrorAdd: Operator POST "/v1/mirrors" (Policy) => MirrorView where
        creates: true,
        example: r#"{"every_ms": 3600000, "from": "docker.io/library/alpine", "include": ["3.*"],
            "name": "base", "to": "registry.example/base/alpine", "v": 1}"#;

    /// Get a mirror policy
    MirrorGet(name): Reader GET "/v1/mirrors/{name}" => MirrorView;

    /// Remove a mirror policy, keeping the copied images
    MirrorRemove(name): Operator DELETE "/v1/mirrors/{name}" => Done;

    /// Notify mirrors of a registry push
    Pushed: Operator POST "/v1/pushes" => Done, {
        /// The repository that was pushed to
        repository: String,
    };

    /// Create a volume without driver options, unless it exists
    VolumeCreate(node, volume): Developer[volume] PUT "/v1/volumes/{node}/{volume}" (NewVolume) => Done where
        needs_member: true,
        example: r#"{"labels": {"tier": "database"}}"#;

    /// Get the labels and the creation time of a volume
    VolumeGet(node, volume): Viewer[volume] GET "/v1/volumes/{node}/{volume}/details" => VolumeDetails where
        needs_all_rows: false;

    /// List a node's outgoing volume copies
    VolumeCopies(node): Viewer[*] GET "/v1/volumes/{node}/copies" => Vec<CopyState>;

    /// Copy a volume to another node; repeat with the same id to get the progress
    VolumeCopy(node, volume): Developer[volume, name] POST "/v1/volumes/{node}/{volume}/copy" => CopyState, {
        /// A unique id for this request, chosen by the caller
        id: String,
        /// The destination node: name, id or id prefix
        to: String,
        /// The name of the copy
        name: String,
    };
}
