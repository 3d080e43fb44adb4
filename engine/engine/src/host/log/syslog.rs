//! syslog: RFC 3164 datagrams to `/dev/log`, another unix socket or a UDP address.

use super::datagram::{Sender, Target};
use crate::log::{Origin, Stream};
use container::{LogConfig, facility};
use std::io;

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

    pub(super) fn write(&mut self, stream: Stream, text: &[u8]) -> io::Result<()> {
        self.sender.send(stream, text, &|severity, line| {
            [format!("<{}>{}: ", self.facility * 8 + severity, self.tag).as_bytes(), line].concat()
        })
    }
}
