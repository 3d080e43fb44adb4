//! Development and CI tasks, run as `cargo xtask COMMAND`.
//!
//! This crate builds and runs the binaries as a user would. Of the workspace, it links only `yaml`.

mod bench;
mod build;
mod ci;
mod clients;
mod corpus;
mod counts;
mod dist;
mod fuzz;
mod lines;
mod measure;
mod shell;
mod soak;
mod suite;
mod table;
mod tool;
mod ui;
mod view;
mod vm;
mod workspace;

use std::process::ExitCode;

const HELP: &str = "cargo xtask COMMAND

  build [--debug]       the programs and the tests' probe, into target/release or target/debug
  test [FILTER…]        hermetic tests, then integration tests on the release binaries
  ci [--quick | --changed [COMMIT]]  the steps of ./check after its set-up; see ./check --help
  demo [--keep]         run the demo
  bench NAME [--json F] runtime | image | engine | compose | api | build | mesh | proxy | observe | network |
                        services | fleet | wake | catalog | volumes | mirror | transfer | projects, against other tools
                        (fleet: --nodes N, a multiple of ten up to 250)
                        (volumes: --only move|backup, --megabytes N, --rounds N)
                        (runtime: --view v1|v2|vm, --vm adds a virtual machine, --build-youki)
                        (engine run|ps|data and image pull|mount|unpack|serve run one part;
                        SHOAL_BASELINE=DIR adds an older build to runtime, engine, observe, services and fleet)
                        (build --only CASE,… and transfer --only CASE/PRODUCER run some cases)
                        (observe cpu|memory|disk|search|queries runs one part; --quick shrinks the load)
                        (proxy cpu|latency|memory|restart runs one part)
                        (network throughput|outage|load runs the named parts; --quick shortens them)
                        (services --only deploy,change,rest,power,churn --without baseline,plain,swarm;
                        --services N, --minutes N, --rounds N and --settle SECONDS change the sizes)
                        (mirror --repositories N, --tags N, --kilobytes N, --delay MS and --rounds N change the
                        sizes; --push delays the link to the destination instead of the source)
                        (wake and projects: --rounds N changes the number of repetitions)
                        (catalog --watchers N, --changes N and --rounds N change the sizes)
  clients               install the programs that the `clients` and `page` suites run, into target/clients
  dockerd               install dockerd 28.5, buildx and compose 5.5 for the soak tests, into target/clients
  corpus [FOLDER]       compare `shoal compose config` with docker compose on every YAML file below FOLDER;
                        by default on the public files of integration/corpus/public.tsv, which it fetches
  soak NAME [--count N] run a CI test with many more iterations
  sim --seeds N         the simulator over N seeds (--seed S replays one; --nodes K; --services); --inject CLASS|all: inject
                        a bug and show the checkers' reports; --figures [N]: mesh benchmark results;
                        --scale N: the cost for one of N nodes
  sim --whole           whole nodes and the command line under faults, on virtual time (--help lists its flags)
  fuzz [NAME --seconds N --seed S]  mutate the seeds in tests/fuzz/corpus/NAME
  vm [--systemd] -- CMD a command in a small virtual machine with pure cgroup v2 (--lsm apparmor|selinux: enable that security module; --drivers: load kernel modules; --systemd --disk: keep writes, and reboot on exit code 75)
  lines                 code, comment and test lines of each crate
  measure               sizes of files and functions, documentation, unsafe blocks
  ui                    renew the libraries of the web page in api/web/page/vendor
  dist [--fast]         build a tarball and a Debian package in dist/ (--fast: minimal compression)
  table runtime [CASE]  the runtime suite for runc, crun and ours on cgroup v1, hybrid and v2: target/runtime-table.md
";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let rest = args.get(1..).unwrap_or_default();
    if args.first().map(String::as_str) == Some(bench::MEASURED) {
        return bench::measured(rest);
    }
    if args.first().map(String::as_str) == Some(ci::reaper::REAPER) {
        return ci::reaper::main(rest);
    }
    if rest.first().is_some_and(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return ExitCode::SUCCESS;
    }
    let outcome = match args.first().map(String::as_str) {
        Some("build") if args.iter().any(|arg| arg == "--debug") => build::debug(),
        Some("build") => build::all(),
        Some("test") => ci::test(rest),
        Some("ci") => ci::run(rest),
        Some("demo") => shell::run("./demo", rest),
        Some("bench") => bench::run(rest),
        Some("clients") => clients::install(),
        Some("dockerd") => clients::dockerd::install(),
        Some("corpus") => corpus::run(rest),
        Some("soak") => soak::run(rest),
        Some("fuzz") => fuzz::run(rest),
        Some("sim") if rest.first().is_some_and(|flag| flag == "--whole") => {
            shell::cargo(&["run", "--release", "--quiet", "-p", "whole", "--"], &rest[1..])
        }
        Some("sim") => shell::cargo(&["run", "--release", "--quiet", "-p", "tests", "--bin", "sim", "--"], rest),
        Some("vm") => vm::run(rest),
        Some("ui") => ui::run(),
        Some("dist") => dist::run(rest),
        Some("lines") => lines::run(),
        Some("measure") => measure::run(),
        Some("table") => table::run(rest),
        _ => {
            print!("{HELP}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("xtask: {reason}");
            ExitCode::FAILURE
        }
    }
}
