//! Timeouts and retry limits for requests to a registry.

use crate::fetch;
use std::time::Duration;

/// Timeouts, retry limits and the bandwidth limit for registry requests.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Connect timeout, including the TLS handshake.
    pub connect: Duration,
    /// Maximum time without receiving data, and the period in which a minimum must arrive.
    pub stall: Duration,
    /// Maximum number of attempts per request.
    pub attempts: u32,
    /// Connect timeout for mirrors, including the TLS handshake.
    pub mirror_connect: Duration,
    /// Timeout for the first response from a mirror, to detect a dead mirror quickly. Later
    /// requests use the longer `stall` timeout, because a caching mirror may download a whole layer
    /// before it responds.
    pub mirror_answer: Duration,
    /// Rate limit for blob transfers in bytes per second. `None` means unlimited.
    pub bandwidth: Option<u64>,
    /// Callback that shows the user why a transfer is delayed. It is called on the first retry and
    /// once for each mirror that is skipped.
    pub on_delay: Option<fn(&str)>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(10),
            stall: Duration::from_secs(30),
            attempts: fetch::ATTEMPTS_MAX,
            mirror_connect: Duration::from_secs(2),
            mirror_answer: Duration::from_secs(10),
            bandwidth: None,
            on_delay: None,
        }
    }
}
