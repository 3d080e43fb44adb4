//! Compares the search with testing every line that the container wrote.

use super::rig::{Rig, SECOND};
use crate::logs::{Case, Origin, Query, Search};
use engine::log::{Lines, Stream};
use proptest::prelude::*;
use text::time::Nanos;

const WORDS: [&str; 15] = [
    "timeout",
    "Timeout",
    "std",
    "a\"b",
    "c:\\dir",
    "<é>",
    "\t\u{1b}",
    "n",
    "2026",
    "\u{212a}ilo",
    " ",
    "u001b",
    "time\x1b[1mout",
    r"\u0073td",
    r"a\/b",
];
const QUERIES: [&str; 17] = [
    "",
    "timeout",
    "Timeout",
    "stdout OR log",
    "2026",
    "n",
    "u001b",
    "a\"b OR \"c:\\\\dir\"",
    "<É> OR <é>",
    "kilo -std",
    r"/time(out|in) ?std/",
    "\"timeoutstd\"",
    "level:std",
    "status:>=2 stream:stderr",
    "-timeout",
    "xtimeout",
    "a/b",
];

/// One line: its stream, the step of the clock before it, and its text.
fn line() -> impl Strategy<Value = (Stream, i64, String)> {
    let words = || prop::collection::vec(prop::sample::select(&WORDS[..]), 0..4).prop_map(|words| words.concat());
    let text = prop_oneof![
        4 => words(),
        2 => (words(), 0..4).prop_map(|(level, status)| {
            serde_json::json!({"level": level, "status": status}).to_string()
        }),
        1 => (words(), 0..9_000_usize).prop_map(|(words, length)| words + &"y".repeat(length)),
        // The words lie across the border between two records.
        1 => (1..4_usize, 0..9_usize, words()).prop_map(|(records, less, words)| {
            "x".repeat(records * 16_384 - less) + &words
        }),
    ];
    (prop::sample::select(&[Stream::Stdout, Stream::Stderr][..]), prop_oneof![60 => 0..3_i64, 1 => -30..0_i64], text)
}

/// Writes the lines as the monitor does. A short line of the other stream interrupts a long line.
fn write(
    rig: &Rig,
    driver: &str,
    lines: &[(Stream, i64, String)],
) -> (super::rig::Source, Vec<(Nanos, Stream, String)>) {
    let mut source = rig.container("app", driver, "1g", 1);
    let mut time = rig.start - 1000 * SECOND;
    let mut written = Vec::new();
    for (stream, step, text) in lines {
        time = time.saturating_add_signed(step * 1_000_000_000);
        written.push((time, *stream, text.clone()));
        let mut buffer = Lines::default();
        let mut pieces = Vec::new();
        for chunk in format!("{text}\n").as_bytes().chunks(if text.len() % 2 == 0 { 4_096 } else { 10_000 }) {
            buffer.push(chunk, &mut |piece| pieces.push(String::from_utf8(piece.to_vec()).unwrap()));
        }
        for (at, piece) in pieces.iter().enumerate() {
            if at == 1 {
                let other = if *stream == Stream::Stdout { Stream::Stderr } else { Stream::Stdout };
                source.write(other, time, "between timeout\n");
                written.push((time, other, "between timeout".to_owned()));
            }
            source.write(*stream, time, piece);
        }
    }
    written.sort_by_key(|(time, ..)| *time);
    (source, written)
}

proptest! {
    // `PROPTEST_CASES=200` makes a thorough run.
    #![proptest_config(ProptestConfig::with_cases(4))]

    #[test]
    fn plain_removed_archived_and_followed_logs_give_the_lines_of_a_naive_search(
        lines in prop::collection::vec(line(), 0..120),
        driver in prop::sample::select(&["json-file", "k8s-file"][..]),
        queries in prop::sample::subsequence(&QUERIES[..], 3),
        range in prop::option::of((0..60_u64, 0..60_u64)),
        limit in prop::sample::select(&[3, 1_000][..]),
    ) {
        let rig = Rig::new();
        let time = |second: u64| rig.start - (1000 - second) * SECOND;
        let (since, until) = range.map(|(from, length)| (time(from), time(from + length))).unzip();
        let search = |query: &str| Search { query: query.into(), since, until, limit, ..Search::default() };
        let searches: Vec<_> = queries.into_iter().map(search).collect();
        let cursor = rig.search(&Search { follow: true, ..Search::default() }).cursors;
        let (source, written) = write(&rig, driver, &lines);
        let naive = |search: &Search| -> Vec<String> {
            let query = Query::parse(&search.query, Case::Smart).unwrap();
            let matches = |(time, stream, text): &&(Nanos, Stream, String)| {
                search.includes_time(*time) && query.matches(&Origin::default(), *stream, text.as_bytes())
            };
            written.iter().filter(matches).map(|(.., text)| text.clone()).collect()
        };
        let check = || {
            let compare = |search: &Search| {
                let expected = naive(search);
                let answer = rig.search(search);
                assert!(answer.lines.iter().map(|line| &line.text).eq(expected.iter().rev().take(limit)), "{search:?}");
                assert_eq!(answer.more, expected.len() > limit, "{search:?}");
                answer.lines
            };
            searches.iter().map(compare).collect::<Vec<_>>()
        };
        let plain = check();
        let mut followed = super::drain(&rig, &searches[0], &mut cursor["n1"].clone());
        followed.sort_by_key(|line| line.id);
        prop_assert!(followed.into_iter().map(|line| line.text).eq(naive(&searches[0])));
        source.remove();
        prop_assert!(check() == plain);
        rig.archive();
        prop_assert!(check() == plain);
    }
}
