//! A backend that the test operates itself, so that the order of all steps is fixed.

use crate::edge::rig::{self, Message, PATIENCE, Proxy};
use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, channel};

/// A complete response with the body `ok`.
pub(crate) const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Hands each connection that it accepts to the test.
pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    accepted: Receiver<TcpStream>,
}

impl Backend {
    pub(crate) fn new() -> Self {
        let (sender, accepted) = channel();
        Self { address: rig::backend(move |stream| drop(sender.send(stream))), accepted }
    }

    pub(crate) fn accept(&self) -> End {
        let stream = self.accepted.recv_timeout(integration::scaled(PATIENCE)).expect("the proxy connects");
        stream.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("a timeout");
        stream.set_write_timeout(Some(PATIENCE)).expect("a timeout");
        End(BufReader::new(stream))
    }
}

/// The client's or the backend's end of a connection to the proxy.
pub(crate) struct End(pub(crate) BufReader<TcpStream>);

impl End {
    /// Connects to port 80 and sends `bytes`.
    pub(crate) fn client(proxy: &Proxy, bytes: impl AsRef<[u8]>) -> Self {
        let mut end = Self(BufReader::new(proxy.connect(80)));
        end.write(bytes);
        end
    }

    pub(crate) fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).expect("the proxy reads");
    }

    pub(crate) fn head(&mut self) -> Message {
        Message::read_head(&mut self.0).expect("a head")
    }

    pub(crate) fn message(&mut self) -> Message {
        Message::read(&mut self.0).expect("a message")
    }

    /// Asserts that `bytes` arrive next.
    #[track_caller]
    pub(crate) fn expect(&mut self, bytes: impl AsRef<[u8]>) {
        let mut found = vec![0; bytes.as_ref().len()];
        self.0.read_exact(&mut found).expect("the bytes arrive");
        assert!(found == bytes.as_ref(), "found {:.200}", found.escape_ascii().to_string());
    }

    /// Reads until the proxy closes or resets the connection.
    #[track_caller]
    pub(crate) fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        if let Err(error) = self.0.read_to_end(&mut rest) {
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the connection stays open");
        }
        String::from_utf8_lossy(&rest).into_owned()
    }

    pub(crate) fn half_close(&self) {
        self.0.get_ref().shutdown(Shutdown::Write).expect("a shutdown");
    }

    pub(crate) fn reset(self) {
        use nix::sys::socket::{setsockopt, sockopt::Linger};
        setsockopt(self.0.get_ref(), Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 }).expect("an option");
    }
}

/// Returns the head of a POST request with one more header.
pub(crate) fn post(header: &str) -> String {
    rig::get("/", &[header]).replacen("GET", "POST", 1)
}

/// Starts the proxy that `SHOAL_PROXY` names in front of a new backend.
pub(crate) fn standard() -> (Proxy, Backend) {
    let backend = Backend::new();
    (Proxy::standard(backend.address), backend)
}

/// Starts `shoal-edge` with the route that `changes` describes.
pub(crate) fn shoal(changes: serde_json::Value, backends: &[SocketAddr]) -> Proxy {
    Proxy::start(&rig::snapshot(&[rig::route(changes)], backends))
}
