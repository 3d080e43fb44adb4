# Prints what containers see. The output must not depend on the machine or on chosen addresses.

# Usage: start NAME FLAG...
start() { docker run -d --stop-signal KILL --name "$@" busybox sleep 999 >/dev/null; }
# Runs a program of the host in the network namespace of the container $1.
enter() { pid=$(docker inspect -f '{{.State.Pid}}' "$1"); shift; nsenter -n -t "$pid" "$@"; }
# Replaces each address of a running container with <CONTAINER@NETWORK>.
named() {
    text=$(cat)
    each='{{range $net, $e := .NetworkSettings.Networks}}{{if $e.IPAddress}}'
    each=$each's,\b{{$e.IPAddress}}\b,<{{$.Name}}@{{$net}}>,g;{{end}}{{end}}'
    echo "$text" | sed -e "$(docker inspect -f "$each" $(docker ps -q))" -e 's,</,<,g'
}
identity() {
    echo "# $1"
    docker exec "$1" sh -c 'echo names: $(hostname) $HOSTNAME $(cat /etc/hostname /proc/sys/kernel/domainname)
        grep -v ip6- /etc/hosts; grep "^[a-z]" /etc/resolv.conf'
}
# Usage: lookup CONTAINER NAME...
lookup() {
    from=$1; shift
    enter "$from" sh -c 'for name; do
        echo "$0 asks $name:" $(dig +short +time=5 +tries=1 @127.0.0.11 $name | grep -v "^;")
    done' "$from" "$@"
}
# Answers one query on UDP port 53 of the container $1 with 192.0.2.2.
answer_once() {
    enter "$1" python3 -Sc 'import os, socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 53))
server.settimeout(30)
if not os.fork():
    query, client = server.recvfrom(512)
    head, record = map(bytes.fromhex, ["81800001000100000000", "c00c00010001000000090004c0000202"])
    server.sendto(query[:2] + head + query[12:query.index(0, 12) + 5] + record, client)'
}
accepts() { docker "$@" >/dev/null 2>&1 && echo "accepted: $*" || echo "refused: $*"; }
# These keep the settings of the host out of resolv.conf. Nothing listens at the address.
dns='--dns 192.0.2.53 --dns-search . --dns-option attempts:1'

files() {
    start plain $dns
    docker exec plain sh -c 'stat -c "%A %u:%g %N" /.dockerenv /etc/host* /etc/mtab /etc/resolv.conf
        stat -c "%A %t:%T %N" /dev/* | grep -v /dev/core
        grep ip6- /etc/hosts; tr "\0" "\n" </proc/1/environ | sort; umask; id; grep ^Cap /proc/1/status'
    echo '# mounts, without those that depend on the kernel'
    docker exec plain cut -d' ' -f5,6 /proc/1/mountinfo | grep -E '^/(dev|proc |proc/sys |sys |etc| )' |
        sed -E 's,^(/etc/[^ ]* r.).*,\1,' | sort
    docker run --rm --read-only busybox grep -o ' /etc/[a-z.]* r[ow]' /proc/1/mountinfo | sort
    echo '# diff and commit'
    docker exec plain touch /new
    docker diff plain
    docker commit plain saved >/dev/null
    mkdir saved && docker save saved | tar -xC saved
    tar -tf "saved/$(jq -r '.[0].Layers[-1]' saved/manifest.json)"
}

modes() {
    for network in front back '--internal inner'; do docker network create $network >/dev/null; done
    start web $dns --network front --network-alias www -h webhost --domainname example.org
    start db $dns --network back --add-host extra:192.0.2.9
    start internal --dns-search . --dns-option attempts:1 --network inner -h a.b.c
    start none $dns --network none
    start joined --network container:web
    start chained --network container:joined
    docker create --name two $dns --network back busybox sleep 999 >/dev/null
    docker network connect front two && docker start two >/dev/null
    start later $dns && docker network connect front later
    for name in plain web db internal none joined chained later; do identity $name; done
    identity two | named | sort
    echo '# host'
    start host --network host
    names=$(docker exec host sh -c 'echo $(hostname) $HOSTNAME $(cat /etc/hostname)')
    for name in $names $(docker inspect -f '{{.Config.Hostname}}' host); do
        [ "$name" = "$(uname -n)" ] && echo "the host's name"
    done
    docker exec host cat /etc/hosts | cmp - /etc/hosts
    docker run --rm --network host -h own busybox hostname
}

answers() {
    address=$(docker inspect -f '{{.NetworkSettings.Networks.front.IPAddress}}' web)
    {
        lookup two web '+tcp web' WWW webhost web.front 'web AAAA' db "-x $address"
        lookup joined two
        lookup internal internal web
        lookup later web
        lookup plain plain
        lookup none none
    } | named
    echo '# after the first network is gone'
    docker network disconnect back two
    lookup two web | named
    echo '# after a restart, and beside servers on port 53'
    docker restart web >/dev/null
    docker exec web sh -c 'echo page >/tmp/index.html; httpd -p 53 -h /tmp'
    answer_once web
    lookup web web '+tcp web'
    echo '# --dns with a loopback address names a server in the container'
    start local --network front --dns 127.0.0.1 2>/dev/null
    answer_once local
    lookup local own.test
    enter web dig +short @127.0.0.1 own.test
    echo '# nginx'
    echo 'pid nginx.pid; events {} http { access_log off; server { listen 80; resolver 127.0.0.11;
        location / { set $name web; proxy_pass http://$name:53; } } }' >nginx.conf
    enter two nginx -p "$PWD" -c nginx.conf -e nginx.log >nginx.log 2>&1
    enter two curl -sS -m 20 http://127.0.0.1
    kill "$(cat nginx.pid)"
}

links() {
    start old -h oldhost -e KEY=a=b -e HOME=/x --expose 53/udp --expose 7000-7001 -p 8080:80
    start linking $dns --link old:my-db -e MY_DB_PORT_80_TCP_PROTO=own
    docker exec linking env | sort | named
    echo '# the target gets another address'
    docker stop old >/dev/null
    accepts run --rm --link old busybox true
    start filler && docker start old >/dev/null
    identity linking
    echo "# on a user's network"
    start early $dns --network front --link late:alias
    start late --network front
    identity early
    docker exec early env | grep -c ALIAS
    docker network connect --link db:sql back early
    lookup early alias sql
    docker network connect --link internal:private inner early
    lookup early private
    lookup internal private
    accepts create --link absent busybox
    accepts create --link old --network host busybox
    accepts create --link old --network container:old busybox
}

create() {
    docker create --name made -v filled:/etc -v bare:/bin:nocopy -w /new/dir \
        -v "$PWD/absent:/bound" busybox >/dev/null
    docker run --rm -v filled:/filled -v bare:/bare busybox ls /filled /bare
    docker diff made
    [ -e absent ] || echo 'the source of a bind mount is created later'
    docker create --name owner -v other:/home busybox stat -c %u /home >/dev/null
    docker run --rm -v other:/other busybox chown 7 /other
    docker start -a owner
    for flag in --pid --ipc --network; do accepts create $flag container:absent busybox; done
}

"$1" 2>&1 | named
