//! Tests addresses, ports and interfaces that something else holds too.

use crate::network::{PATIENCE, ask, at, host, run};
use integration::eventually;
use std::net::{Ipv6Addr, TcpListener};

#[test]
fn errors_name_a_holder_that_is_not_a_container() {
    let host = host("holders");
    let _ = host.shoal(["network", "create", "--subnet", "10.71.0.0/24", "web"]).ok();
    let attempt = |flags: &[&str]| {
        host.shoal(["run", "--rm", "--network", "web"]).args(flags).args(["localhost/net:1", "true"]).run()
    };
    let _ = attempt(&[]).expect_success();
    let _ = host.cmd("nft").arg("add element inet shoal port4 { tcp . 81 : 192.0.2.1 . 80 }").ok();
    for (flags, holder) in [(["--ip", "10.71.0.1"], "by the network itself"), (["-p", "81:80"], "by a firewall rule")] {
        let output = attempt(&flags).expect_failure().stderr;
        assert!(output.contains(holder), "{output}");
    }
}

/// With dockerd 28.5.2, the joined container also keeps only `lo`.
#[test]
fn a_one_off_container_leaves_no_interface_in_a_container_that_joined_it() {
    let host = host("joined");
    let _ = host.shoal(["create", "--rm", "--name", "owner", "localhost/net:1", "sleep", "1000"]).ok();
    let _ = host.shoal(["start", "owner"]).ok();
    let joined = run(&host, &["--network", "container:owner"]);
    let _ = host.shoal(["kill", "owner"]).ok();
    eventually("only lo is left", PATIENCE, || {
        (host.shoal(["exec", &joined.id, "ls", "/sys/class/net"]).ok().trim() == "lo").then_some(())
    });
}

#[test]
fn a_port_that_a_host_program_took_is_reported_and_the_others_stay_reserved() {
    let host = host("retaken");
    let web = run(&host, &["-p", "8080:80", "-p", "8081:80"]);
    web.serve_tcp(80, "web");
    let _ = host.shoal(["network", "disconnect", "bridge", &web.id]).ok();
    let bind = |port: u16| at(&host.netns_path(), move || TcpListener::bind(("0.0.0.0", port)));
    let _program = bind(8080).expect("a container without networks has no ports");
    let output = host.shoal(["network", "connect", "bridge", &web.id]).run().expect_success().stderr;
    assert!(output.contains("8080/tcp is in use"), "{output}");
    assert!(bind(8081).is_err());
    assert!(ask(&host.netns_path(), Ipv6Addr::LOCALHOST, 8081).is_some_and(|text| text.starts_with("web")));
}
