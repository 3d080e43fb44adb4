//! The iteration counts of repeated tests, for CI and for soak runs.

use crate::shell::Result;

/// A repeated test and its counts.
#[derive(Debug)]
pub(crate) struct Count {
    /// Name of the soak.
    pub(crate) name: &'static str,
    /// Description of one iteration.
    pub(crate) round: &'static str,
    /// The count used in CI.
    pub(crate) ci: u32,
    /// The count used in a soak run.
    pub(crate) soak: u32,
    /// Environment variable that passes the count to a test suite, if any.
    pub(crate) variable: Option<&'static str>,
}

/// Every repeated test.
pub(crate) const COUNTS: &[Count] = &[
    Count {
        name: "runtime",
        round: "run of a no-op, then a census of descriptors, mounts, cgroups and processes",
        ci: 100,
        soak: 10_000,
        variable: None,
    },
    Count {
        name: "configs",
        round: "generated configuration under runc, crun and ours, value by value (--seed S, --user UID, --peer PATH)",
        ci: 0,
        soak: 400,
        variable: None,
    },
    Count {
        name: "attacks",
        round: "round of each racing attack of docs/attacks.md",
        ci: 25,
        soak: 10_000,
        variable: Some("SHOAL_ROUNDS"),
    },
    Count {
        name: "crash",
        round: "stride: every n-th system call of create, run, start, exec and delete is a kill point",
        ci: 9,
        soak: 1,
        variable: Some("SHOAL_CRASH_STRIDE"),
    },
    Count {
        name: "engine",
        round: "kill -9 of a process of the engine at a random point, then rm -f and a census of the host",
        ci: 20,
        soak: 200,
        variable: None,
    },
    Count {
        name: "many",
        round: "`run -d` at the same time, then as many `rm -f`, none of which may fail",
        ci: 20,
        soak: 500,
        variable: Some("SHOAL_AT_ONCE"),
    },
    Count {
        name: "flood",
        round: "MB that a container logs while another one goes on, bounded by rotation",
        ci: 100,
        soak: 1_000,
        variable: Some("SHOAL_LOG_MB"),
    },
    Count {
        name: "image",
        round: "operation of push, pull, delete and gc side by side, clients and the server killed with -9",
        ci: 40,
        soak: 1_000,
        variable: Some("SHOAL_IMAGE_OPERATIONS"),
    },
    Count {
        name: "load",
        round: "request through a node's published port during updates, a drain, restarts and a healed cut",
        ci: 2_000,
        soak: 100_000,
        variable: Some("SHOAL_LOAD_REQUESTS"),
    },
    Count {
        name: "data",
        round: "update, crash, restart, reboot, drain or cut under constant writes to a service with a volume",
        ci: 4,
        soak: 200,
        variable: Some("SHOAL_DATA_ROUNDS"),
    },
    Count {
        name: "kills",
        round: "node killed under load, its replicas replaced and routed",
        ci: 2,
        soak: 10,
        variable: Some("SHOAL_LOAD_KILLS"),
    },
    Count {
        name: "upgrade",
        round: "mesh of two new nodes and one of an older version (--from COMMIT) under load: updates, kills",
        ci: 0,
        soak: 1,
        variable: None,
    },
    Count {
        name: "sim",
        round: "seed of 7 simulated nodes; a hundredth as many of 1,000, a tenth with services (--only NAME, --fresh)",
        ci: 200,
        soak: 10_000,
        variable: None,
    },
];

/// Looks up a soak test's counts by name.
pub(crate) fn of(name: &str) -> Result<&'static Count> {
    COUNTS.iter().find(|count| count.name == name).ok_or_else(|| format!("unknown soak test {name}"))
}

/// Returns the environment variables that pass the CI counts to the suites.
pub(crate) fn for_ci() -> impl Iterator<Item = (&'static str, String)> {
    COUNTS.iter().filter_map(|count| count.variable.map(|variable| (variable, count.ci.to_string())))
}
