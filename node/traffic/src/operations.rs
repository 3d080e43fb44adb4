//! The operations on networks, floating addresses, routes and certificates.

mod addresses;
mod certificates;
pub mod confine;
pub mod firewalls;
mod network_check;
pub mod networks;
mod routes;

use crate::network::Network;
use crate::routes::certificates::Certificates;
use crate::routes::edge::Edge;
use cluster::Startup;
use operation::Operations;
use std::sync::Arc;

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub edge: Edge,
    pub certificates: Certificates,
    pub network: Network,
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

#[cfg(test)]
mod tests;
