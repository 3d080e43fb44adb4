//! The operations of this crate.

mod addresses;
mod certificates;
pub mod confine;
pub mod firewalls;
mod network_check;
pub mod networks;
mod routes;

use cluster::Startup;
use operation::Operations;
use std::sync::Arc;

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub edge: crate::routes::edge::Edge,
    pub certificates: crate::routes::certificates::Certificates,
    pub network: crate::network::Network,
}

operation::extend_context!(Context);

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        AddressList, AddressAdd, AddressRemove, CertificateList, CertificateAdd, CertificateRemove, CertificateRetry,
        AuthorityGet, AuthorityCreate, NetworkCheck, NetworkList, NetworkCreate, NetworkRemove, HttpRouteList,
        HttpRouteGet, HttpRoutePut, HttpRouteRemove, ProxyExplain, ProxyStats, ProxyLog, ProxySettingsGet,
        ProxySettingsPut
    }
}

/// Adds the tasks that run operations without a caller.
pub fn start(node: &Startup, context: &Arc<Context>) {
    node.defer("network checks", network_check::answer_peers(Arc::clone(context)));
}
