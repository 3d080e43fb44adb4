#!/usr/bin/env bash
# Nomad 1.11.3 does not start a client while AWS_CA_BUNDLE is set, even far from AWS.
#
# Expected: a probe for a cloud that fails is skipped, as it is when nothing answers. The variable
# is common behind a proxy that inspects TLS, and here it names the system's own bundle. Seen:
#
#     1.7.7, with the variable: started
#     1.11.3, without it: started
#     1.11.3, with the variable: failed to setup IMDS client: unable to add custom RootCAs
#
# 1.9.7 fails too. A server is not affected. `cargo xtask bench fleet` unsets the variable.
#
# Needs root and micromamba.
# Exits with 0 while Nomad behaves so.
set -euo pipefail
if [ "${1:-}" != inside ]; then
    tools=$(mktemp -d)
    trap 'rm -rf "$tools"' EXIT
    for version in 1.7.7 1.11.3; do
        micromamba create --quiet --yes --root-prefix "$tools/mamba" --prefix "$tools/$version" \
            -c conda-forge "nomad=$version" >/dev/null
    done
    unshare --net --mount "$0" inside "$tools"
    exit
fi
tools=$2
ip link set lo up
unset AWS_CA_BUNDLE
echo 'disable_update_check = true
client { cpu_total_compute = 1000 }' >"$tools/agent.hcl"
# Starts a server and client of version $1, and prints how that ended.
start() {
    "$tools/$1/bin/nomad" agent -dev -config "$tools/agent.hcl" >"$tools/log" 2>&1 &
    local ends='agent started|failed to setup IMDS client: unable to add custom RootCAs'
    for _ in $(seq 600); do grep -qE "$ends" "$tools/log" && break; sleep 0.1; done
    kill $! 2>/dev/null || true
    wait
    grep -m1 -oE "$ends" "$tools/log" | sed 's/^agent //'
}
bundle=/etc/ssl/certs/ca-certificates.crt
seen=$(
    echo "1.7.7, with the variable: $(AWS_CA_BUNDLE=$bundle start 1.7.7)"
    echo "1.11.3, without it: $(start 1.11.3)"
    echo "1.11.3, with the variable: $(AWS_CA_BUNDLE=$bundle start 1.11.3)"
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#     //p' "$0")" ]
