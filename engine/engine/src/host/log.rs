//! Container log drivers. The monitor writes output to a file or a logging daemon, and the client
//! reads the files for `logs`.

mod datagram;
mod external;
pub(crate) mod gelf;
mod journald;
mod json_file;
mod k8s_file;
mod query;
mod reader;
mod rotate;
mod syslog;
mod tailing;

pub use external::ExternalLog;
pub use rotate::{numbered, was_set_back};
pub use tailing::skip_before;

use crate::host::observe::kept::RotatedLogs;
use crate::log::{Origin, Stream, file};
use container::LogConfig;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use text::time::Nanos;

/// A writer for one container's log, with a variant per driver.
#[derive(Debug)]
pub enum Writer {
    /// JSON lines in a file.
    JsonFile(json_file::Writer),
    /// CRI lines in a file.
    K8sFile(rotate::File),
    /// Datagrams to a syslog socket.
    Syslog(syslog::Writer),
    /// Datagrams to the journal.
    Journald(journald::Writer),
    /// Messages to a GELF server, and JSON lines in a file for `logs`.
    Gelf(gelf::Writer, Option<json_file::Writer>),
    /// Output is discarded.
    None,
}

impl Writer {
    /// Opens the log of a container whose data folder is `data`. `rotated` is offered each file in
    /// that folder that rotation would delete.
    pub(crate) fn open(
        config: &LogConfig,
        data: &Path,
        origin: &Origin,
        rotated: Option<RotatedLogs>,
    ) -> io::Result<Self> {
        let file = file(config, data).unwrap_or_default();
        let rotated = rotated.filter(|_| file.parent() == Some(data));
        let open = || rotate::File::open(&file, config.max_size(), config.max_file(), rotated);
        Ok(match config.driver() {
            "json-file" | "local" => Self::JsonFile(json_file::Writer::open(open()?, &origin.attributes)),
            "k8s-file" => Self::K8sFile(open()?),
            "syslog" => Self::Syslog(syslog::Writer::open(config, origin)?),
            "journald" => Self::Journald(journald::Writer::open(origin)?),
            "gelf" => {
                let cache = config.has_cache().then(open).transpose()?;
                let cache = cache.map(|file| json_file::Writer::open(file, &BTreeMap::new()));
                Self::Gelf(gelf::Writer::open(config, origin)?, cache)
            }
            _ => Self::None,
        })
    }

    /// Appends container output. `text` holds complete lines or a fragment of a line.
    pub fn write(&mut self, stream: Stream, time: Nanos, text: &[u8]) -> io::Result<()> {
        match self {
            Self::JsonFile(writer) => writer.write(stream, time, text),
            Self::K8sFile(file) => k8s_file::write(file, stream, time, text),
            Self::Syslog(writer) => writer.write(stream, text),
            Self::Journald(writer) => writer.write(stream, text),
            Self::Gelf(writer, cache) => {
                writer.write(stream, time, text);
                cache.as_mut().map_or(Ok(()), |cache| cache.write(stream, time, text))
            }
            Self::None => Ok(()),
        }
    }
}

/// Returns the log files in a container's data folder that are not empty, oldest first, with their
/// sizes. A log at a path that the user chose is left out.
pub(crate) fn own_files(config: &LogConfig, data: &Path) -> Vec<(std::path::PathBuf, u64)> {
    let Some(current) = file(config, data).filter(|file| file.parent() == Some(data)) else { return Vec::new() };
    let sized = |file: std::path::PathBuf| std::fs::metadata(&file).ok().map(|meta| (file, meta.len()));
    let rotated = (1..config.max_file()).map_while(|number| sized(rotate::numbered(&current, number)));
    let mut files: Vec<_> = sized(current.clone()).into_iter().chain(rotated).filter(|(_, bytes)| *bytes > 0).collect();
    files.reverse();
    files
}

#[cfg(test)]
mod tests;
