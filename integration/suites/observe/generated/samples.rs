//! Generates the samples that both Prometheus and shoal import.

use integration::Random;
use std::fmt::Write;

/// The time of the first samples, in 2100. shoal would downsample and delete samples of the past.
pub(super) const START: u64 = 4_107_540_600;
/// The number of seconds that the samples span.
const SPAN: u64 = 3000;
/// The upper bounds of the buckets of `latency_bucket`.
const BOUNDS: [&str; 5] = ["0.1", "0.5", "1.0", "2.5", "+Inf"];

/// Returns the samples in the format of OpenMetrics. `extra` starts all label lists.
pub(super) fn text(seed: &str, extra: &str) -> String {
    let mut random = Random::new(seed);
    let mut text = String::new();
    let mut write = |name: &str, labels: &str, millis: u64, value: f64| {
        let value = if value == f64::INFINITY { "+Inf".to_owned() } else { value.to_string() };
        writeln!(text, "{name}{{{extra}{labels}}} {value} {}.{:03}", START + millis / 1000, millis % 1000).unwrap();
    };
    for (app, host) in [("api", "h1"), ("api", "h2"), ("api", "h3"), ("db", "h1"), ("db", "h2"), ("web.é", "h4")] {
        let labels = format!(r#"app="{app}",host="{host}""#);
        for code in ["200", "500"] {
            let mut total = random.below(200) as f64;
            for time in times(&mut random) {
                total = if random.below(60) == 0 { 0.0 } else { total } + random.below(20) as f64;
                write("requests_total", &format!(r#"{labels},code="{code}""#), time, total);
            }
        }
        for time in times(&mut random) {
            // No two of these values are equal, so `topk` has only one right answer.
            let fraction = (0..5).fold(0.0, |fraction, _| (fraction + random.below(256) as f64) / 256.0);
            write("temperature", &labels, time, 100.0 * fraction - 30.0);
        }
        for time in times(&mut random) {
            write("queue", &labels, time, random.below(4) as f64);
        }
        for time in times(&mut random) {
            let special = random.pick(&[f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 0.0]);
            write("odd", &labels, time, if random.below(8) == 0 { special } else { random.below(9) as f64 - 4.5 });
        }
        let mut counts = [0; BOUNDS.len()];
        for time in times(&mut random) {
            counts.iter_mut().for_each(|count| *count += random.below(4));
            for (index, bound) in BOUNDS.iter().enumerate() {
                let count: usize = counts[..=index].iter().sum();
                write("latency_bucket", &format!(r#"{labels},le="{bound}""#), time, count as f64);
            }
        }
    }
    // The version of `db` changes, so a join with it fails while both versions are in the lookback.
    for (app, version, seconds) in [("api", "1", 0..SPAN), ("db", "1", 0..900), ("db", "2", 900..SPAN)] {
        for second in seconds.step_by(30) {
            write("build_info", &format!(r#"app="{app}",version="{version}""#), second * 1000, 1.0);
        }
    }
    text + "# EOF\n"
}

/// Returns the times of a series in milliseconds. It may start late, end early, pause and jitter.
fn times(random: &mut Random) -> Vec<u64> {
    let interval = random.pick(&[10, 15, 15, 30, 60]);
    let first = random.pick(&[0, 0, 0, 7, 600]);
    let last = random.pick(&[SPAN, SPAN, SPAN, 2000]);
    let pause = 1200..random.pick(&[1200, 1200, 1290, 1620]);
    let jitter = random.pick(&[1, 250]);
    let seconds = (first..last).step_by(interval).filter(|second| !pause.contains(second));
    seconds.map(|second| second * 1000 + random.below(jitter) as u64).collect()
}
