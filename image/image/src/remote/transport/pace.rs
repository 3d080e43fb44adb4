//! Ends responses that arrive too slowly to ever finish.

use crate::remote::error::{self, Error, Result};
use bytes::Bytes;
use reqwest::Response;
use std::time::{Duration, Instant};

/// The bytes that a server must send per period. Any working link carries more, even if a pull
/// divides it among all its connections.
const BYTES_MIN: usize = 1 << 10;
/// The bytes that a mirror must send per period. It is higher because another source can take over.
const MIRROR_BYTES_MIN: usize = 32 << 10;

/// The progress of a response's body in the current period. It is an extension of the response.
#[derive(Debug, Clone)]
pub(super) struct Pace {
    period: Duration,
    bytes_min: usize,
    /// Only the waits for the server count, not those for the disk or the bandwidth limit.
    waited: Duration,
    bytes: usize,
}

impl Pace {
    pub(super) fn new(period: Duration, is_mirror: bool) -> Self {
        let bytes_min = if is_mirror { MIRROR_BYTES_MIN } else { BYTES_MIN };
        Self { period, bytes_min, waited: Duration::ZERO, bytes: 0 }
    }

    /// Counts a chunk. Returns `false` if a period has passed with too few bytes.
    fn record(&mut self, bytes: usize, waited: Duration) -> bool {
        self.bytes += bytes;
        self.waited += waited;
        if self.bytes >= self.bytes_min {
            (self.bytes, self.waited) = (0, Duration::ZERO);
        }
        self.waited <= self.period
    }
}

/// Reads the next part of a body, or `None` at its end. Fails if the server is silent or too slow.
pub async fn next_chunk(response: &mut Response) -> Result<Option<Bytes>> {
    let began = Instant::now();
    let chunk = response.chunk().await;
    let Some(chunk) = chunk.map_err(|error| Error::exchange(response.url(), error))? else { return Ok(None) };
    let pace = response.extensions_mut().get_mut::<Pace>();
    if pace.is_none_or(|pace| pace.record(chunk.len(), began.elapsed())) {
        return Ok(Some(chunk));
    }
    Err(Error::SlowResponse { host: error::host(response.url()) })
}
