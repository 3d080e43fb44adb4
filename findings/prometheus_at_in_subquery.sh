#!/usr/bin/env bash
# Prometheus adds the offset of a subquery to the time of an `@` inside it, if the first step of the
# subquery happens to be the time of the query. Its manual (querying basics, "@ modifier") says that
# `@` sets the evaluation time of the selector.
#
# The value of `x` is its time in seconds, and the query is
# `last_over_time((x @ 100)[1m:1m] offset -30s)`.
#
# Expected: 100, at any time.
# Seen with Debian's Prometheus 3.5.3: 100 at the time 301 s, but 70 at the time 300 s.
#
# Needs promtool 3.5, in PATH or in PROMTOOL. Exits with 0 while Prometheus behaves so.
set -euo pipefail
promtool=$(realpath "${PROMTOOL:-$(command -v promtool)}")
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
"$promtool" --version 2>&1 | sed -n 1p

cat > test.yml <<'YAML'
tests:
  - interval: 10s
    input_series: [{series: x, values: 0+10x60}]
    promql_expr_test:
      - expr: &query last_over_time((x @ 100)[1m:1m] offset -30s)
        eval_time: 301s
        exp_samples: [{labels: x, value: 100}]
      - expr: *query
        eval_time: 300s
        exp_samples: [{labels: x, value: 100}]
YAML
"$promtool" test rules test.yml > output 2>&1 || true
cat output
[ "$(grep -c 'got:' output)" = 1 ] && grep -q 'time: 5m,' output && grep -q 'got:.* 7E+01' output
