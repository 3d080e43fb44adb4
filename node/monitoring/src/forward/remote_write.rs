//! Encodes series for Prometheus's remote write 1.0. This module does no I/O.

use observe::series::{Millis, Series};
use prost::Message;

pub(super) const HEADERS: &[(&str, &str)] = &[
    ("content-type", "application/x-protobuf"),
    ("content-encoding", "snappy"),
    ("x-prometheus-remote-write-version", "0.1.0"),
];
/// A request ends at this many samples, which is Prometheus's default, or at this many bytes.
const SAMPLES_MAX: usize = 2_000;
const BYTES_MAX: usize = 1 << 20;

#[derive(Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    timeseries: Vec<TimeSeries>,
}

#[derive(Message)]
struct TimeSeries {
    /// Sorted by name.
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

#[derive(Clone, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    timestamp: Millis,
}

/// Collects series into compressed requests, which must be sent in their order.
#[derive(Default)]
pub(super) struct Requests {
    bodies: Vec<Vec<u8>>,
    open: WriteRequest,
    samples: usize,
    bytes: usize,
}

impl Requests {
    pub(super) fn add(&mut self, Series { labels, samples }: Series) {
        let labels: Vec<Label> = labels.into_iter().map(|(name, value)| Label { name, value }).collect();
        for part in samples.chunks(SAMPLES_MAX) {
            let samples = part.iter().map(|&(timestamp, value)| Sample { value, timestamp }).collect();
            let series = TimeSeries { labels: labels.clone(), samples };
            if self.samples + part.len() > SAMPLES_MAX || self.bytes + series.encoded_len() > BYTES_MAX {
                self.close();
            }
            self.samples += part.len();
            self.bytes += series.encoded_len();
            self.open.timeseries.push(series);
        }
    }

    pub(super) fn finish(mut self) -> Vec<Vec<u8>> {
        self.close();
        self.bodies
    }

    fn close(&mut self) {
        if self.samples > 0 {
            let bytes = std::mem::take(&mut self.open).encode_to_vec();
            let mut body = snap::raw::Encoder::new().compress_vec(&bytes).expect("a request is far below 4 GiB");
            body.shrink_to_fit();
            self.bodies.push(body);
        }
        self.samples = 0;
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_series_is_split_in_order_and_keeps_its_stale_marker() {
        let mut samples: Vec<(Millis, f64)> = (0..2_500).map(|time| (time, 1.0)).collect();
        samples.push((2_500, promql::STALE));
        let labels = [("b", "2"), ("__name__", "a")].map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let mut requests = Requests::default();
        requests.add(Series { labels, samples });
        let decode = |body: Vec<u8>| {
            let bytes = snap::raw::Decoder::new().decompress_vec(&body).unwrap();
            WriteRequest::decode(bytes.as_slice()).unwrap().timeseries.remove(0)
        };
        let parts: Vec<TimeSeries> = requests.finish().into_iter().map(decode).collect();
        let [first, second] = &parts[..] else { panic!("{} requests", parts.len()) };
        assert_eq!((first.samples.len(), second.samples[0].timestamp), (2_000, 2_000));
        assert!(second.labels[0].name == "__name__" && promql::is_stale(second.samples[500].value));
        assert!(Requests::default().finish().is_empty());
    }
}
