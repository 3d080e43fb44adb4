//! Tests that a node's probes name the cause of lost packets, and that the cure works.

use super::{FIREWALLD, Site, UFW, sh, shoal};
use crate::mesh::rig::{Mesh, Node, PATIENCE};
use integration::{Host, binaries, eventually};

fn doctor(site: &Site) -> String {
    shoal(&site.mesh.nodes[0], "mesh doctor").run().stdout
}

/// Makes one change on each node, waits until the doctor names its cause, and runs the hint.
fn cure(site: &Site, faults: [(&str, &str); 2]) {
    let each = || site.mesh.nodes.iter().zip(faults);
    each().for_each(|(node, (change, _))| sh(&node.host, change));
    let command = |node: &Node, cause: &str| {
        let report = doctor(site);
        let mut pairs = report.lines().zip(report.lines().skip(1));
        let (_, hint) =
            pairs.find(|(line, hint)| line.contains(cause) && hint.contains(&format!("on {}:", node.name)))?;
        Some(hint.rsplit_once(": ")?.1.replace("systemctl restart firewalld", "firewall-cmd --reload"))
    };
    for (node, (_, cause)) in each() {
        sh(&node.host, &eventually(cause, 2 * PATIENCE, || command(node, cause)));
    }
    eventually("the conditions end", PATIENCE, || (!doctor(site).contains("host-network-conflict")).then_some(()));
    site.passes("the cure", PATIENCE);
}

#[test]
fn a_routing_rule_and_a_reverse_path_filter_are_named() {
    let (site, _) = Site::new(|_| {});
    let filter =
        "nft 'table ip own { chain early { type filter hook prerouting priority 0; fib saddr . iif oif 0 drop; }; }'";
    cure(&site, [("ip rule add pref 5 table main", "routing rule 5"), (filter, "chain early of table ip own")]);
}

#[test]
#[ignore = "takes minutes, and needs firewalld: run cargo xtask soak neighbours"]
fn the_rules_of_each_firewall_are_named() {
    let _ = binaries::tool("firewalld", "firewalld");
    let (site, _) = Site::new(|host: &Host| {
        (UFW.start)(host);
        sh(host, "ufw allow 8080/tcp");
    });
    let forward = ("iptables -I FORWARD -i sh-+ -o sh-vxlan+ -j DROP", "chain FORWARD of iptables");
    cure(&site, [("ufw route deny from 10.208.0.0/12 to 10.208.0.0/12", "a rule of ufw"), forward]);
    drop(site);

    let (site, _) = Site::new(FIREWALLD.start);
    site.passes("the start", PATIENCE);
    sh(&site.mesh.nodes[0].host, "firewall-cmd --zone=block --change-interface=sh-+");
    assert!(doctor(&site).contains("firewalld's zone block"));
    let zone = ("firewall-cmd --zone=block --remove-forward", "firewalld's chain");
    let filter = "sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=yes/' /etc/firewalld/firewalld.conf; firewall-cmd --reload
        ip -6 route replace default dev eth0";
    cure(&site, [zone, (filter, "IPv6_rpfilter")]);
}

#[test]
fn closed_ports_of_the_node_and_the_proxy_are_named() {
    let mesh = Mesh::of(vec![(Host::new("node"), &[][..])]);
    let node = &mesh.nodes[0];
    sh(
        &node.host,
        "iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -p udp -j REJECT; iptables -A INPUT -p tcp -j REJECT",
    );
    let added = shoal(node, "route add shop.localhost --service web:80").run().stderr;
    assert!(added.contains("iptables -I INPUT -p tcp --dport 443 -j ACCEPT"), "{added}");
    let report = shoal(node, "mesh doctor").run().stdout;
    assert!(
        ["80/tcp", "4700/tcp", "4790/udp"].iter().all(|port| report.contains(&format!("opens port {port}"))),
        "{report}"
    );
}

#[test]
fn the_ports_and_the_saved_file_of_an_own_nftables_table_are_checked() {
    let host = Host::new("node").with_private_files(&[crate::mesh::rig::archive().parent().expect("a folder")]);
    let mesh = Mesh::of(vec![(host, &[][..])]);
    let node = &mesh.nodes[0];
    let rules = "type filter hook input priority 0; policy drop; iif lo accept; udp dport 4780-4799 accept";
    sh(&node.host, &format!("nft 'table inet own {{ chain input {{ {rules}; }}; }}'"));
    let hint = |command: &str, cause: &str| {
        let report = shoal(node, command).run().stdout;
        Some(report.lines().skip_while(|line| !line.contains(cause)).nth(1)?.rsplit_once(": ")?.1.to_owned())
    };
    sh(&node.host, &hint("mesh doctor", "opens port 4700/tcp").expect("a hint"));
    assert_eq!(hint("mesh doctor", "opens port"), None);

    let listing = || node.host.cmd("nft").arg("list ruleset").run().stdout;
    eventually("the mesh's table exists", PATIENCE, || listing().contains("shoal-mesh").then_some(()));
    sh(&node.host, "nft list ruleset > /etc/nftables.conf");
    sh(&node.host, "unshare --net sh -ec 'nft -f /etc/nftables.conf; nft list table inet own' | grep 4700");
    sh(&node.host, "(echo flush ruleset; cat /etc/nftables.conf; echo add chain inet shoal-mesh stale) | nft -f -");
    eventually("the node replaces the loaded table", PATIENCE, || {
        let rules = listing();
        (rules.contains("shoal-mesh") && !rules.contains("chain stale")).then_some(())
    });

    let _ = shoal(node, "mesh leave --yes").ok();
    sh(&node.host, "(echo flush ruleset; cat /etc/nftables.conf) | nft -f -");
    assert_eq!(hint("system doctor", "comes from a saved ruleset").as_deref(), Some("shoal network reload"));
    let _ = shoal(node, "network reload").ok();
    assert!(!listing().contains("shoal-mesh"));
}

#[test]
fn a_replica_whose_link_is_deleted_is_replaced() {
    let mesh = Mesh::of(vec![(Host::new("node"), &[][..])]);
    let node = &mesh.nodes[0];
    mesh.serve("web", 8080, 1);
    // This group holds the host's ends of all veth pairs.
    sh(&node.host, "ip link del group 0x73687665");
    eventually("the replica ends with the cause", 2 * PATIENCE, || {
        shoal(node, "service ps --no-trunc web").ok().contains("its network link was deleted").then_some(())
    });
    mesh.answers(node, 8080);
}
