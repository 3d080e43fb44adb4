//! Compresses responses (RFC 9110, section 8.4) as they stream through.
//!
//! An `ETag` stays as it is, because clients return it in `If-Match`, and WebDAV clients compare it
//! with the tags in bodies.

use super::context;
use crate::message::{Body, BodyError, Response};
use crate::pace::Paced;
use bytes::Bytes;
use http::header::{self, ACCEPT_ENCODING, CONTENT_ENCODING};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use routes::middleware::{self, Encoding};
use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

/// Smaller bodies fit in one packet anyway.
const MIN_BYTES: u64 = 1024;
/// The levels favour speed, because compression delays the other requests of a worker.
const GZIP_LEVEL: u32 = 4;
const BROTLI_LEVEL: u32 = 4;
const ZSTD_LEVEL: i32 = 3;
/// The window of brotli and zstd is 2 to this power bytes. It bounds the memory of one response.
const WINDOW_LOG: u32 = 18;
/// The input that one poll compresses before other requests get their turn.
const STEP_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Compress {
    encodings: Vec<Encoding>,
    default_encoding: Option<Encoding>,
    min_bytes: u64,
    included_types: Vec<String>,
    excluded_types: Vec<String>,
}

impl Compress {
    pub(super) fn new(settings: &middleware::Compress) -> Self {
        let middleware::Compress { encodings, default_encoding, min_bytes, included_types, excluded_types } = settings;
        let all = [Encoding::Zstd, Encoding::Br, Encoding::Gzip];
        let mut encodings = encodings.clone();
        let mut seen = std::collections::BTreeSet::new();
        encodings.retain(|encoding| seen.insert(token(*encoding)));
        let types = |types: &[String]| types.iter().map(|text| context::media_type(text)).collect();
        Self {
            encodings: if encodings.is_empty() { all.to_vec() } else { encodings },
            default_encoding: *default_encoding,
            min_bytes: min_bytes.unwrap_or(MIN_BYTES).max(1),
            included_types: types(included_types),
            excluded_types: types(excluded_types),
        }
    }

    /// Returns the encoding for the response. A client that resumes a download may hold compressed
    /// bytes, which a range of the backend's bytes would corrupt. It gets the whole body instead.
    pub(super) fn enter(&self, request: &mut HeaderMap) -> Option<Encoding> {
        let encoding = self.negotiate(request)?;
        if request.remove(header::IF_RANGE).is_some() {
            request.remove(header::RANGE);
        }
        Some(encoding)
    }

    /// Returns the encoding with the client's highest weight (RFC 9110, section 12.5.3). The
    /// route's order decides between equal weights.
    fn negotiate(&self, request: &HeaderMap) -> Option<Encoding> {
        if !request.contains_key(ACCEPT_ENCODING) {
            return self.default_encoding;
        }
        // Many clients that send `*` can decode only gzip.
        let wildcard = |encoding| if encoding == Encoding::Gzip { weight(request, "*") } else { None };
        let weighted =
            self.encodings.iter().rev().filter_map(|&encoding| {
                Some((encoding, weight(request, token(encoding)).or_else(|| wildcard(encoding))?))
            });
        let (encoding, best) = weighted.max_by(|a, b| a.1.total_cmp(&b.1))?;
        (best > 0.0 && weight(request, "identity").is_none_or(|identity| identity <= best)).then_some(encoding)
    }

    pub(super) fn leave(&self, response: &mut Response, encoding: Option<Encoding>, context: &context::Context<'_>) {
        if !self.is_compressible(response) {
            return;
        }
        let headers = &mut response.head.headers;
        context::add_vary(headers, "Accept-Encoding");
        let share = match context.party.filter(|_| context.is_of_project && encoding.is_some()) {
            Some(serve::limiter::Party::Project(project)) => match crate::clients::admit_encoder(project) {
                None => return,
                share => share,
            },
            _ => None,
        };
        let Some((encoding, Ok(encoder))) = encoding.map(|encoding| (encoding, Encoder::new(encoding))) else { return };
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(token(encoding)));
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::ACCEPT_RANGES);
        let body = Compressed { _share: share, ..Compressed::new(std::mem::take(&mut response.body), encoder) };
        response.body = match context.party.filter(|_| context.is_of_project) {
            Some(party) => Body::stream(Paced::new(body, context.pace, party)),
            None => Body::stream(body),
        };
    }

    fn is_compressible(&self, response: &Response) -> bool {
        let headers = &response.head.headers;
        let media_type = context::media_type(context::text(headers, header::CONTENT_TYPE));
        !context::must_pass_unchanged(response)
            && response.head.status != http::StatusCode::PARTIAL_CONTENT
            && !headers.contains_key(CONTENT_ENCODING)
            && !context::items(headers, header::CACHE_CONTROL).any(|item| item.eq_ignore_ascii_case("no-transform"))
            && context::known_length(headers, &response.body).is_none_or(|length| length >= self.min_bytes)
            && (self.included_types.is_empty() || self.included_types.contains(&media_type))
            && !self.excluded_types.contains(&media_type)
    }
}

fn token(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Gzip => "gzip",
        Encoding::Br => "br",
        Encoding::Zstd => "zstd",
    }
}

/// Returns the weight that `Accept-Encoding` gives to `token`. A malformed weight counts as 0.
fn weight(request: &HeaderMap, token: &str) -> Option<f32> {
    context::items(request, ACCEPT_ENCODING).find_map(|item| {
        let (name, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = || parameter.trim().strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse::<f32>().ok();
        name.trim().eq_ignore_ascii_case(token).then(|| weight().filter(|weight| weight.is_finite()).unwrap_or(0.0))
    })
}

enum Encoder {
    Gzip(Box<flate2::write::GzEncoder<Vec<u8>>>),
    Brotli(Box<brotli::CompressorWriter<Vec<u8>>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Encoder {
    fn new(encoding: Encoding) -> io::Result<Self> {
        let output = Vec::new();
        Ok(match encoding {
            Encoding::Gzip => {
                Self::Gzip(Box::new(flate2::write::GzEncoder::new(output, flate2::Compression::new(GZIP_LEVEL))))
            }
            // A buffer size of 0 selects the default.
            Encoding::Br => Self::Brotli(Box::new(brotli::CompressorWriter::new(output, 0, BROTLI_LEVEL, WINDOW_LOG))),
            Encoding::Zstd => {
                let mut encoder = zstd::Encoder::new(output, ZSTD_LEVEL)?;
                encoder.window_log(WINDOW_LOG)?;
                Self::Zstd(encoder)
            }
        })
    }

    fn input(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Brotli(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Brotli(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.get_mut(),
        })
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Brotli(encoder) => Ok(encoder.into_inner()),
            Self::Zstd(encoder) => encoder.finish(),
        }
    }
}

/// A compressed body. Whenever the source pauses, the client receives everything so far.
struct Compressed {
    source: Body,
    /// `None` after the end of the source.
    encoder: Option<Encoder>,
    /// Data from the source that the encoder has not seen yet.
    input: Bytes,
    /// The encoder has had input since its last flush.
    unflushed: bool,
    trailers: Option<HeaderMap>,
    _share: Option<crate::clients::Admitted>,
}

impl Compressed {
    fn new(source: Body, encoder: Encoder) -> Self {
        Self { source, encoder: Some(encoder), input: Bytes::new(), unflushed: false, trailers: None, _share: None }
    }
}

impl http_body::Body for Compressed {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let body = self.get_mut();
        let data = |output: Vec<u8>| Poll::Ready(Some(Ok(Frame::data(output.into()))));
        let mut budget = STEP_BYTES;
        while let Some(encoder) = &mut body.encoder {
            if budget == 0 {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            } else if !body.input.is_empty() {
                let step = body.input.split_to(body.input.len().min(budget));
                budget -= step.len();
                encoder.input().write_all(&step)?;
                body.unflushed = true;
            } else {
                match Pin::new(&mut body.source).poll_frame(cx)? {
                    Poll::Pending if std::mem::take(&mut body.unflushed) => encoder.input().flush()?,
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Some(frame)) => match frame.into_data() {
                        Ok(input) => body.input = input,
                        Err(frame) => body.trailers = frame.into_trailers().ok(),
                    },
                    Poll::Ready(None) => break,
                }
            }
            let output = encoder.take_output();
            if !output.is_empty() {
                return data(output);
            }
        }
        match body.encoder.take() {
            Some(encoder) => data(encoder.finish()?),
            None => Poll::Ready(body.trailers.take().map(|trailers| Ok(Frame::trailers(trailers)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::collections::VecDeque;
    use std::io::Read;

    #[test]
    fn the_weights_of_the_client_come_before_the_order_of_the_route() {
        let compress = Compress::new(&middleware::Compress::default());
        for (accepted, expected) in [
            ("gzip, br, zstd", Some(Encoding::Zstd)),
            ("gzip;q=0.5, BR", Some(Encoding::Br)),
            ("*", Some(Encoding::Gzip)),
            ("gzip; q=0, *", None),
            ("gzip;q=0.5, identity", None),
            ("gzip;q=NaN", None),
            ("deflate", None),
            ("", None),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(accepted))]);
            assert_eq!(compress.negotiate(&headers), expected, "{accepted}");
        }
    }

    /// A body that pauses once for each `None`.
    struct Source(VecDeque<Option<Bytes>>);

    impl http_body::Body for Source {
        type Data = Bytes;
        type Error = BodyError;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
            match self.0.pop_front() {
                Some(None) => Poll::Pending,
                part => Poll::Ready(part.flatten().map(|data| Ok(Frame::data(data)))),
            }
        }
    }

    fn decoder(encoding: Encoding, data: &[u8]) -> Box<dyn Read + '_> {
        match encoding {
            Encoding::Gzip => Box::new(flate2::read::GzDecoder::new(data)),
            Encoding::Br => Box::new(brotli::Decompressor::new(data, 4096)),
            Encoding::Zstd => Box::new(zstd::Decoder::new(data).unwrap()),
        }
    }

    #[test]
    fn the_data_before_a_pause_can_be_decoded_at_once() {
        let rest = Bytes::from("more ".repeat(STEP_BYTES / 2));
        for encoding in [Encoding::Gzip, Encoding::Br, Encoding::Zstd] {
            let source = Source([Some(Bytes::from("first")), None, None, Some(rest.clone())].into());
            let mut body = Body::stream(Compressed::new(Body::stream(source), Encoder::new(encoding).unwrap()));
            let mut sent = Vec::new();
            while let Some(frame) = body.frame().now_or_never() {
                sent.extend(frame.unwrap().unwrap().into_data().unwrap());
            }
            let mut first = [0; 5];
            decoder(encoding, &sent).read_exact(&mut first).unwrap();
            assert_eq!(&first, b"first");
            while let Some(frame) = futures::executor::block_on(body.frame()) {
                sent.extend(frame.unwrap().into_data().unwrap());
            }
            let mut all = Vec::new();
            decoder(encoding, &sent).read_to_end(&mut all).unwrap();
            assert!(all == [b"first", &rest[..]].concat(), "{encoding:?}");
        }
    }
}
