//! Feeds the GELF decoder with datagrams and with a stream.

use observe::logs::external::Record;
use observe::logs::gelf::{self, Datagrams, Frames, Invalid};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The bytes that separate the datagrams of an input.
const SEPARATOR: u8 = 0xfe;

/// Every message must become one JSON line in a log below `gelf/`, with its true sender.
pub(crate) fn messages(bytes: &[u8]) -> String {
    let from = IpAddr::from([10, 0, 0, 1]);
    let mut datagrams = Datagrams::default();
    let all = [bytes].into_iter().chain(bytes.split(|byte| *byte == SEPARATOR));
    let mut results: Vec<_> = all.filter_map(|datagram| datagrams.push(from, datagram, 0).transpose()).collect();
    let mut frames = Frames::default();
    let framed: Vec<_> = bytes.chunks(crate::piece(bytes)).flat_map(|piece| frames.push(piece)).collect();
    assert_eq!(framed, Frames::default().push(bytes), "the pieces change the messages");
    results.extend(framed.iter().map(|frame| gelf::decode(from, frame, 0)));
    let outcome = |result: Result<Record, Invalid>| match result {
        Ok(Record { address, stream, text, .. }) => {
            let json: serde_json::Value = serde_json::from_str(&text).expect("the line is JSON");
            assert!(json["sender"] == "10.0.0.1" && !text.contains('\n'), "{text}");
            assert!(address.name().starts_with("gelf/") && address.name().bytes().all(|byte| byte.is_ascii_graphic()));
            format!("{stream:?} {}", json.as_object().map_or(0, |fields| fields.len().min(8)))
        }
        Err(invalid) => invalid.to_string(),
    };
    format!("{:?}", results.into_iter().map(outcome).collect::<BTreeSet<_>>())
}
