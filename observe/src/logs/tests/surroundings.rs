//! Tests of stack traces, context, and the logs that no container writes.

use super::drain;
use super::rig::{Rig, SECOND};
use crate::logs::external::{Address, Record, Writer};
use crate::logs::{Line, Neighbour, Search, Source, gelf};
use engine::log::Stream;

/// The output of Python 3.11, OpenJDK 17, Node.js 20, Go 1.26, Rust 1.95, Ruby 4.0 and .NET 10.
const TRACES: [&str; 9] = [
    include_str!("traces/python.txt"),
    include_str!("traces/java.txt"),
    include_str!("traces/node.txt"),
    include_str!("traces/go.txt"),
    include_str!("traces/rust.txt"),
    include_str!("traces/rust-short.txt"),
    include_str!("traces/ruby.txt"),
    include_str!("traces/dotnet.txt"),
    include_str!("traces/node-event.txt"),
];

fn phrase(line: &str) -> String {
    format!("\"{}\"", line.trim().replace('\\', "\\\\").replace('"', "\\\""))
}

fn texts(neighbours: &[Neighbour]) -> Vec<&str> {
    neighbours.iter().map(|neighbour| neighbour.text.as_str()).collect()
}

#[test]
fn each_line_of_a_real_trace_finds_the_whole_trace_once_across_files() {
    for (trace, (driver, size)) in TRACES.iter().zip([("json-file", "500"), ("k8s-file", "1m")].iter().cycle()) {
        let rig = Rig::new();
        let mut source = rig.container("app", driver, size, 100);
        source.write(Stream::Stderr, rig.start, "Error while serving\n");
        for line in trace.split_inclusive('\n') {
            source.write(Stream::Stderr, rig.start, line);
            source.say(rig.start, "%");
        }
        source.write(Stream::Stderr, rig.start, "next request\n");
        let check = || {
            assert_eq!(rig.texts("stream:stderr"), ["Error while serving", trace.trim_end(), "next request"]);
            for line in trace.lines().filter(|line| !line.is_empty()) {
                let answer = rig.search(&Search { query: phrase(line), count: true, ..Search::default() });
                assert_eq!((answer.total, answer.lines[0].text.as_str()), (Some(1), trace.trim_end()), "{line}");
            }
        };
        check();
        source.remove();
        rig.archive();
        check();
    }
}

#[test]
fn indented_lines_that_are_no_trace_stay_apart_and_a_trace_is_bounded() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "1g", 1);
    source.say(rig.start, "settings:\n  port: 80\n  at noon\nError: late");
    source.say(rig.start + 2 * SECOND, "\tat A.b(A.java:1)");
    assert_eq!(rig.texts("").len(), 5);
    source.say(rig.start + 4 * SECOND, &format!("java.lang.StackOverflowError{}", "\n\tat B.c(B.java)".repeat(2_009)));
    let found = rig.texts("B.java");
    assert_eq!((found.len(), found[0].lines().count()), (11, 2_000));
}

#[test]
fn prose_that_begins_with_at_is_no_frame() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "1m", 1);
    let text = "app.yaml: loaded\nschedule:\n  at 05:00 backup\nGET /ErrorPage\nslow query\n    at most 5 rows";
    source.say(rig.start, text);
    assert_eq!(rig.texts(""), text.lines().collect::<Vec<_>>());
}

#[test]
fn traces_and_context_cross_blocks_and_frames() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "1g", 1);
    let frames = format!("\n\tat {}(A.java:1)", "a".repeat(200)).repeat(50);
    for number in 0..200 {
        source.say(
            rig.start + number,
            &format!("before {number}\njava.io.IOException: {number}{frames}\nafter {number}"),
        );
    }
    let check = || {
        let search =
            Search { query: "A.java".into(), count: true, before_context: 2, after_context: 1, ..Search::default() };
        let mut page = rig.search(&search);
        assert_eq!(page.total, Some(200));
        let mut lines: Vec<Line> = Vec::new();
        while let Some(last) = page.lines.last().map(|line| line.id) {
            lines.append(&mut page.lines);
            page = rig.search(&Search { before: Some(last), ..search.clone() });
        }
        assert_eq!(lines.len(), 200);
        for (line, number) in lines.iter().rev().zip(0..).skip(1) {
            assert_eq!(line.text, format!("java.io.IOException: {number}{frames}"));
            assert_eq!(texts(&line.before), [format!("after {}", number - 1), format!("before {number}")]);
            assert_eq!(texts(&line.after), [format!("after {number}")]);
        }
        let around = rig.search(&Search { around: Some(lines[9].after[0].id), count: false, ..search });
        assert_eq!((around.lines.len(), around.lines[0].text.as_str()), (1, "after 190"));
        assert!(around.lines[0].before[1].is_match && around.lines[0].before[1].text == lines[9].text);
    };
    check();
    source.remove();
    rig.archive();
    check();
}

#[test]
fn a_follower_waits_for_the_rest_of_a_trace_and_gets_late_context() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "1m", 1);
    source.say(rig.start, "one\nboom");
    let search = Search { query: "boom".into(), after_context: 2, follow: true, ..Search::default() };
    let mut cursor = rig.search(&search).cursors["n1"].clone();
    source.say(rig.start, "two");
    assert_eq!(texts(&drain(&rig, &search, &mut cursor)[0].after), ["two"]);
    source.say(rig.start, "three\nfour");
    assert_eq!(texts(&drain(&rig, &search, &mut cursor)[0].after), ["two", "three"]);

    let query = search.check().unwrap();
    let mut at = |now| {
        let (batch, _) = crate::logs::follow::run(&rig.host, u64::MAX, "n1", &search, &query, Some(&cursor), now);
        cursor = batch.cursors["n1"].clone();
        batch.lines.into_iter().map(|line| line.text).collect::<Vec<_>>()
    };
    source.say(rig.start, "TypeError: boom");
    assert_eq!(at(rig.start), [""; 0]);
    source.say(rig.start, "    at boom (a.js:1:1)");
    assert_eq!(at(rig.start + SECOND), ["TypeError: boom\n    at boom (a.js:1:1)"]);
}

#[test]
fn routes_and_senders_have_logs_that_are_followed_archived_and_limited() {
    let rig = Rig::new();
    let mut writer = Writer::default();
    let mut write = |records| writer.write(&rig.host, records, rig.start).unwrap();
    let request =
        |text: String| Record { address: Address::route("shop", "web"), stream: Stream::Stdout, time: 1, text };
    let message = |host: usize| {
        let json = format!(r#"{{"host":"h{host}","short_message":"hi","_service":"web","level":3}}"#);
        gelf::decode([10, 0, 0, 1].into(), json.as_bytes(), rig.start).unwrap()
    };
    let search = Search { query: "hi".into(), follow: true, ..Search::default() };
    let mut cursor = rig.search(&search).cursors["n1"].clone();
    write((0..130).map(message).collect());
    let lines = drain(&rig, &search, &mut cursor);
    assert_eq!((lines.len(), lines[0].source), (130, Source::Gelf));
    assert_eq!(rig.texts("container:gelf/other level:error").len(), 2);

    write(vec![Record { time: rig.start, ..request("x".repeat(2 << 20)) }]);
    write(vec![request(r#"{"path":"/export","status":502}"#.to_owned())]);
    let check = || {
        assert_eq!(rig.texts("service:web status:502 source:access"), [r#"{"path":"/export","status":502}"#]);
        assert_eq!(rig.texts("service:web source:gelf"), [""; 0]);
        assert_eq!(rig.texts("hi").len(), 130);
    };
    assert_eq!(rig.archive().files, 1);
    check();
    assert_eq!(rig.host.archive_logs(rig.start + 2 * 86_400 * SECOND).unwrap().files, 130);
    check();
}
