//! Tests of reading and writing.

use super::*;
use proptest::prelude::*;
use serde_json::json;

fn read(text: &str) -> serde_json::Value {
    from_str(text).unwrap_or_else(|error| panic!("{error} in {text:?}"))
}

#[test]
fn scalars_have_the_types_that_go_yaml_gives_them() {
    let text = "[0755, 089, 1_000, 0x1F, -0b11, 1.10, 1e3, yes, 22:22, ~, True, '1', !!str 2, 1.2.3, -inf]";
    let expected = json!([493, 89.0, 1000, 31, -3, 1.1, 1000.0, "yes", "22:22", null, true, "1", "2", "1.2.3", "-inf"]);
    assert_eq!(read(text), expected);
}

#[test]
fn forms_that_go_yaml_accepts_beyond_the_standard_are_read() {
    assert_eq!(read("\u{feff}a:\n  b: [\n  x,\n  y\n]\n"), json!({"a": {"b": ["x", "y"]}}));
    assert_eq!(read("a:\n  b: \"x\n  y\"\n"), json!({"a": {"b": "x y"}}));
    assert_eq!(read("ä: \"x\"#one\nb: [c]#two\n"), json!({"ä": "x", "b": ["c"]}));
    assert_eq!(read("&key a: b\nc:\n  *key: d\ne: *key\n"), json!({"a": "b", "c": {"a": "d"}, "e": "a"}));
    assert_eq!(read("[ä, -, {b: -}, [-]]"), json!(["ä", "-", {"b": "-"}, ["-"]]));
    assert_eq!(read("[#one\n a,#two\n b]"), json!(["a", "b"]));
    assert_eq!(read(r#"['\', "\\' \"\'ä\'"]"#), json!(["\\", "\\' \"'ä'"]));
    assert!(parse("f", r#"["\q", "\'"]"#).is_err());
}

#[test]
fn binary_scalars_are_decoded() {
    assert_eq!(read("a: !!binary aGk=\nb: !!binary |\n  aGVs\n  bG8=\n"), json!({"a": "hi", "b": "hello"}));
    assert_eq!(parse("f", "!!binary /w==").unwrap_err().reason, "!!binary needs UTF-8 text in base64");
}

#[test]
fn own_keys_win_over_merged_keys_and_earlier_sources_over_later_ones() {
    let merged = read("a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {<<: [*a, *b], x: 3}");
    assert_eq!(merged["c"], json!({"x": 3, "y": 1, "z": 2}));
}

#[test]
fn errors_have_a_line_and_a_column() {
    let error = parse("f", "a:\n  b: 1\n  b: 2\n").unwrap_err();
    assert_eq!((error.place.to_string(), error.reason.as_str()), ("f:3:3".to_owned(), "duplicate key b"));
    assert_eq!(parse("f", "a: 1\nb: *gone\n").unwrap_err().place.to_string(), "f:2:4");
}

#[test]
fn aliases_cannot_exceed_the_limits_on_size_and_depth() {
    let chain = |levels: usize, copies: usize| {
        let level = |at: usize| format!("k{at}: &k{at} [{}]\n", vec![format!("*k{}", at - 1); copies].join(", "));
        format!("k0: &k0 x\n{}", (1..=levels).map(level).collect::<String>())
    };
    assert!(parse("f", &chain(7, 10)).unwrap_err().reason.contains("expand to over"));
    assert!(parse("f", &chain(70, 1)).unwrap_err().reason.contains("nested deeper"));
}

#[test]
fn strings_that_other_parsers_would_retype_are_quoted() {
    let text = to_string(&json!({"a": ["no", "22:22", "2020-01-01", "1_0", "--port", "a b"], "b": [{"c": {}}]}));
    let expected =
        "a:\n  - \"no\"\n  - \"22:22\"\n  - \"2020-01-01\"\n  - \"1_0\"\n  - --port\n  - a b\nb:\n  - c: {}\n";
    assert_eq!(text.unwrap(), expected);
}

proptest! {
    #[test]
    fn written_strings_are_read_back(text in "[-a1 :#\"'\\\\\n.<~é\u{85}\u{a0}\\[{*]{0,6}") {
        let value = json!({ &text: [&text, [&text]] });
        prop_assert_eq!(read(&to_string(&value).unwrap()), value);
    }

    #[test]
    fn no_text_causes_a_panic(text in "[-a :#\"'\\\\\n\t|>!&*,?%\\[\\]{}é]{0,24}") {
        let _ = parse("f", &text);
    }
}

#[test]
fn repairs_of_a_large_tree_end_early() {
    let text =
        |repairs| format!("- &a {}\n- [{}]\n{}", "x".repeat(10_000), "*a,".repeat(400), "- [-]\n".repeat(repairs));
    assert!(crate::parse("", &text(2)).is_ok());
    assert!(crate::parse("", &text(20)).is_err());
}
