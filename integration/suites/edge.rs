//! Tests the HTTP proxy `shoal-edge` alone, with snapshots that the tests write.
//!
//! With `SHOAL_PROXY=haproxy` or `SHOAL_PROXY=nginx`, the tests that use `Proxy::standard` run
//! against that program instead.

mod balancing;
mod frames;
mod http1;
mod http2;
mod http3;
mod manual;
mod middlewares;
mod process;
mod reuse;
mod rfc9113;
mod rig;
mod routing;
mod seeing;
mod tls;
mod upstream;
mod websocket;
