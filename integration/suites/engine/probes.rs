//! Tests how health checks are executed and cleaned up.

use crate::engine::case::{PATIENCE, Place};
use integration::image::Builder;
use integration::{Cmd, eventually};
use serde_json::json;
use std::collections::BTreeSet;

/// A script that leaves two background processes: a plain child, and one with its own session and
/// an empty environment.
pub(crate) const CHILDREN: &str = "sleep 1111 & setsid env -i /bin/busybox sleep 1112 &";

/// Waits until `count` health checks of the container have finished.
fn await_probes(place: &Place, name: &str, count: usize) {
    eventually(&format!("{name} is probed"), PATIENCE, || {
        let events =
            place.ok(&format!("events --since 1h --until 0s --filter event=exec_die --filter container={name}"));
        (events.lines().count() >= count).then_some(())
    });
}

/// Waits until the health check processes that are listed now have ended. `top` returns the output
/// of `top -o pid,args`. On a busy host, killed processes are still listed during the next check.
pub(crate) fn await_end_of_children(top: impl Fn() -> String) {
    let children = || -> BTreeSet<String> {
        let table = top();
        let rows = table.lines().filter(|row| row.contains("sleep 111"));
        rows.filter_map(|row| row.split_whitespace().next().map(str::to_owned)).collect()
    };
    let seen = children();
    eventually(&format!("the health check processes {seen:?} end"), PATIENCE, || {
        children().is_disjoint(&seen).then_some(())
    });
}

#[test]
fn children_of_a_health_check_do_not_outlive_it() {
    let place = Place::new("probes");
    let flags = "--network none --health-interval 20ms";
    let slow =
        format!("run -d --name slow {flags} --health-timeout 300ms --health-cmd '{CHILDREN} sleep 1113' BB sleep 1000");
    let quick = format!("run -d --name quick {flags} --health-cmd '{CHILDREN} true' BB sleep 1000");
    let ids = [place.ok(&slow), place.ok(&quick)];
    for name in ["slow", "quick"] {
        await_probes(&place, name, 4);
        await_end_of_children(|| place.ok(&format!("top {name} -o pid,args")));
    }
    place.await_state("quick", "Health.Status", "healthy");
    let _ = place.ok("rm -f slow quick");
    for id in ids {
        let left = Cmd::new("find").args(["/sys/fs/cgroup", "-type", "d", "-path", &format!("*{id}*")]).run().stdout;
        assert_eq!(left, "");
    }
}

#[test]
fn shell_form_health_check_uses_the_images_shell() {
    let place = Place::new("probe-shell");
    let mut builder = Builder::busybox("localhost/shell:1");
    builder.config["Shell"] = json!(["/bin/busybox", "echo", "shell:"]);
    let archive = builder.archive_in(place.host.root());
    let _ = place.host.shoal(["load", "-q", "-i"]).arg(archive).ok();
    let _ = place.ok("run -d --name box --health-cmd 'exit 1' --health-interval 50ms localhost/shell:1 sleep 1000");
    place.await_state("box", "Health.Status", "healthy");
    assert_eq!(place.inspect("box")["State"]["Health"]["Log"][0]["Output"], "shell: exit 1\n");
}
