//! Reads the first bytes of a connection, and gives them back to the protocol that they announce.

use bytes::{Buf, BytesMut};
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The size of one read. Most requests and TLS hellos fit.
const READ_BYTES: usize = 2 << 10;
/// The most bytes that are read ahead. A TLS hello or PROXY header may have 64 kB plus framing.
const AHEAD_BYTES_MAX: usize = 80 << 10;
/// The longest PROXY header of version 1 (section 2.1 of the PROXY protocol).
const PROXY_V1_BYTES_MAX: usize = 107;
/// The fixed part of a PROXY header of version 2. It ends with the length of the rest.
const PROXY_V2_FIXED_BYTES: usize = 16;

/// A TCP stream whose first bytes have been read ahead. Reading returns those bytes first.
#[derive(Debug)]
pub(super) struct Stream {
    ahead: BytesMut,
    tcp: TcpStream,
}

impl Stream {
    pub(super) fn new(tcp: TcpStream) -> Self {
        Self { ahead: BytesMut::new(), tcp }
    }

    /// Reads more bytes. A connection has no buffer until its first byte arrives.
    async fn read_ahead(&mut self) -> io::Result<()> {
        if self.ahead.len() >= AHEAD_BYTES_MAX {
            return Err(ErrorKind::InvalidData.into());
        }
        self.tcp.readable().await?;
        self.ahead.reserve(READ_BYTES);
        match tokio::io::AsyncReadExt::read_buf(&mut self.tcp, &mut self.ahead).await? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    async fn read_at_least(&mut self, bytes: usize) -> io::Result<()> {
        while self.ahead.len() < bytes {
            self.read_ahead().await?;
        }
        Ok(())
    }

    /// Returns true if the stream starts with `prefix`. It waits only while the answer is open.
    pub(super) async fn starts_with(&mut self, prefix: &[u8]) -> io::Result<bool> {
        while self.ahead.len() < prefix.len() && prefix.starts_with(&self.ahead) {
            self.read_ahead().await?;
        }
        Ok(self.ahead.starts_with(prefix))
    }

    /// Removes `prefix` from the stream and returns true, if the stream starts with it.
    pub(super) async fn skip(&mut self, prefix: &[u8]) -> io::Result<bool> {
        let found = self.starts_with(prefix).await?;
        self.ahead.advance(if found { prefix.len() } else { 0 });
        Ok(found)
    }

    /// Returns true if some bytes have arrived and are not consumed.
    pub(super) fn has_bytes(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Consumes a PROXY protocol header, and returns its source and destination. A header without
    /// addresses, as health checks send it, gives `None`.
    pub(super) async fn proxy_header(&mut self) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
        use ppp::{v1, v2};
        let invalid = || io::Error::from(ErrorKind::InvalidData);
        if self.starts_with(v2::PROTOCOL_PREFIX).await? {
            self.read_at_least(PROXY_V2_FIXED_BYTES).await?;
            let length = PROXY_V2_FIXED_BYTES + usize::from(u16::from_be_bytes([self.ahead[14], self.ahead[15]]));
            self.read_at_least(length).await?;
            let bytes = self.ahead.split_to(length);
            let header = v2::Header::try_from(&bytes[..]).map_err(|_| invalid())?;
            return Ok(match (header.command, header.addresses) {
                (v2::Command::Proxy, v2::Addresses::IPv4(ip)) => Some(ipv4(ip)),
                (v2::Command::Proxy, v2::Addresses::IPv6(ip)) => Some(ipv6(ip)),
                _ => None,
            });
        }
        if !self.starts_with(b"PROXY ").await? {
            return Err(invalid());
        }
        let end = loop {
            match memchr::memchr(b'\n', &self.ahead) {
                Some(end) => break end,
                None if self.ahead.len() < PROXY_V1_BYTES_MAX => self.read_ahead().await?,
                None => return Err(invalid()),
            }
        };
        let bytes = self.ahead.split_to(end + 1);
        if !bytes.is_ascii() {
            return Err(invalid());
        }
        Ok(match v1::Header::try_from(&bytes[..]).map_err(|_| invalid())?.addresses {
            v1::Addresses::Tcp4(ip) => Some(ipv4(ip)),
            v1::Addresses::Tcp6(ip) => Some(ipv6(ip)),
            v1::Addresses::Unknown => None,
        })
    }

    /// Parses the TLS hello without consuming it. A malformed hello is answered with an alert.
    pub(super) async fn tls_hello(&mut self) -> io::Result<rustls::server::Accepted> {
        let mut acceptor = rustls::server::Acceptor::default();
        let mut parsed = 0;
        loop {
            self.read_at_least(parsed + 1).await?;
            parsed += acceptor.read_tls(&mut &self.ahead[parsed..])?;
            match acceptor.accept() {
                Ok(Some(accepted)) => return Ok(accepted),
                Ok(None) => {}
                Err((error, mut alert)) => {
                    let mut bytes = Vec::new();
                    let _ = alert.write_all(&mut bytes);
                    let _ = self.tcp.try_write(&bytes);
                    return Err(io::Error::new(ErrorKind::InvalidData, error));
                }
            }
        }
    }
}

fn ipv4(ip: ppp::v2::IPv4) -> (SocketAddr, SocketAddr) {
    ((ip.source_address, ip.source_port).into(), (ip.destination_address, ip.destination_port).into())
}

fn ipv6(ip: ppp::v2::IPv6) -> (SocketAddr, SocketAddr) {
    ((ip.source_address, ip.source_port).into(), (ip.destination_address, ip.destination_port).into())
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.ahead.is_empty() {
            return Pin::new(&mut self.tcp).poll_read(cx, buffer);
        }
        let bytes = self.ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.ahead[..bytes]);
        self.ahead.advance(bytes);
        if self.ahead.is_empty() {
            // Frees the allocation, which an idle connection would otherwise keep.
            self.ahead = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
