//! Opens a dedicated TLS connection to a peer for a volume transfer, because a large transfer over
//! the regular mesh connection would delay heartbeats.
//!
//! The peer listens on a temporary port. It sends the port number, a new certificate and a one-time
//! secret over the already authenticated mesh connection. The certificate authenticates the peer,
//! and the secret authenticates this node.
//!
//! If a firewall or NAT blocks the port, the transfer falls back to the mesh connection.

use super::{Listen, TRANSFERS, VolumeError};
use base::peers;
use host::error::Cause;
use p2p::Mesh;
use p2p::supervisor::Spawner;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use serde::{Deserialize, Serialize};
use serve::{Stream, tls};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The fixed host name in the TLS certificates for volume transfers. The name is irrelevant for
/// security, because the client trusts only the exact certificate that the peer sent it over the
/// mesh.
const NAME: &str = "volume.shoal";
/// Maximum time that the temporary transfer port waits for the peer to connect.
const OPEN_FOR: Duration = Duration::from_secs(15);
/// Maximum time for a client to complete the TLS handshake and send the one-time secret.
const SHOW_WITHIN: Duration = Duration::from_secs(5);
/// The temporary transfer port closes after this many connections have failed to authenticate.
const CALLERS_MAX: usize = 8;
/// Maximum time to connect to one address.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// Length in bytes of the one-time secret that authenticates the client.
const KEY_BYTES: usize = 32;

/// The details for connecting to a node's single-use transfer port. Sent as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferPort {
    /// The TCP port.
    port: u16,
    /// The node's certificate for this port, as DER in hexadecimal digits.
    certificate: String,
    /// The hex-encoded one-time secret that the client must send after the TLS handshake.
    key: String,
}

/// Listens on a temporary port and returns the details for connecting to it, including a one-time
/// secret. Calls `serve` with the first connection that presents the secret, and closes the port.
pub async fn listen<F>(
    tasks: &Spawner,
    serve: impl FnOnce(Box<dyn Stream>) -> F + Send + 'static,
) -> Result<TransferPort, VolumeError>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (listener, acceptor, transfer_port) = open_port().await.map_err(|cause| VolumeError::Port { cause })?;
    let key = transfer_port.key.clone();
    tasks.spawn("volume port", async move {
        let caller = tokio::time::timeout(OPEN_FOR, async {
            for _ in 0..CALLERS_MAX {
                let (stream, _) = listener.accept().await.ok()?;
                stream.set_nodelay(true).ok()?;
                if let Ok(Some(stream)) = tokio::time::timeout(SHOW_WITHIN, admitted(&acceptor, stream, &key)).await {
                    return Some(stream);
                }
            }
            None
        });
        let caller = caller.await.ok().flatten();
        drop(listener);
        if let Some(stream) = caller {
            serve(Box::new(stream)).await;
        }
    });
    Ok(transfer_port)
}

async fn open_port() -> Result<(TcpListener, TlsAcceptor, TransferPort), Cause> {
    let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
    };
    let port = listener.local_addr()?.port();
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = CertificateParams::new(vec![NAME.to_owned()])?.self_signed(&pair)?;
    let private = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pair.serialize_der()));
    let config = tls::server_config(vec![certificate.der().clone()], private)?;
    let key: [u8; KEY_BYTES] = rand::random();
    let transfer_port = TransferPort { port, certificate: hex::encode(certificate.der()), key: hex::encode(key) };
    Ok((listener, TlsAcceptor::from(Arc::new(config)), transfer_port))
}

async fn admitted(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
    key: &str,
) -> Option<tokio_rustls::server::TlsStream<TcpStream>> {
    let mut stream = acceptor.accept(stream).await.ok()?;
    let mut shown = [0; KEY_BYTES];
    let _ = stream.read_exact(&mut shown).await.ok()?;
    // Compare the client's secret with ours. A timing attack is not a concern, because the secret
    // is discarded after at most `CALLERS_MAX` wrong attempts.
    (hex::encode(shown) == key).then_some(stream)
}

/// Connects to a peer's port, trying the peer's addresses in order.
async fn connect_to_port(
    transfer_port: &TransferPort,
    addresses: impl Iterator<Item = SocketAddr>,
) -> Result<Box<dyn Stream>, Cause> {
    let certificate = CertificateDer::from(hex::decode(&transfer_port.certificate)?);
    let key = hex::decode(&transfer_port.key)?;
    let config = tls::client_config(tls::authorities(vec![certificate])?)?;
    let connector = TlsConnector::from(Arc::new(config));
    let mut why = "the peer advertises no address".to_owned();
    for address in addresses {
        let connected = tokio::time::timeout(CONNECT_WITHIN, async {
            let stream = TcpStream::connect((address.ip(), transfer_port.port)).await?;
            stream.set_nodelay(true)?;
            let name = ServerName::try_from(NAME).expect("a constant name");
            let mut stream = connector.connect(name, stream).await?;
            stream.write_all(&key).await?;
            stream.flush().await?;
            Ok::<_, std::io::Error>(stream)
        });
        match connected.await {
            Ok(Ok(stream)) => return Ok(Box::new(stream)),
            Ok(Err(error)) => why = format!("{}: {error}", address.ip()),
            Err(_) => why = format!("{}: no answer", address.ip()),
        }
    }
    Err(why.into())
}

/// Connects to the port that a peer has opened. Returns `None` if the port cannot be reached.
pub async fn connect(mesh: &Mesh, peer: p2p::NodeId, port: &TransferPort) -> Option<Box<dyn Stream>> {
    let member = mesh.members().await.ok()?.into_iter().find(|member| member.id == peer)?;
    let mut addresses = p2p::mesh::sockets(&member.addresses).await;
    addresses.dedup_by_key(|address| address.ip());
    connect_to_port(port, addresses.into_iter()).await.ok()
}

/// Opens a stream to a peer for a volume transfer. Prefers a dedicated TLS connection and falls
/// back to the regular mesh connection.
pub(super) async fn open(mesh: &Mesh, peer: p2p::NodeId) -> Result<Box<dyn Stream>, VolumeError> {
    if let Ok(transfer_port) = peers::call(mesh, peer, &Listen {}).await
        && let Some(stream) = connect(mesh, peer, &transfer_port).await
    {
        return Ok(stream);
    }
    Ok(peers::open(mesh, TRANSFERS, peer).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn transfer_port_requires_the_right_key_and_certificate() {
        let echo = |mut stream: Box<dyn Stream>| async move {
            let mut word = [0; 5];
            let _ = stream.read_exact(&mut word).await;
            let _ = stream.write_all(&word).await;
            let _ = stream.shutdown().await;
        };
        let here = || std::iter::once(SocketAddr::from(([127, 0, 0, 1], 4700)));
        let tasks = Spawner::default();
        let transfer_port = listen(&tasks, echo).await.unwrap();
        let other = listen(&tasks, echo).await.unwrap();
        // If the client expects a different certificate than the server's, the TLS handshake must
        // fail, so the secret is never sent.
        let forged = TransferPort { certificate: other.certificate.clone(), ..transfer_port.clone() };
        assert!(connect_to_port(&forged, here()).await.is_err());
        // A client that sends the wrong secret is disconnected, and the port stays open for the
        // client with the right one.
        let stranger = TransferPort { key: other.key, ..transfer_port.clone() };
        let mut stranger = connect_to_port(&stranger, here()).await.unwrap();
        let _ = stranger.write_all(b"hello").await;
        assert!(!matches!(stranger.read(&mut [0; 5]).await, Ok(1..)));
        let mut peer = connect_to_port(&transfer_port, here()).await.unwrap();
        peer.write_all(b"hello").await.unwrap();
        let mut word = [0; 5];
        let _ = peer.read_exact(&mut word).await.unwrap();
        assert_eq!(&word, b"hello");
    }
}
