# Probes a node behind ufw and behind firewalld across real reboots: cargo xtask soak reboots.
#
# This script runs at each boot of the virtual machine. The machine itself is the node n1, which
# systemd starts with the packaged units. The node n2 and a client are network namespaces.
set -eu
disk=/shoal-vm/disk
[ -d $disk ] || { echo "this script changes its host; run: cargo xtask soak reboots"; exit 1; }
PATH=$SHOAL_BIN_DIR:$PATH:/usr/sbin
for program in ufw firewalld dnsmasq; do
    command -v $program >/dev/null || { echo "run: apt-get install ufw firewalld dnsmasq-base"; exit 1; }
done

say() { echo "$(cut -d. -f1 /proc/uptime) s: $*"; }
n1() { shoal "$@"; }
n2() { nsenter --net=/run/netns/n2 shoal --root $disk/n2 "$@"; }
client() { nsenter --net=/run/netns/client "$@"; }

# Repeats a command until it succeeds. Emulation is slow, so the limit is generous.
await() {
    deadline=$(($(date +%s) + 300))
    until "$@" >/tmp/output 2>&1; do
        if [ "$(date +%s)" -gt $deadline ]; then
            say "FAILED: $*"
            cat /tmp/output
            journalctl --no-pager -n 40 -u shoal-node -u shoal-boot -u ufw -u firewalld -u lan
            n1 mesh doctor
            exit 1
        fi
        sleep 2
    done
    say "ok: $*"
}

install_units() {
    cat >/etc/lan.sh <<'END'
ip netns add client
ip netns add n2
ip -n client link add eth0 type bridge
ip link add eth0 type veth peer name p1 netns client
ip -n n2 link add eth0 type veth peer name p2 netns client
for port in p1 p2; do ip -n client link set $port master eth0 up; done
plug() {
    echo "link set lo up
        link set eth0 up
        addr add 10.78.0.$1/24 dev eth0
        addr add 2001:db8::$1/64 dev eth0 nodad"
    [ $1 = 3 ] || printf 'route add default via %s\n' 10.78.0.3 2001:db8::3
}
plug 1 | ip -batch -
plug 2 | ip -n n2 -batch -
plug 3 | ip -n client -batch -
END
    cat >/etc/systemd/system/lan.service <<END
[Unit]
Wants=network.target
After=network-pre.target
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -e /etc/lan.sh
[Install]
WantedBy=network-online.target
END
    for unit in shoal-node shoal-boot; do
        sed "s|@PREFIX@/bin|$SHOAL_BIN_DIR|" xtask/dist/$unit.service >/etc/systemd/system/$unit.service
    done
    rm -rf /etc/shoal /var/lib/shoal /etc/resolv.conf
    mkdir /etc/shoal $disk/n1 /etc/systemd/system/shoal-vm.target.wants
    ln -s $disk/n1 /var/lib/shoal
    echo 'MESH_UP=--name n1 --listen 10.78.0.1:4700' >/etc/shoal/node.env
    echo 'nameserver 10.78.0.3' >/etc/resolv.conf
    printf 'DefaultTimeoutStartSec=600\nDefaultTimeoutStopSec=30\n' >>/etc/systemd/system.conf
    ln -s /lib/systemd/system/multi-user.target /etc/systemd/system/shoal-vm.target.wants
    systemctl -q --no-reload mask getty.target systemd-logind systemd-update-utmp-runlevel
    systemctl -q enable lan shoal-node shoal-boot ufw
}

start_client() {
    systemctl start lan
    client dnsmasq --conf-file=/dev/null --no-resolv --host-record=outside.example,10.78.0.3,2001:db8::3
    client setsid -f probe serve 8000 >/dev/null 2>&1
}

# Under emulation, the command can give up waiting for a node that does start.
start_n2() {
    is_up() { n2 mesh status || n2 mesh up --detach "$@"; }
    await is_up "$@"
}

deploy() {
    systemctl start shoal-node
    await n1 mesh status
    token=$(n1 mesh token create --role member | awk 'NF { last = $NF } END { print last }')
    start_n2 --name n2 --listen 10.78.0.2:4700 --join "$token"
    tar -C "$SHOAL_BIN_DIR" -chf /tmp/image.tar probe
    n1 import /tmp/image.tar localhost/probe:1
    server='localhost/probe:1 /probe serve 8000'
    n1 network create -d overlay --ipv6 app
    create='n1 service create --detach --network app --stop-grace-period 0s'
    {
        $create --name near --constraint node.name==n1 -p 8081:8000 -p 8081:8000/udp $server
        $create --name far --constraint node.name==n2 -p 8082:8000 -p 8082:8000/udp $server
        n1 run -d --name plain --restart always -p 8083:8000 $server
    } 2>&1 | tee /tmp/printed
    n1 route add / -s far:8000
    # The command can give up waiting for the holder. The probes wait longer.
    n1 address add 10.78.0.50 --constraint node.name==n1 || true
}

# Each of these takes a function that runs a program in some network namespace, and a target.
tcp() { $1 busybox timeout 10 busybox wget -qO- "http://$2/"; }
udp() { echo who | $1 socat -t 2 - "UDP:$2" | grep .; }
by_name() {
    found=$($1 dig +short @127.0.0.11 "$2." "$3" | grep -E '^[0-9a-f.:]+$') || return 1
    if [ "$3" = A ]; then tcp "$1" "$found:8000"; else tcp "$1" "[$found]:8000"; fi
}

find_replica() { id=$($1 ps -q --no-trunc --filter "label=shoal.service=$2") && [ "$id" ]; }
near() { nsenter --net="/run/shoal/containers/$near/netns" "$@"; }
far() { nsenter --net="$disk/n2/run/containers/$far/netns" "$@"; }

probes() {
    for host in 10.78.0.1 10.78.0.2 10.78.0.50 '[2001:db8::1]' '[2001:db8::2]'; do
        for port in 8081 8082 80; do await tcp client "$host:$port"; done
        for port in 8081 8082; do await udp client "$host:$port"; done
    done
    await tcp client 10.78.0.1:8083
    await find_replica n1 near
    near=$id
    await find_replica n2 far
    far=$id
    for type in A AAAA; do
        await by_name near far $type
        await by_name far near $type
        await by_name near outside.example $type
    done
    ip link show type wireguard | grep sh-wg
    # The firewall must still block a port that nobody has opened.
    setsid -f probe serve 9000 >/dev/null 2>&1
    await tcp env 127.0.0.1:9000
    if tcp client 10.78.0.1:9000 2>/dev/null; then say "FAILED: the firewall is off"; exit 1; fi
    say "all probes pass $*"
}

echo >>$disk/boots
case $(wc -l <$disk/boots) in
1)
    install_units
    start_client
    ufw allow 80,4700/tcp
    ufw allow 4790/udp
    ufw --force enable
    deploy
    sed -n 's/.*to open it.*: //p' /tmp/printed | sort -u | sh -ex
    probes behind ufw
    exit 75
    ;;
2)
    start_client
    start_n2
    probes behind ufw after a reboot
    ufw disable
    sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf
    firewall-offline-cmd --add-port=80/tcp --add-port=4700/tcp --add-port=4790/udp
    systemctl -q enable --now firewalld
    await firewall-cmd --state
    probes behind firewalld
    exit 75
    ;;
3)
    start_client
    await firewall-cmd --state
    start_n2
    probes behind firewalld after a reboot
    ;;
esac
