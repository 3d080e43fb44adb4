//! The endpoints that forward metrics and logs to other systems.

use crate::endpoint::endpoints;
use crate::view::{Done, ForwardAsk, Forwards};

endpoints! {
    list forwarding_endpoints;

    /// List the targets of forwarding, with the progress of each node
    ForwardList: Operator GET "/v1/forwards" => Forwards where for_page: false, needs_member: true;

    /// Forward the metrics or logs of all nodes to a target
    ///
    /// The URL and the password are stored as a secret, and no endpoint returns them.
    ForwardAdd: Operator POST "/v1/forwards" (ForwardAsk) => Done where
        creates: true,
        for_page: false,
        needs_member: true,
        example: r#"{"name": "mimir", "url": "https://mimir.example.org/api/v1/push"}"#;

    /// Stop forwarding to a target, and delete its credentials
    ForwardRemove(name): Operator DELETE "/v1/forwards/{name}" => Done where for_page: false, needs_member: true;
}
