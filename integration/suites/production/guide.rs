//! Executes the guide "Go to production" against real servers of ssh.

use super::add::{Server, release, with_keys};
use super::{GUIDE, Laptop};
use integration::host::Lan;
use integration::{Host, binaries, eventually};
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;

/// The time for the guide, and for the start of a machine with emulated CPUs.
const WITHIN: Duration = Duration::from_secs(1_500);

/// Runs before the guide. The packages start the built programs, which would take minutes to copy.
/// The stand-in for PostgreSQL prints each row that it has committed.
const PRELUDE: &str = r#"set -euo pipefail
DOMAIN=example.localhost ALERT_URL=http://$LAPTOP:9000/ PASSWORD='correct horse battery'
ROWS=/var/lib/postgresql/data/rows
COMMIT="read row < /proc/sys/kernel/random/uuid; echo \$row >> $ROWS && /busybox sync $ROWS && echo \$row"
DATABASE="[\"/busybox\", \"sh\", \"-c\", \"trap exit TERM; while /busybox sleep 0.2; do $COMMIT; done\"]"
shoal() {
  case "$1 ${2:-}" in
    "mesh add") command shoal "$@" --package "$OLD" ;;
    "mesh upgrade") under_load command shoal "$@" --package "$NEW" --monitor 2s ;;
    "deploy ") tar -c busybox | command shoal import -c "CMD $DATABASE" - postgres:17 && command shoal "$@" ;;
    "backup key") command shoal "$@" && ! (command shoal status -o json || true) | grep key-unsaved >&2 ;;
    *) command shoal "$@" ;;
  esac
}
under_load() { # COMMAND…: requests the shop from every host meanwhile
  shoal route cert ca > ../ca.pem
  until [ -e ../done ]; do for ip in $HOSTS; do
    curl -sSf -m 20 --noproxy '*' --cacert ../ca.pem --resolve "shop.$DOMAIN:443:$ip" "https://shop.$DOMAIN/" || echo " failed at $ip"
    sleep 0.1
  done; done > ../answers &
  "$@"
  touch ../done && wait $!
}
settle() { # RISK: waits until that is all which `status` reports
  for _ in $(seq 200); do
    code=0 && open=$(shoal status -o name) || code=$?
    [ $code = 1 ] || [ "$open" != "$1" ] || return 0
    sleep 0.5
  done
  shoal status --all
}
socat TCP-LISTEN:9000,fork SYSTEM:'read line; echo HTTP/1.0 200 OK; echo Content-Length\: 0; echo; cat >/dev/null' >/dev/null 2>&1 &
"#;

/// Runs after the guide.
const CHECKS: &str = r#"
grep -q oneoneone ../answers && ! grep failed ../answers || exit 1
for host in a b c; do ssh root@$host grep -q "'# new'" /usr/local/bin/shoal; done
shoal service logs --raw shop_db > ../committed
shoal service exec shop_db /busybox cat $ROWS > ../rows
[ -s ../committed ] && ! grep -vFxf ../rows ../committed || exit 1
shoal service ps shop_db --filter desired-state=running --format '{{.Node}}' > ../home
shoal volume move "$(cat ../home):shop_data" | grep -v -e "^$(cat ../home):" -e ^c:
shoal service exec shop_db /busybox cat $ROWS > ../moved
! grep -vFxf ../moved ../rows || exit 1
echo web runs on $(shoal service ps shop_web --filter desired-state=running --format '{{.Node}}' | sort)
# At a full hour, the schedule may have made a backup while the database ran at the other site.
shoal backup create shop_data
settle ''
"#;

/// Executes the guide with these hosts as `a`, `b` and `c`, and then `more`.
fn follow_guide(laptop: &Laptop<'_>, own: Ipv4Addr, hosts: [Ipv4Addr; 3], more: &str) {
    let names = ["a", "b", "c"].iter().zip(hosts).map(|(name, ip)| format!("Host {name}\nHostName {ip}\n"));
    std::fs::write(laptop.files.join("ssh_config"), names.collect::<String>()).unwrap();
    let text = std::fs::read_to_string(format!("{}/../{GUIDE}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let script = [PRELUDE, &crate::docs::script(GUIDE, &text), CHECKS, more].concat();
    let path = format!("{}:{}:/usr/bin:/bin", laptop.files.path().display(), binaries::folder().display());
    // Without `SHOAL_ROOT`, the current context applies. The laptop has files of its own.
    let bash = laptop.host.cmd("env").args(["-u", "SHOAL_ROOT", "-C"]).arg(laptop.files.join("shop"));
    let bash = bash.args(["bash", "-c", &script]).env("PATH", path).env("XDG_CONFIG_HOME", laptop.files.join("config"));
    let bash = bash.env("OLD", release(laptop, "old", "# old")).env("NEW", release(laptop, "new", "# new"));
    let hosts = hosts.map(|ip| ip.to_string()).join(" ");
    let outcome = bash.env("HOSTS", hosts).env("LAPTOP", own.to_string()).deadline(WITHIN).run();
    assert!(outcome.status.success(), "{}\n{}", outcome.stdout, outcome.stderr);
    assert!(outcome.stdout.contains("web runs on a b\n"), "{}", outcome.stdout);
}

#[test]
fn the_guide_ends_with_a_clean_status() {
    let lan = Lan::new(64, 4);
    let files = integration::Scratch::new("laptop");
    let host = Host::new("laptop").with_private_files(&[files.path()]);
    let own = lan.plug(&host);
    let laptop = with_keys(Laptop::with_files(&host, files));
    let servers = ["a", "b", "c"].map(|name| Server::named(&lan, &laptop, name));
    follow_guide(&laptop, own, servers.each_ref().map(|server| server.address), "");
}

/// Prepares the virtual machine, and runs its sshd. The arguments are its address, that of a
/// server of the time, its key, and the key of the user.
const MACHINE: &str = r#"set -e
modprobe virtio_net && hostname a && ip addr add "$0/24" dev eth0 && ip link set eth0 up
mkdir -p /run/sshd /var/lib/shoal && mount -t tmpfs -o size=50g tmpfs /var/lib/shoal
echo "$2" > /run/key && echo "$3" > /run/user.pub && chmod 600 /run/key
for _ in 1 2; do date -s "@$(socat -u "TCP:$1:37,retry=30" -)"; done
exec /usr/sbin/sshd -D -f /dev/null -oHostKey=/run/key -oAuthorizedKeysFile=/run/user.pub -oStrictModes=no -oUsePAM=no
"#;

/// Runs after the guide if `a` has systemd.
const UNIT_CHECKS: &str = r#"
ssh root@a systemctl is-enabled shoal-node shoal-boot
ssh root@a shoal mesh up --detach --yes --api 192.0.2.1:1 2> refusal && exit 1
grep 'runs with its former ones' refusal
ssh root@a systemctl is-active shoal-node
"#;

#[test]
fn the_guide_works_with_systemd_in_a_virtual_machine() {
    let lan = Lan::new(64, 5);
    let files = integration::Scratch::new("laptop");
    let host = Host::new("laptop").with_private_files(&[files.path()]);
    let own = lan.plug(&host);
    let laptop = with_keys(Laptop::with_files(&host, files));
    let [b, c] = ["b", "c"].map(|name| Server::named(&lan, &laptop, name));
    let a = Ipv4Addr::new(10, 64, 5, 100);
    // These processes end with their hosts.
    let spawn = |command: integration::Cmd| {
        let mut child = command.command().stdout(Stdio::null()).spawn().unwrap();
        std::thread::spawn(move || child.wait())
    };
    spawn(host.cmd("socat").args(["TCP-LISTEN:37,fork", "EXEC:date +%s.%N"]));
    let xtask = |host: Option<&Host>| {
        let cargo = host.map_or_else(|| integration::Cmd::new(env!("CARGO")), |host| host.cmd(env!("CARGO")));
        let cargo = cargo.args(["run", "-q", "-p", "xtask", "--", "vm", "--systemd"]);
        cargo.folder(std::path::Path::new(env!("CARGO_MANIFEST_DIR"))).deadline(WITHIN)
    };
    // This fetches the kernel, which the switch's namespace could not.
    let _ = xtask(None).args(["--", "true"]).ok();
    let _ =
        lan.switch().cmd("ip").args(["-batch", "-"]).input("tuntap add vm mode tap\nlink set vm master br0 up").ok();
    let keys = ["host", "user.pub"].map(|name| std::fs::read_to_string(laptop.files.join(name)).unwrap());
    let arguments = [a, own].map(|ip| ip.to_string());
    let machine =
        spawn(xtask(Some(lan.switch())).args(["--tap", "vm", "--", "sh", "-c", MACHINE]).args(arguments).args(keys));
    let probe = host.cmd("nc").args(["-z", "-w", "1", &a.to_string(), "22"]);
    eventually("the machine's sshd answers", WITHIN, || {
        assert!(!machine.is_finished(), "the machine has ended");
        probe.run().status.success().then_some(())
    });
    follow_guide(&laptop, own, [a, b.address, c.address], UNIT_CHECKS);
}
