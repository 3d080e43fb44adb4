//! Tests `mesh add` and `mesh upgrade` against real servers of ssh. These hosts have no systemd.

use super::Laptop;
use crate::mesh::rig::PATIENCE;
use integration::host::Lan;
use integration::{Cmd, Host, binaries, eventually};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Stdio};

/// A host with files of its own and an sshd.
pub(super) struct Server {
    host: Host,
    pub(super) address: Ipv4Addr,
    sshd: Child,
}

impl Server {
    fn new(lan: &Lan, laptop: &Laptop<'_>, has_shoal: bool) -> Self {
        Self::start(lan, laptop, has_shoal, "server")
    }

    /// Returns an empty server with this host name.
    pub(super) fn named(lan: &Lan, laptop: &Laptop<'_>, name: &str) -> Self {
        Self::start(lan, laptop, false, name)
    }

    fn start(lan: &Lan, laptop: &Laptop<'_>, has_shoal: bool, name: &str) -> Self {
        let keys = laptop.files.path().display();
        let host = Host::new("server").with_private_files(&[laptop.files.path()]);
        let address = lan.plug(&host);
        let programs = if has_shoal { format!("{}:", binaries::folder().display()) } else { String::new() };
        let root = host.root().display();
        // With `UsePAM`, sshd accepts a key even if root's password is locked. Without another
        // `HOME`, each command would first run this machine's `.bashrc`.
        let options = [
            format!("-oHostKey={keys}/host"),
            format!("-oAuthorizedKeysFile={keys}/user.pub"),
            format!("-oSetEnv=PATH={programs}/usr/local/bin:/usr/bin:/bin SHOAL_ROOT={root} HOME={root}"),
        ];
        let _ = host.cmd("mkdir").arg("/run/sshd").ok();
        let sshd = host.cmd("unshare").args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#, name]);
        let sshd = sshd.arg(binaries::tool("sshd", "openssh-server"));
        let sshd = sshd.args(["-D", "-f", "/dev/null", "-oStrictModes=no", "-oPidFile=none", "-oUsePAM=yes"]);
        let sshd = sshd.args(options).command().stderr(Stdio::null()).spawn().unwrap();
        host.await_listener(22, PATIENCE);
        Self { host, address, sshd }
    }

    fn has(&self, path: &str) -> bool {
        self.host.cmd("test").args(["-e", path]).run().status.success()
    }

    fn is_member(&self) -> bool {
        self.host.root().join("data/mesh/cluster.json").exists()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = (self.sshd.kill(), self.sshd.wait());
    }
}

/// Returns a switch for 10.64.`subnet`.0/24, and the laptop's host on it.
fn network(subnet: u8) -> (Lan, Host) {
    let lan = Lan::new(64, subnet);
    let host = Host::new("laptop");
    let _ = lan.plug(&host);
    (lan, host)
}

/// Gives the laptop an `ssh` that uses the test's keys.
pub(super) fn with_keys(laptop: Laptop<'_>) -> Laptop<'_> {
    for key in ["host", "user"] {
        let _ = Cmd::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(laptop.files.join(key)).ok();
    }
    let keys = laptop.files.path().display();
    let public = std::fs::read_to_string(laptop.files.join("host.pub")).unwrap();
    std::fs::write(laptop.files.join("known"), format!("* {public}")).unwrap();
    std::fs::write(laptop.files.join("ssh_config"), "").unwrap();
    let ssh = binaries::tool("ssh", "openssh-client");
    let options = format!("-F {keys}/ssh_config -i {keys}/user -oUserKnownHostsFile={keys}/known -oBatchMode=yes");
    std::fs::write(laptop.files.join("ssh"), format!("#!/bin/sh\nexec {} {options} \"$@\"\n", ssh.display())).unwrap();
    std::fs::set_permissions(laptop.files.join("ssh"), std::fs::Permissions::from_mode(0o755)).unwrap();
    laptop
}

#[test]
fn a_failed_check_names_its_cure_and_changes_no_host() {
    let (lan, host) = network(1);
    let laptop = with_keys(Laptop::new(&host));
    let [a, b] = [(); 2].map(|()| Server::new(&lan, &laptop, true));
    let refused = |hosts: String, expected: &[&str]| {
        let outcome = laptop.shoal(&format!("mesh add {hosts}")).run().expect_code(1);
        assert!(expected.iter().all(|text| outcome.stderr.contains(text)), "{outcome:?}");
        assert!(outcome.stderr.contains("no host was changed") && !a.is_member() && !b.is_member(), "{outcome:?}");
    };
    let both = format!("a=root@{} b=root@{}", a.address, b.address);
    refused(format!("root@{} root@{}", a.address, b.address), &["another node has the name", "NAME=root@"]);
    refused(format!("{both} c=root@{}", a.address), &["it is named twice"]);
    let mut listener = b.host.cmd("nc").args(["-lk", "4700"]).command().spawn().unwrap();
    b.host.await_listener(4700, PATIENCE);
    refused(both.clone(), &["failed to open port 4700/tcp"]);
    let _ = (listener.kill(), listener.wait());
    refused(format!("{both} c=root@{}:23", b.address), &["Connection refused"]);
    let rules = "table ip cloud { chain in { type filter hook prerouting priority 0; udp dport 4790 drop; \
                 tcp dport 4702 reject; }; }";
    let _ = b.host.cmd("nft").args(["-f", "-"]).input(rules).ok();
    refused(both.clone(), &["a cannot reach its port 4790/udp", "this machine cannot reach its port 4702/tcp"]);
    let _ = b.host.cmd("nft").args(["delete", "table", "ip", "cloud"]).ok();
    assert_eq!(laptop.shoal(&format!("mesh add --dry-run {both}")).ok().lines().count(), 2);
    assert!(!a.is_member() && !laptop.files.join("config").exists());

    for server in [&a, &b] {
        let _ = server.host.shoal(["mesh", "up", "--detach"]).ok();
    }
    let outcome = laptop.shoal(&format!("mesh add {both}")).run().expect_code(1);
    assert!(outcome.stderr.contains("a member of another mesh"), "{outcome:?}");
}

#[test]
fn empty_hosts_become_a_mesh_whose_context_outlives_the_first_host() {
    let (lan, host) = network(2);
    let laptop = with_keys(Laptop::new(&host));
    let [a, b, c] = [true, false, true].map(|has_shoal| Server::new(&lan, &laptop, has_shoal));
    let add = format!("mesh add a=root@{} b=root@{}", a.address, b.address);
    let outcome = laptop.shoal(&add).run().expect_success();
    assert!(outcome.stderr.contains("nothing starts its node"), "{outcome:?}");
    assert!(b.has("/usr/local/lib/systemd/system/shoal-node.service") && !b.has("/usr/local/lib/shoal-new"));
    assert_eq!(std::fs::read_to_string(laptop.files.join("config/shoal/current-context")).unwrap(), "production\n");
    // `SHOAL_ROOT` keeps the laptop's images apart, but also hides the current context.
    let shoal = |line: &str| laptop.shoal(line).env("SHOAL_CONTEXT", "production");

    // A second run finds a stopped node, a running one and a new host.
    let _ = b.host.shoal(["mesh", "down", "--yes"]).ok();
    assert_eq!(shoal(&format!("{add} c=root@{}", c.address)).ok().matches("is a member").count(), 3);
    let outcome = shoal(&format!("mesh add --new staging root@{}", c.address)).run().expect_code(1);
    assert!(outcome.stderr.contains("a member of another mesh"), "{outcome:?}");
    let _ = shoal("context create moved --from production --host https://127.0.0.1:1").ok();
    let _ = shoal("--context moved node ls").run().expect_failure();
    let _ = laptop.shoal(&format!("context create by-ssh --host ssh://root@{}", b.address)).ok();
    let shown = laptop.shoal("--context by-ssh deploy").ok();
    assert!(shown.contains(&format!("shop_web is at {}:8080/tcp", b.address)), "{shown}");
    laptop.sees(c.address, "one");

    let pids = Cmd::new("ip").args(["netns", "pids", &a.host.netns]).ok();
    let pids = pids.split_whitespace().map(|pid| nix::unistd::Pid::from_raw(pid.parse().unwrap()));
    lan.cable(2, false);
    integration::host::kill_all(&Vec::from_iter(pids));
    eventually("another member answers", PATIENCE, || shoal("node ls").ok().contains("Down").then_some(()));
    laptop.write("index.html", "two");
    let outcome = shoal("deploy").run().expect_success();
    assert!(outcome.stderr.contains("does not answer; using the member"), "{outcome:?}");
    laptop.sees(b.address, "two");
    for line in ["volume ls", "backup ls", "backup key", "mesh rebalance"] {
        let outcome = shoal(line).run();
        assert!(
            outcome.stderr.contains("using the member") && !outcome.stderr.contains("shoal: failed"),
            "{outcome:?}"
        );
    }
    // These would otherwise act on the wrong host.
    lan.cable(2, true);
    let backups = ["backup restore data", "backup restore --replace --as copy b:data", "backup create data"];
    for line in ["mesh leave --yes", "node drain self", "ps"].into_iter().chain(backups) {
        let outcome = shoal(line).run().expect_failure();
        assert!(outcome.stderr.contains(&format!("failed to connect to https://{}", a.address)), "{outcome:?}");
        assert!(outcome.stderr.contains("shoal context update production --host URL"), "{outcome:?}");
        assert_eq!(outcome.stderr.contains("NODE:VOLUME"), line.starts_with("backup"), "{outcome:?}");
    }
    let row = b.host.root().join("data/volumes/data/_data/row");
    let _ = b.host.shoal(["volume", "create", "data"]).ok();
    std::fs::write(&row, "saved").unwrap();
    let _ = shoal("backup create --to mesh b:data").ok();
    std::fs::write(&row, "changed").unwrap();
    let _ = shoal("backup restore --from mesh --replace b:data").ok();
    assert_eq!(std::fs::read_to_string(&row).unwrap(), "saved");
}

/// Packs a release whose programs run `prologue`, and then the built ones. Returns its path.
pub(super) fn release(laptop: &Laptop<'_>, name: &str, prologue: &str) -> String {
    let script = r#"mkdir -p $0/bin $0/etc $0/share/shoal $0/systemd && cp $1/install.sh $0 && cp $1/node.env $0/etc &&
        cp -r $1/../../engine/engine/apparmor $0/share/shoal &&
        cp $1/*.service $0/systemd && for name in shoal shoal-full shoal-runtime shoal-monitor shoal-edge shoal-tunnel \
        shoal-backup; do printf '#!/bin/sh\n%s\nexec %s "$@"\n' "$3" $2/$name > $0/bin/$name; done &&
        tar -czf $0.tar.gz $0"#;
    let files = concat!(env!("CARGO_MANIFEST_DIR"), "/../xtask/dist");
    let pack = Cmd::new("sh").args(["-c", script, name, files]).arg(binaries::folder()).arg(prologue);
    let _ = pack.folder(laptop.files.path()).ok();
    laptop.files.join(&format!("{name}.tar.gz")).display().to_string()
}

#[test]
fn an_upgrade_fails_no_request_and_a_broken_one_ends_at_the_first_node() {
    let (lan, host) = network(3);
    let laptop = with_keys(Laptop::new(&host));
    let [a, b] = [(); 2].map(|()| Server::new(&lan, &laptop, false));
    let old = release(&laptop, "old", "# old");
    let _ = laptop.shoal(&format!("mesh add --package {old} a=root@{} b=root@{}", a.address, b.address)).ok();
    let shoal = |line: &str| laptop.shoal(line).env("SHOAL_CONTEXT", "production");
    let _ = shoal("deploy").ok();
    [&a, &b].iter().for_each(|server| laptop.sees(server.address, "one"));
    let upgrade = |package: &str| shoal(&format!("mesh upgrade --monitor 1s --package {package}")).run();
    let have =
        |text: &str| [&a, &b].map(|server| server.host.cmd("cat").arg("/usr/local/bin/shoal").ok().contains(text));
    let broken = release(&laptop, "broken", r#"[ "${2:-}" != up ] || { echo it is broken >&2; exit 1; }"#);
    let new = release(&laptop, "new", "# new");
    let script = "until [ -e stop ]; do for ip; do curl -sf -m 5 --noproxy '*' http://$ip:8080/ || echo failed; done; \
                  sleep 0.1; done";
    let load = host.cmd("sh").args(["-c", script, "sh"]).args([&a, &b].map(|server| server.address.to_string()));
    let load = load.folder(laptop.files.path()).command().stdout(Stdio::piped()).spawn().unwrap();

    let outcome = upgrade(&broken).expect_code(1);
    for text in ["runs its former version again", "it is broken", &format!("not upgraded either: root@{}", b.address)] {
        assert!(outcome.stderr.contains(text), "{outcome:?}");
    }
    assert_eq!(have("# old"), [true, true]);
    let no_runtime = release(&laptop, "no-runtime", r#"[ "${0##*/}" != shoal-runtime ] || exit 9"#);
    assert!(upgrade(&no_runtime).expect_code(1).stderr.contains("shoal-runtime has ended with 9"));
    let _ = upgrade(&new).expect_success();
    assert_eq!(have("# new"), [true, true]);
    assert_eq!(upgrade(&new).expect_success().stdout.matches("is up to date").count(), 2);
    std::fs::write(laptop.files.join("stop"), "").unwrap();
    let answers = String::from_utf8(load.wait_with_output().unwrap().stdout).unwrap();
    assert!(answers.contains("oneone") && !answers.contains("failed"), "{answers}");

    // A run that is killed during the installation leaves a stopped node and a broken program.
    let _ = b.host.shoal(["mesh", "down", "--yes"]).ok();
    let interrupt =
        "cd /usr/local && mkdir lib/shoal-previous && cp bin/shoal* lib/shoal-previous && echo false > bin/shoal";
    let _ = b.host.cmd("sh").args(["-c", interrupt]).ok();
    assert!(upgrade(&new).expect_success().stderr.contains("was interrupted"));
    assert!(have("# new") == [true, true] && !b.has("/usr/local/lib/shoal-previous"));

    // If it is killed later, the broken version runs, and must not become the way back.
    let interrupt = "cd /usr/local && mkdir lib/shoal-previous && cp bin/shoal* lib/shoal-previous && \
                     echo '# unchecked' >> bin/shoal";
    let _ = a.host.cmd("sh").args(["-c", interrupt]).ok();
    assert!(upgrade(&broken).expect_code(1).stderr.contains("was interrupted"));
    assert_eq!(have("# unchecked"), [false, false]);

    // This stands for a node that was not restarted after `install.sh`.
    let replaced = "cp /bin/sleep $0 && { (exec -a 'shoal mesh up' $0 300) >/dev/null 2>&1 & } && \
                    until grep -q '^shoal mesh' /proc/$!/cmdline; do :; done && rm $0";
    let _ = b.host.cmd("bash").args(["-c", replaced, "/usr/local/lib/shoal-old"]).ok();
    assert_eq!(upgrade(&new).expect_success().stdout.matches("is up to date").count(), 1);

    // The former programs cannot stop the node, so they must not replace the present ones.
    let interrupt = "cd /usr/local && mkdir lib/shoal-previous && cp bin/shoal* lib/shoal-previous && \
                     sed -i '2c [ \"${2:-}\" != down ] || exit 1' lib/shoal-previous/shoal";
    let _ = b.host.cmd("sh").args(["-c", interrupt]).ok();
    assert!(upgrade(&new).expect_code(1).stderr.contains("its node does not stop"));
    assert_eq!(have("# new"), [true, true]);

    // A host of another mesh is not restarted, even if its upgrade was interrupted.
    let _ = b.host.shoal(["mesh", "leave", "--yes"]).ok();
    let _ = b.host.shoal(["mesh", "up", "--detach"]).ok();
    let outcome = shoal(&format!("mesh upgrade --package {new} root@{} root@{}", a.address, b.address)).run();
    assert!(
        outcome.stderr.contains("a member of another mesh") && b.has("/usr/local/lib/shoal-previous"),
        "{outcome:?}"
    );
}

/// Packs the programs of a [`release`] as a Debian package. Returns its path.
fn debian_package(laptop: &Laptop<'_>, version: &str, prologue: &str) -> String {
    let _ = release(laptop, version, prologue);
    let script = r"mkdir -p $0.root/DEBIAN $0.root/usr && cp -r $0/bin $0.root/usr && chmod -R 755 $0.root &&
        printf 'Package: shoal\nVersion: %s\nArchitecture: all\nMaintainer: a\nDescription: b\n' $0 \
        > $0.root/DEBIAN/control && dpkg-deb --build $0.root $0.deb";
    let _ = Cmd::new("sh").args(["-c", script, version]).folder(laptop.files.path()).ok();
    laptop.files.join(&format!("{version}.deb")).display().to_string()
}

#[test]
fn a_worker_is_upgraded_with_a_debian_package_by_one_command_at_a_time() {
    let (lan, host) = network(6);
    let laptop = with_keys(Laptop::new(&host));
    let [a, worker] = [true, false].map(|has_shoal| Server::new(&lan, &laptop, has_shoal));
    let _ = laptop.shoal(&format!("mesh add a=root@{}", a.address)).ok();
    let good = debian_package(&laptop, "1", "# good");
    let broken = debian_package(&laptop, "2", r#"[ "${2:-}" != up ] || exit 1"#);
    let _ = worker.host.cmd("dpkg").args(["--install", &good]).ok();
    let token = a.host.shoal(["mesh", "token", "create", "--quiet", "--role", "worker"]).ok();
    let _ = worker.host.shoal(["mesh", "join", "--detach", "--name", "w", token.trim()]).ok();
    let upgrade = |package: &str| {
        let line = format!("mesh upgrade --monitor 1s --package {package} root@{}", worker.address);
        laptop.shoal(&line).env("SHOAL_CONTEXT", "production").deadline(3 * PATIENCE).run()
    };
    let listed = || worker.host.cmd("dpkg-query").args(["-Wf", "${Version}", "shoal"]).ok();

    let other = worker.host.cmd("flock").args(["/run/shoal-install.lock", "cat"]);
    let other = other.command().stdin(Stdio::piped()).spawn().unwrap();
    let probe = worker.host.cmd("flock").args(["--nonblock", "/run/shoal-install.lock", "true"]);
    eventually("the lock is held", PATIENCE, || (!probe.run().status.success()).then_some(()));
    assert!(upgrade(&good).expect_code(1).stderr.contains("another `mesh add` or `mesh upgrade`"));
    let _ = other.wait_with_output().unwrap();

    let outcome = upgrade(&broken).expect_code(1);
    assert!(outcome.stderr.contains("dpkg will still list") && outcome.stderr.contains("version again"), "{outcome:?}");
    assert_eq!(listed(), "2");
    assert!(!upgrade(&good).expect_success().stdout.contains("up to date"));
    assert_eq!(listed(), "1");
    assert!(upgrade(&good).expect_success().stdout.contains("up to date"));

    // No package installs into the folder of the built programs.
    let outcome = laptop.shoal(&format!("mesh upgrade root@{}", a.address)).run().expect_code(1);
    assert!(outcome.stderr.contains("replace its programs as they were installed"), "{outcome:?}");
}
