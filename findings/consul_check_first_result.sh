#!/usr/bin/env bash
# Consul ignores `SuccessBeforePassing` for the first result of a new check.
#
# Expected: the check stays critical for 100 seconds. The commit that added the option
# (hashicorp/consul c40afbf) says that the status stays as it was until the threshold is reached.
# Seen with Debian 11's Consul 1.8.7:
#
#     after 3 s, with SuccessBeforePassing 100 and an interval of 1 s: passing
#
# So a new instance gets clients after one good answer. shoal counts from the first probe.
#
# Needs root, curl, and Debian's apt. Exits with 0 while Consul behaves so.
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

curl -fsS -X PUT "$api/agent/service/register" -d '{"Name": "web",
    "Check": {"TCP": "127.0.0.1:8500", "Interval": "1s", "SuccessBeforePassing": 100}}'
sleep 3
status=$(curl -sS "$api/agent/health/service/id/web?format=text")
echo "after 3 s, with SuccessBeforePassing 100 and an interval of 1 s: $status"
[ "$status" = passing ]
