//! Encodes log lines for Loki's push API. This module does no I/O.

use observe::logs::{Line, Source};
use serde::Serialize;
use std::collections::BTreeMap;

pub(super) const HEADERS: &[(&str, &str)] = &[("content-type", "application/json")];

#[derive(Serialize)]
struct Push<'a> {
    streams: Vec<Stream<'a>>,
}

#[derive(Serialize)]
struct Stream<'a> {
    stream: BTreeMap<&'static str, String>,
    /// Pairs of the time in nanoseconds and the text.
    values: Vec<(String, &'a str)>,
}

/// Returns the body of a request for `lines`, which are in order of time.
pub(super) fn request(lines: &[Line]) -> Vec<u8> {
    let mut streams: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for line in lines {
        streams.entry(labels(line)).or_default().push((line.id.time.to_string(), line.text.as_str()));
    }
    let streams = streams.into_iter().map(|(stream, values)| Stream { stream, values }).collect();
    serde_json::to_vec(&Push { streams }).expect("the value serializes to JSON")
}

/// No label has the id of a container or an instance, because Loki indexes each set of labels.
fn labels(line: &Line) -> BTreeMap<&'static str, String> {
    let source = match line.source {
        Source::Container => "container",
        Source::Access => "access",
        Source::Gelf => "gelf",
    };
    let labels = [
        ("node", line.node.clone()),
        ("service", line.service.clone()),
        ("container", line.origin()),
        ("stream", line.stream.clone()),
        ("source", source.to_owned()),
    ];
    labels.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn the_lines_of_a_replica_form_one_stream() {
        let line = |time, text: &str| {
            let [name, service, slot] = ["web.2.abc", "web", "2"].map(str::to_owned);
            let mut line = Line { name, service, slot, text: text.to_owned(), ..Line::default() };
            line.id.time = time;
            line
        };
        let body: Value = serde_json::from_slice(&request(&[line(1, "a"), line(2, "\"b\"\n c")])).unwrap();
        let stream = json!({"container": "web.2", "service": "web", "source": "container"});
        assert_eq!(body, json!({"streams": [{"stream": stream, "values": [["1", "a"], ["2", "\"b\"\n c"]]}]}));
    }
}
