//! syslog: RFC 3164 datagrams to `/dev/log`, another unix socket or a UDP address.

use super::datagram::{Sender, Target};
use crate::log::{Origin, Stream, pieces};
use container::{LogConfig, facility};
use std::io;
use text::time::Nanos;

/// A log writer that sends lines to syslog.
#[derive(Debug)]
pub struct Writer {
    sender: Sender,
    facility: u8,
    tag: String,
}

impl Writer {
    pub(super) fn open(config: &LogConfig, origin: &Origin) -> io::Result<Self> {
        let address = config.options.get("syslog-address").map_or("unixgram:///dev/log", String::as_str);
        let target = match address.strip_prefix("udp://") {
            // Expect a numeric address. This code runs in the monitor process, which cannot do DNS
            // lookups, so `shoal start` has already resolved the host name.
            Some(target) => Target::Udp(
                target.parse().map_err(|_| io::Error::other("syslog-address: a numeric HOST:PORT is needed"))?,
            ),
            None => Target::Unix(address.split_once("://").map_or(address, |(_, path)| path).into()),
        };
        let tag = origin.tag();
        let facility = config.options.get("syslog-facility").and_then(|name| facility(name)).unwrap_or(3);
        Ok(Self { sender: Sender::open(target)?, facility, tag })
    }

    pub(super) fn write(&mut self, stream: Stream, _time: Nanos, text: &[u8]) -> io::Result<()> {
        let severity = if stream == Stream::Stderr { 3 } else { 6 };
        let mut done = Ok(());
        for piece in pieces(text) {
            let line = piece.strip_suffix(b"\n").unwrap_or(piece);
            let packet = |severity: u8, line: &[u8]| {
                let mut packet = format!("<{}>{}: ", self.facility * 8 + severity, self.tag).into_bytes();
                packet.extend_from_slice(line);
                packet
            };
            // Builds the warning that tells the syslog daemon how many lines were dropped while it
            // was unavailable.
            let loss_notice = |lost: u64| packet(4, format!("{lost} lines were lost").as_bytes());
            // If sending this line to syslog fails, remember the error but continue with the
            // remaining lines.
            let sent = self.sender.send(&packet(severity, line), loss_notice);
            done = done.and(sent);
        }
        done
    }
}
