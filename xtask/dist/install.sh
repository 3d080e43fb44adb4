#!/bin/sh
# Installs shoal from the directory that contains this script, or uninstalls it.
#
#   ./install.sh              install into PREFIX (default /usr/local), under DESTDIR if set
#   ./install.sh --uninstall  remove the installed files, but keep configuration and data
#
# Existing configuration in /etc/shoal is never overwritten. No service is enabled or started. With
# AppArmor, the container profile is loaded now and at every boot. With SELinux, the binaries are
# labelled as container runtimes.
#
set -eu
cd "$(dirname "$0")"
: "${PREFIX:=/usr/local}" "${DESTDIR:=}"
case "$PREFIX" in /*) ;; *) echo "install.sh: PREFIX is not an absolute path: $PREFIX" >&2; exit 2 ;; esac
list=$DESTDIR$PREFIX/share/shoal/installed
profile=/etc/apparmor.d/shoal-default

# With DESTDIR set, as when building a package, the host's security modules are left alone.
has_apparmor() { [ -z "$DESTDIR" ] && command -v apparmor_parser >/dev/null && grep -qs Y /sys/module/apparmor/parameters/enabled; }
has_selinux() { [ -z "$DESTDIR" ] && [ -e /sys/fs/selinux/enforce ]; }
runtimes="$PREFIX/bin/shoal $PREFIX/bin/shoal-full $PREFIX/bin/shoal-runtime"

case "${1:-}" in
  '') ;;
  --uninstall)
    [ -f "$list" ] || { echo "install.sh: nothing is installed below $DESTDIR$PREFIX ($list is missing)" >&2; exit 1; }
    if has_apparmor && grep -qxF "$profile" "$list"; then apparmor_parser -R "$profile" || :; fi
    if has_selinux && command -v semanage >/dev/null; then
      for file in $runtimes; do semanage fcontext -d "$file" 2>/dev/null || :; done
    fi
    while IFS= read -r file; do rm -f "$DESTDIR$file"; done < "$list"
    rm -f "$list"
    # Remove shoal's own directories if they are empty.
    find "$DESTDIR$PREFIX/share/shoal" "$DESTDIR$PREFIX/share/doc/shoal" -type d -empty -delete 2>/dev/null || :
    echo "removed shoal from $DESTDIR$PREFIX; configuration in $DESTDIR/etc/shoal and data in /var/lib/shoal were kept"
    exit 0 ;;
  *) sed -n '2,/^set /s/^# \{0,1\}//p' "$0" | sed '$d' >&2; exit 2 ;;
esac

mkdir -p "$(dirname "$list")"
: > "$list.new"
put() { # FILE TARGET MODE: installs by renaming, because the old binary may be running
  mkdir -p "$DESTDIR$(dirname "$2")"
  sed_prefix "$1" > "$DESTDIR$2.new"
  chmod "$3" "$DESTDIR$2.new"
  mv -f "$DESTDIR$2.new" "$DESTDIR$2"
  printf '%s\n' "$2" >> "$list.new"
}
sed_prefix() { case "$1" in *.service|*.socket) sed "s|@PREFIX@|$PREFIX|g" "$1" ;; *) cat "$1" ;; esac; }
# shoal comes last, because it executes the other programs.
for file in bin/*; do [ "$file" = bin/shoal ] || put "$file" "$PREFIX/$file" 755; done
put bin/shoal "$PREFIX/bin/shoal" 755
find share -type f | sort > "$list.files"
while IFS= read -r file; do put "$file" "$PREFIX/$file" 644; done < "$list.files"
for file in systemd/*; do put "$file" "$PREFIX/lib/systemd/system/${file##*/}" 644; done
# AppArmor loads this directory at boot. It does not exist on hosts without AppArmor.
if [ -d "$DESTDIR${profile%/*}" ]; then put share/shoal/apparmor/shoal-default "$profile" 644; fi
mkdir -p "$DESTDIR/etc/shoal"
[ -e "$DESTDIR/etc/shoal/node.env" ] || { cat etc/node.env > "$DESTDIR/etc/shoal/node.env"; chmod 600 "$DESTDIR/etc/shoal/node.env"; }
rm -f "$list.files"
mv -f "$list.new" "$list"
if has_apparmor && [ -e "$profile" ]; then
  apparmor_parser -r "$profile" || echo "install.sh: failed to load $profile; containers will run without it" >&2
fi
if has_selinux; then
  for file in $runtimes; do
    # semanage makes the label survive a relabel, and chcon applies it now. Both fail if the policy
    # has no container types.
    semanage fcontext -a -t container_runtime_exec_t "$file" 2>/dev/null || :
    chcon -t container_runtime_exec_t "$file" 2>/dev/null ||
      echo "install.sh: failed to label $file as a container runtime; install container-selinux and run this script again" >&2
  done
fi
echo "installed shoal below $DESTDIR$PREFIX; remove with: PREFIX=$PREFIX DESTDIR=$DESTDIR $0 --uninstall"
