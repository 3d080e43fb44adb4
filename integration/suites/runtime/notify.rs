//! Tests `NOTIFY_SOCKET`: the runtime relays readiness and the container's host PID to the service
//! manager.

use crate::case::cases;
use crate::subject::{Container, Subject};
use integration::bundle::Bundle;
use integration::{Scratch, eventually};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

cases! { "notify":
    service_manager_receives_ready_and_mainpid ["crun": "1.8 does not send MAINPID"],
    start_waits_until_the_program_is_ready ["crun": "1.8 does not send MAINPID"],
    mainpid_and_fdstore_from_the_container_are_dropped ["crun": "1.8 does not send MAINPID"],
    foreground_run_relays_notifications_until_exit ["runc": "1.1 relays only READY", "crun": "1.8 relays only READY"],
    the_socket_of_the_host_is_not_in_the_container ["crun": "1.8 mounts its socket directory at the host's socket path"],
}

/// Timeout for a notification on a busy two-core machine.
const SOON: Duration = Duration::from_secs(20);

/// A fake service manager that records the datagrams sent to its socket.
struct Manager {
    path: PathBuf,
    messages: Arc<Mutex<Vec<String>>>,
    _folder: Scratch,
}

impl Manager {
    fn new() -> Self {
        let folder = Scratch::new("manager");
        let path = folder.join("notify");
        let socket = UnixDatagram::bind(&path).expect("the directory is writable");
        let messages = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&messages);
        // Record incoming datagrams on a background thread until the test process exits.
        //
        // The sender of an sd_notify `BARRIER=1` message waits until we close the descriptor
        // attached to it. A plain `recv` discards attached descriptors, so that needs no extra
        // code.
        let _ = std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(length) = socket.recv(&mut bytes) {
                let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
                heard.lock().expect("the lock is not poisoned").push(text);
            }
        });
        Self { path, messages, _folder: folder }
    }

    /// Returns all lines received so far.
    fn lines(&self) -> Vec<String> {
        let messages = self.messages.lock().expect("the lock is not poisoned");
        messages.iter().flat_map(|text| text.lines()).map(str::to_owned).collect()
    }

    fn hears(&self, line: &str) {
        eventually(&format!("the manager hears {line}; so far {:?}", self.lines()), SOON, || {
            self.lines().iter().any(|messages| messages == line).then_some(())
        });
    }
}

/// A command that waits for `/tmp/go`, sends `READY=1` and keeps running.
const WAITS: [&str; 3] =
    ["sh", "-c", "until [ -e /tmp/go ]; do sleep 0.05; done; probe notify READY=1; exec probe pause"];

fn go(bundle: &Bundle) {
    std::fs::write(bundle.rootfs().join("tmp/go"), "").expect("writable");
}

/// Starts the container and waits until `manager` has received `READY=1` and its PID.
fn ready<'a>(subject: &'a Subject, bundle: &Bundle, manager: &Manager) -> Container<'a> {
    bundle.write();
    let container = subject.container(bundle);
    let run = subject.cmd(["run", "-d", "--bundle"]).arg(bundle.path()).arg(bundle.id());
    let _ = run.env("NOTIFY_SOCKET", &manager.path).ok();
    hears_ready(&container, manager);
    container
}

fn hears_ready(container: &Container<'_>, manager: &Manager) {
    manager.hears("READY=1");
    manager.hears(&format!("MAINPID={}", container.state()["pid"]));
}

fn service_manager_receives_ready_and_mainpid(subject: &Subject) {
    let manager = Manager::new();
    let bundle = Bundle::new(&WAITS);
    go(&bundle);
    let _container = ready(subject, &bundle, &manager);
}

fn start_waits_until_the_program_is_ready(subject: &Subject) {
    let manager = Manager::new();
    let bundle = Bundle::new(&WAITS);
    bundle.write();
    let container = subject.container(&bundle);
    let create = subject.cmd(["create", "--bundle"]).arg(bundle.path()).arg(bundle.id());
    let _ = create.env("NOTIFY_SOCKET", &manager.path).ok();
    let start = subject.cmd(["start", bundle.id()]).env("NOTIFY_SOCKET", &manager.path);
    std::thread::scope(|scope| {
        let started = scope.spawn(|| start.ok());
        container.await_status("running");
        assert!(!started.is_finished() && manager.lines().is_empty(), "{:?}", manager.lines());
        go(&bundle);
        let _ = started.join().expect("start ends");
    });
    hears_ready(&container, &manager);
}

fn mainpid_and_fdstore_from_the_container_are_dropped(subject: &Subject) {
    let manager = Manager::new();
    let words =
        "probe notify MAINPID=1 FDSTORE=1 NOTIFYACCESS=all; probe notify READY=1 MAINPID=1 FDSTORE=1; exec probe pause";
    let bundle = Bundle::new(&["sh", "-c", words]);
    let _container = ready(subject, &bundle, &manager);
    let foreign = ["MAINPID=1", "FDSTORE=1", "NOTIFYACCESS=all"];
    let lines = manager.lines();
    assert!(!lines.iter().any(|line| foreign.contains(&line.as_str())), "{lines:?}");
}

fn foreground_run_relays_notifications_until_exit(subject: &Subject) {
    let manager = Manager::new();
    let words =
        "probe notify STATUS=starting; probe notify READY=1; probe notify STATUS=serving; probe notify STOPPING=1";
    let bundle = Bundle::new(&["sh", "-c", words]);
    bundle.write();
    let _container = subject.container(&bundle);
    let run = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id());
    let mut command = run.env("NOTIFY_SOCKET", &manager.path).command();
    let mut child = command.spawn().expect("the runtime starts");
    let pid = child.id();
    assert!(child.wait().expect("the child process exists").success());
    // In the foreground, the runtime must report its own PID to the service manager as `MAINPID`.
    let expected = ["STATUS=starting", "READY=1", &format!("MAINPID={pid}"), "STATUS=serving", "STOPPING=1"];
    expected.iter().for_each(|line| manager.hears(line));
    assert_eq!(manager.lines(), expected);
}

fn the_socket_of_the_host_is_not_in_the_container(subject: &Subject) {
    let manager = Manager::new();
    let words = "echo $NOTIFY_SOCKET; probe notify READY=1; rm -f $NOTIFY_SOCKET; touch /run/notify/more; ls /run/notify; grep notify /proc/self/mountinfo";
    let bundle = Bundle::new(&["sh", "-c", words]);
    bundle.write();
    let _container = subject.container(&bundle);
    let run = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id());
    let messages = run.env("NOTIFY_SOCKET", &manager.path).run().stdout;
    let lines: Vec<&str> = messages.lines().collect();
    assert!(lines.first().is_some_and(|line| line.starts_with("/run/notify/")), "{messages}");
    // The container tried to delete its notification socket and to create a file next to it. Both
    // must have failed, so its `ls /run/notify` must print exactly one name. The `ls` lines are the
    // only output lines without a slash.
    assert_eq!(lines.iter().filter(|line| !line.contains('/')).count(), 1, "{messages}");
    assert!(!messages.contains(&manager.path.display().to_string()), "{messages}");
    manager.hears("READY=1");
}
