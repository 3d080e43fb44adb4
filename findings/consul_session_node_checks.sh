#!/usr/bin/env bash
# Consul silently drops the checks that `NodeChecks` names if the request for a session also has an
# empty `Checks`, the deprecated field that `NodeChecks` replaces.
#
# Expected: both sessions have "NodeChecks": ["serfHealth"].
# Seen with Debian 11's Consul 1.8.7:
#
#     without Checks:  ["serfHealth"]
#     with Checks: []  []
#
# So a client that sends every field gets a session that outlives its node. Without a TTL, its
# locks are never released. shoal keeps the named checks.
#
# Needs root, curl, python3, and Debian's apt. Exits with 0 while Consul
# behaves so.
set -euo pipefail
if [ "${1:-}" != inside ]; then
    tools=$(mktemp -d)
    trap 'rm -rf "$tools"' EXIT
    mkdir -p "$tools/lists/partial" "$tools/parts"
    touch "$tools/status"
    echo 'deb http://deb.debian.org/debian bullseye main' >"$tools/sources.list"
    apt=(apt-get -qq -o "Dir::Etc::SourceList=$tools/sources.list" -o "Dir::Etc::SourceParts=$tools/parts"
        -o "Dir::State::Lists=$tools/lists" -o "Dir::State::status=$tools/status" -o "Dir::Cache=$tools"
        -o APT::Sandbox::User=root)
    "${apt[@]}" update
    (cd "$tools" && "${apt[@]}" download consul=1.8.7+dfsg1-2+b3 && dpkg -x consul_*.deb .)
    unshare --net "$0" inside "$tools"
    exit
fi
consul=$2/usr/bin/consul
api=http://127.0.0.1:8500/v1
ip link set lo up
"$consul" version | sed -n 1p
"$consul" agent -dev -bind 127.0.0.1 -node n1 -hcl disable_update_check=true >/dev/null &
trap 'kill $!' EXIT
for _ in $(seq 100); do
    curl -s "$api/health/node/n1" | grep -q passing && break
    sleep 0.2
done

field() { python3 -c "import json, sys; print(json.dumps(json.load(sys.stdin)$1).strip('\"'))"; }
checks() {
    id=$(curl -fsS -X PUT -d "$1" "$api/session/create" | field "['ID']")
    curl -fsS "$api/session/info/$id" | field "[0]['NodeChecks']"
}
plain=$(checks '{"NodeChecks": ["serfHealth"]}')
both=$(checks '{"NodeChecks": ["serfHealth"], "Checks": []}')
echo "without Checks:  $plain"
echo "with Checks: []  $both"
[ "$plain" = '["serfHealth"]' ] && [ "$both" = '[]' ]
