//! `rename` and `update`.

use super::each;
use super::flags::{given, pids, size};
use crate::error::Error;
use container::Limits;
use engine::Engine;
use std::process::ExitCode;
use text::quantity::{parse_bytes, parse_cpus, parse_limit};

/// Rename a container
#[derive(Debug, clap::Args)]
pub(crate) struct RenameArgs {
    /// Container name or ID
    container: String,
    /// New name of the container
    name: String,
}

/// Update the resource limits and restart policy of containers
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "BYTES", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Limit on memory plus swap (-1 for unlimited swap)
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true, value_parser = parse_limit)]
    memory_swap: Option<i64>,
    /// Soft memory limit
    #[arg(long, value_name = "BYTES", value_parser = size)]
    memory_reservation: Option<i64>,
    /// Maximum number of CPUs to use, such as 1.5
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    cpus: Option<u64>,
    /// CPU shares (weight relative to other containers)
    #[arg(short = 'c', long, value_name = "N")]
    cpu_shares: Option<u64>,
    /// Length of the CPU scheduling period, in microseconds
    #[arg(long, value_name = "US")]
    cpu_period: Option<u64>,
    /// CPU time allowed per scheduling period, in microseconds
    #[arg(long, value_name = "US", allow_hyphen_values = true)]
    cpu_quota: Option<i64>,
    /// CPUs the container may run on, such as 0-2,4
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// NUMA memory nodes the container may use, such as 0-1
    #[arg(long, value_name = "LIST")]
    cpuset_mems: Option<String>,
    /// Maximum number of processes (-1 for unlimited)
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pids_limit: Option<i64>,
    /// Relative block I/O weight, from 10 to 1000
    #[arg(long, value_name = "N")]
    blkio_weight: Option<u16>,
    /// Restart policy: no, on-failure[:N], always or unless-stopped
    #[arg(long, value_name = "POLICY")]
    restart: Option<container::RestartPolicy>,
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

pub(crate) fn rename(engine: &Engine, args: &RenameArgs) -> Result<(), Error> {
    engine.rename(&args.container, &args.name)?;
    Ok(())
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<ExitCode, Error> {
    let change = |limits: &mut Limits| {
        // As in docker, a value of 0 leaves the limit unchanged.
        limits.memory_bytes = given(args.memory).unwrap_or(limits.memory_bytes);
        limits.memory_swap = given(args.memory_swap).or(limits.memory_swap);
        limits.memory_reservation = given(args.memory_reservation).or(limits.memory_reservation);
        limits.cpu_nanos = given(args.cpus).unwrap_or(limits.cpu_nanos);
        limits.cpu_shares = given(args.cpu_shares).or(limits.cpu_shares);
        limits.cpu_period = given(args.cpu_period).or(limits.cpu_period);
        limits.cpu_quota = given(args.cpu_quota).or(limits.cpu_quota);
        limits.pids = args.pids_limit.map_or(limits.pids, pids);
        limits.blkio_weight = given(args.blkio_weight).or(limits.blkio_weight);
        if let Some(cpus) = &args.cpuset_cpus {
            limits.cpuset_cpus.clone_from(cpus);
        }
        if let Some(mems) = &args.cpuset_mems {
            limits.cpuset_mems.clone_from(mems);
        }
    };
    let mut changed = Limits::default();
    change(&mut changed);
    if changed == Limits::default() && args.restart.is_none() {
        return Err(Error::new("nothing to update").hint("pass a limit, such as `--memory 1g`, or `--restart`"));
    }
    each(&args.containers, |name| {
        crate::output::warn(&engine.update(name, &change, args.restart)?);
        Ok(Some(name.to_owned()))
    })
}
