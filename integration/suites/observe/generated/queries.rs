//! Generates queries from a grammar.
//!
//! Go's mathematical functions differ from libm's in the last bits, and Prometheus adds series in
//! the random order of a map. A comparison or `floor` could turn such a difference into any other,
//! so the grammar applies them only to `EXACT` expressions.

use integration::Random;

/// The comment at the end of a query whose series have a defined order.
pub(super) const SORTED: &str = "# sorted";
/// The number of nested expressions after which each rule takes its first alternative.
const MAX_DEPTH: usize = 3;

/// A name in angle brackets stands for one of the alternatives of its rule.
const RULES: &[(&str, &[&str])] = &[
    (
        "QUERY",
        &[
            "<EXACT>",
            "<EXACT>",
            "<EXACT>",
            "<EXACT>",
            "<ROUNDED>",
            "<ROUNDED>",
            "<ROUNDED>",
            "<ROUNDED>",
            "<SCALAR>",
            "<RANGE>",
            "<sort>(<EXACT>) # sorted",
            "<MISTAKE>",
        ],
    ),
    (
        "EXACT",
        &[
            "<selector><shift>",
            "<window>(<RANGE>)",
            "<window>(<RANGE>)",
            "<window>(<selector>[<length>]<shift>)",
            "quantile_over_time(<share>, <RANGE>)",
            "<function>(<EXACT>)",
            "<date>(timestamp(<EXACT>) * <seconds>)",
            "-<EXACT>",
            "round(<EXACT>, <number>)",
            "clamp(<EXACT>, <number>, <SCALAR>)",
            "<clamp>(<EXACT>, <SCALAR>)",
            "<choice><grouping>(<EXACT>)",
            "quantile<grouping>(<share>, <EXACT>)",
            "count_values<grouping>('<label>', <EXACT> + 0)",
            "<top><grouping>(<count>, <distinct>)",
            "<EXACT> <arithmetic> <SCALAR>",
            "(<SCALAR>) <comparison> (<EXACT>)",
            "(<EXACT>) <comparison> (<SCALAR>)",
            "<EXACT> <arithmetic> <EXACT>",
            "(<EXACT>) <operator> <matching> (<EXACT>)",
            "(<selector> <operator> <many> (<one>))",
            "((<one>) <operator> on (app) group_right <selector>)",
            "(<EXACT> <set> <EXACT>)",
            "((<EXACT>) <set> <matching> (<EXACT>))",
            "label_replace(<EXACT>, '<label>', '<replacement>', '<label>', <regex>)",
            "label_join(<EXACT>, '<label>', '-', '<label>', '<label>')",
            "vector(<SCALAR>)",
        ],
    ),
    (
        "ROUNDED",
        &[
            "<sum><grouping>(<window>(<selector>[<length>]))",
            "<sum><grouping>(<EXACT>)",
            "<sum>(<EXACT>)<grouping>",
            "<smooth>(<EXACT>)",
            "<statistic>(<RANGE>)",
            "predict_linear(<selector>[<length>], <number>)",
            "(<EXACT>) ^ <number>",
            "(<EXACT>) atan2 (<EXACT>)",
            "histogram_quantile(<share>, <buckets>)",
            "histogram_fraction(<number>, <number>, <buckets>)",
            "<choice><grouping>(<ROUNDED>)",
            "(<ROUNDED>) * (<ROUNDED>)",
            "(<ROUNDED>) <set> <matching> (<EXACT>)",
            "max_over_time((<ROUNDED>)[<length>:<step>])",
        ],
    ),
    ("SCALAR", &["<number>", "<number>", "time()", "pi()", "scalar(<EXACT>)", "(<SCALAR> <arithmetic> <SCALAR>)"]),
    // No `@` is inside a subquery with an offset; see findings/prometheus_at_in_subquery.sh.
    ("RANGE", &["<selector>[<length>]<shift>", "(<EXACT>)[<length>:<step>]", "(<plain>)[<length>:<step>]<shift>"]),
    ("plain", &["<selector><offset>", "<window>(<selector>[<length>])", "timestamp(<selector>) - time()"]),
    (
        "MISTAKE",
        &[
            "rate(<EXACT>)",
            "sum(<RANGE>)",
            "<EXACT> <arithmetic>",
            "(<SCALAR>) <comparison> (<SCALAR>)",
            "<EXACT> <set> <SCALAR>",
            "<EXACT> <set> on (app) group_left <EXACT>",
            "<EXACT> * on (app) group_left (<label>) <one>",
            "<top>(<number>, temperature)",
            "<function>(<EXACT>, <SCALAR>)",
            "(<EXACT>) offset 1m",
            "{<matcher>}",
            "queue{<matcher>,__name__='queue'}",
            "queue{app=~'(a'}",
            "queue[0s]",
            "holt_winters(<RANGE>, 0.5, 0.5)",
            "sort_by_label(<EXACT>, 'app')",
            "<regex>",
        ],
    ),
    ("selector", &["<metric>", "<metric>", "<metric>{<matcher>}", "<metric>{<matcher>,<matcher>}", "<unnamed>"]),
    (
        "unnamed",
        &["{__name__=~'queue|build_info'}", "{__name__=~'odd|queue',host='h1'}", "{'queue','app'='api'}", "missing"],
    ),
    ("metric", &["requests_total", "temperature", "queue", "odd"]),
    (
        "matcher",
        &["app='api'", "host!='h1'", "code='500'", "code=''", "app=~<regex>", "host!~<regex>", "host=~'h[12]'"],
    ),
    ("regex", &["'.*'", "'(.+)'", "'api|db'", r"`(\w)(\d)`", r"`[\w-.]+`", r"'web\\.(.)'", "'(?i)(?P<x>A).*'", "''"]),
    ("replacement", &["$1", "${1}x$2", "$1x", "$x", "fixed", ""]),
    ("label", &["app", "host", "code", "new", "new", "a.b", "__name__"]),
    ("shift", &["", "", "", "<offset>", "<offset>", " @ <time>", " @ end()", " @ start()"]),
    ("offset", &["", "", " offset 1m", " offset 7m30s", " offset -45s", " offset 90", " offset 0s"]),
    ("length", &["15s", "1m", "1m", "90", "2m30s", "5m", "5m", "11m"]),
    ("step", &["", "15s", "47s", "2m"]),
    ("number", &["0", "1", "2", "3", "-1", "0.5", "0.3", "2.5", "1_0", "0x10", "1e2", "1m", "Inf", "-Inf", "NaN"]),
    ("share", &["0", "0.25", "0.5", "0.9", "0.99", "1", "-1", "2", "NaN"]),
    ("count", &["0", "1", "2", "2.7", "100"]),
    ("seconds", &["1", "-1", "0.37", "100"]),
    ("arithmetic", &["+", "-", "*", "/", "%"]),
    ("comparison", &["==", "!=", "<", "<=", ">", ">=", "== bool", "< bool", ">= bool"]),
    ("operator", &["<arithmetic>", "<comparison>"]),
    ("set", &["and", "or", "unless"]),
    ("matching", &["", "on (app, host)", "on (app, host)", "ignoring (code)", "on ()", "ignoring (code) ", "on (app)"]),
    ("many", &["on (app) group_left (version)", "on (app) group_left ()", "ignoring (host, code) group_left (host)"]),
    ("one", &["build_info", "max by (app) (queue)", "max without (host) (temperature)"]),
    ("grouping", &["", " by (app)", " by (host, code)", " without (host)", " without ()", " by (__name__, 'a.b')"]),
    ("choice", &["min", "max", "count", "group"]),
    ("sum", &["sum", "sum", "avg", "stddev", "stdvar"]),
    ("top", &["topk", "bottomk"]),
    ("sort", &["sort", "sort_desc"]),
    ("clamp", &["clamp_min", "clamp_max"]),
    ("distinct", &["temperature<offset>", "max_over_time(temperature[<length>])"]),
    (
        "buckets",
        &[
            "latency_bucket<shift>",
            "rate(latency_bucket{<matcher>}[<length>])",
            "sum by (le, app) (increase(latency_bucket[<length>]))",
            "latency_bucket{le!='0.5'} % 100",
            "latency_bucket{le!='+Inf'}",
            "latency_bucket or queue",
        ],
    ),
    (
        "window",
        &[
            "rate",
            "rate",
            "increase",
            "delta",
            "irate",
            "idelta",
            "changes",
            "resets",
            "sum_over_time",
            "avg_over_time",
            "min_over_time",
            "max_over_time",
            "count_over_time",
            "last_over_time",
            "present_over_time",
            "absent_over_time",
        ],
    ),
    ("statistic", &["deriv", "stddev_over_time", "stdvar_over_time"]),
    ("function", &["abs", "ceil", "floor", "round", "sgn", "sqrt", "deg", "rad", "timestamp", "absent", "sort"]),
    ("smooth", &["ln", "log2", "log10", "<circular>", "<hyperbolic>", "exp"]),
    ("circular", &["sin", "cos", "tan", "asin", "acos", "atan"]),
    ("hyperbolic", &["sinh", "cosh", "tanh", "asinh", "acosh", "atanh"]),
    ("date", &["year", "month", "day_of_month", "day_of_week", "day_of_year", "days_in_month", "hour", "minute"]),
];

/// Returns a query. `time` is a time within the samples.
pub(super) fn query(random: &mut Random, time: u64) -> String {
    expand("<QUERY>", random, 0).replace("<time>", &time.to_string())
}

fn expand(template: &str, random: &mut Random, depth: usize) -> String {
    let mut pieces = template.split('<');
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, rest) = piece.split_once('>').unwrap_or_default();
        let Some((_, alternatives)) = RULES.iter().find(|(rule, _)| *rule == name) else {
            text.extend(["<", piece]);
            continue;
        };
        let is_nested = name != "QUERY" && name.starts_with(char::is_uppercase);
        let is_leaf = is_nested && depth > random.below(MAX_DEPTH);
        let alternative = if is_leaf { alternatives[0] } else { random.pick(alternatives) };
        text += &expand(alternative, random, depth + usize::from(is_nested));
        text += rest;
    }
    text
}
