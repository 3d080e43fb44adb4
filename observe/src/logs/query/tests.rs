//! Tests of the query language.

use super::*;

fn origin() -> Origin {
    let labels = [("shoal.service".into(), "web".into()), ("shoal.instance".into(), "abc".into())].into();
    Origin { node: "n1".into(), ..Origin::new("3f2a9c77", "web.2.abc", &labels) }
}

#[track_caller]
fn check(line: &str, matching: &[&str], others: &[&str]) {
    for (queries, expected) in [(matching, true), (others, false)] {
        for text in queries {
            let query = Query::parse(text, Case::Smart).unwrap();
            assert_eq!(query.matches(&origin(), Stream::Stdout, line.as_bytes()), expected, "{text}");
            assert!(!expected || query.may_match(&origin()), "{text}");
        }
    }
}

#[test]
fn words_phrases_and_operators() {
    check(
        "Disk is FULL, retry 12\r\n",
        &[
            "",
            "isk",
            "full disk",
            "disk AND 12",
            r#""is full""#,
            "-empty",
            "a b OR retry",
            "disk (x OR 12)",
            r"/Y \d+$/ OR /y \d+$/",
        ],
        &["DISK", r#""full disk""#, "-full", "x OR y z", "-(x OR disk)", r"/^retry/"],
    );
}

#[test]
fn pasted_text_needs_no_quotes() {
    for text in [
        "https://example.com/a?b=1",
        "error: no such file",
        "/var/log/app/",
        "GET / 404 NOT FOUND",
        "localhost:8080 main.rs:42 12:30:45 std::fmt",
        "main() failed - try --force -> ok)",
        r#""level":"error""#,
        r"C:\Users\a",
        "err:<nil>",
    ] {
        check(&format!("> {text} <"), &[text], &[]);
        check("something else", &[], &[text]);
    }
}

#[test]
fn escaped_text_is_highlighted_and_broken_escapes_stay_text() {
    let line = r#"{"a":"M\u00fcller \ud83d\ude00 \u001b[1mx\/y"}"#;
    let found = Query::parse("müller 😀 x/y", Case::Smart).unwrap().highlights(line);
    assert!(found.into_iter().map(|range| &line[range]).eq([r"M\u00fcller", r"\ud83d\ude00", r"x\/y"]));
    check("\\ud83d \\u00 \x1b]open \x1b[1é \\", &["ud83d", "u00", "open", "1é"], &[]);
}

#[test]
fn fields_of_json_lines() {
    check(
        r#"{"level":"Error","status":503,"user":{"name":"Ada L"},"log.tags":["a","b"],"service":"pay","msg":"level:info"}"#,
        &[
            "level:error",
            "status:>=500",
            "status:503",
            r#"user.name:"Ada L""#,
            "user:*",
            "level:e*r",
            "log.tags:b",
            ".service:pay",
            "user.name:/^a/",
        ],
        &["level:err", "level:info", "level:ERROR", "status:<503", "level:>1", "name:*", "service:pay"],
    );
}

#[test]
fn built_in_fields() {
    check(
        "x",
        &[
            "service:web",
            "service:web.2",
            "service:w*",
            "container:3f2a9c",
            "container:web.2.abc",
            "node:n1",
            "stream:stdout",
            "node:n2 OR x",
        ],
        &["service:we", "service:web.1", "container:3f", "-node:n1", "stream:stderr"],
    );
    assert!(!Query::parse("x service:db", Case::Smart).unwrap().may_match(&origin()));
}

#[test]
fn errors_have_a_column() {
    let deep = "(".repeat(99);
    let many = "a ".repeat(99);
    let long = "é".repeat(2000);
    let cases = [
        ("é \"open", 3),
        ("a OR", 5),
        ("OR a", 1),
        ("a (b", 3),
        ("a ()", 4),
        ("a /(/", 3),
        ("stream:x", 8),
        ("/a{2000}/ k:/a{2000}/", 13),
        (&deep, 17),
        (&many, 129),
        (&long, 1025),
    ];
    for (text, column) in cases {
        assert_eq!(Query::parse(text, Case::Smart).map(drop).map_err(|error| error.column), Err(column), "{text}");
    }
}

#[test]
fn a_large_pattern_skips_a_very_long_line_with_a_warning() {
    for (text, bytes, is_tested) in
        [("/a|b{3000}/", 80_000, true), ("/a|b{3000}/", 90_000, false), ("/a|b+/", 1 << 20, true)]
    {
        let query = Query::parse(text, Case::Sensitive).unwrap();
        assert_eq!(query.matches(&origin(), Stream::Stdout, &vec![b'a'; bytes]), is_tested);
        assert_eq!(query.take_warning().is_none(), is_tested);
    }
}

#[test]
fn the_wildcards_of_a_search_are_bounded() {
    let search = |count| crate::logs::Search { containers: vec!["a*".to_owned(); count], ..Default::default() };
    assert!(search(2_048).check().is_ok() && search(2_049).check().is_err());
}

#[test]
fn flags_override_smart_case_and_matches_are_highlighted() {
    let highlights = |text, case| Query::parse(text, case).unwrap().highlights("Error: an error");
    assert_eq!(highlights("err ror -an", Case::Smart), [0..5, 10..15]);
    assert_eq!(highlights("err an", Case::Sensitive), [7..9, 10..13]);
    assert_eq!(highlights("ERR", Case::Insensitive), [0..3, 10..13]);
}

proptest::proptest! {
    #[test]
    fn no_text_makes_the_parser_panic(text in r#"(OR|[aÉ:"/\\()* >-]){0,9}"#) {
        Query::parse(&text, Case::Sensitive).ok();
    }
}
