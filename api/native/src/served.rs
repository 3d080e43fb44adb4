//! Lists the endpoints that take and return a document, with the parsers of their requests.

use client::endpoint::{Endpoint, Input};
use client::{Problem, Request, request};
use operation::AnyRequest;

/// A function that parses the request of one operation.
pub(crate) type Decode = fn(&Input) -> Result<AnyRequest, Problem>;

/// The endpoint of an operation.
pub(crate) struct Served {
    pub(crate) endpoint: &'static Endpoint,
    pub(crate) decode: Decode,
    /// True if the operation reports its steps to a caller who asks for them.
    pub(crate) has_progress: bool,
}

impl Served {
    /// Returns all operations that take and return a document.
    pub(crate) fn all() -> Vec<Self> {
        let mut all = vec![
            plain::<request::Session>(),
            plain::<request::Rows>(),
            plain::<request::KvList>(),
            plain::<request::ObserveLogs>(),
        ];
        all.extend(client::cluster_endpoints!(plain));
        all.extend(client::service_endpoints!(plain));
        all.extend(client::progress_endpoints!(with_progress));
        all.extend(client::mesh_backup_endpoints!(with_progress));
        all.extend(client::network_endpoints!(plain));
        all.extend(client::notification_endpoints!(plain));
        all.extend(client::forwarding_endpoints!(plain));
        all.extend(client::alert_endpoints!(plain));
        all.extend(client::lock_endpoints!(plain));
        all.extend(client::quota_endpoints!(plain));
        all.extend(client::registry_endpoints!(plain));
        all.extend(client::repository_endpoints!(plain));
        all.extend(client::risk_endpoints!(plain));
        all.extend(client::route_endpoints!(plain));
        all.extend(client::storage_endpoints!(plain));
        all.extend(client::template_endpoints!(plain));
        all.extend(client::volume_backup_endpoints!(plain));
        all.extend(client::fleet_endpoints!(plain));
        all.extend(client::host_network_endpoints!(plain));
        all.extend(client::volume_endpoints!(plain));
        all.extend(client::panel_endpoints!(plain));
        all.extend(client::account_endpoints!(plain));
        all.extend(client::oidc_endpoints!(plain));
        all.extend(client::project_endpoints!(plain));
        all
    }
}

/// Describes an endpoint that reports no steps.
pub(crate) fn plain<R: Request>() -> Served {
    Served { endpoint: R::ENDPOINT, decode: AnyRequest::decode::<R>, has_progress: false }
}

fn with_progress<R: Request<Response: serde::Serialize>>() -> Served {
    Served { has_progress: true, ..plain::<R>() }
}
