//! Tests the HTTP proxy `shoal-edge` alone, with snapshots that the tests write.
//!
//! With `SHOAL_PROXY=haproxy` or `SHOAL_PROXY=nginx`, the tests that use `Proxy::standard` run
//! against that program instead.

#[path = "edge/balancing.rs"]
mod balancing;
#[path = "edge/frames.rs"]
mod frames;
#[path = "edge/http1.rs"]
mod http1;
#[path = "edge/http2.rs"]
mod http2;
#[path = "edge/http3.rs"]
mod http3;
#[path = "edge/manual.rs"]
mod manual;
#[path = "edge/middlewares.rs"]
mod middlewares;
#[path = "edge/process.rs"]
mod process;
#[path = "edge/reuse.rs"]
mod reuse;
#[path = "edge/rfc9113.rs"]
mod rfc9113;
#[path = "edge/rig.rs"]
mod rig;
#[path = "edge/routing.rs"]
mod routing;
#[path = "edge/seeing.rs"]
mod seeing;
#[path = "edge/tls.rs"]
mod tls;
#[path = "edge/upstream.rs"]
mod upstream;
#[path = "edge/websocket.rs"]
mod websocket;
