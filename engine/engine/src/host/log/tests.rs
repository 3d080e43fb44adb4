//! Tests for writing, rotating and reading logs.

use super::Writer;
use crate::log::{Entry, Follow, LINE_BYTES_MAX, Lines, Origin, Position, Query, Stream};
use container::{LOG_TAG, LogConfig, LogNames};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use text::time::Nanos;

/// A temporary directory, removed on drop.
struct Folder(PathBuf);

impl Folder {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("shoal-log-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).ok();
    }
}

fn config(driver: &str, options: &[(&str, &str)]) -> LogConfig {
    let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    LogConfig { driver: driver.to_owned(), options }
}

fn read(config: &LogConfig, folder: &Folder, query: &Query) -> Vec<Entry> {
    let mut entries = Vec::new();
    query
        .read(config, &folder.0, &mut |entry| {
            entries.push(entry.clone());
            Ok(())
        })
        .unwrap();
    entries
}

const T0: Nanos = 1_700_000_000_000_000_000;

#[test]
fn file_drivers_round_trip() {
    for driver in ["json-file", "local", "k8s-file"] {
        let folder = Folder::new();
        let config = config(driver, &[]);
        let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
        writer.write(Stream::Stdout, T0, b"a \"quoted\"\t\x01 line\nsecond\n").unwrap();
        writer.write(Stream::Stderr, T0 + 1, b"no newline").unwrap();
        let entries = read(&config, &folder, &Query::default());
        let texts: Vec<_> = entries.iter().map(|entry| String::from_utf8_lossy(&entry.text).into_owned()).collect();
        assert_eq!(texts, ["a \"quoted\"\t\x01 line\n", "second\n", "no newline"], "{driver}");
        assert_eq!((entries[2].stream, entries[2].time), (Stream::Stderr, T0 + 1));
    }
}

#[test]
fn tail_since_and_until_select() {
    let folder = Folder::new();
    let config = config("", &[]);
    let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
    for number in 0..10u64 {
        writer.write(Stream::Stdout, T0 + number, format!("{number}\n").as_bytes()).unwrap();
    }
    let numbers = |query: &Query| -> String {
        read(&config, &folder, query).iter().map(|entry| char::from(entry.text[0])).collect()
    };
    assert_eq!(numbers(&Query { tail: Some(3), ..Query::default() }), "789");
    assert_eq!(numbers(&Query { tail: Some(0), ..Query::default() }), "");
    assert_eq!(numbers(&Query { since: Some(T0 + 4), until: Some(T0 + 6), ..Query::default() }), "456");
}

#[test]
fn since_finds_what_was_written_after_the_clock_was_set_back() {
    let folder = Folder::new();
    let config = config("", &[]);
    let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
    let line = "x".repeat(1000) + "\n";
    // The clock starts an hour fast and is then corrected, so timestamps are not sorted.
    for number in 0..400u64 {
        let time = if number < 100 { T0 + 3_600_000_000_000 } else { T0 } + number;
        writer.write(Stream::Stdout, time, line.as_bytes()).unwrap();
    }
    let since = |time| read(&config, &folder, &Query { since: Some(time), ..Query::default() }).len();
    assert_eq!((since(T0 + 100), since(T0 + 300)), (400, 200));
}

#[test]
fn rotation_bounds_the_disk_and_keeps_order() {
    let folder = Folder::new();
    let config = config("json-file", &[("max-size", "1k"), ("max-file", "3")]);
    let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
    for number in 0..200 {
        writer.write(Stream::Stdout, T0, format!("line {number}\n").as_bytes()).unwrap();
    }
    let total: u64 = std::fs::read_dir(&folder.0).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).sum();
    assert!(total <= 3 * 1024, "{total} bytes");
    assert_eq!(std::fs::read_dir(&folder.0).unwrap().count(), 3);
    let entries = read(&config, &folder, &Query::default());
    assert_eq!(entries.last().unwrap().text, b"line 199\n");
    let first: usize = String::from_utf8_lossy(&entries[0].text)[5..].trim().parse().unwrap();
    assert_eq!(entries.len(), 200 - first, "no line is missing in between");
}

#[test]
fn one_write_larger_than_a_file_is_spread_over_files() {
    for driver in ["json-file", "k8s-file"] {
        let folder = Folder::new();
        let config = config(driver, &[("max-size", "1k"), ("max-file", "2")]);
        let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
        let flood: String = (0..5000).map(|number| format!("line {number}\n")).collect();
        writer.write(Stream::Stdout, T0, flood.as_bytes()).unwrap();
        for file in std::fs::read_dir(&folder.0).unwrap() {
            let bytes = file.unwrap().metadata().unwrap().len();
            assert!(bytes <= 1024, "{driver}: a file of {bytes} bytes");
        }
        assert_eq!(read(&config, &folder, &Query::default()).last().unwrap().text, b"line 4999\n");
    }
}

#[test]
fn unterminated_lines_are_split_at_the_size_limit() {
    let mut lines = Lines::default();
    let mut got = Vec::new();
    lines.push(b"ab", &mut |text| got.push(text.to_vec()));
    assert!(got.is_empty());
    lines.push(b"c\nd", &mut |text| got.push(text.to_vec()));
    lines.push(&vec![b'x'; LINE_BYTES_MAX], &mut |text| got.push(text.to_vec()));
    assert_eq!(got[0], b"abc\n");
    assert_eq!(got[1].len(), LINE_BYTES_MAX + 1);
    lines.finish(&mut |_| panic!("nothing is left"));
}

#[test]
fn labels_variables_and_the_tag_are_written_beside_each_line() {
    let options = [("labels", "colour, none"), ("env", "A"), ("tag", "{{.Name}}-{{.ID}}")];
    let config = config("json-file", &options);
    let labels = [("colour".to_owned(), "blue".to_owned()), ("other".to_owned(), "x".to_owned())].into();
    let record = LogNames { id: &"ab".repeat(32), name: "box", image: "bb:1", image_id: "sha256:cd" };
    let env = ["A=1".to_owned(), "B=2".to_owned()];
    let attributes = config.attributes(&record, &labels, &env);
    let folder = Folder::new();
    let origin = Origin { attributes, ..Origin::default() };
    Writer::open(&config, &folder.0, &origin, None).unwrap().write(Stream::Stdout, T0, b"x\n").unwrap();
    let line = std::fs::read_to_string(folder.0.join("container-json.log")).unwrap();
    let line: serde_json::Value = serde_json::from_str(&line).unwrap();
    let expected = serde_json::json!({"colour": "blue", "A": "1", "tag": "box-abababababab"});
    assert_eq!((&line["attrs"], line["log"].as_str()), (&expected, Some("x\n")));
    assert_eq!(read(&config, &folder, &Query::default())[0].text, b"x\n");
}

#[test]
fn follower_keeps_up_with_several_rotations_between_reads() {
    let folder = Folder::new();
    let config = config("json-file", &[("max-size", "1k"), ("max-file", "4")]);
    let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
    let mut next = 0;
    let mut write = |count: usize| {
        for _ in 0..count {
            writer.write(Stream::Stdout, T0, format!("line {next}\n").as_bytes()).unwrap();
            next += 1;
        }
    };
    write(5);
    // Numbers of lines to write between two reads. A log file holds about 14 lines, so the first
    // three bursts fit in the four retained files. The last burst does not, so some of its lines
    // are lost.
    let mut bursts = [10, 30, 20, 200].into_iter();
    let mut got = Vec::new();
    let mut gaps = Vec::new();
    let query = Query::default();
    query
        .read_and_follow(
            &config,
            &folder.0,
            &mut |entry| {
                let number: usize = String::from_utf8_lossy(&entry.text)[5..].trim().parse().unwrap();
                if entry.after_gap {
                    gaps.push(number);
                }
                got.push(number);
                Ok(())
            },
            &mut || match bursts.next() {
                Some(count) => {
                    write(count);
                    Follow::Wait
                }
                None => Follow::Stop,
            },
        )
        .unwrap();
    let [gap] = gaps[..] else { panic!("expected one gap, got {gaps:?}") };
    let held = got.iter().position(|number| *number == gap).unwrap();
    assert!(held >= 65 && gap > held, "only the last burst may lose lines: {got:?}");
    assert!(got.iter().copied().eq((0..held).chain(gap..265)), "{got:?}");
}

#[test]
fn the_last_lines_are_found_from_the_end_over_blocks_and_files() {
    let folder = Folder::new();
    let config = config("json-file", &[("max-size", "200k"), ("max-file", "3")]);
    let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
    let filler = "x".repeat(1000);
    for number in 0..300u64 {
        writer.write(Stream::Stdout, T0 + number, format!("{number} {filler}\n").as_bytes()).unwrap();
    }
    let numbers = |query: Query| -> Vec<u64> {
        let number = |entry: &Entry| entry.time - T0;
        read(&config, &folder, &query).iter().map(number).collect()
    };
    for tail in [1, 2, 50, 60, 61, 62, 120, 200, 299, 300] {
        let want: Vec<u64> = (300 - tail..300).collect();
        let tail = usize::try_from(tail).unwrap();
        assert_eq!(numbers(Query { tail: Some(tail), ..Query::default() }), want, "tail {tail}");
    }
    assert_eq!(numbers(Query { tail: Some(1000), ..Query::default() }).len(), 300);
    for since in [0, 1, 77, 180, 181, 182, 250, 299, 300] {
        let want: Vec<u64> = (since..300).collect();
        assert_eq!(numbers(Query { since: Some(T0 + since), ..Query::default() }), want, "since {since}");
    }
    assert_eq!(numbers(Query { tail: Some(2), until: Some(T0 + 9), ..Query::default() }), [8, 9]);
}

#[test]
fn stuck_syslog_drops_lines_and_gets_the_count_on_recovery() {
    let folder = Folder::new();
    let path = folder.0.join("log");
    let daemon = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    daemon.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
    let address = format!("unixgram://{}", path.display());
    let config = config("syslog", &[("syslog-address", &address)]);
    let origin =
        Origin { attributes: [(LOG_TAG.to_owned(), "t".to_owned())].into_iter().collect(), ..Origin::default() };
    let mut writer = Writer::open(&config, &folder.0, &origin, None).unwrap();
    let received = |daemon: &std::os::unix::net::UnixDatagram| {
        let mut bytes = [0; 256];
        let count = daemon.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..count]).into_owned()
    };
    // Write more lines than the socket queue can hold while the daemon is not reading. A writer
    // that blocks would hang here.
    let flood: String = (0..100_000).map(|number| format!("{number}\n")).collect();
    assert!(writer.write(Stream::Stdout, T0, flood.as_bytes()).is_err(), "the loss is reported");
    assert_eq!(received(&daemon), "<30>t: 0");
    while received(&daemon).starts_with("<30>") && {
        let mut byte = [0];
        daemon.set_nonblocking(true).unwrap();
        let more = nix::sys::socket::recv(
            std::os::fd::AsRawFd::as_raw_fd(&daemon),
            &mut byte,
            nix::sys::socket::MsgFlags::MSG_PEEK,
        );
        daemon.set_nonblocking(false).unwrap();
        more.is_ok()
    } {}
    writer.write(Stream::Stdout, T0, b"again\n").unwrap();
    let notice = received(&daemon);
    assert!(notice.starts_with("<28>t: ") && notice.ends_with("lines were lost"), "{notice}");
    assert_eq!(received(&daemon), "<30>t: again");
    // Simulate a restart of the logging daemon by closing and recreating its socket.
    drop(daemon);
    std::fs::remove_file(&path).unwrap();
    assert!(writer.write(Stream::Stdout, T0, b"nobody\n").is_err());
    let daemon = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    writer.write(Stream::Stderr, T0, b"back\n").unwrap();
    assert_eq!(received(&daemon), "<28>t: 1 lines were lost");
    assert_eq!(received(&daemon), "<27>t: back");
}

/// Returns a 50 KB line of multi-byte UTF-8 characters, for checking that long lines are never
/// split in the middle of a character.
fn long_line() -> String {
    format!("a{}\n", "é—".repeat(10_000))
}

#[test]
fn a_long_line_stays_whole() {
    for driver in ["json-file", "k8s-file"] {
        let folder = Folder::new();
        let config = config(driver, &[("max-size", "40k"), ("max-file", "9")]);
        let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
        let long = long_line();
        // Write the long stdout line in chunks, as it would arrive from a pipe, and insert a stderr
        // line between two chunks.
        let mut lines = Lines::default();
        for (at, part) in long.as_bytes().chunks(5_001).enumerate() {
            lines.push(part, &mut |text| writer.write(Stream::Stdout, T0 + at as u64, text).unwrap());
            if at == 4 {
                writer.write(Stream::Stderr, T0 + 4, b"between\n").unwrap();
            }
        }
        writer.write(Stream::Stdout, T0 + 90, b"prompt> ").unwrap();
        writer.write(Stream::Stdout, T0 + 91, b"next\n").unwrap();
        let texts = |tail| -> Vec<String> {
            let entries = read(&config, &folder, &Query { tail, ..Query::default() });
            entries.into_iter().map(|entry| String::from_utf8(entry.text).unwrap()).collect()
        };
        let all = ["between\n", &long, "prompt> ", "next\n"];
        assert!(texts(None) == all, "{driver}: {:?}", texts(None).iter().map(String::len).collect::<Vec<_>>());
        for tail in 0..=4 {
            assert!(texts(Some(tail)) == all[4 - tail..], "{driver}: the last {tail}");
        }
    }
}

#[test]
fn reading_resumes_at_a_position_despite_identical_lines() {
    let folder = Folder::new();
    let config = config("json-file", &[("max-size", "1k"), ("max-file", "4")]);
    let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
    let mut written = 0;
    let mut write = |count: usize| {
        for _ in 0..count {
            written += 1;
            // All lines have the same text, and every five share a timestamp, so only the file
            // position can tell them apart.
            writer.write(Stream::Stdout, T0 + written / 5, b"again\n").unwrap();
        }
    };
    let query = |tail| Query { tail: Some(tail), ..Query::default() };
    let first = query(0).part(&config, &folder.0, None, 1 << 20).unwrap();
    assert_eq!((first.entries.len(), first.gap), (0, false));
    let mut next = first.next;
    // Write batches that cause zero, one or two log rotations. Reading from the saved position must
    // return exactly the new lines each time.
    for count in [1, 1, 3, 0, 20, 30] {
        write(count);
        let at: Position = next.to_string().parse().unwrap();
        let part = query(0).part(&config, &folder.0, Some(at), 1 << 20).unwrap();
        assert_eq!((part.entries.len(), part.gap), (count, false));
        next = part.next;
    }
    // A reader with a small byte limit still gets every line.
    write(10);
    let mut got = 0;
    while got < 10 {
        let part = query(0).part(&config, &folder.0, Some(next), 2 * size_of::<crate::log::Entry>()).unwrap();
        assert_eq!(part.entries.len(), 2);
        (got, next) = (got + 2, part.next);
    }
    // Write so much that rotation deletes lines that have not been read. The next read must report
    // a gap.
    write(500);
    let part = query(0).part(&config, &folder.0, Some(next), 1 << 20).unwrap();
    assert!(part.gap && part.entries.len() > 30, "{}", part.entries.len());
    let last = query(2).part(&config, &folder.0, None, 1 << 20).unwrap();
    assert_eq!((last.entries.len(), last.next, last.gap), (2, part.next, false));
    assert!(query(9).part(&config, &folder.0, None, 12).unwrap().gap, "two of nine fit");
}

#[test]
fn until_stops_reading_at_the_first_later_line() {
    let folder = Folder::new();
    let config = config("json-file", &[("max-size", "200k"), ("max-file", "9")]);
    let mut writer = Writer::open(&config, &folder.0, &Origin::default(), None).unwrap();
    for number in 0..10_000 {
        writer.write(Stream::Stdout, T0 + number, b"line\n").unwrap();
    }
    // Append a record with an early timestamp at the end of the log. It appears in the result only
    // if the query wrongly keeps reading past the `until` time.
    let path = crate::log::file(&config, &folder.0).unwrap();
    let trap = serde_json::json!({"log": "trap\n", "stream": "stdout", "time": text::time::rfc3339(T0)});
    std::fs::write(&path, format!("{}{trap}\n", std::fs::read_to_string(&path).unwrap())).unwrap();
    for (tail, first) in [(None, 0), (Some(3), 5_998), (Some(4_000), 2_001), (Some(9_000), 0)] {
        let entries = read(&config, &folder, &Query { tail, since: None, until: Some(T0 + 6_000) });
        assert!(entries.iter().map(|entry| entry.time - T0).eq(first..=6_000), "tail {tail:?}");
    }
}
