//! HTTP/1.1 (RFC 9112), towards clients and towards backends.

use crate::message::{Client, Handler};
use std::rc::Rc;
use tokio::io::{AsyncRead, AsyncWrite};

/// Serves one client connection until it ends.
pub(crate) async fn serve<S, H>(_stream: S, _client: Rc<Client>, _handler: Rc<H>)
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
}
