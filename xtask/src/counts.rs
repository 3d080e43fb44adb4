//! The iteration counts of repeated tests, for CI and for soak runs.

use crate::shell::Result;

/// A stress test and its iteration counts for CI and for long soak runs.
#[derive(Debug)]
pub(crate) struct Count {
    /// The test's name, as given to `cargo xtask soak`.
    pub(crate) name: &'static str,
    /// A description of what is counted, printed in the list of soak tests.
    pub(crate) round: &'static str,
    /// The count used in CI.
    pub(crate) ci: u32,
    /// The count used in a soak run.
    pub(crate) soak: u32,
    /// Environment variable that passes the count to a test suite, if any.
    pub(crate) variable: Option<&'static str>,
}

/// The iteration counts of all soak tests.
pub(crate) const COUNTS: &[Count] = &[
    Count {
        name: "runtime",
        round: "runs of a no-op container, then a check for leaked descriptors, mounts, cgroups and processes",
        ci: 100,
        soak: 10_000,
        variable: None,
    },
    Count {
        name: "configs",
        round: "generated configurations compared under runc, crun and shoal (--seed S, --user UID, --peer PATH)",
        ci: 0,
        soak: 400,
        variable: None,
    },
    Count {
        name: "builds",
        round: "public Dockerfiles built by shoal and by docker, then compared file by file (--only NAME,…)",
        ci: 0,
        soak: 10,
        variable: None,
    },
    Count {
        name: "crash",
        round: "kills create, run, start, exec and delete at every n-th system call (1 tests all of them)",
        ci: 9,
        soak: 1,
        variable: Some("SHOAL_CRASH_STRIDE"),
    },
    Count {
        name: "engine",
        round: "kills of an engine process at a random point, each followed by `rm -f` and a check for leaks",
        ci: 20,
        soak: 200,
        variable: None,
    },
    Count {
        name: "many",
        round: "concurrent `run -d` commands, then as many `rm -f` commands; all must succeed",
        ci: 20,
        soak: 500,
        variable: Some("SHOAL_AT_ONCE"),
    },
    Count {
        name: "flood",
        round: "MB logged by one container; rotation must bound the log and another container must keep working",
        ci: 100,
        soak: 1_000,
        variable: Some("SHOAL_LOG_MB"),
    },
    Count {
        name: "image",
        round: "concurrent push, pull, delete and gc operations while clients and the server are killed",
        ci: 40,
        soak: 1_000,
        variable: Some("SHOAL_IMAGE_OPERATIONS"),
    },
    Count {
        name: "load",
        round: "requests to a published port during updates, a drain, restarts and recovery from a partition",
        ci: 2_000,
        soak: 100_000,
        variable: Some("SHOAL_LOAD_REQUESTS"),
    },
    Count {
        name: "gunicorn",
        round: "GET requests through the proxy to each of two kinds of gunicorn workers, in bursts about 2 s apart",
        ci: 75,
        soak: 10_000,
        variable: Some("SHOAL_GUNICORN_REQUESTS"),
    },
    Count {
        name: "django",
        round: "a Django release with a migration and two bad releases, while a client counts failed requests",
        ci: 0,
        soak: 3,
        variable: None,
    },
    Count {
        name: "data",
        round: "updates, crashes, restarts, reboots, drains or partitions while a service writes to its volume",
        ci: 4,
        soak: 200,
        variable: Some("SHOAL_DATA_ROUNDS"),
    },
    Count {
        name: "snapshots",
        round: "backups of PostgreSQL under pgbench, on ext4 and on XFS; each must recover with all earlier commits",
        ci: 1,
        soak: 30,
        variable: Some("SHOAL_SNAPSHOTS"),
    },
    Count {
        name: "operator",
        round: "pairs of faults and commands on each of three meshes (--seed S, --seeds N, --from STEP, --steps LIST)",
        ci: 2,
        soak: 100,
        variable: Some("SHOAL_OPERATOR_STEPS"),
    },
    Count {
        name: "kills",
        round: "nodes killed under load; their replicas must be replaced and receive traffic",
        ci: 2,
        soak: 10,
        variable: Some("SHOAL_LOAD_KILLS"),
    },
    Count {
        name: "observe",
        round: "seconds with a frozen node or 100,000 lines a second, and rounds of killed compactions or a full disk",
        ci: 2,
        soak: 60,
        variable: Some("SHOAL_OBSERVE_ROUNDS"),
    },
    Count {
        name: "patroni",
        round: "kills, freezes, power cuts and partitions of Patroni with three PostgreSQL servers (--seed S)",
        ci: 0,
        soak: 50,
        variable: None,
    },
    Count {
        name: "alerts",
        round: "power cuts of each of three hosts, with the seconds until the mail",
        ci: 0,
        soak: 1,
        variable: None,
    },
    Count {
        name: "promql",
        round: "generated PromQL queries, whose answers must equal those of Prometheus 3.5 (--seed S)",
        ci: 300,
        soak: 5_000,
        variable: Some("SHOAL_PROMQL_QUERIES"),
    },
    Count {
        name: "locks",
        round: "faults under clients of a key and a lock, whose histories are checked for linearizability",
        ci: 4,
        soak: 150,
        variable: Some("SHOAL_LOCK_ROUNDS"),
    },
    Count {
        name: "schedules",
        round: "seconds in which a job runs every 2 s while the node processes are killed in turn",
        ci: 20,
        soak: 300,
        variable: Some("SHOAL_SCHEDULE_SECONDS"),
    },
    Count {
        name: "corpus",
        round: "applications, and as many stack files, of the compose corpus, run with stand-in images (--only TEXT)",
        ci: 0,
        soak: 100,
        variable: None,
    },
    Count {
        name: "compose",
        round: "generated sequences of commands, compared with docker compose (--seed S, --from N, --only N,…)",
        ci: 0,
        soak: 300,
        variable: None,
    },
    Count {
        name: "dockerfile",
        round: "generated Dockerfiles that our parser must read as BuildKit's does",
        ci: 0,
        soak: 50_000,
        variable: None,
    },
    Count {
        name: "opentofu",
        round: "states of over 1 MB that OpenTofu saves through Consul's API",
        ci: 1,
        soak: 20,
        variable: None,
    },
    Count {
        name: "api",
        round: "runs of the clients suite against dockerd, of which the first records snapshots; then one against shoal",
        ci: 0,
        soak: 2,
        variable: None,
    },
    Count {
        name: "neighbours",
        round: "runs of a mesh beside each firewall and network manager, started before and after shoal",
        ci: 0,
        soak: 1,
        variable: None,
    },
    Count {
        name: "reboots",
        round: "runs of a node behind ufw and firewalld across reboots of a virtual machine",
        ci: 0,
        soak: 1,
        variable: None,
    },
    Count {
        name: "upgrade",
        round: "upgrades of a host and of a mesh under load from an older build (--from COMMIT)",
        ci: 0,
        soak: 1,
        variable: None,
    },
    Count {
        name: "wireguard",
        round: "runs of the kernel's WireGuard against shoal-tunnel, in a virtual machine",
        ci: 0,
        soak: 1,
        variable: None,
    },
    Count {
        name: "slow",
        round: "runs of the tests that are too slow for ./check, such as most virtual machines",
        ci: 0,
        soak: 1,
        variable: None,
    },
    Count {
        name: "sim",
        round: "simulator seeds: n with 7 nodes, n/100 with 1,000 nodes, n/10 with services (--only NAME, --fresh)",
        ci: 200,
        soak: 10_000,
        variable: None,
    },
    Count {
        name: "consul",
        round: "recordings of the real Consul's answers, with which the suite compares shoal's (always one)",
        ci: 0,
        soak: 1,
        variable: None,
    },
];

/// Looks up a soak test's counts by name.
pub(crate) fn of(name: &str) -> Result<&'static Count> {
    COUNTS.iter().find(|count| count.name == name).ok_or_else(|| format!("unknown soak test {name}"))
}

/// Returns the environment variables that tell the test suites how many iterations to run in CI.
pub(crate) fn for_ci() -> impl Iterator<Item = (&'static str, String)> {
    COUNTS.iter().filter_map(|count| count.variable.map(|variable| (variable, count.ci.to_string())))
}
