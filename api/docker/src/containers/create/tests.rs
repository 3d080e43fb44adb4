//! Tests of the translation between docker's JSON and the container configuration.

use super::Wanted;
use crate::document::container::{Facts, document_of};
use container::ContainerConfig;
use engine::Container;
use engine::container::record::{Record, State};
use serde_json::{Value, json};

fn parse(mut body: Value) -> Result<Wanted, String> {
    body["Image"] = "busybox".into();
    Wanted::parse(body, Some("/web"), None).map_err(|error| error.message)
}

fn config(body: Value) -> ContainerConfig {
    parse(body).unwrap().config
}

/// Returns the request with which a client copies a container.
fn copy_of(config: ContainerConfig) -> Value {
    let record = Record { name: config.name.clone(), image: config.image.clone(), config, ..Record::default() };
    let record = Box::new(record);
    let state = State::created();
    let data = "/data".into();
    let run = "/run".into();
    let container = Container { record, state, data, run, monitored: false, abandoned: false };
    let document = document_of(&container, &Facts::default());
    let mut body = document["Config"].clone();
    body["HostConfig"] = document["HostConfig"].clone();
    body["NetworkingConfig"]["EndpointsConfig"] = document["NetworkSettings"]["Networks"].clone();
    body
}

fn full_request() -> Value {
    let volume = json!({"NoCopy": true, "Subpath": "in", "DriverConfig": {"Name": "local", "Options": {"o": "a,b"}}});
    let mounts = json!([
        {"Type": "bind", "Source": "/a:b", "Target": "/c", "BindOptions": {"Propagation": "rslave"}},
        {"Type": "volume", "Source": "v2", "Target": "/d", "ReadOnly": true, "VolumeOptions": volume},
        {"Type": "tmpfs", "Target": "/e", "TmpfsOptions": {"SizeBytes": 4096, "Mode": 0o1770, "Options": [["exec"]]}},
    ]);
    let host = json!({
        "Binds": ["/srv:/a:ro,z", "v1:/b:nocopy"], "Mounts": mounts, "Tmpfs": {"/f": "ro,size=1m"},
        "NetworkMode": "front", "Links": ["db:sql"], "ExtraHosts": ["a:10.0.0.1"], "Dns": ["10.0.0.53"],
        "PortBindings": {"53/udp": [{}], "80/tcp": [{"HostIp": "::1", "HostPort": "8080-8090"}]},
        "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}, "LogConfig": {"Type": "local"},
        "CapAdd": ["NET_ADMIN"], "SecurityOpt": ["seccomp={\"defaultAction\":\"SCMP_ACT_ALLOW\"}"],
        "MaskedPaths": [], "ReadonlyPaths": [], "IpcMode": "shareable", "CgroupnsMode": "host", "Init": true,
        "Memory": 1 << 26, "MemorySwap": -1, "NanoCpus": 500_000_000, "PidsLimit": 20, "MemorySwappiness": 0,
        "BlkioDeviceReadIOps": [{"Path": "/dev/sda", "Rate": 9}], "Devices": [{"PathOnHost": "/dev/fuse"}],
        "DeviceRequests": [{"Count": -1, "Capabilities": [["gpu"]]}], "Sysctls": {"net.ipv4.ip_forward": "1"},
        "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": -1}], "ShmSize": 4096, "Annotations": {"a": "b"},
    });
    let endpoints = json!({
        "back": {"MacAddress": "02:00:00:00:00:01"},
        "front": {"Aliases": ["www"], "IPAMConfig": {"IPv4Address": "10.1.0.9", "IPv6Address": "fd00::9"}},
    });
    json!({
        "Hostname": "www", "User": "1:2", "OpenStdin": true, "Tty": true, "WorkingDir": "/w", "Umask": "0027",
        "Env": ["PATH=/bin", "A=1", "HOME"], "Cmd": ["a", "b"], "Entrypoint": [], "Labels": {"a": "b"},
        "ExposedPorts": {"53/udp": {}, "80/tcp": {}}, "StopSignal": "SIGQUIT", "StopTimeout": -1,
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": 1_000_000_000},
        "HostConfig": host, "NetworkingConfig": {"EndpointsConfig": endpoints},
    })
}

#[test]
fn a_request_becomes_a_configuration() {
    insta::assert_snapshot!(serde_json::to_string_pretty(&config(full_request())).unwrap());
}

#[test]
fn the_inspect_document_creates_the_same_container_again() {
    let first = config(full_request());
    assert_eq!(config(copy_of(first.clone())), first);
}

#[test]
fn commands_are_read_as_docker_reads_them() {
    assert_eq!(config(json!({"Cmd": "echo a"})).args, ["echo a"]);
    for (entrypoint, expected, needs_image_command) in
        [(json!(null), None, false), (json!([]), Some(vec![]), true), (json!([""]), Some(vec![]), false)]
    {
        let wanted = parse(json!({"Entrypoint": entrypoint})).unwrap();
        assert_eq!((wanted.config.entrypoint, wanted.needs_image_command), (expected, needs_image_command));
    }
}

#[test]
fn a_variable_without_a_value_is_not_filled_from_the_server() {
    assert_eq!(config(json!({"Env": ["PATH"]})).env, ["PATH"]);
}

#[test]
fn endpoints_take_precedence_over_the_network_mode() {
    let networks = |mode: &str, endpoints: Value| {
        config(json!({"HostConfig": {"NetworkMode": mode}, "NetworkingConfig": {"EndpointsConfig": endpoints}}))
            .networks
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    assert_eq!(networks("default", json!({"default": {}})), ["bridge"]);
    assert_eq!(networks("host", json!({"host": null})), ["host"]);
    assert_eq!(networks("b", json!({"a": {}})), ["a"]);
    assert_eq!(networks("b", json!({"a": {}, "b": {}, "c": {"GwPriority": 1}})), ["c", "b", "a"]);
}

#[test]
fn a_copy_keeps_a_chosen_mac_address_but_not_a_derived_one() {
    let mac = |mac: &str| {
        let endpoints = json!({"a": {"IPAddress": "10.1.0.2", "MacAddress": mac, "Aliases": ["b"]}});
        config(json!({"NetworkingConfig": {"EndpointsConfig": endpoints}})).endpoints["a"].mac.clone()
    };
    assert_eq!(mac("02:73:0a:01:00:02"), None);
    assert_eq!(mac("02:73:0a:01:00:03"), Some("02:73:0a:01:00:03".into()));
}

#[test]
fn invalid_and_unsupported_settings_are_refused() {
    for (host, expected) in [
        (json!({"Binds": ["./a:/a"]}), "must be absolute"),
        (json!({"Mounts": [{"Type": "volume", "Source": "../a", "Target": "/a"}]}), "volume names"),
        (json!({"Mounts": [{"Type": "image", "Source": "a", "Target": "/a"}]}), "mount type"),
        (
            json!({"Mounts": [{"Type": "tmpfs", "Target": "/a", "VolumeOptions": {"NoCopy": true}}]}),
            "another mount type",
        ),
        (json!({"SecurityOpt": ["seccomp=/etc/shadow"]}), "Decoding seccomp profile failed"),
        (json!({"PortBindings": {"80": [{"HostPort": "127.0.0.1:80"}]}}), "invalid port specification"),
        (json!({"RestartPolicy": {"Name": "always", "MaximumRetryCount": 2}}), "maximum retry count"),
        (json!({"StorageOpt": {"size": "1g"}}), "StorageOpt is not supported"),
        (json!({"Runtime": "runsc"}), "Unknown runtime"),
        (json!({"CapAdd": "FLY"}), "FLY"),
        (json!({"Memory": -1}), "field Memory"),
    ] {
        let message = parse(json!({"HostConfig": host})).unwrap_err();
        assert!(message.contains(expected), "{host}: {message}");
    }
}
