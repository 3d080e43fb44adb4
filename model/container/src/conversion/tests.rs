//! Tests that the conversion follows docker's documented rules.

use super::*;

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn resolved() -> Resolved {
    Resolved { rootfs: "/r".into(), args: words("sh"), kernel: (6, 18), ..Resolved::default() }
}

fn config() -> ContainerConfig {
    ContainerConfig::default()
}

#[test]
fn a_command_replaces_cmd_and_an_entrypoint_clears_both() {
    let entry = words("/entry");
    let cmd = words("a b");
    assert_eq!(argv(&entry, &cmd, None, &[]).unwrap(), words("/entry a b"));
    assert_eq!(argv(&entry, &cmd, None, &words("c")).unwrap(), words("/entry c"));
    assert_eq!(argv(&entry, &cmd, Some(&words("own")), &[]).unwrap(), words("own"));
    assert_eq!(argv(&entry, &cmd, Some(&[]), &words("c")).unwrap(), words("c"));
    assert_eq!(argv(&entry, &cmd, Some(&[]), &[]), Err(ConversionError::NoCommand));
}

#[test]
fn later_variables_replace_earlier_ones_and_a_path_is_always_there() {
    let env = environment(&words("A=1 PATH=/x"), &words("A=2 B=3"), "h", false);
    assert_eq!(env, words("PATH=/x HOSTNAME=h A=2 B=3"));
    assert!(environment(&[], &[], "h", true).contains(&"TERM=xterm".to_owned()));
}

#[test]
fn capabilities_follow_add_and_drop() {
    let set = |add: &str, drop: &str| capability::effective(false, &words(add), &words(drop)).unwrap();
    assert_eq!(set("", ""), default_set());
    assert_eq!(set("", "ALL"), Vec::<String>::new());
    assert_eq!(set("net_admin", "all"), ["CAP_NET_ADMIN"]);
    assert!(!set("", "CAP_CHOWN").contains(&"CAP_CHOWN".to_owned()));
    let all_but_one = set("ALL", "SYS_ADMIN");
    assert_eq!(all_but_one.len(), 40);
    assert!(capability::effective(false, &words("FLY"), &[]).is_err());
}

fn default_set() -> Vec<String> {
    capability::DEFAULT.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn a_user_without_root_keeps_only_the_bounding_set() {
    let made = spec(&config(), &Resolved { user: User { uid: 1000, ..User::default() }, ..resolved() }).unwrap();
    let capabilities = made.process.unwrap().capabilities.unwrap();
    assert!(capabilities.effective.is_empty() && capabilities.permitted.is_empty());
    assert_eq!(capabilities.bounding.len(), 14);
    assert!(capabilities.inheritable.is_empty() && capabilities.ambient.is_empty());
}

#[test]
fn privileged_means_no_filter_no_mask_all_devices() {
    let linux = spec(&ContainerConfig { privileged: true, ..config() }, &resolved()).unwrap().linux.unwrap();
    assert!(linux.seccomp.is_none() && linux.masked_paths.is_empty() && linux.readonly_paths.is_empty());
    assert!(linux.resources.unwrap().devices[0].allow);
}

#[test]
fn user_mount_replaces_default_mount_at_same_destination() {
    let own = Mount { destination: "/dev/shm/".into(), kind: Some("tmpfs".into()), ..Mount::default() };
    let mounts = spec(&config(), &Resolved { mounts: vec![own.clone()], ..resolved() }).unwrap().mounts;
    assert_eq!(mounts.iter().filter(|mount| mount.destination.starts_with("/dev/shm")).collect::<Vec<_>>(), [&own]);
}

#[test]
fn cpus_become_a_quota() {
    let limits = Limits { cpu_nanos: 1_500_000_000, ..Limits::default() };
    let made = cpu(&limits).unwrap();
    assert_eq!((made.quota, made.period), (Some(150_000), Some(100_000)));
    assert!(cpu(&Limits { cpu_period: Some(50_000), ..limits }).is_err());
}

#[test]
fn kernel_parameters_of_the_host_are_refused() {
    let with = |name: &str, network| {
        let sysctls = [(name.to_owned(), "1".to_owned())].into();
        spec(&ContainerConfig { sysctls, ..config() }, &Resolved { network, ..resolved() })
    };
    assert!(with("net.core.somaxconn", Namespace::Private).is_ok());
    assert!(with("net.core.somaxconn", Namespace::Host).is_err());
    assert!(with("kernel.panic", Namespace::Private).is_err());
}

#[test]
fn default_filter_allows_syscalls_by_capability() {
    let allows = |capabilities: &[&str], name: &str| {
        let capabilities: Vec<String> = capabilities.iter().map(|cap| (*cap).to_owned()).collect();
        let profile = seccomp::default_profile(&capabilities, (6, 18));
        profile.syscalls.iter().any(|rule| {
            rule.action == "SCMP_ACT_ALLOW" && rule.args.is_empty() && rule.names.iter().any(|known| known == name)
        })
    };
    assert!(allows(&[], "openat2") && !allows(&[], "clone"));
    assert!(!allows(&[], "mount") && allows(&["CAP_SYS_ADMIN"], "mount"));
    assert!(!allows(&[], "bpf") && allows(&["CAP_BPF"], "bpf"));
    assert!(!allows(&[], "kexec_load") && !allows(&["CAP_SYS_ADMIN"], "kexec_load"));
    let profile = seccomp::default_profile(&["CAP_SYS_ADMIN".to_owned()], (6, 18));
    let opens = |family: u64| {
        let sockets = profile.syscalls.iter().filter(|rule| rule.names == ["socket"]);
        sockets.flat_map(|rule| &rule.args).any(|arg| match arg.op.as_str() {
            "SCMP_CMP_LT" => family < arg.value,
            _ => family == arg.value,
        })
    };
    // The filter must allow sockets of AF_UNIX (1), AF_INET6 (10), AF_NETLINK (16) and AF_PACKET
    // (17). It must block AF_ALG (38), AF_VSOCK (40) and unknown families (46).
    assert!([1, 10, 16, 17].into_iter().all(opens) && ![38, 40, 46].into_iter().any(opens));
}

#[test]
fn a_umask_is_octal_in_json_and_reaches_the_process() {
    let config: ContainerConfig = serde_json::from_str(r#"{"image": "a", "umask": "027"}"#).unwrap();
    assert_eq!(spec(&config, &resolved()).unwrap().process.unwrap().user.umask, Some(0o027));
    assert_eq!(serde_json::to_value(&config).unwrap()["umask"], "0027");
    for text in ["1000", "8", "-1", "+7", ""] {
        assert!(ContainerConfig::parse_umask(text).is_err(), "{text}");
    }
}

#[test]
fn the_declared_version_rises_with_the_features_in_use() {
    assert_eq!(spec(&config(), &resolved()).unwrap().oci_version, "1.1.0");
    let mounts = vec![Mount { options: words("rbind idmap"), ..Mount::default() }];
    let mut mapped = spec(&config(), &Resolved { mounts, ..resolved() }).unwrap();
    assert_eq!(mapped.oci_version, "1.2.0");
    mapped.hooks.get_or_insert_default().poststart.push(oci::spec::Hook::default());
    declare_version(&mut mapped);
    assert_eq!(mapped.oci_version, "1.3.0");
}
