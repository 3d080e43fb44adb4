#!/bin/sh
# Lays out the Debian package in WORK/debian/shoal, ready for `dpkg-deb --build`.
#
#   stage.sh UNPACKED_TARBALL WORK VERSION ARCHITECTURE      (both paths are absolute)
set -eu
umask 022
here=$(cd "$(dirname "$0")" && pwd)
tarball=$1 work=$2 version=$3 architecture=$4
root=$work/debian/shoal

# install.sh installs the AppArmor profile only if its directory exists.
mkdir -p "$root/etc/apparmor.d"
DESTDIR=$root PREFIX=/usr "$tarball/install.sh" >/dev/null
cd "$root"
# dpkg keeps its own list of installed files.
rm usr/share/shoal/installed
mv usr/share/zsh/site-functions usr/share/zsh/vendor-completions
cp usr/share/doc/shoal/LICENSE usr/share/doc/shoal/copyright
gzip -9nr usr/share/man

install -d -m 755 DEBIAN
install -m 644 "$here/conffiles" DEBIAN
install -m 755 "$here/postinst" "$here/prerm" "$here/postrm" DEBIAN
find usr -type f | LC_ALL=C sort | xargs md5sum > DEBIAN/md5sums
size=$(du -skc --apparent-size etc usr | tail -n 1 | cut -f 1)

# dpkg-shlibdeps requires debian/control to exist. It skips static binaries.
cd "$work"
: > debian/control
libraries=$(dpkg-shlibdeps -O debian/shoal/usr/bin/shoal debian/shoal/usr/bin/shoal-full debian/shoal/usr/bin/shoal-edge debian/shoal/usr/bin/shoal-tunnel debian/shoal/usr/bin/shoal-backup)
sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$architecture/" -e "s/@SIZE@/$size/" \
  -e "s/@LIBRARIES@/${libraries#shlibs:Depends=}/" "$here/control" > "$root/DEBIAN/control"
