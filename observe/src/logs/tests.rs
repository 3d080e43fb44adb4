//! Tests of searching, following and archiving, with log files in a temporary directory.

mod naive;
mod rig;
mod surroundings;

use super::*;
use engine::log::Stream;
use rig::{Rig, SECOND, Source, size};
use std::fs;

/// Follows until the cursor rests, and returns the lines.
fn drain(rig: &Rig, search: &Search, cursor: &mut Cursor) -> Vec<Line> {
    let mut lines = Vec::new();
    loop {
        let mut batch = rig.host.follow_logs("n1", search, Some(cursor)).unwrap();
        assert_eq!(batch.warnings, [""; 0]);
        lines.append(&mut batch.lines);
        let previous = std::mem::replace(cursor, batch.cursors["n1"].clone());
        let places =
            |cursor: &Cursor| cursor.positions.values().map(|at| (at.first, at.inode, at.offset)).collect::<Vec<_>>();
        if places(&previous) == places(cursor) {
            return lines;
        }
    }
}

/// Writes about 1 KB in each of `count` seconds. The lines are numbered.
fn fill(source: &mut Source, start: Nanos, count: u64) {
    let padding = "lorem ipsum ".repeat(80);
    (0..count).for_each(|number| source.say(start + number * SECOND, &format!("line-{number}. {padding}")));
}

fn counting(query: &str) -> Search {
    Search { query: query.into(), count: true, limit: 0, ..Search::default() }
}

#[test]
fn pages_of_several_containers_and_files_have_each_line_once_in_order() {
    let rig = Rig::new();
    let mut sources = ["a", "b"].map(|name| rig.container(name, "json-file", "200", 50));
    for number in 0..40 {
        sources[usize::from(number % 20 >= 10)]
            .say(rig.start + number / 20, &format!(r#"{{"n":{number},"odd":{}}}"#, number % 2));
    }
    let mut search = Search { limit: 7, buckets: 10, ..Search::default() };
    let mut numbers = Vec::new();
    let first = rig.search(&search);
    assert_eq!((first.total, first.histogram.unwrap().counts.iter().sum()), (Some(40), 40_u64));
    assert_eq!(first.fields[1].values, [("1".to_owned(), 4), ("0".to_owned(), 3)]);
    loop {
        // Each container stands for a node.
        let of = |name: &str| rig.search(&Search { containers: vec![name.into()], ..search.clone() });
        let page = Answer::merge(search.limit, search.buckets, [of("a"), of("b")]);
        assert_eq!(page, Answer { bytes_read: page.bytes_read, ..rig.search(&search) });
        numbers.extend(page.lines.iter().map(|line| line.fields["n"].parse::<u64>().unwrap()));
        search.before = page.lines.last().map(|line| line.id);
        if !page.more {
            break;
        }
    }
    assert_eq!(numbers, (0..40).rev().collect::<Vec<_>>());
}

#[test]
fn a_search_reads_only_the_blocks_that_it_needs() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "1g", 1);
    let start = rig.start - 4000 * SECOND;
    fill(&mut source, start, 3000);
    let raw = size(&source.path());
    assert!(rig.search(&Search { limit: 5, ..Search::default() }).bytes_read < raw / 10);
    let early = Search { since: Some(start + 5 * SECOND), until: Some(start + 9 * SECOND), ..counting("") };
    assert!(matches!(rig.search(&early), Answer { total: Some(5), bytes_read, .. } if bytes_read < raw / 2));

    let late = rig.host.search_logs("n1", &Search { timeout_ms: 0, ..counting("") }).unwrap();
    assert!(late.truncated[0].reason.contains("time limit") && late.truncated[0].complete_after.is_some());

    let original = fs::read(&source.remove()[0]).unwrap();
    assert!(matches!(rig.archive(), Archived { files: 1, archive_bytes, .. } if archive_bytes < raw / 5));
    assert!(zstd::decode_all(&fs::read(&rig.segments()[0]).unwrap()[..]).unwrap() == original);
    assert!(
        matches!(rig.search(&counting("ne-1500.")), Answer { total: Some(1), bytes_read, .. } if bytes_read < raw / 2)
    );
    assert!(matches!(rig.search(&counting("absent")), Answer { total: Some(0), bytes_read: 0, .. }));
    assert_eq!(rig.search(&counting("ipsum")).total, Some(3000));
}

#[test]
fn a_file_is_found_again_after_it_was_rotated_and_archived() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "100", 5);
    source.say(rig.start, "one");
    let selection = catalog::Selection { node: "", container: &|_| true, segment: &|_| true };
    let mut log = catalog::list(rig.host.engine(), &selection, &mut catalog::Warnings::default()).remove(0);
    let mut read = || {
        let mut buffer = file::buffer();
        let found = log.read(rig.host.engine(), 0, |file| file.read_from(0, 1000, &mut buffer));
        found.map(|(_, bytes)| buffer[bytes].starts_with(br#"{"log":"one"#)).ok()
    };
    source.say(rig.start + 1, "two");
    assert_eq!(read(), Some(true));
    source.remove();
    assert_eq!(read(), Some(true));
    rig.archive();
    assert_eq!(read(), Some(true));

    let later = rig.start + 8 * 86_400 * SECOND;
    let expire = || {
        rig.host.archive_logs(later).unwrap();
        rig.host.expire_removed(&Settings::default(), later);
        (rig.segments().len(), rig.host.engine().removed().len())
    };
    assert_eq!(expire(), (2, 1), "the clock may have jumped");
    // A block of metrics shows that the time has really passed.
    let metrics = rig.host.engine().observe_folder().join("metrics");
    fs::create_dir(&metrics).unwrap();
    fs::write(metrics.join(format!("15m-{}-{}-0.merged", rig.start / 1_000_000, later / 1_000_000)), "").unwrap();
    assert_eq!((expire(), read()), ((0, 0), None));
}

#[test]
fn an_interrupted_or_failed_archiving_loses_and_repeats_no_line() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "100", 5);
    source.say(rig.start, "one");
    source.say(rig.start, "two");
    let files = source.remove();
    let folder = rig.host.engine().observe_folder();
    // A link to nowhere makes every write fail, as a full disk does.
    std::os::unix::fs::symlink("missing", folder.join("logs")).unwrap();
    assert!(rig.host.archive_logs(rig.start).unwrap_err().to_string().starts_with("failed to archive"));
    assert_eq!(rig.texts(""), ["one", "two"]);
    fs::remove_file(folder.join("logs")).unwrap();

    // A kill leaves a draft, or a plain file beside its segments.
    fs::hard_link(&files[1], folder.join("copy")).unwrap();
    rig.archive();
    fs::rename(folder.join("copy"), &files[1]).unwrap();
    fs::write(folder.join("logs/.new-1"), "half").unwrap();
    assert_eq!(rig.texts(""), ["one", "two"]);
    rig.archive();
    assert_eq!((rig.texts(""), rig.segments().len(), files[1].exists()), (vec!["one".into(), "two".into()], 2, false));

    fs::write(&rig.segments()[0], "damaged").unwrap();
    let answer = rig.host.search_logs("n1", &Search::default()).unwrap();
    assert_eq!((answer.lines.len(), answer.warnings.len()), (1, 1));
}

#[test]
fn damaged_records_and_endless_lines_do_not_hide_other_lines() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "1g", 1);
    source.say(rig.start, "needle 1");
    let mut file = fs::OpenOptions::new().append(true).open(source.path()).unwrap();
    std::io::Write::write_all(&mut file, &[&vec![0; 1_200_000][..], b"{\"log\":\"needle\n"].concat()).unwrap();
    source.say(rig.start, &format!("needle {}", "x".repeat(1_200_000)));
    source.say(rig.start, "needle 3");
    assert_eq!(rig.texts("needle").len(), 3);
    source.remove();
    rig.archive();
    assert_eq!(rig.texts("needle").len(), 3);
}

#[test]
fn a_match_across_the_parts_of_a_line_is_found_once() {
    let rig = Rig::new();
    let start = "x".repeat(engine::log::LINE_BYTES_MAX - 3) + "nee";
    let mut rotated = rig.container("rotated", "json-file", "20k", 5);
    rotated.say(rig.start, &format!("{start}dle {start}"));
    let mut interrupted = rig.container("interrupted", "json-file", "1g", 1);
    interrupted.write(Stream::Stderr, rig.start, &start);
    interrupted.say(rig.start, &"y".repeat(100_000));
    interrupted.write(Stream::Stderr, rig.start, "dle\n");
    let mut long = rig.container("long", "json-file", "1g", 1);
    long.say(rig.start, &format!("first {} last", "x".repeat(1_200_000)));
    let counts = || ["needle", "first last", "last"].map(|query| rig.texts(query).len());
    assert_eq!(counts(), [2, 1, 1]);
    for source in [rotated, interrupted, long] {
        source.remove();
    }
    rig.archive();
    assert_eq!(counts(), [2, 1, 1]);
}

#[test]
fn following_continues_a_search_across_rotation_removal_and_archiving() {
    let rig = Rig::new();
    let now = kernel::time::now;
    let mut old = rig.container("old", "json-file", "1g", 1);
    old.say(rig.start - 3600 * SECOND, "line of an earlier container");
    old.remove();
    let mut source = rig.container("app", "json-file", "100", 9);
    source.say(now(), "line 1");
    let search = Search { query: "line".into(), follow: true, ..Search::default() };
    let mut cursor = rig.search(&search).cursors["n1"].clone();
    let mut next = || drain(&rig, &search, &mut cursor).into_iter().map(|line| line.text).collect::<Vec<_>>();
    assert_eq!(next(), [""; 0]);
    ["line 2", "other", "line 3"].iter().for_each(|text| source.say(now(), text));
    assert_eq!(next(), ["line 2", "line 3"]);
    source.say(rig.start - 99 * SECOND, "line after the clock was set back");
    assert_eq!(next(), ["line after the clock was set back"]);
    source.say(now(), "line 4");
    source.remove();
    let mut job = rig.container("job", "k8s-file", "1g", 1);
    job.say(now(), "line of a short job");
    job.remove();
    rig.archive();
    let mut last = next();
    last.sort();
    assert_eq!(last, ["line 4", "line of a short job"]);
    assert_eq!(next(), [""; 0]);
}

#[test]
fn searching_and_following_warn_of_a_file_that_rotation_could_not_hand_over() {
    let rig = Rig::new();
    let mut source = rig.container("app", "json-file", "100", 5);
    source.say(rig.start, "one");
    let cursor = rig.search(&Search { follow: true, ..Search::default() }).cursors.remove("n1");
    ["two", "three"].iter().for_each(|text| source.say(rig.start + 1, text));
    let files = source.remove();
    fs::remove_file(&files[1]).unwrap();
    let path = files[0].with_file_name("container.json");
    let mut description: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    description["lost_until"] = (kernel::time::now() + SECOND).into();
    fs::write(path, description.to_string()).unwrap();
    assert!(rig.host.search_logs("n1", &Search::default()).unwrap().warnings[0].contains("are lost"));
    assert!(rig.host.follow_logs("n1", &Search::default(), cursor.as_ref()).unwrap().warnings[0].contains("missing"));
}

#[test]
fn following_a_flood_skips_lines_with_a_warning_and_serves_other_containers() {
    let rig = Rig::new();
    let [mut noisy, mut quiet] = ["noisy", "quiet"].map(|name| rig.container(name, "json-file", "1g", 1));
    let mut cursor = rig.host.follow_logs("n1", &Search::default(), None).unwrap().cursors["n1"].clone();
    noisy.write(Stream::Stdout, rig.start, &"y\n".repeat(1000));
    let records = fs::read(noisy.path()).unwrap();
    fs::write(noisy.path(), records.repeat(usize::try_from(follow::BACKLOG_BYTES_MAX).unwrap() / records.len() + 20))
        .unwrap();
    quiet.say(rig.start, "quiet");
    let (exported, has_more) = rig.host.export_logs("n1", &Search::default(), Some(&cursor)).unwrap();
    assert!(has_more && exported.warnings.is_empty(), "an export skips nothing");
    let batch = rig.host.follow_logs("n1", &Search::default(), Some(&cursor)).unwrap();
    assert!(batch.lines.len() < 10_000 && batch.lines.iter().any(|line| line.text == "quiet"));
    assert!(batch.warnings[0].starts_with("noisy writes faster"), "{:?}", batch.warnings);
    cursor = batch.cursors["n1"].clone();
    noisy.say(rig.start, "calm again");
    assert_eq!(drain(&rig, &Search::default(), &mut cursor).len(), 1);
}

#[test]
fn removed_jobs_of_one_image_share_an_owner_and_no_image_names_a_service() {
    let rig = Rig::new();
    let jobs = ["a", "b"].map(|name| {
        let mut job = rig.container(name, "json-file", "1g", 1);
        job.say(rig.start, "done");
        job
    });
    assert_eq!((rig.texts("done").len(), rig.texts("service:posing").len()), (2, 0));
    drop(jobs.map(Source::remove));
    rig.archive();
    let segments = segment::list(&archive_folder(rig.host.engine())).unwrap();
    assert_eq!(segments[0].owner, segments[1].owner);
}
