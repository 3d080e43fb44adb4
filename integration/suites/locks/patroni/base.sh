# Writes a tar of a stand-in for the image `postgres:15-bookworm` after the installation of Patroni.
# $1 is the folder with Patroni's packages, and $2 a folder to create for the files.
set -eu
home=/usr/lib/postgresql/15
[ -d $home ] || { echo 'PostgreSQL 15 is not installed; run: apt-get install postgresql' >&2; exit 1; }
[ -d "$1/patroni" ] || { echo 'Patroni is not installed; run: cargo xtask clients' >&2; exit 1; }
python=$(realpath /usr/bin/python3)
library=/usr/lib/${python##*/}
packages=usr/local/lib/${python##*/}/dist-packages
mkdir -p "$2"; cd "$2"
mkdir -p bin etc usr/bin usr/local/bin "$packages"

programs=$(for name in postgres initdb pg_ctl pg_controldata pg_basebackup pg_rewind pg_waldump pg_isready psql
    do echo $home/bin/$name; done)
libraries=$(ldd $programs "$python" "$library"/lib-dynload/*.so "$1"/*/*.so | grep -o '[[:space:]]/lib[^ ]*' | sort -u)
cp -L --parents $programs "$python" $libraries /usr/share/zoneinfo/UTC \
    $home/lib/plpgsql.so $home/lib/dict_snowball.so $home/lib/libpqwalreceiver.so .
# The compiled modules stay valid only with the times of their sources.
tar -C / -ch --exclude man --exclude 'config-3*' --exclude test --exclude tkinter \
    --exclude lib2to3 --exclude pydoc_data usr/share/postgresql/15 "${library#/}" | tar -x
tar -C "$1" -c --exclude tzdata . | tar -x -C "$packages"
ln -s $programs usr/bin
ln -s "$python" usr/bin/python3

cp "$(command -v busybox)" bin
for name in sh cat grep hostname sleep tr; do ln -s busybox bin/$name; done
ln -s /bin/true usr/bin/apt-get; ln -s /bin/true usr/bin/pip
printf '#!/bin/sh\n' > bin/true
for name in patroni patronictl; do
    sed '1c#!/usr/bin/python3' "$1/bin/$name" > usr/local/bin/$name
done
chmod 755 . bin/true usr/local/bin/*
echo 'postgres:x:999:999::/var/lib/postgresql:/bin/sh' > etc/passwd
echo 'postgres:x:999:' > etc/group
install -d -m 1777 tmp
install -d -o 999 -g 999 var/lib/postgresql var/lib/postgresql/data
tar -c .
