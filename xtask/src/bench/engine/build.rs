//! `cargo xtask bench build`: times `shoal build`, docker's BuildKit and buildah in turns.

use super::{Bench, processes};
use crate::bench::figure::Figures;
use crate::bench::measured::{least_and_median, rss_mb};
use crate::shell::{self, Result};
use crate::tool::{self, Tool};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Instant;

const BASE: &str = "localhost/debian:12";
/// The large context has this many files, of 300 MB in total.
const FILES: usize = 20_000;
const FILE_BYTES: usize = 15_000;
/// The size of the one file in the context `big`.
const BIG_BYTES: u64 = 300_000_000;
/// The last of the cases to whose sum the goal for the disk applies.
const LAST_DISK_CASE: &str = "copy-300mb";
/// The case that measures shoal's peak memory, and the size of its layer.
const MEMORY_CASE: &str = "memory";
const MEMORY_LAYER_BYTES: u64 = 2_000_000_000;

/// The difference between a timed build and the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Nothing,
    OneFile,
    NoCache,
    /// The context is known, but a change of the Dockerfile repeats a COPY. `--no-cache` would not
    /// do, because shoal applies it only to RUN.
    Dockerfile,
}

struct Case {
    name: &'static str,
    context: &'static str,
    /// The instructions after the first FROM. `ROUND` stands for the number of the round.
    steps: String,
    change: Change,
    rounds: usize,
    goal: f64,
}

fn cases() -> Vec<Case> {
    let case = |name, context, steps: &str, change, rounds, goal| Case {
        name,
        context,
        steps: steps.to_owned(),
        change,
        rounds,
        goal,
    };
    let copy = "COPY . /src\nRUN ls /src/d0 > /list\nRUN wc -l /list > /count\n";
    let runs: String = (0..8).map(|step| format!("RUN echo {step} > /step{step}\n")).collect();
    let stages: String = (0..4).map(|stage| format!("RUN sleep 2 && echo {stage} > /out\nFROM {BASE}\n")).collect();
    let joined: String = (0..4).map(|stage| format!("COPY --from={stage} /out /out{stage}\n")).collect();
    vec![
        case("unchanged-small", "small", copy, Change::Nothing, 7, 0.3),
        case("unchanged-20000", "large", copy, Change::Nothing, 3, 0.25),
        case("one-of-20000", "large", copy, Change::OneFile, 3, 0.2),
        case("eight-runs", "small", &runs, Change::NoCache, 3, 0.4),
        case("four-stages", "small", &(stages + &joined), Change::NoCache, 11, 0.7),
        case("run-writes-500mb", "small", "RUN yes 0123456789 | head -c 500000000 > /big\n", Change::NoCache, 3, 0.6),
        case(LAST_DISK_CASE, "big", "WORKDIR /round-ROUND\nCOPY big /big\n", Change::Dockerfile, 3, 0.55),
        // shoal links the file from the last run of the COPY above, and has to copy it here.
        case("copy-300mb-elsewhere", "big", "COPY big /big-ROUND\n", Change::Dockerfile, 3, 0.55),
    ]
}

/// A tool with the flags that its `build` needs.
struct Builder {
    tool: Tool,
    flags: &'static [&'static str],
}

impl Builder {
    /// Returns the seconds of one build. The data of earlier builds is written to disk first.
    fn time(&self, context: &Path, change: Change) -> Result<f64> {
        let context = context.display().to_string();
        let cache: &[&str] = if change == Change::NoCache { &["--no-cache"] } else { &[] };
        shell::output("sync", &[])?;
        let began = Instant::now();
        self.tool.output(&[&["build", "-t", "localhost/built:1"], self.flags, cache, &[&context]].concat())?;
        Ok(began.elapsed().as_secs_f64())
    }
}

impl Bench {
    /// Compares the median time of each case with that of the faster other builder. `only` has the
    /// names of the cases to run, separated by commas.
    pub(super) fn build(&self, figures: &mut Figures, only: Option<&str>) -> Result<()> {
        let names: Vec<&str> = cases().iter().map(|case| case.name).chain([MEMORY_CASE]).collect();
        let chosen: Vec<&str> = only.map_or_else(|| names.clone(), |only| only.split(',').collect());
        if let Some(unknown) = chosen.iter().find(|name| !names.contains(name)) {
            return Err(format!("there is no case {unknown}; the cases are {}", names.join(", ")));
        }
        let docker = self.docker.as_ref().ok_or("the build benchmark needs docker")?;
        let builders = [
            Builder { tool: self.ours.clone(), flags: &[] },
            Builder { tool: docker.buildkit(), flags: &[] },
            Builder { tool: self.buildah()?, flags: &["--layers", "--jobs", "4", "--isolation", "chroot"] },
        ];
        self.load_base(&builders)?;
        for case in cases().into_iter().filter(|case| chosen.contains(&case.name)) {
            self.write_context(case.context)?;
            let medians = self.time_case(&case, &builders)?;
            let best = if medians[1] <= medians[2] { 1 } else { 2 };
            figures.ratio(case.name, "s", medians[0], builders[best].tool.name, medians[best], Some(case.goal));
            println!("  {} needs {:.3}s", builders[3 - best].tool.name, medians[3 - best]);
            let goal = (only.is_none() && case.name == LAST_DISK_CASE).then_some(0.55);
            self.disk(figures, &format!("disk-after-{}", case.name), goal)?;
        }
        if chosen.contains(&MEMORY_CASE) {
            figures.bound("memory-while-building-2gb", "MB", self.peak_memory(&builders[0])?, 64.0);
        }
        let of_docker = processes::tree(docker.daemon.id())?;
        let is_ours = |process: &&processes::Process| {
            process.memory_mb().is_some() && of_docker.iter().all(|other| other.pid != process.pid)
        };
        let at_rest = processes::descendants()?.iter().filter(is_ours).map(|_| 1.0).sum::<f64>();
        figures.bound("processes-at-rest", "", at_rest.abs(), 0.0);
        Ok(())
    }

    /// Writes the files of a context, unless an earlier case has used it.
    fn write_context(&self, name: &str) -> Result<()> {
        let context = self.folder.join(name);
        match name {
            _ if context.exists() => Ok(()),
            "small" => (0..20).try_for_each(|number| write_source(&context, number, 0)),
            "large" => (0..FILES / self.part).try_for_each(|number| write_source(&context, number, 0)),
            _ => write_noise(&context.join("big"), BIG_BYTES / self.part as u64),
        }
    }

    /// Returns the peak RSS in MB of the largest process of a build that writes one large layer by
    /// RUN and another by COPY. Both are hashed.
    fn peak_memory(&self, ours: &Builder) -> Result<f64> {
        let context = self.folder.join(MEMORY_CASE);
        let bytes = MEMORY_LAYER_BYTES / self.part as u64;
        let run = format!("FROM {BASE} AS a\nRUN yes 0123456789 | head -c {bytes} > /big\n");
        write(&context.join("Dockerfile"), format!("{run}FROM a\nCOPY --from=a /big /copy\n").as_bytes())?;
        let peak = rss_mb(&ours.tool.line(&["build", "-q", "-t", "localhost/large:1", &context.to_string_lossy()]))?;
        // The measurement does not notice a failed build.
        ours.tool.output(&["image", "inspect", "localhost/large:1"]).map(|_| peak)
    }

    /// Compares the size of the two stores, with all images and caches so far.
    fn disk(&self, figures: &mut Figures, name: &str, goal: Option<f64>) -> Result<()> {
        let ours = disk_mb(self.folder.join("shoal"))?;
        let theirs = disk_mb(self.folder.join("docker"))?;
        figures.ratio(name, "MB", ours, "buildkit", theirs, goal);
        Ok(())
    }

    fn buildah(&self) -> Result<Tool> {
        let program = shell::find("buildah").ok_or("the build benchmark needs buildah")?;
        let place = |name: &str| self.folder.join("buildah").join(name).into_os_string();
        let mut head = vec!["--root".into(), place("root"), "--runroot".into(), place("run")];
        head.extend(["--storage-driver", "overlay"].map(OsString::from));
        let tool = Tool { name: "buildah", program, head };
        println!("version buildah {}", tool.output(&["--version"])?);
        Ok(tool)
    }

    fn load_base(&self, [ours, docker, buildah]: &[Builder; 3]) -> Result<()> {
        let archive = self.folder.join("base.tar").display().to_string();
        println!("version dockerd {}", docker.tool.output(&["version", "--format", "{{.Server.Version}}"])?);
        docker.tool.output(&["import", &tool::debian()?, BASE])?;
        docker.tool.output(&["save", "-o", &archive, BASE])?;
        ours.tool.output(&["load", "-i", &archive])?;
        buildah.tool.output(&["pull", &format!("docker-archive:{archive}")]).map(drop)
    }

    /// Returns the median seconds of each builder.
    fn time_case(&self, case: &Case, builders: &[Builder]) -> Result<Vec<f64>> {
        let context = self.folder.join(case.context);
        let write_dockerfile = |round: usize| {
            let steps = case.steps.replace("ROUND", &round.to_string());
            write(&context.join("Dockerfile"), format!("FROM {BASE}\n{steps}").as_bytes())
        };
        write_dockerfile(0)?;
        // This build makes the context known and fills the cache.
        if case.change != Change::NoCache {
            builders.iter().try_for_each(|builder| builder.time(&context, case.change).map(drop))?;
        }
        let mut times = vec![Vec::new(); builders.len()];
        for round in 1..=case.rounds {
            match case.change {
                Change::OneFile => write_source(&context, round * 7, round)?,
                Change::Dockerfile => write_dockerfile(round)?,
                Change::Nothing | Change::NoCache => {}
            }
            for (builder, times) in builders.iter().zip(&mut times) {
                times.push(builder.time(&context, case.change)?);
            }
        }
        Ok(times.iter().map(|times| least_and_median(times).1).collect())
    }
}

/// Writes one file of a context. No two files or versions have the same content.
fn write_source(context: &Path, number: usize, version: usize) -> Result<()> {
    let line = format!("line of file {number} in version {version}\n");
    let content: Vec<u8> = line.bytes().cycle().take(FILE_BYTES).collect();
    write(&context.join(format!("d{}/f{number}.txt", number / 100)), &content)
}

/// Writes a file of random bytes.
fn write_noise(path: &Path, bytes: u64) -> Result<()> {
    write(path, b"")?;
    let copy = || io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut File::create(path)?);
    copy().map(drop).map_err(|error| format!("write {}: {error}", path.display()))
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    let folder = path.parent().map_or(Ok(()), fs::create_dir_all);
    folder.and_then(|()| fs::write(path, content)).map_err(|error| format!("write {}: {error}", path.display()))
}

fn disk_mb(folder: PathBuf) -> Result<f64> {
    let line = shell::output("du", &["-sxm", &folder.to_string_lossy()])?;
    line.split_whitespace().next().and_then(|size| size.parse().ok()).ok_or_else(|| format!("du printed {line:?}"))
}
