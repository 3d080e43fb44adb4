//! Tests of the store in a temporary directory.

use super::plan::{Block, MAX_PROJECT_BLOCKS, State, deletions};
use super::*;
use crate::metrics::Aggregate;
use crate::metrics::names::{container_labels, container_metric};
use crate::metrics::track::Sample;
use crate::series::{Labels, NAME};
use engine::Roots;
use engine::observe::{ContainerField, ContainerPoint};
use std::fs;
use std::time::Duration;

const HOUR: Millis = 3_600_000;
const DAY: Millis = 24 * HOUR;
/// A time in 2026 at which the windows of all tiers start.
const START: Millis = 5200 * 4 * DAY;

struct Store {
    host: Host,
    root: tempfile::TempDir,
}

impl Store {
    fn new() -> Self {
        // The store syncs each block, which takes no time in memory.
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        fs::create_dir(root.path().join("data")).unwrap();
        Self { host: Host::open(&Roots::below(root.path())).unwrap(), root }
    }

    /// Appends `count` samples of the metric `m`, ten seconds apart, and returns them.
    fn append(&self, start: Millis, count: i32) -> Vec<(Millis, f64)> {
        let samples: Vec<_> = (0..count).map(|at| (start + Millis::from(at) * 10_000, f64::from(at).sqrt())).collect();
        self.host.head_writer("test").append(&[series("a", samples.clone())]).unwrap();
        samples
    }

    fn samples(&self) -> Vec<(Millis, f64)> {
        let series = self.host.samples(&Selector::metric("m"), 0, END_OF_TIME).unwrap();
        series.into_iter().flat_map(|series| series.samples).collect()
    }

    fn compact(&self, now: Millis) -> Vec<Block> {
        self.host.compact_metrics(now).unwrap();
        self.host.store().blocks().unwrap()
    }
}

fn series(id: &str, samples: Vec<(Millis, f64)>) -> Series {
    Series { labels: Labels::from([(NAME.into(), "m".into()), ("id".into(), id.into())]), samples }
}

fn block(tier: Tier, first: Millis, last: Millis) -> Block {
    Block::parse(&format!("{}-0.merged", Block::prefix(tier, (first, last))), 10).unwrap()
}

#[test]
fn a_block_that_spans_the_retention_takes_no_more_samples() {
    const MINUTE: Millis = 60_000;
    let new = |at| Block { state: super::plan::State::New, ..block(Tier::Raw, at, at + 1) };
    let mut blocks = vec![block(Tier::Raw, 0, 6 * MINUTE)];
    blocks.extend((1..=5).map(|number| new(6 * MINUTE + number)));
    let merged = |retention| {
        let policy = super::plan::Policy::new(retention, 1 << 30);
        super::plan::next_job(&blocks, &policy, 7 * MINUTE).unwrap().inputs.len()
    };
    assert_eq!([merged(5 * MINUTE), merged(60 * MINUTE)], [5, 6]);
}

#[test]
fn no_sample_is_lost_or_doubled_wherever_compaction_is_killed() {
    let store = Store::new();
    let mut expected = Vec::new();
    let folder = store.host.store();
    for round in 0..7 {
        expected.extend(store.append(START + round * 1_500_000, 150));
        let read = |name: String| (fs::read(folder.0.join(&name)).unwrap(), name);
        let before: Vec<_> = folder.names().unwrap().into_iter().map(read).collect();
        store.compact(START + 3 * HOUR);
        assert_eq!(store.samples(), expected);
        // A process that is killed after writing its output leaves its inputs behind.
        before.iter().for_each(|(bytes, name)| fs::write(folder.0.join(name), bytes).unwrap());
        assert_eq!(store.samples(), expected);
    }
    let first_window: Vec<_> =
        store.compact(START + 3 * HOUR).into_iter().filter(|block| block.first < START + 2 * HOUR).collect();
    assert_eq!(first_window.len(), 1, "{first_window:?}");
    assert_eq!(store.samples(), expected);
}

#[test]
fn readers_see_every_sample_while_writers_and_compaction_run() {
    let store = Store::new();
    std::thread::scope(|threads| {
        let writer = threads.spawn(|| {
            let mut writer = store.host.head_writer("test");
            (0..150).for_each(|at| writer.append(&[series("a", vec![(START + at * 10_000, 1.0)])]).unwrap());
        });
        let compaction = threads.spawn(|| (0..20).for_each(|_| drop(store.compact(START + HOUR))));
        let mut seen = 0;
        while !writer.is_finished() || !compaction.is_finished() {
            let samples = store.samples();
            assert!(samples.len() >= seen && (0..).zip(&samples).all(|(at, sample)| sample.0 == START + at * 10_000));
            seen = samples.len();
        }
    });
    assert_eq!(store.samples().len(), 150);
}

#[test]
fn a_ring_is_read_from_its_mark_unless_the_clock_was_set_back() {
    let point = |time| {
        let mut point = ContainerPoint::new(time);
        point.set(ContainerField::CpuNs, Some(1_234_567_890));
        point
    };
    let own = [("shoal.service".into(), "web".into()), ("shoal.instance".into(), "x1".into())].into();
    let labels = container_labels("c", "web.2.x1", "nginx", &own);
    for (mark, expected) in [(1000, 2), (3000, 0), (9000, 3)] {
        let mut marks = Marks::new();
        let mut windows = Windows::new(HOUR);
        marks.rings.insert("c".into(), mark);
        let selection = Selection { wanted: Filter::ALL, range: (0, END_OF_TIME), marks: &marks, interval: 1000 };
        let points = || [1000, 2000, 3000].map(point).to_vec();
        assert_eq!(selection.add("c", &labels, container_metric, points, &mut windows), Some(3000));
        let tracks: Vec<Track> = windows.take().flatten().collect();
        assert_eq!(tracks.iter().map(|track| track.samples.len()).sum::<usize>(), expected);
        assert!(tracks.iter().all(|track| track.samples[0].value == 1.234 && track.key.labels()["slot"] == "2"));
    }
}

#[test]
fn a_reader_finds_each_series_among_many_chunks_and_follows_the_head() {
    let store = Store::new();
    let samples = |number: i32, from: i32| {
        (from..from + 40).map(|at| (START + Millis::from(at) * 10_000, f64::from(at * at * number))).collect::<Vec<_>>()
    };
    let named = |number: i32, samples| {
        let labels = [(NAME.into(), format!("m{}", number / 150)), ("id".into(), number.to_string())];
        Series { labels: labels.into(), samples }
    };
    let mut writer = store.host.head_writer("test");
    let check = |count: usize| {
        for number in [0, 149, 150, 420, 899] {
            let selector = Selector::metric(&format!("m{}", number / 150)).with("id", &number.to_string());
            let expected = [samples(number, 0), samples(number, 40)].concat()[..count].to_vec();
            assert_eq!(store.host.samples(&selector, 0, END_OF_TIME).unwrap(), [named(number, expected)]);
        }
    };
    writer.append(&(0..900).map(|number| named(number, samples(number, 0))).collect::<Vec<_>>()).unwrap();
    check(40);
    store.compact(START + HOUR);
    for at in 0..3 {
        let one = |number| named(number, vec![samples(number, 40)[at]]);
        writer.append(&(0..900).rev().map(one).collect::<Vec<_>>()).unwrap();
        check(41 + at);
    }
}

#[test]
fn an_incomplete_record_is_ignored_and_overwritten() {
    let store = Store::new();
    let mut expected = store.append(START, 3);
    store.append(START + 30_000, 3);
    let head = File::options().write(true).open(store.host.store().0.join("test.head")).unwrap();
    head.set_len(head.metadata().unwrap().len() - 1).unwrap();
    assert_eq!(store.samples(), expected);
    expected.extend(store.append(START + 60_000, 3));
    assert_eq!(store.samples(), expected);
}

#[test]
fn a_head_file_is_bounded_in_series_and_size() {
    let store = Store::new();
    let mut writer = store.host.head_writer("test");
    let error = writer.append(&vec![Series::default(); MAX_HEAD_SERIES + 1]).unwrap_err();
    assert!(error.to_string().contains("10001 series exceed the limit of 10000"), "{error}");
    assert!(store.host.head_writer("../test").append(&[]).is_err());
    let large = "x".repeat(4 << 20);
    (0..3).for_each(|at| writer.append(&[series(&format!("{large}{at}"), vec![(START, 1.0)])]).unwrap());
    assert_eq!(store.host.store().blocks().unwrap().len(), 2);
    assert!(writer.append(&[series(&large.repeat(3), Vec::new())]).is_err());
}

#[test]
fn samples_pass_through_the_tiers_and_expire() {
    let store = Store::new();
    store.append(START, 360);
    let mut seen = Vec::new();
    for day in [1, 3, 15, 101] {
        // A later block shows that the time has really passed.
        let alive = block(Tier::QuarterHour, START + DAY, START + day * DAY);
        fs::write(store.host.store().0.join(&alive.name), "").unwrap();
        let tier = store.compact(START + day * DAY).iter().find(|block| block.first == START).map(|block| block.tier);
        store.host.store().delete(&alive.name).unwrap();
        seen.push((tier, store.samples().len()));
    }
    assert_eq!(seen, [(Some(Tier::Raw), 360), (Some(Tier::Minute), 61), (Some(Tier::QuarterHour), 5), (None, 0)]);
}

#[test]
fn jumps_of_the_clock_delete_nothing() {
    let store = Store::new();
    let mut expected = store.append(START, 30);
    for now in [START + 3650 * DAY, START - 3650 * DAY, START + HOUR] {
        expected.extend(store.append(now, 30));
        store.compact(now + HOUR);
        store.compact(now + 2 * HOUR);
    }
    let after: Vec<_> = store.samples().into_iter().filter(|sample| sample.0 >= START).collect();
    expected.retain(|sample| sample.0 >= START);
    expected.sort_by_key(|sample| sample.0);
    assert_eq!(after, expected);
}

#[test]
fn the_budget_takes_blocks_from_the_future_and_then_the_oldest() {
    let blocks = [5, 1, 9999, 3].map(|hour| block(Tier::Raw, START + hour * HOUR, START + hour * HOUR));
    assert_eq!(deletions(&blocks, [0; 2], &Policy::new(100 * DAY, 25), START + 6 * HOUR), [&blocks[2], &blocks[1]]);

    let store = Store::new();
    fs::write(store.root.path().join("config.toml"), "[observe]\nmetrics-budget = '8k'").unwrap();
    let all = store.append(START, 4 * 720);
    let bytes: u64 = store.compact(START + 8 * HOUR).iter().map(|block| block.bytes).sum();
    let kept = store.samples();
    assert!(bytes <= 8 << 10 && !kept.is_empty() && kept.len() < all.len() && all.ends_with(&kept));
}

#[test]
fn a_damaged_block_is_skipped_with_a_warning() {
    let store = Store::new();
    store.append(START, 4);
    let path = store.host.store().0.join(&store.compact(START + HOUR)[0].name);
    let intact = fs::read(&path).unwrap();
    let original = store.samples();
    let query = MetricsQuery::new(Selector::metric("m"), START, START + HOUR);
    for at in 0..intact.len() {
        let mut bytes = intact.clone();
        bytes[at] ^= 0x04;
        fs::write(&path, bytes).unwrap();
        let warned = store.host.metrics(&query).unwrap().warnings.iter().any(|warning| warning.contains("damaged"));
        assert_eq!(store.samples(), if warned { &[][..] } else { &original[..] }, "byte {at}");
    }
    fs::write(&path, &intact[..20]).unwrap();
    let later = store.append(START + HOUR, 720);
    assert!(store.compact(START + 3 * HOUR).iter().any(|block| block.state == State::Damaged));
    assert_eq!(store.samples(), later);
}

#[test]
fn a_scan_stops_at_each_limit() {
    let store = Store::new();
    store.append(START, 720);
    store.compact(START + 2 * HOUR);
    for (limits, expected) in [
        (Limits { memory: 1000, ..Limits::QUERY }, "of memory on one node; narrow the selector"),
        (Limits { work: 500, ..Limits::QUERY }, "more than 500 samples"),
        (Limits { time: Duration::ZERO, ..Limits::QUERY }, "more than 0 seconds"),
    ] {
        let error = store.host.fold(Filter::ALL, (0, END_OF_TIME), limits, || (), |(), _, _| Ok(0)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn summaries_appear_only_in_their_own_scope() {
    let store = Store::new();
    store.append(START, 1);
    for (node, value) in [("n2", 2.0), ("n2", 2.0), ("n3", 3.0)] {
        store.host.append_summaries(node, 60_000, &[series("a", vec![(START, value)])]).unwrap();
    }
    let query =
        MetricsQuery { aggregate: Some(Aggregate::Sum), ..MetricsQuery::new(Selector::metric("m"), START, START) };
    for (summaries, expected) in [(false, 0.0), (true, 2.0)] {
        let part = store.host.metrics_part(&query, &Scope { node: Some("n2".into()), clock_offset_ms: 0, summaries });
        assert_eq!(query.merge([part.unwrap()]).series[0].samples, [(START, expected)]);
    }
}

#[test]
fn an_import_needs_timestamps() {
    let store = Store::new();
    let text = "# TYPE m gauge\nm{a=\"} 1 # {\"} 1.5 20.25\nm{a=\"} 1 # {\"} 2 30 # {t=\"x\"} 1 99\nother 1 5\n# EOF\n";
    assert_eq!(store.host.import_metrics("file", text.as_bytes()).unwrap(), 3);
    assert_eq!(store.samples(), [(20_250, 1.5), (30_000, 2.0)]);
    let error = store.host.import_metrics("file", "m 1 2\nm 1\n".as_bytes()).unwrap_err();
    assert!(error.to_string().contains("line 2: expected a timestamp"), "{error}");
}

#[test]
fn a_deleted_data_directory_stays_deleted() {
    let store = Store::new();
    let data = store.root.path().join("data");
    fs::remove_dir(&data).unwrap();
    assert!(Host::open_existing(store.host.engine().roots()).scrape("gone", false, |_| false).is_err());
    assert!(store.host.lock_compaction().unwrap().is_none());
    assert!(store.host.head_writer("test").append(&[]).is_err());
    store.compact(START);
    assert!(!data.exists());
}

#[test]
fn a_busy_container_takes_less_than_a_byte_for_a_sample() {
    use ContainerField as F;
    let mut state = 1u64;
    let mut random = move |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    let mut points = vec![ContainerPoint::new(START.cast_unsigned())];
    for _ in 0..720 {
        let mut point = points[points.len() - 1];
        point.time_ms += 10_000;
        for &field in <F as engine::observe::Field>::ALL {
            let change = match field {
                F::CpuNs | F::CpuUserNs | F::CpuSystemNs => random(500_000_000),
                F::MemoryUsage | F::MemoryRss | F::MemoryCache | F::MemoryWorkingSet => random(200) * 4096,
                F::ReceivedBytes | F::SentBytes => random(1_000_000),
                F::ReceivedPackets | F::SentPackets | F::DiskWrites => random(1000),
                F::DiskWrittenBytes => random(1000) * 4096,
                _ => 0,
            };
            point.set(field, Some(point.get(field).unwrap_or(0) + change));
        }
        points.push(point);
    }
    let store = Store::new();
    let mut windows = Windows::new(Tier::Raw.window());
    let selection =
        Selection { wanted: Filter::ALL, range: (0, START + 2 * HOUR - 1), marks: &Marks::new(), interval: 10_000 };
    selection.add(
        "c",
        &container_labels("c", "web", "nginx", &Labels::new()),
        container_metric,
        || points,
        &mut windows,
    );
    store.host.store().store(&Source::Sampled, &mut windows).unwrap();
    let per_sample = store.host.store().blocks().unwrap()[0].bytes as f64 / (26.0 * 719.0);
    assert!(per_sample < 0.8, "{per_sample}");
}

#[test]
fn scraped_programs_fill_at_most_half_of_the_budget() {
    let at = |hour, source| Block { source, ..block(Tier::Raw, START + hour * HOUR, START + hour * HOUR) };
    let blocks = [at(0, Source::Sampled), at(1, Source::Scraped), at(2, Source::Scraped), at(3, Source::Scraped)];
    let deleted = |heads| deletions(&blocks, heads, &Policy::new(100 * DAY, 40), START + 6 * HOUR);
    assert_eq!(deleted([0, 0]), [&blocks[1]]);
    assert_eq!(deleted([0, 1 << 30]), [&blocks[1], &blocks[2]]);

    let store = Store::new();
    for round in 0..6 {
        store.append(START + round * 10_000, 1);
        store.host.scrape_writer("", "c").append(&[series("b", vec![(START + round * 10_000, 1.0)])]).unwrap();
        store.compact(START + HOUR);
    }
    let merged = store.compact(START + HOUR).into_iter().filter(|block| block.state == State::Merged);
    assert_eq!(merged.map(|block| block.source).collect::<Vec<_>>(), [Source::Sampled, Source::Scraped]);
    assert_eq!(store.samples().len(), 12);
}

#[test]
fn pruning_hides_the_samples_in_rings_and_leaves_the_history_of_tasks() {
    let store = Store::new();
    store.append(START, 3);
    let engine = store.host.engine();
    let load = Selector::metric("node_load1");
    let tasks = engine.observe_folder().join("tasks");
    fs::create_dir(&tasks).unwrap();
    fs::create_dir_all(&engine.roots().run).unwrap();
    let _sampling = engine.sample_host().unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while engine.host_points().is_empty() {
        assert!(Instant::now() < deadline, "the host is not sampled");
        std::thread::yield_now();
    }
    let until = engine.host_points()[0].time_ms.cast_signed();
    assert_eq!(store.host.samples(&load, 0, until).unwrap().len(), 1);
    assert!(store.host.prune_history().unwrap() > 0);
    assert!(store.samples().is_empty() && store.host.samples(&load, 0, until).unwrap().is_empty() && tasks.exists());
}

/// Returns a series of `project` with one sample.
fn series_of(project: &str, id: &str, time: Millis) -> Series {
    let mut series = series(id, vec![(time, 1.0)]);
    series.labels.insert(PROJECT_ID.to_owned(), project.to_owned());
    series
}

#[test]
fn a_project_fails_only_the_queries_that_name_it() {
    for is_scraped in [true, false] {
        let store = Store::new();
        for (project, id) in [("-loud", "a".repeat(9000)), ("quiet", "b".to_owned()), ("", "c".to_owned())] {
            let mut writer =
                if is_scraped { store.host.scrape_writer(project, "c") } else { store.host.head_writer("c") };
            writer.append(&[series_of(project, &id, START)]).unwrap();
        }
        store.compact(START + HOUR);
        for limits in [Limits { work: 5000, ..Limits::QUERY }, Limits { memory: 5000, ..Limits::QUERY }] {
            let read = |project: &dyn Fn(&str) -> bool| {
                let count = |count: &mut usize, _: &Track, _| {
                    *count += 1;
                    Ok(0)
                };
                let found = store.host.fold(Filter { project, ..Filter::ALL }, (START, START), limits, || 0, count);
                found.ok().map(|found| (found.state, Vec::from_iter(found.omitted).join(" ")))
            };
            assert_eq!(read(&|id| id == "quiet"), Some((2, String::new())));
            assert_eq!(read(&|_| true), Some((2, "-loud".to_owned())));
            assert_eq!(read(&|id| id == "-loud"), None);
        }
    }
}

#[test]
fn a_series_of_a_project_continues_from_a_shared_block() {
    let store = Store::new();
    let key = Key::new(&series_of("p", "a", 0).labels);
    let old = Track { key, resolution: 10_000, samples: vec![Sample::new(START, 1.0)] };
    store.host.store().write(&Source::Sampled, Tier::Raw, State::New, [old].into_iter()).unwrap();
    let append = |time| store.host.head_writer("c").append(&[series_of("p", "a", time)]).unwrap();
    append(START + 2 * HOUR);
    store.compact(START + 3 * HOUR);
    // A node fills a gap in its history through a head file.
    append(START + HOUR);
    append(START + 4 * HOUR);
    assert_eq!(store.samples(), [0, 1, 2, 4].map(|hour| (START + hour * HOUR, 1.0)));
}

#[test]
fn a_peer_cannot_create_files_for_projects() {
    let store = Store::new();
    store.host.append_summaries("n2", 10_000, &["p", "q"].map(|id| series_of(id, "a", START))).unwrap();
    assert_eq!(Vec::from_iter(store.compact(START + HOUR).into_iter().map(|block| block.source)), [Source::Summaries]);
    assert_eq!(store.host.samples_of(Some("n2"), &Selector::metric("m"), 0, END_OF_TIME).unwrap().len(), 2);
}

#[test]
fn the_containers_of_a_project_do_not_displace_the_history_of_the_host() {
    let at = |time| Block { source: Source::SampledOf("loud".to_owned()), ..block(Tier::Raw, time, time) };
    let blocks = [block(Tier::Raw, START, START), at(START + 1), at(START + 2), at(START + 3)];
    assert_eq!(deletions(&blocks, [0; 2], &Policy::new(100 * DAY, 30), START + HOUR), [&blocks[1]]);
}

#[test]
fn the_project_with_the_most_blocks_loses_its_own() {
    let at = |time, id| Block { source: Source::of_program(id), ..block(Tier::Raw, START + time, START + time) };
    let mut blocks = vec![at(0, "quiet")];
    blocks.extend((1..).take(MAX_PROJECT_BLOCKS + 1).map(|time| at(time, "loud")));
    let deleted = |blocks, budget| deletions(blocks, [0; 2], &Policy::new(100 * DAY, budget), START + HOUR);
    assert_eq!(deleted(&blocks[..], 1 << 30), [&blocks[1]]);
    assert_eq!(deleted(&blocks[..4], 40), [&blocks[1], &blocks[2]]);
}

#[test]
fn a_project_with_a_backlog_writes_no_further_blocks() {
    let store = Store::new();
    let append = |project| store.host.scrape_writer(project, "c").append(&[series(&"a".repeat(6 << 20), Vec::new())]);
    append("loud").and_then(|()| append("quiet")).unwrap();
    for number in 0..MAX_PROJECT_BLOCKS / 2 {
        fs::write(store.host.store().0.join(format!("project.loud.raw-1-1-{number}.new")), "").unwrap();
    }
    assert!(matches!(append("loud"), Err(StoreError::Backlog { .. })));
    append("quiet").unwrap();
}

#[test]
fn the_rings_of_a_project_count_for_its_share() {
    let store = Store::new();
    let mut rings = Windows::new(Tier::Raw.window());
    rings.add(&Key::new(&series_of("loud", &"a".repeat(9000), 0).labels), 1, &[Sample::new(START, 1.0)]);
    let scan = Scan {
        folder: &store.host.store(),
        details: &store.host.details_file(),
        cache: &store.host.cache,
        wanted: Filter::ALL,
        range: (START, START),
        limits: Limits { memory: 5000, project_samples: 100, ..Limits::QUERY },
        started: Instant::now(),
        omitted: Some(&BTreeSet::new()),
        warnings: Vec::new(),
    };
    assert!(matches!(scan.run(rings, &mut |_, _| Ok(0)), Err(Stop::Exceeded(id)) if id == "loud"));
}

#[test]
fn the_results_of_rules_are_not_in_the_blocks_of_the_host() {
    let store = Store::new();
    let mut recorded = series("a", vec![(START, 1.0)]);
    recorded.labels.insert(crate::metrics::MESH_WIDE.to_owned(), "1".to_owned());
    store.host.rule_writer("rules-a", 1000).append(&[recorded]).unwrap();
    assert_eq!(store.samples().len(), 1);
    assert_eq!(store.compact(START + HOUR)[0].source, Source::Scraped);
    assert_eq!(store.samples().len(), 1);
}

#[test]
fn a_series_is_found_by_a_label_that_is_no_id_of_a_project() {
    let store = Store::new();
    store.host.scrape_writer("team.a", "c").append(&[series_of("team.a", "a", START)]).unwrap();
    store.compact(START + HOUR);
    assert_eq!(store.host.samples(&Selector::metric("m").with(PROJECT_ID, "team.a"), 0, END_OF_TIME).unwrap().len(), 1);
}
