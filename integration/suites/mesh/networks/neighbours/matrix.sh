# The set-up of the cases in matrix.rs. Each function runs on a simulated host with private files.
#
# Node N has 10.78.200.N and 2001:db8::N on eth0. The client has the number 3, and is their router.
# It also stands for the internet, with a DNS server and a test server at outside.example.
#
# A case has the functions CASE_start and CASE_reload if it is a program. These are optional:
# CASE_client and CASE_node prepare the hosts, CASE_open opens the port of the HTTP proxy, and
# CASE_check runs at the end.

PATH=$BINARIES:$PATH:/usr/sbin
[ ! -e /run/number ] || N=$(cat /run/number)

optional() { if command -v "$1" >/dev/null; then "$1"; fi; }
fail() { echo "$*" >&2; describe >&2; exit 1; }

describe() {
    ip -br addr; ip route; ip -6 route; ip rule
    tail -n 20 /run/*.log || true
    shoal mesh doctor || true
}

await() {
    deadline=$(($(date +%s) + 60))
    until eval "$1" >/dev/null 2>&1; do
        [ "$(date +%s)" -lt $deadline ] || fail "timed out waiting for: $1"
        sleep 0.3
    done
}

# Starts a program that sees this host's links in /sys. If that is read-only, it needs no udev.
daemon() {
    setsid -f unshare -mu sh -c 'mount -t sysfs -o ro sysfs /sys; exec "$@"' sh "$@" \
        </dev/null >>"/run/${1##*/}.log" 2>&1
}

bus() { mkdir -p /run/dbus; daemon dbus-daemon --system --nofork; await 'test -S /run/dbus/system_bus_socket'; }

# Unpacks Debian packages into the private files. On the real host, they would take over its network
# or remove ufw. The download needs the real host's network and resolver.
unpack() {
    mkdir -p /run/debs/partial
    cp /proc/$TEST_PID/root/etc/resolv.conf /run/debs
    nsenter --net=/proc/$TEST_PID/ns/net unshare -m sh -ec 'mount --bind /run/debs/resolv.conf /etc/resolv.conf
        apt-get install -qq --download-only --no-install-recommends -o Debug::NoLocking=1 \
            -o Dir::Cache::archives=/run/debs "$@"' sh "$@" >&2
    for package in $(find /run/debs -name '*.deb'); do
        dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C /
    done
    rm -r /run/debs
}

prepare_client() {
    sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0
    ip addr add 2001:db8::3/64 dev eth0 nodad
    ip addr add 192.0.2.1/32 dev lo
    ip addr add 2001:db8:ff::1/128 dev lo
    daemon dnsmasq -k --conf-file=/dev/null --no-resolv --host-record=outside.example,192.0.2.1,2001:db8:ff::1
    daemon probe serve 8000
    optional "$1_client"
}

prepare_node() {
    N=$2
    echo $N >/run/number
    ip addr add 2001:db8::$N/64 dev eth0 nodad
    ip route add default via 10.78.200.3
    ip route add default via 2001:db8::3
    rm -f /etc/resolv.conf
    echo 'nameserver 192.0.2.1' >/etc/resolv.conf
    optional "$1_node"
}

# Runs the commands that shoal prints for the published ports.
open_ports() {
    shoal mesh doctor | sed -n '/to open it.*[ =]80[58]/s/.*: //p' | sort -u | sh -e >&2
    optional "$1_open" >&2
}

check() {
    optional "$1_check"
    # The doctor reports on both nodes.
    [ $N = 1 ] || await 'shoal mesh doctor'
}

ufw_open() { ufw allow 80/tcp; }

firewalld_node() { sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf; }
firewalld_open() { firewall-cmd --add-port=80/tcp; firewall-cmd --permanent --add-port=80/tcp; }

persistent_start() {
    unpack iptables-persistent
    mkdir -p /etc/iptables
    tee /etc/iptables/rules.v4 >/etc/iptables/rules.v6 <<END
*filter
:INPUT DROP
:FORWARD DROP
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A INPUT -p ipv6-icmp -j ACCEPT
-A INPUT -p tcp -m multiport --dports 80,4700 -j ACCEPT
-A INPUT -p udp --dport 4790 -j ACCEPT
COMMIT
END
    netfilter-persistent start >&2
}
# The saved rules of the first node include shoal's chains, and those of the second do not.
persistent_reload() {
    netfilter-persistent save >&2
    [ $N = 1 ] || sed -i /SHOAL/d /etc/iptables/rules.v?
    netfilter-persistent flush >&2
    netfilter-persistent reload >&2
}
persistent_check() { iptables -S FORWARD | grep -q 'P FORWARD DROP'; }

nftables_start() { grep -q 'flush ruleset' /etc/nftables.conf; nft -f /etc/nftables.conf; }
nftables_reload() { nftables_start; }

manager_start() {
    unpack network-manager
    profile=/etc/NetworkManager/system-connections/lan.nmconnection
    nmcli --offline connection add type ethernet con-name lan ifname eth0 ipv4.dns 192.0.2.1 \
        ip4 10.78.200.$N/24 gw4 10.78.200.3 ip6 2001:db8::$N/64 gw6 2001:db8::3 >$profile
    chmod 600 $profile
    bus
    daemon NetworkManager --debug
    await 'nmcli connection up lan'
}
manager_reload() {
    nmcli general reload
    nmcli networking off
    await '! ip addr show eth0 | grep 10.78.200.$N/'
    nmcli networking on
    await 'nmcli -g GENERAL.STATE connection show lan | grep activated'
}

networkd_start() {
    # networkd 252 cannot take over an existing address on recent kernels.
    ip addr flush eth0 scope global
    mkdir -p /run/systemd/network
    printf '%s\n' '[Match]' Name=eth0 '[Network]' Address=10.78.200.$N/24 Address=2001:db8::$N/64 \
        Gateway=10.78.200.3 Gateway=2001:db8::3 IPv6AcceptRA=no >/run/systemd/network/lan.network
    bus
    daemon /lib/systemd/systemd-networkd
    await 'grep -r ADMIN_STATE=configured /run/systemd/netif/links'
}
networkd_reload() {
    ip rule add pref 30000 table 7
    networkctl reload
    networkctl reconfigure eth0
    await '! ip rule | grep ^30000'
    await 'grep -r ADMIN_STATE=configured /run/systemd/netif/links'
}

dhcpcd_node() {
    unpack dhcpcd-base
    id dhcpcd >&2 || useradd --system --home-dir /usr/lib/dhcpcd dhcpcd
    printf '%s\n' 'interface eth0' "static ip_address=10.78.200.$N/24" \
        'static routers=10.78.200.3' 'static domain_name_servers=192.0.2.1' >>/etc/dhcpcd.conf
}
dhcpcd_start() {
    daemon dhcpcd --nobackground --nodev
    await 'grep "eth0: using static" /run/dhcpcd.log'
}
dhcpcd_reload() { dhcpcd --rebind; }
dhcpcd_check() {
    # The host must not take a lease from a container.
    shoal run -d --name server localhost/mesh:1 sleep 600 >&2
    port=$(ip -br link | grep -o '^ve[^@]*' | tail -n 1)
    set -- $(shoal inspect -f '{{.State.Pid}} {{.NetworkSettings.IPAddress}}' server)
    daemon nsenter -n -p -t $1 dnsmasq -d --conf-file=/dev/null --port=0 --no-ping --dhcp-range=${2}0,${2}9
    await "ip -4 addr show $port | grep inet"
    if grep DHCPDISCOVER /run/nsenter.log; then fail "the host has asked a container for a lease"; fi
    # Another container still gets one.
    shoal run --rm --cap-add NET_RAW localhost/mesh:1 busybox udhcpc -nqf -s /bin/true >&2

    await 'shoal mesh doctor | grep "dhcpcd configures"'
    # Like systemd, kill the processes that do not exit in time.
    systemctl() {
        dhcpcd --exit || kill -9 "-$(cat /run/dhcpcd/pid)"
        rm -r /run/dhcpcd /run/dhcpcd.log
        dhcpcd_start
    }
    eval "$(shoal system doctor | sed -n 's/.*make it ignore them: //p')"
    # When a newer link has its address, dhcpcd has had the time for shoal's links too.
    ip link add spare0 type veth peer name spare1
    await 'ip addr show spare0 | grep 169.254 && ip addr show spare1 | grep 169.254'
    ip link del spare0
    await '! { ip addr; ip route; } | grep 169.254'
}

# Each host's key follows from its number.
wg_key() { printf 'the test key of host %s..........' "$1" | base64; }
wg_up() { wg-quick up vpn </dev/null >>/run/wg-quick.log 2>&1 || fail 'wg-quick failed'; }
wg_node() {
    unpack wireguard-tools wireguard-go
    command -v wireguard-go >&2 || ln -s wireguard /usr/bin/wireguard-go
    printf '%s\n' '[Interface]' "PrivateKey=$(wg_key $N)" "Address=172.30.0.$N/24,fd30::$N/64" \
        ListenPort=51820 >/etc/wireguard/vpn.conf
}
wg_peer() {
    printf '%s\n' '[Peer]' "PublicKey=$(wg_key $1 | wg pubkey)" "Endpoint=10.78.200.$1:51820" \
        "AllowedIPs=$2" >>/etc/wireguard/vpn.conf
}
wg_client() {
    N=3
    wg_node
    for node in 1 2; do wg_peer $node 172.30.0.$node,fd30::$node; done
    wg_up
}
wg_start() { wg_peer 3 0.0.0.0/0,::/0; wg_up; }
wg_reload() { wg-quick down vpn; await '! test -e /run/wireguard/vpn.sock'; wg_up; }
wg_check() { ip route get 192.0.2.1 | grep -q 'dev vpn'; }

resolved_start() {
    unpack systemd-resolved
    systemd-sysusers
    echo DNS=192.0.2.1 >>/etc/systemd/resolved.conf
    ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
    mkdir -p /run/systemd
    bus
    resolved_run
}
resolved_run() {
    daemon sh -c 'echo $$ >/run/resolved.pid; exec /lib/systemd/systemd-resolved'
    await 'dig +short @127.0.0.53 outside.example | grep 192.0.2.1'
}
resolved_reload() { kill "$(cat /run/resolved.pid)"; await '! ss -lun | grep 127.0.0.53'; resolved_run; }

podman() { command podman --storage-driver vfs --cgroup-manager cgroupfs --events-backend none --runtime runc "$@"; }
podman_start() {
    rm -rf /var/lib/containers
    mkdir -p /run/rootfs /dev/shm
    cp "$BINARIES/probe" /bin/busybox /run/rootfs
    # The container ends by itself if the test fails.
    podman run -d --name other --ulimit nofile=1024 --ulimit nproc=4096 -p 9090:8000 --rootfs /run/rootfs \
        /busybox sh -c '/probe serve 8000 & /busybox sleep 600' >&2
}
podman_reload() { podman network reload --all >&2; }
podman_check() {
    await "curl -f -m 3 --noproxy '*' http://10.78.200.2:9090/"
    await 'podman exec other /busybox wget -O- http://192.0.2.1:8000/'
    podman rm -f -t 0 other >&2
}

fail2ban_start() {
    unpack fail2ban
    rm -f /etc/fail2ban/jail.d/*
    mkdir -p /run/fail2ban
    touch /run/app.log
    printf '%s\n' '[Definition]' 'failregex = wrong password from <HOST>' >/etc/fail2ban/filter.d/app.conf
    printf '%s\n' '[app]' 'enabled = true' 'logpath = /run/app.log' 'backend = polling' 'maxretry = 1' \
        'ignoreself = false' "$1" >/etc/fail2ban/jail.local
    daemon fail2ban-server -f --logtarget stdout start
    await 'fail2ban-client status app'
}
fail2ban_ban() {
    echo "$(date '+%F %T') wrong password from 10.78.200.3" >>/run/app.log
    await 'iptables -S | grep 10.78.200.3'
}

# The nodes have /32 addresses, and reach each other through the router.
routed_node() {
    ip -4 addr flush eth0
    ip addr add 10.78.200.$N/32 dev eth0
    ip route add default via 10.78.200.3 dev eth0 onlink
}

# The mesh uses a private network of MTU 1450. The default route leads to a public one of 1500.
private_client() {
    ip link set eth0 mtu 1450
    for node in 1 2; do
        ip addr add 198.51.100.${node}0/31 dev public$node
        ip link set public$node up
    done
}
private_node() {
    ip link set eth0 mtu 1450
    ip addr add 198.51.100.${N}1/31 dev eth1
    ip link set eth1 up
    ip route replace default via 198.51.100.${N}0
}

# The nodes reach each other only at 203.0.113.N, which the router translates.
nat_node() { routed_node; }
nat_client() {
    ip route add 203.0.113.0/24 dev eth0
    inward='dnat to ip daddr map { 203.0.113.1 : 10.78.200.1, 203.0.113.2 : 10.78.200.2 }'
    outward='snat to ip saddr map { 10.78.200.1 : 203.0.113.1, 10.78.200.2 : 203.0.113.2 }'
    nft "table ip provider {
        chain arriving { type nat hook prerouting priority -100; $inward; }
        chain own { type nat hook output priority -100; $inward; }
        chain leaving { type nat hook postrouting priority 100; $outward; }
        chain passing { type filter hook forward priority 0; policy drop; ct status dnat accept; }
    }"
}
