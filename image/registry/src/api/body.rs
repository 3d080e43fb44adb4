//! Reads request bodies with limits on idle time, transfer rate and size.

use super::Registry;
use super::reply::text;
use crate::error::{Code, Refusal};
use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame};
use std::time::Duration;

/// Default idle timeout for a request body. An upload that times out can be resumed.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Minimum transfer rate of a request body in bytes per second, averaged over the idle timeout. It
/// stops clients from holding a connection open by trickling data.
const RATE_MIN: u64 = 256;

/// A body's transfer rate, measured only over the time spent waiting for the client.
#[derive(Default)]
pub(super) struct Pace {
    waited: Duration,
    bytes: u64,
}

impl Registry {
    /// Returns the next body frame. Fails if the client is idle or too slow.
    pub(super) async fn next_frame<B>(
        &self,
        body: &mut B,
        pace: &mut Pace,
    ) -> Result<Option<Result<Frame<Bytes>, B::Error>>, Refusal>
    where
        B: Body<Data = Bytes> + Unpin,
    {
        let late = |what: &str| {
            let seconds = self.silence_max.as_secs();
            let message =
                format!("the request body timed out: received {what} for {seconds} s; uploads can be resumed");
            Refusal::new(Code::BlobUploadInvalid, message).status(StatusCode::REQUEST_TIMEOUT)
        };
        let began = tokio::time::Instant::now();
        let frame = tokio::time::timeout(self.silence_max, body.frame()).await.map_err(|_| late("nothing"))?;
        pace.waited += began.elapsed();
        pace.bytes += frame.iter().flatten().filter_map(Frame::data_ref).map(|data| data.len() as u64).sum::<u64>();
        if pace.waited >= self.silence_max {
            let least = u64::try_from(pace.waited.as_millis()).unwrap_or(u64::MAX).saturating_mul(RATE_MIN) / 1000;
            // Reject a client that sends its request body too slowly. Skip the check if the body
            // has just ended (`frame` is `None`).
            if frame.is_some() && pace.bytes < least {
                return Err(late("too little data"));
            }
            *pace = Pace::default();
        }
        Ok(frame)
    }

    /// Reads a body of at most `limit` bytes.
    pub(super) async fn bounded<B>(&self, mut body: B, headers: &HeaderMap, limit: u64) -> Result<Vec<u8>, Refusal>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let too_large = || {
            Refusal::new(Code::ManifestInvalid, format!("the body may have at most {limit} bytes"))
                .status(StatusCode::PAYLOAD_TOO_LARGE)
        };
        let length = text(headers, &CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
        if length.is_some_and(|length| length > limit) {
            return Err(too_large());
        }
        let mut raw = Vec::new();
        let mut pace = Pace::default();
        while let Some(frame) = self.next_frame(&mut body, &mut pace).await? {
            let frame = frame
                .map_err(|error| Refusal::new(Code::ManifestInvalid, format!("failed to read the body: {error}")))?;
            let Ok(bytes) = frame.into_data() else { continue };
            if (raw.len() + bytes.len()) as u64 > limit {
                return Err(too_large());
            }
            raw.extend_from_slice(&bytes);
        }
        Ok(raw)
    }
}
