//! The endpoints for the volumes and the local networks of hosts. They also work without a mesh.

use crate::endpoint::endpoints;
use crate::view::{Done, HostNetworksView, VolumesView};

endpoints! {
    list volume_endpoints;

    /// List the volumes of all nodes or of one
    VolumeList: Viewer[*] GET "/v1/volumes" => VolumesView, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false;

    /// Remove an unused volume from a node
    VolumeRemove(node, volume): Developer[volume] DELETE "/v1/volumes/{node}/{volume}" => Done;
}

endpoints! {
    list host_network_endpoints;

    /// List the bridge and macvlan networks of all nodes
    HostNetworkList: Reader GET "/v1/host-networks" => HostNetworksView where
        needs_all_rows: false, needs_member: false;
}
