//! A small fuzzer for stable Rust: `cargo xtask fuzz [NAME] [--seconds N] [--seed S]`.
//!
//! It mutates inputs from a seed corpus. Instead of measuring coverage, it keeps each input that
//! produces a new class of outcome. A failing input is saved to the temporary directory. Without
//! arguments (as a test), every target runs a bounded number of rounds.

mod random;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fuzz::{TARGETS, Target};
use random::Random;
use rustix::time::{ClockId, clock_gettime};

/// Number of mutated inputs tried per fuzz target under `cargo test`. A target stops earlier if it
/// reaches the time limit [`TEST_MAX`].
const ROUNDS: u64 = 4_000;

/// Time limit per target when run as a test. Targets that create files can otherwise take minutes.
const TEST_MAX: Duration = Duration::from_secs(8);

/// An input fails if the fuzz target spends more CPU time than this on it. For comparison, the
/// slowest input of the seed corpus takes a millisecond.
const SLOW: Duration = Duration::from_secs(2);

/// Maximum size of a fuzz input in bytes. It fits a realistic OCI `config.json` and keeps each run
/// fast.
const LEN_MAX: usize = 16 * 1024;

/// Runs the targets selected on the command line, with seeds from `corpus/TARGET`.
fn main() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let words: Vec<String> = std::env::args().skip(1).collect();
    let number = |flag: &str| {
        let at = words.iter().position(|word| word == flag)?;
        words.get(at + 1)?.parse::<u64>().ok()
    };
    if words.iter().any(|word| word == "--list") {
        if !words.iter().any(|word| word == "--ignored") {
            TARGETS.iter().for_each(|(name, _)| println!("{name}: test"));
        }
        return;
    }
    let seed = number("--seed").unwrap_or(1);
    let seconds = number("--seconds");
    let chosen = words.first().filter(|word| !word.starts_with("--"));
    for (name, target) in TARGETS.iter().filter(|(name, _)| chosen.is_none_or(|chosen| chosen == name)) {
        let mut session = Session::new(name, *target, seed);
        session.read(&corpus.join(name));
        let begun = Instant::now();
        match seconds {
            Some(seconds) => {
                while begun.elapsed() < Duration::from_secs(seconds) {
                    session.round();
                }
            }
            None => match number("--rounds") {
                Some(rounds) => (0..rounds).for_each(|_| session.round()),
                None => (0..ROUNDS).take_while(|_| begun.elapsed() < TEST_MAX).for_each(|_| session.round()),
            },
        }
        println!(
            "fuzz {name} seed={seed} seconds={} inputs={} classes={} pool={} broken=0",
            begun.elapsed().as_secs(),
            session.inputs,
            session.classes.len(),
            session.pool.len()
        );
    }
}

/// Returns the CPU time of this process, which does not depend on the machine's load.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().expect("CPU time is not negative")
}

struct Session {
    name: &'static str,
    target: Target,
    random: Random,
    pool: Vec<Vec<u8>>,
    classes: BTreeSet<String>,
    inputs: u64,
}

impl Session {
    fn new(name: &'static str, target: Target, seed: u64) -> Self {
        Self { name, target, random: Random::new(seed), pool: Vec::new(), classes: BTreeSet::new(), inputs: 0 }
    }

    /// Loads the seed inputs and runs each once.
    fn read(&mut self, folder: &Path) {
        let mut files: Vec<PathBuf> =
            std::fs::read_dir(folder).expect("the corpus is checked in").flatten().map(|entry| entry.path()).collect();
        files.sort();
        for file in files {
            let bytes = std::fs::read(&file).expect("a seed is readable");
            self.attempt(&bytes);
            self.pool.push(bytes);
        }
        assert!(!self.pool.is_empty(), "{} has no seeds", folder.display());
    }

    fn round(&mut self) {
        let mut input = self.pool[self.random.below(self.pool.len())].clone();
        for _ in 0..=self.random.below(4) {
            let other = &self.pool[self.random.below(self.pool.len())];
            input = self.random.mutate(&input, other);
        }
        input.truncate(LEN_MAX);
        if self.attempt(&input) {
            self.pool.push(input);
        }
    }

    /// Runs the fuzz target on one input. Returns `true` if the outcome is of a class not seen
    /// before.
    fn attempt(&mut self, input: &[u8]) -> bool {
        self.inputs += 1;
        let begun = cpu_time();
        let outcome = std::panic::catch_unwind(|| (self.target)(input));
        let took = cpu_time() - begun;
        match outcome {
            Ok(class) if took < SLOW => self.classes.insert(class),
            Ok(_) => self.keep(input, &format!("took {took:?}")),
            Err(_) => self.keep(input, "broke an invariant"),
        }
    }

    fn keep(&self, input: &[u8], why: &str) -> ! {
        let path = std::env::temp_dir().join(format!("shoal-fuzz-{}-{}", self.name, self.inputs));
        std::fs::write(&path, input).expect("the temporary folder is writable");
        panic!("{} input {} {why}; kept as {}", self.name, self.inputs, path.display());
    }
}
