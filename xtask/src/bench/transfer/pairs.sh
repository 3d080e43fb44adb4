#!/bin/sh
# Writes pairs of real updates as NAME.old.tar and NAME.new.tar into the folder $1, unless it exists.
set -eu
[ ! -f "$1/jar.new.tar" ] || exit 0
rm -rf "$1" "$1.new" && mkdir -p "$1.new/work" && cd "$1.new/work"
pack() { tar --sort=name --numeric-owner --clamp-mtime --mtime=2026-12-31 -C "$1" -cf "../$1.tar" .; }

# The packages of a minimal Debian: those of the last point release, and the newest ones. The size
# of this update depends on the day.
: > status
required=$(apt-cache dumpavail | awk '/^Package:/ { name = $2 } /^(Priority: required|Essential: yes)/ { print name }')
apt-get -s -o "Dir::State::status=$PWD/status" -o Dir::Cache::pkgcache= --no-install-recommends \
  install $required apt usr-is-merged |
  awk '/^Inst/ { print $2 }' | xargs apt-cache madison | tr -d ' ' > versions
awk -F'|' '$3 !~ /-(security|updates)\// && !seen[$1]++ { print $1 "=" $2 }' versions > old
awk -F'|' '!seen[$1]++ { print $1 "=" $2 }' versions > new
echo "debian: $(grep -cvFxf old new) of $(wc -l < new) packages are updated"
for version in old new; do
  mkdir "packages.$version"
  (cd "packages.$version" && xargs apt-get -qq download < "../$version")
  for package in "packages.$version"/*.deb; do dpkg -x "$package" "debian.$version"; done
  # As in the slim images of Docker Hub.
  (cd "debian.$version/usr/share" && rm -r doc info locale man)
  pack "debian.$version"
done

pip install -q --target pip.old Django==5.1.4 && pack pip.old
pip install -q --target pip.new Django==5.1.5 && pack pip.new
npm install --silent --no-audit --prefix npm.old typescript@5.7.2 && pack npm.old
npm install --silent --no-audit --prefix npm.new typescript@5.7.3 && pack npm.new
ln -s pip.old.tar ../pip-again.old.tar
pip install -q --target pip-again.new Django==5.1.4 && pack pip-again.new

conda() { micromamba create -qy --override-channels -c conda-forge -r "$PWD/conda" -p "$PWD/$1" "$2"; }
conda go go-nocgo=1.26
# Takes the age of the pairs, a line of the server, and the versions of three programs.
programs() {
  printf 'package main\nimport "net/http"\nfunc main() {\n%s\nhttp.ListenAndServe(":80", nil)\n}\n' "$2" > main.go
  export CGO_ENABLED=0 GOCACHE="$PWD/cache"
  go/bin/go build -trimpath -ldflags '-s -w' -o "go.$1/server" main.go && pack "go.$1"
  go/bin/go build -trimpath -o "go-debug.$1/server" main.go && pack "go-debug.$1"
  conda "conda.$1" "crane=$3" && install -D "conda.$1/bin/crane" "crane.$1/crane" && pack "crane.$1"
  pip install -q --target "uv.$1" "uv==$4" && pack "uv.$1"
  pip install -q --no-deps --target "jar.$1" "openapi-generator-cli==$5" && pack "jar.$1"
}
programs old '' 0.21.2 0.9.7 7.24.0
programs new 'println("listening")' 0.21.3 0.9.9 7.25.0
cd ../.. && rm -r "$1.new/work" && mv "$1.new" "$1"
