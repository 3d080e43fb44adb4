# Runs before a document's shell blocks. Defines host selection and helpers for setup comments.
#
# Expects BIN (the directory of the binaries), BIN_SCRATCH (an empty directory) and HOSTS (lines of
# "NAME NETNS ROOT"). TOP is the repository, and CLIENTS the folder of `cargo xtask clients`. Each
# document has its own working directory.
set -euo pipefail
PATH=$BIN:$PATH
on() { # NAME: runs the following commands on this host
  read -r _ netns SHOAL_ROOT < <(grep "^$1 " <<<"$HOSTS")
  export SHOAL_ROOT
}
# These wrappers run programs in the selected host's network namespace, with its SHOAL_ROOT.
enter() { nsenter --net="/run/netns/$netns" -- "$@"; }
shoal() { enter "$BIN/shoal" "$@"; }
curl() { enter "$(type -P curl)" "$@"; }
skopeo() { enter "$(type -P skopeo)" "$@"; }

# Imports the image from first-container.md.
example_image() {
  mkdir -p "$BIN_SCRATCH/rootfs/bin" "$BIN_SCRATCH/rootfs/www"
  cp "$(type -P busybox)" "$BIN_SCRATCH/rootfs/bin/"
  local applet
  for applet in sh httpd hostname cat id sleep wget; do ln -sf busybox "$BIN_SCRATCH/rootfs/bin/$applet"; done
  echo "hello from shoal" > "$BIN_SCRATCH/rootfs/www/index.html"
  tar -C "$BIN_SCRATCH/rootfs" -c . > "$BIN_SCRATCH/rootfs.tar"
  shoal import -c 'CMD ["httpd", "-f", "-v", "-h", "/www"]' -c 'ENV PATH=/bin' "$BIN_SCRATCH/rootfs.tar" example/web:1 >/dev/null
}
# Starts the mesh from first-cluster.md and selects n1.
example_mesh() {
  local token number
  on n1; shoal mesh up --detach --name n1 --listen 10.20.0.1:4700 >/dev/null
  token=$(shoal mesh token create --quiet)
  for number in 2 3; do on n$number; shoal mesh up --detach --name n$number --listen 10.20.0.$number:4700 --join "$token" >/dev/null; done
  on n1
  until [ "$(shoal mesh members | grep -ciw alive)" = 3 ]; do sleep 0.1; done
}
# Gives podman a private store with the example image. The wrapper below hides the cgroup v2 mount
# of a hybrid host, because podman and crun reject that layout.
podman_here() {
  cat > "$BIN_SCRATCH/storage.conf" <<EOF
[storage]
driver = "vfs"
graphroot = "$BIN_SCRATCH/podman"
runroot = "$BIN_SCRATCH/podman-run"
EOF
  cat > "$BIN_SCRATCH/containers.conf" <<'EOF'
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
EOF
  example_image
  podman import -q "$BIN_SCRATCH/rootfs.tar" example/web:1 >/dev/null
}
podman() {
  local conf="$BIN_SCRATCH/containers.conf"
  # Append the document's containers.conf to the settings that the test machine needs.
  [ -z "${CONTAINERS_CONF:-}" ] || { cat "$conf" "$CONTAINERS_CONF" | awk '/^\[engine\]$/ && seen++ {next} {print}' > "$BIN_SCRATCH/both.conf"; conf=$BIN_SCRATCH/both.conf; }
  enter env CONTAINERS_STORAGE_CONF="$BIN_SCRATCH/storage.conf" CONTAINERS_CONF="$conf" unshare --mount sh -c \
    'mountpoint -q /sys/fs/cgroup/unified && umount /sys/fs/cgroup/unified; exec "$@"' sh "$(type -P podman)" "$@"
}
on n1
