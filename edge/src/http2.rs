//! HTTP/2 (RFC 9113), towards clients and towards backends.

use crate::message::{Client, Handler};
use std::rc::Rc;
use tokio::io::{AsyncRead, AsyncWrite};

/// Serves one client connection until it ends. The stream starts with the client preface.
pub(crate) async fn serve<S, H>(_stream: S, _client: Rc<Client>, _handler: Rc<H>)
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
}
