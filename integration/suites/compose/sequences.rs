//! Runs generated sequences of commands under `shoal compose` and under docker compose on dockerd.
//! After each command, it compares the exit codes, containers, volumes, networks and images.
//!
//! `cargo xtask soak compose` keeps the transcripts in `target/compose-sequences`, and asks docker
//! compose only for those that are missing. CI compares with the copies in `sequences/recorded`.

mod choices;
mod engine;
mod generate;
mod observe;

use engine::Engine;
use generate::Step;
use observe::Facts;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of engines that run sequences at once. A command spends most of its time waiting.
const WORKERS: usize = 6;

#[test]
fn recorded_sequences_end_as_under_docker_compose() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("suites/compose/sequences/recorded");
    let engine = Engine::shoal();
    for file in std::fs::read_dir(&folder).expect("the transcripts exist").flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let numbers: Vec<usize> = name.split(['-', '.']).flat_map(str::parse).collect();
        let sequence = Sequence::new(&folder, numbers[0], numbers[1]);
        assert!(!sequence.compare(&engine.run(&sequence.steps)).differs, "{name} differs");
    }
}

#[test]
#[ignore = "needs dockerd; run it with `cargo xtask soak compose`"]
fn generated_sequences_end_as_under_docker_compose() {
    let numbers = |name: &str| -> Vec<usize> {
        let list = std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
        list.split(',').map(|number| number.parse().expect("a number")).collect()
    };
    let seed = numbers("SHOAL_COMPOSE_SEED")[0];
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("compose-sequences");
    std::fs::create_dir_all(&folder).expect("the target folder is writable");
    let all: Vec<_> = numbers("SHOAL_COMPOSE_SEQUENCES").iter().map(|n| Sequence::new(&folder, seed, *n)).collect();
    // The docker compose of conda-forge does not know its own version.
    let package = std::env::var("SHOAL_COMPOSE_PACKAGE").expect("xtask names the package");
    let peer = format!("{package} on dockerd {}", engine::text(&Engine::docker().get("/version")["Version"]));
    let is_missing = |sequence: &&Sequence| sequence.recorded().is_none_or(|(version, _)| version != peer);
    on_engines(&all.iter().filter(is_missing).collect::<Vec<_>>(), Engine::docker, |engine, sequence| {
        sequence.save("txt", &peer, &engine.run(&sequence.steps));
    });
    let verdicts = on_engines(&all, Engine::shoal, |engine, sequence| {
        let ours = engine.run(&sequence.steps);
        sequence.save("shoal", "shoal", &ours);
        sequence.compare(&ours)
    });
    let compared: usize = verdicts.iter().map(|verdict| verdict.compared).sum();
    let commands: usize = all.iter().map(|sequence| sequence.steps.len()).sum();
    println!("{} sequences, {compared} of {commands} commands compared with {peer}", all.len());
    for choice in verdicts.iter().flat_map(|verdict| &verdict.choices).collect::<BTreeSet<_>>() {
        println!("{:4} with: {choice}", verdicts.iter().filter(|verdict| verdict.choices.contains(choice)).count());
    }
    assert_eq!(verdicts.iter().filter(|verdict| verdict.differs).count(), 0, "sequences differ");
}

/// Applies `work` to each item, on several engines at once.
fn on_engines<T: Sync, R: Send>(items: &[T], start: fn() -> Engine, work: impl Fn(&Engine, &T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let worker = || {
        let engine = start();
        let own = std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)));
        own.map(|item| work(&engine, item)).collect::<Vec<R>>()
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS.min(items.len())).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("the worker succeeds")).collect()
    })
}

struct Sequence {
    seed: usize,
    number: usize,
    steps: Vec<Step>,
    /// The transcript of docker compose. Its paragraphs are the versions, the script, and the
    /// facts after each command.
    path: PathBuf,
}

/// The result of comparing the transcripts of one sequence.
#[derive(Default)]
struct Verdict {
    /// The number of commands that began with equal objects on both sides.
    compared: usize,
    /// The documented choices that explain differences.
    choices: BTreeSet<&'static str>,
    /// True if there is another difference.
    differs: bool,
}

impl Sequence {
    fn new(folder: &Path, seed: usize, number: usize) -> Self {
        Self {
            seed,
            number,
            steps: generate::sequence(seed, number),
            path: folder.join(format!("{seed}-{number}.txt")),
        }
    }

    fn save(&self, extension: &str, version: &str, results: &[Facts]) {
        let mut text = format!("{version}\n\n{}\n", generate::script(&self.steps));
        for (step, facts) in self.steps.iter().zip(results) {
            text += &format!("\n$ {}\n", step.command);
            text.extend(facts.iter().map(|(key, value)| format!("{key}: {value}\n")));
        }
        std::fs::write(self.path.with_extension(extension), text).expect("the target folder is writable");
    }

    /// Returns the version and the results of docker compose, if it has run exactly these steps.
    fn recorded(&self) -> Option<(String, Vec<Facts>)> {
        let text = std::fs::read_to_string(&self.path).ok()?;
        let mut paragraphs = text.split("\n\n");
        let version = paragraphs.next()?;
        let script = paragraphs.next()?;
        let fact = |line: &str| line.split_once(": ").map(|(key, value)| (key.to_owned(), value.to_owned()));
        let results: Vec<Facts> = paragraphs.map(|lines| lines.lines().filter_map(fact).collect()).collect();
        let is_current = script == generate::script(&self.steps) && results.len() == self.steps.len();
        is_current.then(|| (version.to_owned(), results))
    }

    /// Prints the differences that no choice explains. The comparison ends once the two sides have
    /// different objects, because further differences would only be consequences.
    fn compare(&self, results: &[Facts]) -> Verdict {
        let (_, recorded) = self.recorded().unwrap_or_else(|| panic!("{} is outdated", self.path.display()));
        let mut verdict = Verdict::default();
        let mut before = &Facts::new();
        for ((step, theirs), ours) in self.steps.iter().zip(&recorded).zip(results) {
            verdict.compared += 1;
            let mut keys: BTreeSet<&str> = theirs.keys().chain(ours.keys()).map(String::as_str).collect();
            keys.retain(|key| *key != "stderr" && theirs.get(*key) != ours.get(*key));
            let mut report = String::new();
            for &key in &keys {
                match (choices::Difference { step, key, before, theirs, ours }).choice() {
                    Some(choice) => _ = verdict.choices.insert(choice),
                    None => report += &format!("  {key}: compose {:?}, shoal {:?}\n", theirs.get(key), ours.get(key)),
                }
            }
            if !report.is_empty() {
                verdict.differs = true;
                let Self { seed, number, .. } = self;
                let script = generate::script(&self.steps[..verdict.compared]);
                println!("{script}\n{report}repeat: cargo xtask soak compose --seed {seed} --only {number}\n");
            }
            if keys.iter().any(|key| *key != "exit" && !key.ends_with(" is")) {
                break;
            }
            before = theirs;
        }
        verdict
    }
}
