#!/usr/bin/env bash
# nft accepts a match on a connection's original port after a set of protocols, but lists it in a
# form that it cannot read. A ruleset that is saved with this rule fails to load as a whole. nft(8)
# says that the output of `list ruleset` can be used as input.
#
# Expected: both listings load.
# Seen with Debian 12's nftables 1.0.6:
#
#     meta l4proto udp ct original proto-dst 53 accept: loads
#     meta l4proto { tcp, udp } ct original proto-dst 0x35 [invalid type] accept: does not load
#
# Needs root, and Debian 12 with the libraries of nftables. Exits with 0 while nft behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
apt-get download -qq {nftables,libnftables1}=1.0.6-2+deb12u2 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" package; done
export PATH=$place/package/usr/sbin:$PATH LD_LIBRARY_PATH=$place/package/usr/lib/$(uname -m)-linux-gnu
nft --version

results=
for protocols in udp '{ tcp, udp }'; do
  echo "table inet own { chain input { meta l4proto $protocols ct original proto-dst 53 accept; }; }" > rules
  unshare --net sh -ec 'nft -f rules; nft list ruleset' > saved
  unshare --net nft -f saved 2>/dev/null && result=loads || result='does not load'
  echo "$(grep -o 'meta.*' saved): $result"
  results+="$result;"
done
[ "$results" = 'loads;does not load;' ]
