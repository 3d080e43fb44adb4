//! The endpoints for overlay networks and floating addresses.

use crate::endpoint::endpoints;
use crate::view::{AddressView, Done, NetworkView, PathCheck, RemovedNetwork};
use container::overlay::Overlay;
use service::FloatingAddress;

endpoints! {
    list network_endpoints;

    /// List the overlay networks with their members
    NetworkList: Viewer[*] GET "/v1/networks" => Vec<NetworkView>;

    /// Create an overlay network
    NetworkCreate: Developer[body] POST "/v1/networks" (Overlay) => NetworkView where
        creates: true,
        example: r#"{"attachable": true, "name": "backend"}"#;

    /// Remove an overlay network that nothing uses
    NetworkRemove(name): Developer[name] DELETE "/v1/networks/{name}" => RemovedNetwork;

    /// Try the path from one service or container to another
    NetworkCheck: Viewer[from] GET "/v1/network-check" => PathCheck, {
        /// The name of a service, a replica or a container
        from: String,
        /// The name under which the sender looks for the receiver
        to: String,
        /// The TCP port to connect to
        port: Option<u64>,
        /// Use a sender on this node
        local: bool,
        /// Consider only this project's replicas and networks; always set for its members
        project: Option<String>,
    };

    /// List the floating addresses with their holders
    AddressList: Reader GET "/v1/addresses" => Vec<AddressView>;

    /// Add a floating address
    AddressAdd: Operator POST "/v1/addresses" (FloatingAddress) => AddressView where
        creates: true,
        example: r#"{"ip": "192.0.2.10", "service": "web"}"#;

    /// Remove a floating address
    AddressRemove(ip): Operator DELETE "/v1/addresses/{ip}" => Done;
}
