//! Tests rootless mode: the user namespace, per-user directories, pasta and slirp4netns, and
//! user-defined networks.
//!
//! Each test creates a temporary account and runs in its own network namespace.

use crate::engine::case::{IMAGE, PATIENCE, archive};
use integration::host::Lan;
use integration::user::User;
use integration::{Cmd, Host, Outcome, binaries, eventually};
use kernel::process::ProcessId;
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

struct Place {
    host: Host,
    user: User,
    shoal: PathBuf,
    env: Vec<String>,
}

impl Place {
    fn new(what: &str) -> Self {
        Self::with_files(what, &[])
    }

    /// Creates a place whose commands see these names and contents in `/etc`.
    fn with_files(what: &str, files: &[(&str, &str)]) -> Self {
        let host = Host::new(what);
        for (name, content) in files {
            std::fs::create_dir_all(host.root().join("etc")).expect("the test has permission");
            std::fs::write(host.root().join("etc").join(name), content).expect("the test has permission");
        }
        let user = User::new(what);
        let mut shoal = binaries::shoal();
        if !user.can_execute(&shoal) {
            // The unprivileged test user cannot execute the binaries in the build directory, so
            // copy them into the test host's directory.
            for name in ["shoal", "shoal-full", "shoal-monitor", "shoal-runtime", "shoal-backup"] {
                let _ = std::fs::copy(binaries::built(name), host.root().join(name)).expect("copied");
            }
            shoal = host.root().join("shoal");
        }
        let tar = host.root().join("image.tar");
        let _ = std::fs::copy(archive(), &tar).expect("copied");
        user.own(host.root());
        let root = host.root().display();
        let env = vec!["PATH=/usr/sbin:/usr/bin:/bin".to_owned(), format!("SHOAL_ROOT={root}"), format!("HOME={root}")];
        let device = nix::sys::stat::makedev(10, 200);
        let kind = nix::sys::stat::SFlag::S_IFCHR;
        let mode = nix::sys::stat::Mode::from_bits_truncate(0o666);
        nix::sys::stat::mknod(&host.root().join("tun"), kind, mode, device).expect("root may make devices");
        std::fs::set_permissions(host.root().join("tun"), std::os::unix::fs::PermissionsExt::from_mode(0o666))
            .expect("the test has permission");
        let place = Self { host, user, shoal, env };
        let _ = place.run(&["load", "-q", "-i", &tar.to_string_lossy()]).expect_success();
        place
    }

    fn cmd(&self, args: &[&str]) -> Cmd {
        self.cmd_after("true", args)
    }

    /// Returns a command that first runs the script `setup` in its private mount namespace.
    fn cmd_after(&self, setup: &str, args: &[&str]) -> Cmd {
        let env: Vec<&str> = self.env.iter().map(String::as_str).collect();
        let words = self.user.words(&env);
        // `/dev/net/tun` is root-only on some test machines, so mount a world-writable copy over
        // it. The files in the folder `etc` replace those of the machine.
        let mounts = "mount --bind \"$0/tun\" /dev/net/tun || exit; for file in $(ls \"$0/etc\" 2> /dev/null); \
                      do mount --bind \"$0/etc/$file\" /etc/$file || exit; done; exec \"$@\"";
        let line = self.host.cmd("unshare").args(["--mount", "--propagation", "slave", "--", "sh", "-c"]);
        let line = line.arg(format!("{setup} || exit; {mounts}"));
        line.arg(self.host.root()).args(words).arg(&self.shoal).args(args).folder(self.host.root())
    }

    /// Returns the process that a file in the run directory names, if it is running.
    fn process(&self, file: &str) -> Option<ProcessId> {
        let mut record: serde_json::Value = kernel::file::load(&self.host.root().join("run").join(file)).ok()?;
        serde_json::from_value::<ProcessId>(record["process"].take()).ok().filter(|process| process.alive())
    }

    fn kill(&self, file: &str) {
        if let Some(process) = self.process(file) {
            process.end(PATIENCE);
        }
    }

    fn run(&self, args: &[&str]) -> Outcome {
        self.cmd(args).run()
    }

    fn ok(&self, args: &[&str]) -> String {
        self.run(args).expect_success().stdout.trim_end().to_owned()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let ids = self.run(&["ps", "-aq"]).stdout;
        for id in ids.split_whitespace() {
            let _ = self.run(&["rm", "-f", "-v", id]);
        }
        // Kill the process that holds the user's namespaces. Its PID is in `rootless.json`.
        self.kill("rootless.json");
    }
}

#[test]
fn a_backup_keeps_the_files_of_subordinate_users() {
    let place = Place::new("rl-backup");
    let script = "echo kept >/v/f; chown 77:78 /v/f; chmod 600 /v/f";
    let _ = place.ok(&["run", "--rm", "--network", "none", "-v", "data:/v", IMAGE, "sh", "-c", script]);
    let policy = format!(r#"shoal.backup={{"schedule":"1s","to":["{}/repo"]}}"#, place.host.root().display());
    let run = ["run", "-d", "--name", "db", "--network", "none", "-v", "data:/v", "--annotation", &policy];
    let _ = place.ok(&[&run[..], &[IMAGE, "sleep", "1000"]].concat());
    // Without a delegated cgroup, only the volumes of stopped containers can be backed up.
    let has_outcome = |report: &String| report.contains("last succeeded") || report.contains("freezer");
    eventually("a backup", PATIENCE, || Some(place.run(&["system", "doctor"]).stdout).filter(has_outcome));
    let _ = place.ok(&["kill", "db"]);
    let _ = place.ok(&["wait", "db"]);
    let _ = place.ok(&["backup", "create", "data"]);
    let _ = place.ok(&["backup", "restore", "data", "--as", "copy"]);
    let read =
        ["run", "--rm", "--network", "none", "-v", "copy:/v", IMAGE, "sh", "-c", "stat -c %u:%g:%a /v/f; cat /v/f"];
    assert_eq!(place.ok(&read), "77:78:600\nkept");
}

#[test]
fn container_root_maps_to_the_invoking_user() {
    let place = Place::new("rl-run");
    let programs = place.shoal.parent().expect("the path is absolute").display();
    let own_mount = format!("mount --bind {programs} {programs}");
    assert_eq!(place.cmd_after(&own_mount, &["run", "--rm", IMAGE, "id", "-u"]).ok(), "0\n");
    let map = place.ok(&["run", "--rm", IMAGE, "cat", "/proc/self/uid_map"]);
    let (first, count) = place.user.subordinate("/etc/subuid");
    let numbers: Vec<u32> = map.split_whitespace().map(|word| word.parse().expect("a number")).collect();
    assert_eq!(numbers, [0, place.user.uid, 1, 1, first, count], "{map}");
    std::fs::create_dir(place.host.root().join("shared")).expect("the test has permission");
    place.user.own(&place.host.root().join("shared"));
    let bind = format!("{}:/s", place.host.root().join("shared").display());
    let _ = place.ok(&[
        "run",
        "--rm",
        "-v",
        &bind,
        IMAGE,
        "sh",
        "-c",
        "touch /s/mine; touch /s/others; chown 77 /s/others",
    ]);
    let owner = |name: &str| {
        std::fs::metadata(place.host.root().join("shared").join(name)).expect("the path was created").uid()
    };
    assert_eq!((owner("mine"), owner("others")), (place.user.uid, first + 76));
    assert_eq!(place.ok(&["run", "--rm", "-u", "user", IMAGE, "id", "-un"]), "user");
    assert_eq!(place.run(&["run", "--rm", IMAGE, "sh", "-c", "exit 7"]).status.code(), Some(7));
    assert_eq!(place.ok(&["ps", "-aq"]), "");
    assert_eq!(place.ok(&["run", "--rm", "--network", "none", IMAGE, "ls", "/sys/class/net"]), "lo");
}

#[test]
fn containers_start_without_subordinate_ids_and_for_root_of_a_user_namespace() {
    let run = ["run", "--rm", "--network", "none", IMAGE, "id", "-u"];
    assert_eq!(Place::with_files("rl-single", &[("subuid", ""), ("subgid", "")]).ok(&run), "0");

    let host = Host::new("rl-nested");
    // `cat` holds the namespaces until its input closes.
    let mut unshare = host.cmd("unshare").args(["--user", "--mount", "--net", "cat"]).command();
    let mut holder = unshare.stdin(std::process::Stdio::piped()).spawn().expect("unshare is installed");
    let pid = holder.id().to_string();
    for map in ["uid_map", "gid_map"] {
        eventually("the namespace exists", PATIENCE, || std::fs::write(format!("/proc/{pid}/{map}"), "0 0 65536").ok());
    }
    let nested = || host.cmd("nsenter").args(["--user", "--mount", "--net", "--target", &pid]).arg(binaries::shoal());
    let _ = nested().args(["load", "-q", "-i"]).arg(archive()).ok();
    assert_eq!(nested().args(run).ok(), "0\n");
    holder.wait().expect("it is a child");
}

#[test]
fn answers_of_the_hosts_dns_server_reach_a_container_through_pasta() {
    let place = Place::with_files("rl-dns", &[("resolv.conf", "nameserver 10.79.2.2\n")]);
    let lan = Lan::new(79, 2);
    let server = Host::new("rl-server");
    let _ = lan.plug(&place.host);
    let address = lan.plug(&server).to_string();
    let _ = place.host.cmd("ip").args(["route", "add", "default", "via", &address]).ok();
    let namespace = std::fs::File::open(server.netns_path()).expect("the host exists");
    std::thread::spawn(move || {
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).expect("root may enter");
        let socket = UdpSocket::bind("0.0.0.0:53").expect("the port is free");
        let mut message = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut message) {
            // The question comes back as an answer with the code NXDOMAIN.
            message[2..4].copy_from_slice(&[0x81, 0x83]);
            let _ = socket.send_to(&message[..length], client);
        }
    });
    eventually("the answer arrives", PATIENCE, || {
        let query =
            place.run(&["run", "--rm", "--network", "pasta", IMAGE, "busybox", "nslookup", "-type=a", "absent.test"]);
        query.stdout.contains("NXDOMAIN").then_some(())
    });
}

#[test]
fn children_of_a_rootless_health_check_do_not_outlive_it() {
    let place = Place::new("rl-probes");
    let probe = format!("{} sleep 1113", crate::engine::probes::CHILDREN);
    let times = ["--health-interval", "20ms", "--health-timeout", "300ms"];
    let line = ["run", "-d", "--name", "box", "--network", "none", "--health-cmd", &probe];
    let _ = place.ok(&[&line[..], &times, &[IMAGE, "sleep", "1000"]].concat());
    let log = ["inspect", "-f", "{{len .State.Health.Log}}", "box"];
    eventually("it is probed", PATIENCE, || (place.ok(&log).parse::<u32>().ok()? >= 4).then_some(()));
    crate::engine::probes::await_end_of_children(|| place.ok(&["top", "box", "-o", "pid,args"]));
}

#[test]
fn killed_rootless_monitor_is_detected_by_another_monitor() {
    let place = Place::new("rl-watch");
    let run = |name: &str| {
        let flags = ["--network", "none", "--restart", "always", "--stop-signal", "KILL"];
        place.ok(&[&["run", "-d", "--name", name][..], &flags, &[IMAGE, "sleep", "1000"]].concat())
    };
    let id = run("box");
    let _ = run("other");
    let monitor = crate::engine::faults::monitor_below(place.host.root(), &id);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(monitor), nix::sys::signal::Signal::SIGKILL)
        .expect("the process is running");
    eventually("it is started again", PATIENCE, || {
        let state = ["inspect", "-f", "{{.RestartCount}} {{.State.Status}}", "box"];
        (place.run(&state).stdout.trim() == "1 running").then_some(())
    });
}

#[test]
fn rootless_container_supports_logs_exec_stop_and_rm() {
    let place = Place::new("rl-life");
    let id =
        place.ok(&["run", "-d", "--name", "box", "-v", "data:/data", IMAGE, "sh", "-c", "echo up; exec sleep 1000"]);
    eventually("the container logs output", PATIENCE, || (place.ok(&["logs", "box"]) == "up").then_some(()));
    assert!(place.ok(&["ps"]).contains("box"));
    assert_eq!(place.ok(&["exec", "box", "sh", "-c", "echo kept > /data/file; id -u"]), "0");
    assert_eq!(place.ok(&["inspect", "-f", "{{.State.Status}}", "box"]), "running");
    let _ = place.ok(&["cp", "box:/data/file", &place.host.root().join("out").to_string_lossy()]);
    assert_eq!(std::fs::read_to_string(place.host.root().join("out")).expect("copied"), "kept\n");
    let _ = place.ok(&["stop", "-t", "0", "box"]);
    eventually("the unused namespaces end", PATIENCE, || place.process("rootless.json").is_none().then_some(()));
    let _ = place.ok(&["start", "box"]);
    assert_eq!(place.ok(&["exec", "box", "cat", "/data/file"]), "kept");
    let _ = place.ok(&["rm", "-f", "box"]);
    assert_eq!(place.ok(&["run", "--rm", "-v", "data:/d", IMAGE, "cat", "/d/file"]), "kept");
    for folder in ["run/containers", "data/containers"] {
        assert!(!place.host.root().join(folder).join(&id).exists(), "{folder}");
    }
    assert_eq!(processes(&place), Vec::<String>::new());
}

/// Returns the command lines of the pasta and slirp4netns processes on this host.
fn processes(place: &Place) -> Vec<String> {
    let left = place.host.cmd("ip").args(["netns", "pids", &place.host.netns]).run().stdout;
    let line = |pid: &str| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let carries = |line: &String| line.starts_with("/usr/bin/pasta") || line.contains("slirp4netns");
    left.split_whitespace().map(line).filter(carries).collect()
}

/// Starts a TCP server on `host` that sends `word` to every client.
fn greet(host: &Host, port: u16, word: &'static str) {
    let netns = std::fs::File::open(host.netns_path()).expect("the host is there");
    let listener = std::thread::spawn(move || {
        nix::sched::setns(&netns, nix::sched::CloneFlags::CLONE_NEWNET).expect("root may enter");
        TcpListener::bind(("0.0.0.0", port)).expect("the name or port is unused")
    });
    let listener = listener.join().expect("no panic");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(word.as_bytes());
        }
    });
}

#[test]
fn pasta_and_slirp4netns_publish_ports_and_reach_other_hosts() {
    let place = Place::new("rl-net");
    let lan = Lan::new(79, 1);
    let client = Host::new("rl-client");
    let own = lan.plug(&place.host);
    let other = lan.plug(&client).to_string();
    greet(&client, 7000, "hello");
    for program in ["pasta", "slirp4netns"] {
        let ports =
            ["-p", "127.0.0.1:18080:80", "-p", "[::1]:18080:80", "-p", "18090-18091:80-81", "-p", "18053:80/udp"];
        let run = ["run", "-d", "--name", "web", "--network", program].into_iter().chain(ports);
        let id = place.ok(&run.chain([IMAGE, "probe", "serve", "80"]).collect::<Vec<_>>());
        let get = |host: &Host, url: &str| {
            let output = host.cmd("curl").args(["-s", "-m", "2", url]).run().stdout;
            (!output.is_empty()).then_some(output)
        };
        let answers =
            |host: &Host, url: &str| eventually(&format!("{program} forwards {url}"), PATIENCE, || get(host, url));
        for url in ["http://127.0.0.1:18080/", "http://[::1]:18080/", "http://[::1]:18090/"] {
            let _ = answers(&place.host, url);
        }
        let output = answers(&client, &format!("http://{own}:18090/"));
        assert!(program != "pasta" || output.trim().ends_with(&other), "the client's address: {output}");
        let ask = "echo who | nc -u -w 1 127.0.0.1 18053";
        eventually("a datagram is answered", PATIENCE, || {
            (!place.host.cmd("sh").args(["-c", ask]).run().stdout.is_empty()).then_some(())
        });
        // `sleep 2` keeps the stdin of `nc` open, so that the server closes the connection before
        // the client does. This avoids a bug in the 2023 releases of pasta, the rootless network
        // helper. If the client closes first, pasta duplicates data and never delivers EOF.
        let hear = format!("sleep 2 | nc {other} 7000");
        assert_eq!(place.ok(&["exec", "web", "sh", "-c", &hear]), "hello");
        assert_eq!(place.ok(&["port", "web", "81"]).lines().next(), Some("0.0.0.0:18091"));
        let taken = place.run(&["run", "-d", "-p", "127.0.0.1:18080:80", IMAGE, "true"]).expect_code(125);
        assert!(taken.stderr.contains("18080"), "{}", taken.stderr);
        let _ = place.ok(&["restart", "-t", "0", "web"]);
        let _ = answers(&place.host, "http://127.0.0.1:18080/");
        let record = format!("containers/{id}/{}.json", program.trim_end_matches("4netns"));
        place.kill(&record);
        eventually("the monitor starts it again", PATIENCE, || place.process(&record));
        let _ = answers(&client, &format!("http://{own}:18090/"));
        let _ = place.ok(&["rm", "-f", "web"]);
        assert_eq!(get(&place.host, "http://127.0.0.1:18080/"), None);
        // The first iteration (pasta) ran on a host without a default route. Add one now, so that
        // the second iteration (slirp4netns) covers a host that has a default route.
        let _ = place.host.cmd("ip").args(["route", "replace", "default", "via", &other]).ok();
    }
}

#[test]
fn rootless_containers_resolve_each_other_on_user_defined_networks() {
    let place = Place::new("rl-own");
    let missing = place.run(&["run", "--rm", "--network", "web", IMAGE, "true"]).expect_code(125);
    assert!(missing.stderr.contains("network web not found"), "{}", missing.stderr);
    let _ = place.ok(&["network", "create", "--subnet", "10.91.7.0/24", "web"]);
    let _ = place.ok(&["network", "create", "back"]);
    let on_web = ["run", "-d", "--name", "db", "--network", "web", "--ip", "10.91.7.77", "--network-alias", "store"];
    let served = ["-p", "18070:8000", IMAGE, "probe", "serve", "8000"];
    let _ = place.ok(&on_web.into_iter().chain(served).collect::<Vec<_>>());
    let fetch = |network: &str, name: &str| {
        let url = format!("http://{name}:8000/");
        place.run(&["run", "--rm", "--network", network, IMAGE, "wget", "-q", "-O", "-", &url])
    };
    for name in ["db", "store", "10.91.7.77"] {
        eventually(name, PATIENCE, || fetch("web", name).status.success().then_some(()));
    }
    place.kill("uplink/pasta.json");
    eventually("a monitor starts pasta again", PATIENCE, || place.process("uplink/pasta.json"));
    // dockerd 28.5.2 answers at this address, and adds this file.
    let script = "test -e /.dockerenv && nslookup -type=a db. 127.0.0.11";
    assert!(place.ok(&["exec", "db", "sh", "-c", script]).contains("10.91.7.77"));
    // When the only container of a rootless network restarts, shoal recreates the rootless network
    // namespace and must replace the network's DNS resolver process. Freeze the old resolver with
    // SIGSTOP first, to check that it is replaced even if it does not respond.
    let id = place.ok(&["network", "inspect", "-f", "{{.Id}}", "web"]);
    let file = place.host.root().join("run/networks").join(id).join("resolver.pid");
    let record: serde_json::Value =
        serde_json::from_slice(&std::fs::read(file).expect("the process is running")).expect("JSON");
    let resolver = i32::try_from(record["pid"].as_i64().expect("a number")).expect("a number");
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(resolver), nix::sys::signal::Signal::SIGSTOP)
        .expect("the test has permission");
    let _ = place.ok(&["restart", "-t", "0", "db"]);
    eventually("db after its restart", PATIENCE, || fetch("web", "db").status.success().then_some(()));
    for url in ["http://127.0.0.1:18070/", "http://[::1]:18070/"] {
        let get = || place.host.cmd("curl").args(["-s", "-m", "2", url]).run().status.success().then_some(());
        eventually(url, PATIENCE, get);
    }
    let taken = place.run(&["run", "-d", "--network", "web", "-p", "18070:1", IMAGE, "true"]).expect_code(125);
    assert!(taken.stderr.contains("18070") && taken.stderr.contains("db"), "{}", taken.stderr);
    assert!(!fetch("back", "db").status.success(), "another network");
    let _ = place.ok(&["network", "connect", "back", "db"]);
    eventually("db on its second network", PATIENCE, || fetch("back", "db").status.success().then_some(()));
    let _ = place.ok(&["network", "disconnect", "back", "db"]);
    let _ = place.ok(&["run", "--rm", "--network", "web", "--userns", "keep-id", IMAGE, "nslookup", "db"]);
    let ids = place.ok(&["ps", "-aq"]);
    let _ = place.ok(&["rm", "-f"].into_iter().chain(ids.split_whitespace()).collect::<Vec<_>>());
    let _ = place.ok(&["network", "rm", "web", "back"]);
    assert!(!place.host.root().join("run/uplink/netns").exists(), "the namespace is removed with the last container");
    assert_eq!(processes(&place), Vec::<String>::new());
}

#[test]
fn keep_id_preserves_the_users_ids() {
    let place = Place::new("rl-keep");
    let shared = place.host.root().join("shared");
    std::fs::create_dir(&shared).expect("the test has permission");
    place.user.own(&shared);
    let bind = format!("{}:/s", shared.display());
    let script = "id -u; id -g; touch /s/file; stat -c %u /bin/busybox";
    let uid = place.user.uid.to_string();
    let gid = place.user.gid.to_string();
    for network in ["host", "default"] {
        let run = ["run", "--rm", "--userns", "keep-id", "--network", network, "-v", &bind, IMAGE, "sh", "-c", script];
        assert_eq!(place.ok(&run).lines().collect::<Vec<_>>(), [uid.as_str(), gid.as_str(), "0"], "{network}");
    }
    assert_eq!(std::fs::metadata(shared.join("file")).expect("the path was created").uid(), place.user.uid);
    assert_eq!(
        place.ok(&[
            "run",
            "--rm",
            "--userns",
            "keep-id",
            "--network",
            "host",
            "-u",
            "0",
            IMAGE,
            "sh",
            "-c",
            "touch /bin/new && id -u"
        ]),
        "0"
    );
    let change = format!("echo >>/etc/passwd; rm /bin/ls; touch /mine; chown {uid}:77 /mine");
    let _ = place.ok(&[
        "run",
        "--name",
        "box",
        "--userns",
        "keep-id",
        "--network",
        "none",
        "-u",
        "0",
        IMAGE,
        "sh",
        "-c",
        &change,
    ]);
    assert_eq!(place.ok(&["diff", "box"]), "C /bin\nD /bin/ls\nC /etc\nC /etc/passwd\nA /mine");
    let _ = place.ok(&["commit", "box", "saved"]);
    let _ = place.ok(&["export", "-o", "box.tar", "box"]);
    let _ = place.ok(&["import", "box.tar", "exported"]);
    for image in ["saved", "exported"] {
        let script = "test ! -e /bin/ls && stat -c %u:%g /bin/busybox /etc/passwd /mine";
        let owners = place.ok(&["run", "--rm", "--network", "none", image, "sh", "-c", script]);
        assert_eq!(owners, format!("0:0\n0:0\n{uid}:77"), "{image}");
    }
}

#[test]
fn run_directory_in_tmp_owned_by_another_user_is_rejected() {
    let place = Place::new("rl-tmp");
    let folder = PathBuf::from(format!("/tmp/shoal-{}", place.user.uid));
    // Simulate an attacker who has already created the user's `/tmp/shoal-UID` directory and made
    // it world-writable.
    std::fs::create_dir(&folder).expect("nobody uses this id");
    std::fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(0o777))
        .expect("the test has permission");
    let home = format!("HOME={}", place.host.root().display());
    let words = place.user.words(&["PATH=/usr/bin:/bin", &home]);
    let output = Cmd::new(&words[0]).args(&words[1..]).arg(&place.shoal).arg("ps").run();
    let made = std::fs::read_dir(&folder).expect("the path exists").count();
    std::fs::remove_dir_all(&folder).expect("made above");
    assert!(
        output.stderr.contains("belongs to user 0") && output.stderr.contains("XDG_RUNTIME_DIR"),
        "{}",
        output.stderr
    );
    assert_eq!((output.status.success(), made), (false, 0));
}
