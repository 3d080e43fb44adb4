//! HTTP/3 (RFC 9114), towards clients.

use crate::proxy::Proxy;
use std::rc::Rc;

/// Accepts connections on the non-blocking `socket` of the entry point `port`. The future is
/// dropped when the entry point closes or another process takes over.
pub(crate) async fn serve(_socket: std::net::UdpSocket, _port: u16, _proxy: Rc<Proxy>) {}
