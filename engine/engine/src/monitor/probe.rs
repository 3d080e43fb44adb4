//! Identifies the processes that belong to a health probe, so that all of them can be killed. They
//! either run in a dedicated cgroup, or inherit a unique `RLIMIT_LOCKS` value that serves as a tag.

/// The name of the cgroup in which health probes run. It is a child of the container's cgroup.
pub(crate) const GROUP: &str = "shoal-probe";

/// The cgroup v1 controllers under which a health probe's cgroup can be created, in order of
/// preference. With these controllers, a new cgroup is usable without any configuration.
pub(crate) const PLAIN_V1: [&str; 3] = ["freezer", "pids", "devices"];

/// The resource limit that is set to a unique value to tag a health probe's processes. It suits
/// this purpose because children inherit it, `/proc` shows it, and Linux has not enforced it since
/// 2.4.25 (`getrlimit(2)`).
pub(crate) const MARK: &str = "RLIMIT_LOCKS";

/// Finds the container's cgroup in the text of `/proc/PID/cgroup`, ignoring path components after
/// the container id. Returns the v1 controller (`None` on v2) and the path.
pub(crate) fn home(text: &str, id: &str, is_mounted: impl Fn(&str) -> bool) -> Option<(Option<&'static str>, String)> {
    let own = |path: &str| {
        let end = path.find(id)? + id.len();
        Some(path[..end].to_owned()).filter(|_| path[end..].is_empty() || path[end..].starts_with('/'))
    };
    let path_of = |controller: &str| {
        text.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|known| known == controller).then_some(path)
        })
    };
    let old = PLAIN_V1.into_iter().filter(|controller| is_mounted(controller));
    let old = old.filter_map(|controller| Some((controller, path_of(controller)?))).next();
    match old {
        Some((controller, path)) => Some((Some(controller), own(path)?)),
        None => Some((None, own(path_of("")?)?)),
    }
}

/// Returns the `RLIMIT_LOCKS` value that tags the health probe processes of the container `id`. The
/// value does not exceed `own`, the caller's current hard limit, because raising a hard limit needs
/// privileges.
pub(crate) fn mark(id: &str, own: Option<u64>) -> u64 {
    let drawn = id.get(..15).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0) | 1 << 59;
    own.map_or(drawn, |own| drawn % own.max(1))
}

/// Builds a health probe's process spec for the runtime's `exec --process`. It is a copy of the
/// container's process spec, with `argv` as the command and `RLIMIT_LOCKS` set to the identifying
/// value `mark`.
pub(crate) fn marked(mut config: serde_json::Value, argv: &[String], mark: u64) -> serde_json::Value {
    let mut process = config["process"].take();
    process["args"] = argv.into();
    process["terminal"] = false.into();
    let mut limits = process["rlimits"].as_array().cloned().unwrap_or_default();
    limits.retain(|limit| limit["type"] != MARK);
    limits.push(serde_json::json!({"type": MARK, "soft": mark, "hard": mark}));
    process["rlimits"] = limits.into();
    process
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn container_cgroup_is_found_on_v2_and_hybrid_hosts_and_from_child_cgroups() {
        let id = "0123abcd";
        let find = |text: &str, mounted: &[&str]| home(text, id, |controller| mounted.contains(&controller));
        let v2 = "0::/shoal/ff/0123abcd/init.scope\n";
        assert_eq!(find(v2, &[]), Some((None, "/shoal/ff/0123abcd".into())));
        let hybrid = "5:pids:/shoal/ff/0123abcd\n3:cpu,cpuacct:/x\n1:name=systemd:/\n0::/shoal/ff/0123abcd\n";
        assert_eq!(find(hybrid, &["pids", "cpu"]), Some((Some("pids"), "/shoal/ff/0123abcd".into())));
        assert_eq!(find("0::/parent/shoal-0123abcd\n", &[]), Some((None, "/parent/shoal-0123abcd".into())));
        // If no cgroup in the list is named after the container, the result must be `None`. For
        // example, a rootless container without a cgroup of its own runs in the cgroup of the
        // user's login session.
        for other in ["0::/user.slice/session-1.scope\n", "0::/shoal/0123abcdef\n", "4:freezer:/\n0::/0123abcd\n", ""] {
            assert_eq!(find(other, &["freezer"]), None, "{other}");
        }
    }

    #[test]
    fn a_mark_is_below_the_limit_that_the_process_has() {
        let id = "f".repeat(64);
        assert_eq!(mark(&id, None), u64::MAX >> 4);
        let other = "e".repeat(64);
        assert!(mark(&id, Some(1000)) < 1000 && mark(&id, Some(1000)) != mark(&other, Some(1000)));
        assert_ne!(mark(&id, None), mark(&other, None));
    }

    #[test]
    fn marked_process_keeps_the_containers_other_settings() {
        let config = json!({"process": {"args": ["a"], "terminal": true, "cwd": "/w",
            "rlimits": [{"type": "RLIMIT_CORE", "soft": 1, "hard": 1}, {"type": MARK, "soft": 2, "hard": 2}]}});
        let process = marked(config, &["b".to_owned()], 7);
        let limits = json!([{"type": "RLIMIT_CORE", "soft": 1, "hard": 1}, {"type": MARK, "soft": 7, "hard": 7}]);
        assert_eq!(process, json!({"args": ["b"], "terminal": false, "cwd": "/w", "rlimits": limits}));
    }
}
