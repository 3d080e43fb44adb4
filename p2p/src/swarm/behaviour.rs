//! Builds the libp2p swarm: TCP with Noise and Yamux, shoal's stream protocols, identify, relay
//! client and server, hole punching, and connection limits for non-members.

use std::num::NonZeroU32;
use std::time::Duration;

use libp2p::identity::Keypair;
use libp2p::{Swarm, SwarmBuilder, dcutr, identify, noise, relay, tcp, yamux};

use super::inbound::Inbound;
use super::stream_limits::Admitted;
use super::unknown_peers::UnknownPeerLimits;

/// The libp2p behaviours of a node.
#[derive(libp2p::swarm::NetworkBehaviour)]
pub struct Behaviour {
    /// Limits connections from non-members. This field must come first, so that it can deny a
    /// connection before the other behaviours see it.
    strangers: UnknownPeerLimits,
    /// Raw streams for shoal's own protocols.
    pub streams: libp2p_stream::Behaviour,
    pub(super) inbound: Inbound,
    identify: identify::Behaviour,
    relay_client: relay::client::Behaviour,
    relay: relay::Behaviour,
    dcutr: dcutr::Behaviour,
}

impl std::fmt::Debug for Behaviour {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Behaviour")
    }
}

/// An idle timeout long enough that libp2p never closes a connection for inactivity.
const NEVER_IDLE: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Interval at which libp2p's identify protocol exchanges addresses again with a connected peer.
const IDENTIFY_EVERY: Duration = Duration::from_secs(3_600);

/// Maximum lifetime of a relayed connection, after which the peers reconnect.
const CIRCUIT_TIME: Duration = Duration::from_secs(86_400);
/// Maximum number of relayed connections. Each pair of nodes behind NAT needs one.
const CIRCUITS_MAX: usize = 1_024;
const CIRCUITS_EACH_MAX: usize = 256;
/// The number of relayed dials that one host may start at once, and the interval of further ones.
/// libp2p's default allows one in two minutes, which the dials of a dead member use up.
const DIALS_BURST: NonZeroU32 = NonZeroU32::new(60).expect("it is not zero");
const DIALS_EVERY: Duration = Duration::from_millis(100);

/// Returns the settings of this node's libp2p relay server. The high limits are safe because
/// non-members are disconnected within seconds, so only members can keep using the relay.
fn relaying() -> relay::Config {
    let config = relay::Config {
        max_circuit_duration: CIRCUIT_TIME,
        max_circuit_bytes: 0,
        max_circuits: CIRCUITS_MAX,
        max_circuits_per_peer: CIRCUITS_EACH_MAX,
        max_reservations: CIRCUITS_MAX,
        circuit_src_rate_limiters: Vec::new(),
        ..relay::Config::default()
    };
    config.circuit_src_per_ip(DIALS_BURST, DIALS_EVERY)
}

/// Builds the libp2p swarm with the identity `key`. `admitted` is the shared list of cluster
/// members, which are exempt from the connection limits.
///
/// # Errors
/// Returns an error message if the transport cannot be set up.
pub(crate) fn swarm(key: Keypair, admitted: Admitted) -> Result<Swarm<Behaviour>, String> {
    let swarm = SwarmBuilder::with_existing_identity(key)
        .with_tokio()
        .with_tcp(tcp::Config::default().nodelay(true), noise::Config::new, yamux::Config::default)
        .map_err(|error| format!("failed to set up Noise: {error}"))?
        .with_relay_client(noise::Config::new, yamux::Config::default)
        .map_err(|error| format!("failed to set up the relay client: {error}"))?
        .with_behaviour(|key, relay_client| {
            let peer = key.public().to_peer_id();
            Behaviour {
                strangers: UnknownPeerLimits::new(admitted),
                streams: libp2p_stream::Behaviour::new(),
                inbound: Inbound::default(),
                identify: identify::Behaviour::new(
                    identify::Config::new("/shoal/1".into(), key.public()).with_interval(IDENTIFY_EVERY),
                ),
                relay_client,
                relay: relay::Behaviour::new(peer, relaying()),
                dcutr: dcutr::Behaviour::new(peer),
            }
        })
        .map_err(|error| format!("failed to set up the protocols: {error}"))?
        .with_swarm_config(|config| config.with_idle_connection_timeout(NEVER_IDLE))
        .build();
    Ok(swarm)
}
