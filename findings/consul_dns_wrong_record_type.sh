#!/usr/bin/env bash
# Consul's DNS server answers an AAAA query for `HEX.addr.DC.consul`, the target of its own SRV
# records, with an A record. It also answers a TXT query for a service with A records.
#
# Expected: NOERROR without an answer (RFC 1034, section 4.3.2, step 3a: the answer has the records
# that match QTYPE), which Consul sends for an AAAA query for that service.
# Seen with Debian 11's Consul 1.8.7:
#
#     web.service.consul AAAA:
#     web.service.consul TXT: A 10.1.1.1
#     0a010101.addr.dc1.consul AAAA: A 10.1.1.1
#
# A client that resolves an SRV target asks for both families, and gets the IPv4 address twice.
# shoal answers only with records of the type that was asked for.
#
# Needs root, curl, dig, and Debian's apt. Exits with 0 while Consul behaves so.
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
curl -fsS -X PUT "$api/catalog/register" >/dev/null \
    -d '{"Node": "far", "Address": "10.1.1.1", "Service": {"Service": "web"}}'

expect() {
    answer=$(dig @127.0.0.1 -p 8600 +noall +answer "$1" "$2" | awk '{print $4, $5}')
    echo "$1 $2: $answer"
    [ "$answer" = "$3" ]
}
expect web.service.consul AAAA ''
expect web.service.consul TXT 'A 10.1.1.1'
expect 0a010101.addr.dc1.consul AAAA 'A 10.1.1.1'
