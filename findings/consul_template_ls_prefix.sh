#!/usr/bin/env bash
# consul-template's `ls "app"` also lists the key `apple`, under the name `le`.
#
# Expected: only the keys in the folder app/, as the examples without a trailing slash suggest.
# Seen with consul-template 0.41.4 inside Nomad 1.11.3, and Consul 1.8.7:
#
#     name=shop le=fruit
#
# So a template for `service/web` silently takes in the keys of `service/web2`. shoal does the same,
# because templates may rely on a partial name.
#
# Needs root, micromamba and Debian's apt.
# Exits with 0 while consul-template behaves so.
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
    micromamba create --quiet --yes --root-prefix "$tools/mamba" --prefix "$tools/nomad" \
        -c conda-forge nomad=1.11.3 >/dev/null
    unshare --net --mount "$0" inside "$tools"
    exit
fi
consul=$2/usr/bin/consul
nomad=$2/nomad/bin/nomad
place=$(mktemp -d)
trap 'kill $(jobs -p); wait; umount -R "$place"; rmdir "$place"' EXIT
mount -t tmpfs tmpfs "$place"
ip link set lo up
"$consul" version | sed -n 1p
"$nomad" version | sed -n 1p
cat >"$place/agent.hcl" <<'END'
disable_update_check = true
client {
  cpu_total_compute = 1000
  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
END
cat >"$place/job.hcl" <<'END'
job "finding" {
  type = "batch"
  task "render" {
    driver = "raw_exec"
    config { command = "/bin/true" }
    template {
      data        = "{{range ls \"app\"}}{{.Key}}={{.Value}} {{end}}"
      destination = "local/out"
    }
  }
}
END
retry() { for _ in $(seq 150); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; return 1; }
"$consul" agent -dev -bind 127.0.0.1 -node n1 -hcl disable_update_check=true >/dev/null &
retry "$consul" kv put app/name shop
retry "$consul" kv put apple fruit
"$nomad" agent -dev -config "$place/agent.hcl" -data-dir "$place/data" >/dev/null &
retry "$nomad" job run -detach "$place/job.hcl"
rendered() { cat "$place"/data/alloc/*/render/local/out; }
retry rendered
rendered
echo
[ "$(rendered)" = "name=shop le=fruit " ]
