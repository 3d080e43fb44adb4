//! node_exporter's metrics of network interfaces, protocols and sockets.

use super::files::{Files, hexadecimal, numbers, page_size, pairs};
use std::collections::BTreeMap;
use text::prometheus::{Exposition, Kind, label_name};

/// The counters of protocols that are exported, besides those named `InErrors`. The kernel has
/// some 400, most of which no dashboard shows.
const PROTOCOL_COUNTERS: &[(&[&str], &[&str])] = &[
    (&["Ip"], &["Forwarding"]),
    (&["IpExt", "Ip6"], &["InOctets", "OutOctets"]),
    (&["Icmp", "Icmp6"], &["InMsgs", "OutMsgs"]),
    (&["Tcp"], &["ActiveOpens", "PassiveOpens", "CurrEstab", "MaxConn"]),
    (&["Tcp"], &["InSegs", "OutSegs", "RetransSegs", "InErrs", "OutRsts"]),
    (&["TcpExt"], &["ListenDrops", "ListenOverflows", "SyncookiesFailed", "SyncookiesRecv", "SyncookiesSent"]),
    (&["TcpExt"], &["TCPSynRetrans", "TCPTimeouts", "TCPOFOQueue", "TCPRcvQDrop"]),
    (&["Udp", "Udp6"], &["InDatagrams", "OutDatagrams", "NoPorts", "RcvbufErrors", "SndbufErrors"]),
];

/// Files in `/sys/class/net/DEVICE`, with the name and the help text of their metric.
const DEVICE_FILES: &[(&str, &str, &str)] = &[
    ("carrier", "carrier", "1 if the link has a carrier."),
    ("carrier_changes", "carrier_changes_total", "Times that the carrier came or went."),
    ("dormant", "dormant", "1 if the interface waits for an event, such as authentication."),
    ("flags", "flags", "Flags of the interface."),
    ("ifindex", "iface_id", "Index of the interface."),
    ("mtu", "mtu_bytes", "Largest size of a packet."),
    ("type", "protocol_type", "Type of the link layer."),
    ("tx_queue_len", "transmit_queue_length", "Length of the queue of packets to send."),
];

fn read(files: &Files, name: &str) -> Option<String> {
    files.text(&format!("proc/thread-self/net/{name}"))
}

/// Returns the name of each interface and its 16 columns in `/proc/net/dev`.
pub(super) fn interfaces(files: &Files) -> Option<Vec<(String, Vec<f64>)>> {
    let text = read(files, "dev")?;
    let lines =
        text.lines().filter_map(|line| line.rsplit_once(':')).filter(|(name, _)| files.shows_interface(name.trim()));
    Some(lines.map(|(name, rest)| (name.trim().to_owned(), numbers(rest).collect())).collect())
}

pub(super) fn traffic(files: &Files, page: &mut Exposition) -> Option<()> {
    let received = ["bytes", "packets", "errs", "drop", "fifo", "frame", "compressed", "multicast"];
    let sent = ["bytes", "packets", "errs", "drop", "fifo", "colls", "carrier", "compressed"];
    let columns = [received.map(|column| ("receive", column)), sent.map(|column| ("transmit", column))].concat();
    for (device, values) in interfaces(files)? {
        for ((direction, column), value) in columns.iter().zip(values) {
            let help = format!("The {direction} column {column} in /proc/net/dev.");
            page.add(&format!("node_network_{direction}_{column}_total"), &help, &[("device", &device)], value);
        }
    }
    Some(())
}

pub(super) fn devices(files: &Files, page: &mut Exposition) -> Option<()> {
    for (device, _) in interfaces(files)? {
        let path = |file: &str| format!("sys/class/net/{device}/{file}");
        let labels = [("device", device.as_str())];
        for (file, name, help) in DEVICE_FILES {
            if let Some(value) = files.number(&path(file)) {
                page.add(&format!("node_network_{name}"), help, &labels, value);
            }
        }
        if let Some(megabits) = files.number(&path("speed")) {
            page.add("node_network_speed_bytes", "Speed of the link per second.", &labels, megabits * 125_000.0);
        }
        let keys = ["operstate", "address", "broadcast", "duplex", "ifalias"];
        let values = keys.map(|file| files.text(&path(file)).unwrap_or_default());
        let info: Vec<_> = labels.into_iter().chain(keys.into_iter().zip(values.iter().map(String::as_str))).collect();
        page.add("node_network_info", "1, with the addresses and the state in the labels.", &info, 1.0);
        if !values[0].is_empty() {
            page.add(
                "node_network_up",
                "1 if the state of the interface is up.",
                &labels,
                f64::from(values[0] == "up"),
            );
        }
    }
    Some(())
}

pub(super) fn protocols(files: &Files, page: &mut Exposition) -> Option<()> {
    let mut add = |protocol: &str, key: &str, value: f64| {
        let is_listed = |(protocols, keys): &(&[&str], &[&str])| protocols.contains(&protocol) && keys.contains(&key);
        if key == "InErrors" || PROTOCOL_COUNTERS.iter().any(is_listed) {
            let name = format!("node_netstat_{}_{key}", label_name(protocol));
            page.add_as(Kind::Untyped, &name, &format!("The kernel's counter {key} of {protocol}."), &[], value);
        }
    };
    for text in [read(files, "snmp")?, read(files, "netstat")?] {
        // A line of names is followed by a line of values.
        let mut lines = text.lines().filter_map(|line| line.split_once(':'));
        while let (Some((protocol, keys)), Some((_, values))) = (lines.next(), lines.next()) {
            keys.split_whitespace().zip(numbers(values)).for_each(|(key, value)| add(protocol, key, value));
        }
    }
    for (name, value) in pairs(&read(files, "snmp6").unwrap_or_default()) {
        let (protocol, key) = name.split_at(name.find('6').map_or(0, |at| at + 1));
        add(protocol, key, value);
    }
    Some(())
}

pub(super) fn sockets(files: &Files, page: &mut Exposition) -> Option<()> {
    let text = [read(files, "sockstat")?, read(files, "sockstat6").unwrap_or_default()].join("\n");
    for (protocol, rest) in text.lines().filter_map(|line| line.split_once(':')) {
        for (key, value) in rest.split_whitespace().step_by(2).zip(numbers(rest)) {
            let name = label_name(&format!("node_sockstat_{protocol}_{key}"));
            page.add(&name, &format!("{key} of {protocol} in /proc/net/sockstat."), &[], value);
            if let Some(size) = (key == "mem").then(|| page_size(files)).flatten() {
                page.add(&format!("{name}_bytes"), &format!("Memory of {protocol} sockets."), &[], value * size);
            }
        }
    }
    Some(())
}

pub(super) fn softnet(files: &Files, page: &mut Exposition) -> Option<()> {
    const COLUMNS: [(&str, &str); 3] = [
        ("node_softnet_processed_total", "Packets that the processor handled."),
        ("node_softnet_dropped_total", "Packets that were dropped because the processor's queue was full."),
        ("node_softnet_times_squeezed_total", "Times that the processor stopped while packets remained."),
    ];
    for (cpu, line) in read(files, "softnet_stat")?.lines().enumerate() {
        for ((name, help), value) in COLUMNS.into_iter().zip(line.split_whitespace()) {
            page.add(name, help, &[("cpu", &cpu.to_string())], hexadecimal(value)?);
        }
    }
    Some(())
}

pub(super) fn arp(files: &Files, page: &mut Exposition) -> Option<()> {
    let text = read(files, "arp")?;
    let mut counts = BTreeMap::new();
    for device in text.lines().skip(1).filter_map(|line| line.split_whitespace().last()) {
        *counts.entry(device).or_insert(0.0) += 1.0;
    }
    for (device, count) in counts.into_iter().filter(|(device, _)| files.shows_interface(device)) {
        page.add("node_arp_entries", "Entries of the ARP table.", &[("device", device)], count);
    }
    Some(())
}

pub(super) fn conntrack(files: &Files, page: &mut Exposition) -> Option<()> {
    let read = |name| files.number(&format!("proc/sys/net/netfilter/nf_conntrack_{name}"));
    page.add("node_nf_conntrack_entries", "Connections that the kernel tracks.", &[], read("count")?);
    page.add("node_nf_conntrack_entries_limit", "Limit on tracked connections.", &[], read("max")?);
    Some(())
}
