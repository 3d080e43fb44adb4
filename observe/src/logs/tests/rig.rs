//! A host in a temporary directory, with containers that write their logs as a monitor does.

use crate::Host;
use crate::logs::{Answer, Search};
use container::LogConfig;
use engine::Roots;
use engine::container::record::{RECORD_VERSION, Record};
use engine::host::log::numbered;
use engine::log::{LINE_BYTES_MAX, Stream};
use engine::observe::{DESCRIPTION_VERSION, Description};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use text::time::Nanos;

pub(super) const SECOND: Nanos = 1_000_000_000;

pub(super) struct Rig {
    pub(super) host: Host,
    /// A recent time.
    pub(super) start: Nanos,
    _folder: tempfile::TempDir,
}

/// A container of a [`Rig`].
pub(super) struct Source {
    record: Record,
    data: PathBuf,
    observe: PathBuf,
    /// The time of the last record.
    latest: Nanos,
}

impl Rig {
    pub(super) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let host = Host::open(&Roots::below(folder.path())).unwrap();
        Self { host, start: kernel::time::now(), _folder: folder }
    }

    /// Creates a container whose log has up to `files` files of `max_size` bytes.
    pub(super) fn container(&self, name: &str, driver: &str, max_size: &str, files: u32) -> Source {
        let id = format!("{:0<64}", name.bytes().map(|byte| format!("{byte:x}")).collect::<String>());
        let mut record = Record { version: RECORD_VERSION, id, name: name.into(), ..Record::default() };
        let options = [("max-size".to_owned(), max_size.to_owned()), ("max-file".to_owned(), files.to_string())];
        record.config.logging = LogConfig { driver: driver.into(), options: options.into() };
        // The image poses as a service, which must have no effect.
        record.defaults.labels.insert("shoal.service".into(), "posing".into());
        let data = self.host.engine().roots().container_data(&record.id);
        fs::create_dir_all(&data).unwrap();
        fs::write(data.join("record.json"), record.sparse().to_string()).unwrap();
        Source { record, data, observe: self.host.engine().observe_folder(), latest: 0 }
    }

    pub(super) fn search(&self, search: &Search) -> Answer {
        let answer = self.host.search_logs("n1", search).unwrap();
        assert_eq!((&answer.warnings, &answer.truncated), (&Vec::new(), &Vec::new()));
        answer
    }

    /// Returns the texts of all matching lines, oldest first.
    pub(super) fn texts(&self, query: &str) -> Vec<String> {
        let answer = self.search(&Search { query: query.into(), limit: 5_000, ..Search::default() });
        answer.lines.into_iter().rev().map(|line| line.text).collect()
    }

    pub(super) fn archive(&self) -> crate::logs::Archived {
        self.host.archive_logs(self.start).unwrap()
    }

    pub(super) fn segments(&self) -> Vec<PathBuf> {
        fs::read_dir(self.host.engine().observe_folder().join("logs"))
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect()
    }
}

impl Source {
    pub(super) fn say(&mut self, time: Nanos, text: &str) {
        self.write(Stream::Stdout, time, &format!("{text}\n"));
    }

    pub(super) fn write(&mut self, stream: Stream, time: Nanos, text: &str) {
        if time < std::mem::replace(&mut self.latest, time) {
            fs::write(self.path().with_added_extension("set-back"), "").unwrap();
        }
        let stream = stream.as_str();
        let time = text::time::rfc3339(time);
        let config = &self.record.config.logging;
        for mut line in text.split_inclusive('\n') {
            while !line.is_empty() {
                let piece;
                (piece, line) = line.split_at(line.floor_char_boundary(LINE_BYTES_MAX));
                let record = match (config.driver(), piece.strip_suffix('\n')) {
                    ("k8s-file", Some(text)) => format!("{time} {stream} F {text}"),
                    ("k8s-file", None) => format!("{time} {stream} P {piece}"),
                    _ => format!(r#"{{"log":{},"stream":"{stream}","time":"{time}"}}"#, serde_json::json!(piece)),
                };
                self.append(&(record + "\n"));
            }
        }
    }

    fn append(&self, record: &str) {
        let path = self.path();
        let config = &self.record.config.logging;
        if path.exists() && size(&path) + record.len() as u64 > config.max_size() {
            for number in (1..config.max_file() - 1).rev() {
                fs::rename(numbered(&path, number), numbered(&path, number + 1)).ok();
            }
            fs::rename(&path, numbered(&path, 1)).unwrap();
        }
        fs::OpenOptions::new().create(true).append(true).open(path).unwrap().write_all(record.as_bytes()).unwrap();
    }

    pub(super) fn path(&self) -> PathBuf {
        engine::log::file(&self.record.config.logging, &self.data).unwrap()
    }

    /// Hands the log over as a removal does, and returns the paths of its files.
    pub(super) fn remove(self) -> Vec<PathBuf> {
        let Record { id, name, .. } = self.record.clone();
        let folder = self.observe.join("removed").join(&id);
        let version = DESCRIPTION_VERSION;
        let labels = self.record.config.labels.clone();
        let removed = self.latest;
        let description = Description { version, id, name, labels, removed, ..Description::default() };
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("container.json"), serde_json::to_vec(&description).unwrap()).unwrap();
        let older = (1..self.record.config.logging.max_file()).rev().map(|number| numbered(&self.path(), number));
        let hand_over = |(number, path): (usize, PathBuf)| {
            let target = folder.join(format!("{number:020}.log"));
            fs::rename(path, &target).ok().map(|()| target)
        };
        let files = older.chain([self.path()]).enumerate().filter_map(hand_over).collect();
        fs::remove_dir_all(&self.data).unwrap();
        files
    }
}

pub(super) fn size(path: &Path) -> u64 {
    fs::metadata(path).unwrap().len()
}
