//! Tests of the behaviour that Prometheus's test data does not cover.

mod conformance;

use crate::parse::scan::{MAX_DEPTH, MAX_REGEXES};
use crate::selector::Parser;
use crate::series::{Millis, NAME};
use crate::{Answer, Downsampled, Error, Input, LabelSet, Limits, Number, Query, Range, STALE, Selection, Value};
use proptest::prelude::*;
use std::cell::Cell;

const MINUTE: Millis = 60_000;

/// Reads the labels at the start of `text`, and returns the rest too.
fn labels(text: &str) -> (LabelSet, &str) {
    let mut parser = Parser { text, rest: text };
    let mut labels = LabelSet::default().with(NAME, parser.name(true).unwrap_or_default());
    if !parser.rest.trim_start().starts_with("{{") && parser.take("{") {
        for (label, _, value) in parser.conditions().expect(text).conditions() {
            labels = labels.with(label, value);
        }
    }
    (labels, parser.rest)
}

/// Evaluates `query` with no more samples than it selects, so that a selection must not be short.
fn evaluate(query: &Query, stored: &[Input], range: Range) -> Result<Answer, Error> {
    query.evaluate(&select(query, stored, range), range, Limits::DEFAULT)
}

fn select(query: &Query, stored: &[Input], range: Range) -> Vec<Vec<Input>> {
    let read = |Selection { selector, since, until }| {
        let mut series = stored.to_vec();
        series.retain(|one| selector.matches_with(|label| one.labels.get(label)));
        for one in &mut series {
            let margin = one.downsampled.first().map_or(0, |part| Downsampled::margin(part.resolution));
            one.samples.retain(|(time, _)| (since - margin..=until).contains(time));
        }
        series
    };
    query.selections(range).into_iter().map(read).collect()
}

/// Returns a series that grows by 1 a second, with `count` samples from time 0.
fn counter(name: &str, step: Millis, count: Millis) -> Input {
    let samples = (0..count).map(|index| (index * step, (index * step) as f64 / 1000.0)).collect();
    Input { labels: labels(name).0, samples, downsampled: Vec::new() }
}

/// Returns the result of an instant query as text.
fn show(query: &str, stored: &[Input], time: Millis) -> String {
    match query.parse().and_then(|query| evaluate(&query, stored, Range::instant(time))).map(|answer| answer.value) {
        Ok(Value::Scalar(value)) => Number(value).to_string(),
        Ok(Value::String(text)) => text,
        Ok(Value::Vector(rows)) => rows.iter().map(|(labels, value)| format!("{labels} {value};")).collect(),
        Ok(Value::Matrix(rows)) => format!("{rows:?}"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn literals_are_read_as_prometheus_reads_them() {
    let stored = [counter(r#"{"a.b", "c.d"="x-1.y"}"#, MINUTE, 3), counter("offset", MINUTE, 3)];
    for (query, expected) in [
        ("1_000 + 0x1_f + 010 + 09 + 0e3 + 1.5e-1 # comment", "1048.15"),
        ("1h30m - -1ms", "5400.001"),
        ("1e21", "1e+21"),
        ("-2 ^ 2 / 1e7", "-4e-07"),
        (r"`\d\`", r"\d\"),
        (r#"'\x41\101\u00e9\xc3\xa9"'"#, "AAéé\""),
        (r#"count by ("c.d") ({"a.b", "c.d"=~`[\w-.]+\d.*`} offset 0s)"#, r#"{c.d="x-1.y"} 1;"#),
        (r#"{"a.b"} + on ("c.d") {"a.b"} @ 60"#, r#"{c.d="x-1.y"} 180;"#),
        ("offset - (1)", "{} 119;"),
        ("offset offset (1m * 2)", "offset 0;"),
        ("offset[61.5]", "[(offset, [(60000, 60.0), (120000, 120.0)])]"),
        ("year(vector(1e12))", "{} 33658;"),
    ] {
        assert_eq!(show(query, &stored, 2 * MINUTE), expected, "{query}");
    }
}

#[test]
fn errors_name_the_place_and_the_reason() {
    for (query, expected) in [
        ("", "unexpected end at character 1"),
        ("sum by (é) (up)", "unexpected `é` at character 9"),
        ("sum by (a, b) (up) up", "unexpected `up` at character 20"),
        ("up / on (a) group_left (b) * up", "unexpected `*` at character 28"),
        ("up @ start() +", "unexpected end at character 15"),
        ("sum(up", "expected `)` at character 7"),
        ("up)", "unexpected `)` at character 3"),
        ("up[5x]", "unexpected `5x` at character 4"),
        ("up[$interval]", "unexpected `$` at character 4"),
        ("up[5m", "expected `]` at character 6"),
        ("up[0s]", "at least 1 ms"),
        ("up offset 40000y", "out of range"),
        ("1 + up{a=b}", "expected a value in quotes at character 10"),
        ("rate(up)", "expected type range vector in call to function 'rate', got instant vector"),
        ("rat(up[1m])", "unknown function with name 'rat'"),
        ("rate({a=''}[1m])", "every series"),
        ("histogram_sum(up)", "`histogram_sum` is not supported, because it needs native histograms"),
        ("limitk(1, up)", "`limitk` is not supported, because it is experimental"),
        ("sort_by_label(up, 'a')", "`sort_by_label` is not supported"),
        ("up + fill(0) up", "`fill` is not supported"),
    ] {
        let error = query.parse::<Query>().unwrap_err().to_string();
        assert!(error.contains(expected), "{query}: {error}");
    }
}

#[test]
fn the_size_of_a_query_is_bounded() {
    let stored = [counter("up", MINUTE, 3)];
    let shapes: [fn(usize) -> String; 5] = [
        |depth| format!("{}up{}", "abs(".repeat(depth), ")".repeat(depth)),
        |depth| format!("{}up{}", "sum(".repeat(depth), ")".repeat(depth)),
        |depth| format!("{}up", "-".repeat(depth)),
        |depth| format!("up{}", " or up".repeat(depth)),
        |depth| "max_over_time(".repeat(depth.div_ceil(2)) + "up" + &"[1m:])".repeat(depth.div_ceil(2)),
    ];
    for shape in shapes {
        assert!(show(&shape(MAX_DEPTH), &stored, MINUTE).ends_with(" 60;"), "{}", shape(2));
        assert!(show(&shape(MAX_DEPTH + 1), &stored, MINUTE).contains("it nests more than"), "{}", shape(2));
    }
    assert!(show(&["up{a=~'b.'}"; MAX_REGEXES + 1].join("+"), &[], 0).contains("regular expressions"));
    assert!(show(&" ".repeat(70_000), &[], 0).contains("bytes"));
    let many_values: Vec<String> = (0..2000).map(|number| format!(r"host\\.{number}")).collect();
    assert_eq!(show(&format!("up{{a=~'({}|)'}}", many_values.join("|")), &stored, 0), "up 0;");
}

#[test]
fn the_regular_expressions_of_a_query_share_a_budget() {
    for part in ["up{a=~'b{7000}'}", "label_replace(up, 'a', '', 'b', 'b{7000}')"] {
        let parse = |count| vec![part; count].join("+").parse::<Query>().map(drop);
        assert_eq!(parse(4), Ok(()));
        assert!(parse(5).unwrap_err().to_string().contains("are too large"), "{part}");
    }
    let long = format!("label_replace(vector(1), 'a', '{}', '', '')", "x".repeat(5000));
    assert!(show(&format!("label_replace({long}, 'b', '', 'a', 'b{{7000}}')"), &[], 0).contains("too long for"));
}

#[test]
fn memory_and_time_are_bounded() {
    let stored: Vec<Input> = (0..500).map(|number| counter(&format!("a_total{{n='{number}'}}"), MINUTE, 200)).collect();
    let range = Range::new(0, 200 * MINUTE, MINUTE).unwrap();
    let run = |query: &str, limits| {
        let query: Query = query.parse().unwrap();
        query.evaluate(&select(&query, &stored, range), range, limits).map(drop)
    };
    let small = Limits { samples: 2000, ..Limits::DEFAULT };
    assert_eq!(run("sum(rate(a_total[5m]))", small), Ok(()));
    let doubled =
        (0..30).fold("a_total{n='1'}".to_owned(), |inner, _| format!("label_join({inner}, 'n', '', 'n', 'n')"));
    for query in ["a_total", "sum by (n) (a_total)", "max_over_time(vector(1)[100y:1ms])", &doubled] {
        assert_eq!(run(query, small), Err(Error::TooManySamples { limit: 2000 }), "{query}");
    }
    let calls = Cell::new(0);
    let is_over = || calls.replace(calls.get() + 1) == 3;
    assert_eq!(run("sum(deriv(a_total[1h]))", Limits { is_over: &is_over, ..Limits::DEFAULT }), Err(Error::Timeout));
    assert!(Range::new(0, 11_001, 1).is_err());
}

#[test]
fn labels_and_the_notes_that_quote_them_are_bounded() {
    let doubled = |label: &str, times: usize| {
        let seed = format!("label_replace(vector(1), '{label}', 'x', '', '')");
        (0..times).fold(seed, |inner, _| format!("label_join({inner}, '{label}', '', '{label}', '{label}')"))
    };
    let joined = format!("{} * on () group_left (b) {}", doubled("a", 15), doubled("b", 15));
    for query in [doubled("a", 16), joined] {
        assert!(show(&query, &[], 0).ends_with("exceed 64 KiB"), "{query}");
    }
    let query = format!("histogram_quantile(0.5, {})", doubled("le", 15)).parse().unwrap();
    let warnings = evaluate(&query, &[], Range::instant(0)).unwrap().warnings;
    assert!(warnings.len() == 1 && warnings[0].len() < 600);
}

#[test]
fn selections_cover_offsets_and_subqueries_once() {
    let query: Query = "a / a + max_over_time(rate(b[1m] offset 1m)[10m:5m]) + c @ start()".parse().unwrap();
    let selections = query.selections(Range::new(60 * MINUTE, 71 * MINUTE, MINUTE).unwrap());
    let spans: Vec<_> = selections.iter().map(|one| ((one.since - 1) / MINUTE, one.until / MINUTE)).collect();
    assert_eq!(spans, [(55, 71), (53, 69), (55, 60)]);
}

#[test]
fn downsampled_series_keep_their_values_and_rates() {
    let mut old = counter("a_total", 15 * MINUTE, 9);
    assert_eq!(show("a_total or rate(a_total[1m])", std::slice::from_ref(&old), 70 * MINUTE), "");
    old.downsampled = vec![Downsampled { until: 120 * MINUTE, resolution: 15 * MINUTE }];
    old.samples.push((121 * MINUTE, STALE));
    let stored = [old];
    for (query, expected) in [
        ("a_total", "a_total 3600;"),
        ("round(rate(a_total[1m]), 0.001)", "{} 1;"),
        ("round(increase(a_total[1m]))", "{} 60;"),
        ("max_over_time(a_total[1m])", "{} 3600;"),
        ("count_over_time(a_total[1m])", ""),
    ] {
        assert_eq!(show(query, &stored, 70 * MINUTE), expected, "{query}");
        assert_eq!(show(query, &stored, 125 * MINUTE), "", "{query} after the end");
    }
}

#[test]
fn series_that_follow_each_other_are_no_duplicates() {
    let input =
        |name, samples: &[_]| Input { labels: labels(name).0, samples: samples.to_vec(), downsampled: Vec::new() };
    let stored = [
        input("info{v='1'}", &[(0, 1.0), (MINUTE, STALE)]),
        input("info{v='2'}", &[(MINUTE, 2.0)]),
        input("load", &[(0, 5.0)]),
    ];
    let range = Range::new(0, MINUTE, MINUTE).unwrap();
    let answer = evaluate(&"load * on () info".parse().unwrap(), &stored, range).unwrap();
    assert_eq!(answer.value, Value::Matrix(vec![(LabelSet::default(), vec![(0, 5.0), (MINUTE, 10.0)])]));
}

/// Generates well-typed queries with extreme numbers.
fn queries() -> impl Strategy<Value = String> {
    const NUMBER: &str = "0|1|-1|0\\.5|NaN|Inf|-Inf|1e300|9e18|time\\(\\)|scalar\\(b\\)";
    const SHIFT: &str = "|| offset -?(1m|30000y)| @ (-?9e11|0|end\\(\\))";
    const LENGTH: &str = "1ms|1m|7m|30000y";
    const WINDOW: &str = "i?rate|i?delta|deriv|resets|(avg|last|absent|stddev)_over_time";
    let selector = || "a|b|\\{le!=''\\}";
    let leaf = prop_oneof![
        (selector(), SHIFT).prop_map(|(name, shift)| name + &shift),
        (WINDOW, selector(), LENGTH, SHIFT).prop_map(|(f, name, range, shift)| format!("{f}({name}[{range}]{shift})")),
    ];
    leaf.prop_recursive(4, 12, 2, |inner| {
        let operator = "([-+/%^]|>|== bool|or|and|unless)( on \\((le)?\\)( group_(left|right) \\(x\\))?)?";
        prop_oneof![
            ("-|sum|avg by \\(le\\)|sort|absent|timestamp|year|round", inner.clone())
                .prop_map(|(f, a)| format!("{f}({a})")),
            ("topk|quantile|histogram_quantile", NUMBER, inner.clone()).prop_map(|(f, n, a)| format!("{f}({n}, {a})")),
            (NUMBER, NUMBER, inner.clone()).prop_map(|(m, n, a)| format!("histogram_fraction({m}, {n}, {a})")),
            (NUMBER, inner.clone()).prop_map(|(n, a)| format!("count_values('le', clamp_min({a}, {n}))")),
            (inner.clone(), operator, inner.clone()).prop_map(|(a, operator, b)| format!("({a}) {operator} ({b})")),
            (NUMBER, inner, LENGTH, LENGTH, SHIFT).prop_map(|(n, a, range, step, shift)| format!(
                "quantile_over_time({n}, ({a})[{range}:{step}]{shift})"
            )),
        ]
    })
}

/// Generates series as a hostile peer could send them: with any times, in any order.
fn hostile_series() -> impl Strategy<Value = Input> {
    let time = || prop_oneof![8 => -MINUTE..10 * MINUTE, 1 => Just(Millis::MIN), 1 => Just(Millis::MAX)];
    let samples = prop::collection::vec((time(), prop_oneof![any::<f64>(), Just(f64::NAN), Just(STALE)]), 0..6);
    let parts = prop::collection::vec((time(), time()), 0..2);
    ("[ab](\0le\0(1|-1|NaN|\\+Inf|é))?(\0x)?", samples, parts).prop_map(|(labels, samples, parts)| Input {
        labels: LabelSet::from_joined(&labels),
        samples,
        downsampled: parts.into_iter().map(|(until, resolution)| Downsampled { until, resolution }).collect(),
    })
}

proptest! {
    #[test]
    fn no_text_panics(text in r#"(sum|rate|up|by|on|offset|or|1m|1e|0x|inf|é| ){0,3}([-+*^@(){}\[\]:,=~#"`\\.1_ ]|up|offset ){0,12}"#) {
        show(&text, &[counter("up", MINUTE, 3)], MINUTE);
    }

    #[test]
    fn no_query_and_no_data_panic(text in queries(), series in prop::collection::vec(hostile_series(), 0..5), steps in 0..4i64) {
        let Ok(query) = text.parse::<Query>() else { return Ok(()) };
        let range = if steps == 0 { Range::instant(5 * MINUTE) } else { Range::new(0, steps * 3 * MINUTE, 2 * MINUTE).unwrap() };
        let data = vec![series; query.selections(range).len()];
        let _ = query.evaluate(&data, range, Limits { samples: 2000, ..Limits::DEFAULT });
    }
}
