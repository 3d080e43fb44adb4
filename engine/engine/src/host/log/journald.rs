//! The `journald` log driver. Sends one native-protocol datagram per line to
//! `/run/systemd/journal/socket`, with docker's field names.

use super::datagram::{Sender, Target};
use crate::log::{Origin, Stream};
use container::LOG_TAG;
use std::io;

/// A log writer that sends lines to journald.
#[derive(Debug)]
pub struct Writer {
    sender: Sender,
    fields: String,
}

impl Writer {
    pub(super) fn open(origin: &Origin) -> io::Result<Self> {
        let sender = Sender::open(Target::Unix("/run/systemd/journal/socket".into()))?;
        let short: String = origin.id.chars().take(12).collect();
        let tag = origin.tag();
        let fields = format!(
            "CONTAINER_ID={short}\nCONTAINER_ID_FULL={}\nCONTAINER_NAME={}\nCONTAINER_TAG={tag}\nIMAGE_NAME={}\nSYSLOG_IDENTIFIER={tag}\n",
            origin.id, origin.name, origin.image
        );
        let own = origin.attributes.iter().filter(|(name, _)| *name != LOG_TAG);
        // Replace newlines with spaces, because a newline ends a `KEY=VALUE` field in journald's
        // protocol.
        let own = own.map(|(name, value)| format!("{}={}\n", key(name), value.replace('\n', " ")));
        let fields = own.fold(fields, |fields, field| fields + &field);
        Ok(Self { sender, fields })
    }

    pub(super) fn write(&mut self, stream: Stream, text: &[u8]) -> io::Result<()> {
        self.sender.send(stream, text, &|priority, line| {
            let head = format!("PRIORITY={priority}\n{}MESSAGE\n", self.fields);
            [head.as_bytes(), &(line.len() as u64).to_le_bytes(), line, b"\n"].concat()
        })
    }
}

/// Converts a name to a valid journal field name: uppercase letters, digits and underscores,
/// starting with a letter.
fn key(name: &str) -> String {
    let good = |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_uppercase() } else { '_' };
    let key: String = name.chars().map(good).collect();
    let key = key.trim_start_matches('_');
    if key.starts_with(|letter: char| letter.is_ascii_alphabetic()) { key.to_owned() } else { format!("X_{key}") }
}
