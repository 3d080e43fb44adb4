//! Tests of reading series for PromQL, in a temporary store.

use super::*;
use crate::series::Series;
use promql::{Downsampled, STALE};
use std::time::Duration;

const MINUTE: Millis = 60_000;
const DAY: Millis = 24 * 60 * MINUTE;
/// A time in 2026 at which the windows of all tiers start.
const START: Millis = 5200 * 4 * DAY;

struct Store {
    host: Host,
    origin: Origin,
    now: Millis,
    _root: tempfile::TempDir,
}

impl Store {
    fn new() -> Self {
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        std::fs::create_dir(root.path().join("data")).unwrap();
        let host = Host::open(&engine::Roots::below(root.path())).unwrap();
        Self { host, origin: Origin { name: "n1".into(), ..Origin::default() }, now: START + DAY, _root: root }
    }

    /// Stores a series with the value 8 at these seconds after [`START`].
    fn append(&self, labels: &[(&str, &str)], seconds: impl IntoIterator<Item = Millis>) {
        self.host.head_writer("test").append(&[series(labels, seconds)]).unwrap();
    }

    fn try_read(&self, selector: &str, minutes: Millis, want: &Want, samples: usize) -> Result<Vec<Input>, QueryError> {
        let since = START - self.origin.clock_offset_ms;
        let selections = &[Selection { selector: selector.parse().unwrap(), since, until: since + minutes * MINUTE }];
        let deadline = Instant::now() + Duration::from_secs(600);
        let read = Read { selections, want, origin: &self.origin, now: self.now, deadline, project_samples: None };
        let mut series = self.host.select(read, &mut SampleBudget::new(samples))?.series.remove(0);
        merge(&mut series);
        Ok(series)
    }

    fn read(&self, selector: &str) -> Vec<Input> {
        self.try_read(selector, 60, &Want::Samples, usize::MAX).unwrap()
    }

    fn labels(&self, selector: &str, want: &Want) -> Vec<String> {
        self.try_read(selector, 60, want, usize::MAX).unwrap().iter().map(|series| series.labels.to_string()).collect()
    }
}

fn series(labels: &[(&str, &str)], seconds: impl IntoIterator<Item = Millis>) -> Series {
    let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    Series { labels, samples: seconds.into_iter().map(|second| (START + second * 1000, 8.0)).collect() }
}

/// Returns the seconds after [`START`] at which a series ends.
fn ends(series: &Input) -> Vec<Millis> {
    series.samples.iter().filter(|(_, value)| is_stale(*value)).map(|(time, _)| (time - START) / 1000).collect()
}

#[test]
fn the_series_of_a_container_ends_one_interval_after_its_last_sample() {
    let mut store = Store::new();
    store.append(&[(NAME, "m"), ("id", "c")], [0, 10, 30, 100, 110]);
    store.append(&[(NAME, "other")], [0, 100]);
    assert_eq!(ends(&store.read("m")[0]), [40, 120], "one missing sample is no gap");
    assert!(ends(&store.read("other")[0]).is_empty());
    assert_eq!(ends(&store.try_read("m", 1, &Want::Samples, 100).unwrap()[0]), [40]);
    store.now = START + 115_000;
    assert_eq!(ends(&store.read("m")[0]), [40]);
    store.now = START + 121_000;
    assert_eq!(ends(&store.read("m")[0]), [40, 120], "no such container runs, so the sample is not late");
}

#[test]
fn series_get_the_labels_of_their_node_unless_they_describe_the_mesh() {
    let store = Store::new();
    store.append(&[(NAME, "container_threads"), ("id", "c")], [0]);
    store.append(&[(NAME, "visits"), ("id", "c"), ("name", "web.1"), ("service", "web"), ("node", "x")], [0]);
    store.append(&[(NAME, "rule:sum"), (MESH_WIDE, "1"), ("node", "n2")], [0]);
    let expected = [
        r#"container_threads{id="c", instance="n1", job="cadvisor", node="n1"}"#,
        r#"rule:sum{node="n2"}"#,
        r#"visits{exported_node="x", id="c", instance="web.1", job="web", name="web.1", node="n1", service="web"}"#,
    ];
    for is_compacted in [false, true] {
        assert_eq!(store.labels(r#"{node=~"n.*"}"#, &Want::Series), expected, "{is_compacted}");
        assert_eq!(store.labels(r#"{job="web"}"#, &Want::Values(NAME.into())), ["visits"]);
        assert_eq!(store.labels(r#"{node="n2"}"#, &Want::Names), [NAME, "node"]);
        store.host.compact_metrics(store.now).unwrap();
    }
}

#[test]
fn a_selector_can_tell_recorded_series_from_scraped_ones() {
    let store = Store::new();
    store.append(&[(NAME, "m"), ("id", "c"), ("instance", "a")], [0]);
    store.append(&[(NAME, "m"), (MESH_WIDE, "1"), ("instance", "b")], [0]);
    assert_eq!(store.labels("m{__mesh__='1'}", &Want::Samples), [r#"m{__mesh__="1", instance="b"}"#]);
}

#[test]
fn the_usage_of_a_container_has_the_labels_of_cadvisor() {
    let mut store = Store::new();
    store.origin.id = "ID".into();
    let id = "a".repeat(64);
    store.append(&[(NAME, "container_threads"), ("id", &id), ("service", "s_web"), ("stack", "s")], [0]);
    store.append(&[(NAME, "container_threads"), ("id", &id), ("service", "db"), ("project", "p")], [0]);
    store.append(&[(NAME, "visits"), ("id", &id), ("service", "db"), ("project", "p")], [0]);
    let of_docker = |selector: &str| {
        let [series] = store.read(selector).try_into().unwrap();
        let short = |(label, value): (&str, &str)| {
            Some(format!("{}={value}", label.strip_prefix("container_label_com_docker_")?))
        };
        series.labels.iter().filter_map(short).collect::<Vec<_>>()
    };
    let instance = of_docker(r#"{id=~"/docker/a+", container_label_com_docker_swarm_node_id="ID"}"#);
    assert_eq!(instance, ["stack_namespace=s", "swarm_node_id=ID", "swarm_service_name=s_web"]);
    let composed = of_docker(r#"{container_label_com_docker_compose_project="p"}"#);
    assert_eq!(composed, ["compose_project=p", "compose_service=db"]);
    assert!(of_docker(r#"{id=~"a+"}"#).is_empty(), "a scraped program keeps its labels");
}

#[test]
fn the_time_of_a_host_is_divided_among_its_processors() {
    let store = Store::new();
    store.append(&[(NAME, "machine_cpu_cores")], [0]);
    store.append(&[(NAME, "node_cpu_seconds_total"), ("mode", "idle")], [0]);
    let shares = store.read("node_cpu_seconds_total");
    assert!(shares.len() == 8 && shares.iter().all(|share| share.samples == [(START, 1.0)]), "{shares:?}");
    assert_eq!(store.read(r#"node_cpu_seconds_total{cpu="7"}"#).len(), 1);
    let up = store.read(r#"up{job="node"}"#);
    assert_eq!(up, [Input { samples: vec![(START, 1.0)], ..store.origin.down(START) }]);
}

#[test]
fn the_sum_of_all_disks_stands_in_only_while_no_details_are_recorded() {
    let store = Store::new();
    let name = "node_disk_read_bytes_total";
    store.append(&[(NAME, name)], (0..=5).map(|at| at * 10));
    store.append(&[(NAME, name), ("device", "a"), ("job", "node")], [15, 25]);
    store.append(&[(NAME, sums::REFERENCE[0]), ("collector", "netdev"), ("job", "node")], [15, 25]);
    let [sum] = store.read(r#"node_disk_read_bytes_total{device!="a"}"#).try_into().unwrap();
    assert_eq!(Vec::from_iter(sum.samples.iter().map(|(time, _)| (time - START) / 1000)), [0, 10, 15, 40, 50]);
    assert_eq!((ends(&sum), ends(&store.read(r#"{device="a"}"#)[0])), (vec![15], vec![35]));
    assert_eq!(store.host.samples(&name.parse().unwrap(), 0, store.now).unwrap().len(), 1, "graphs get the sum");
}

#[test]
fn summaries_are_read_apart_and_by_the_clock_of_the_asking_node() {
    let mut store = Store::new();
    store.append(&[(NAME, "node_load1")], [5]);
    store.host.append_summaries("n2", 10_000, &[series(&[(NAME, "node_load1")], [20])]).unwrap();
    assert_eq!(store.read("node_load1")[0].samples, [(START + 5000, 8.0)]);
    store.origin = Origin { name: "n2".into(), id: String::new(), clock_offset_ms: 20_000, summaries: true };
    let summary = store.read("node_load1");
    assert_eq!((summary.len(), summary[0].labels.get("node")), (1, "n2"));
    assert_eq!((summary[0].samples[0], ends(&summary[0])), ((START, 8.0), vec![10]));
}

#[test]
fn a_downsampled_series_names_its_resolution_and_ends_as_before() {
    let mut store = Store::new();
    store.append(&[(NAME, "m"), ("id", "c")], (0..=60).map(|at| at * 10));
    // Later samples show that the time has really passed.
    store.append(&[(NAME, "later")], (1..=36).map(|at| at * 7200));
    store.now = START + 3 * DAY;
    store.host.compact_metrics(store.now).unwrap();
    let series = store.read("m").remove(0);
    assert_eq!(series.downsampled, [Downsampled { until: START + 10 * MINUTE, resolution: MINUTE }]);
    assert_eq!((series.samples.len(), ends(&series)), (12, vec![610]));
}

#[test]
fn a_read_stops_at_its_budget() {
    let store = Store::new();
    store.append(&[(NAME, "m")], 0..100);
    let error = store.try_read("m", 60, &Want::Samples, 99).unwrap_err();
    assert!(error.to_string().contains("more than 99 samples"), "{error}");
}

#[test]
fn copies_of_a_series_become_one_that_ends_with_the_last_copy() {
    let copy = |samples: &[(Millis, f64)]| {
        let samples = samples.iter().map(|(second, value)| (START + second * 1000, *value)).collect();
        Input { samples, ..Input::default() }
    };
    let mut all = vec![copy(&[(0, 1.0), (10, 1.0), (21, STALE)]), copy(&[(10, 1.0), (20, 1.0), (30, STALE)])];
    merge(&mut all);
    assert_eq!((all.len(), all[0].samples.len(), ends(&all[0])), (1, 4, vec![30]));
    let mut all = vec![copy(&[(0, 1.0)]), copy(&[(10, 1.0), (20, STALE)])];
    merge(&mut all);
    assert_eq!(ends(&all[0]), [20], "the copy of a former writer hides no end");
}

#[test]
fn only_selections_that_overlap_share_a_pass() {
    let at = |since, until| Selection { selector: "m".parse().unwrap(), since, until };
    let selections = [at(100, 200), at(0, 10), at(150, 160), at(190, 300)];
    let numbers = |group: &Vec<(usize, _)>| group.iter().map(|(number, _)| *number).collect::<Vec<_>>();
    assert_eq!(overlapping(&selections).iter().map(numbers).collect::<Vec<_>>(), [vec![1], vec![0, 2, 3]]);
}

#[test]
fn a_project_beyond_its_share_of_the_samples_is_left_out_whole() {
    let store = Store::new();
    for (id, count) in [("loud", 300), ("quiet", 3)] {
        store.host.scrape_writer(id, "c").append(&[series(&[(NAME, "m"), (PROJECT_ID, id)], 0..count)]).unwrap();
    }
    let read_all = |selector: &str, ranges: &[(Millis, Millis)], share| {
        let of = |&(since, until): &(Millis, Millis)| Selection { selector: selector.parse().unwrap(), since, until };
        let selections = &Vec::from_iter(ranges.iter().map(of));
        let deadline = Instant::now() + Duration::from_secs(600);
        let read = Read {
            selections,
            want: &Want::Samples,
            origin: &store.origin,
            now: store.now,
            deadline,
            project_samples: Some(share),
        };
        let found = store.host.select(read, &mut SampleBudget::new(400)).unwrap();
        (found.series[0].len(), Vec::from_iter(found.omitted).join(" "))
    };
    let day = (START, START + DAY);
    let read = |selector: &str| read_all(selector, &[day], 100);
    for place in ["head files", "blocks"] {
        assert_eq!(read("m"), (1, "loud".to_owned()), "{place}");
        assert_eq!(read(r#"m{shoal_project_id!=""}"#), (1, "loud".to_owned()), "{place}");
        assert_eq!(read(r#"m{shoal_project_id=~"loud|quiet"}"#), (2, String::new()), "{place}");
        store.host.compact_metrics(store.now).unwrap();
    }
    assert_eq!(read_all("m", &[day; 5], 350), (1, "loud".to_owned()), "each selector gets a copy");
    assert_eq!(read_all("m", &[(START, START), (START + 1, START + DAY)], 200), (1, "loud".to_owned()), "two passes");
}
