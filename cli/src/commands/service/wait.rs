//! Waits for services to converge to their desired state.
//!
//! Commands wait by default, even without a terminal, unless `--detach` is given.

use crate::error::Error;
use clap::Args;
use client::convergence::{Progress, Verdict};
use client::view::ServiceView;
use client::{Client, request};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use text::quantity::{parse_duration_ms, show_duration};

/// Interval for polling the state of services.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// With many services the interval is this long for each of them, because each takes a request.
const PAUSE_PER_SERVICE: Duration = Duration::from_millis(5);
/// The longest interval. It is below the time for which a service must stay converged.
const POLL_EVERY_MAX: Duration = Duration::from_millis(1_500);
/// The lines of more services than this are too many to follow, so a total is printed too.
const TOTAL_ABOVE: usize = 10;
/// The number of waiting services that the total names.
const NAMED_MAX: usize = 3;

/// Flags that control waiting after a change to services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Wait {
    /// Wait until the services reach their desired state [default: true]
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new()
    )]
    pub(crate) wait: Option<bool>,
    /// Do not print progress while waiting for the services
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Accepted for docker compatibility; each node uses its own credentials from `shoal login`
    #[arg(long, hide = true)]
    pub(crate) with_registry_auth: bool,
    /// Return immediately instead of waiting for the services to reach their desired state
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) detach: bool,
    /// Maximum time to wait for the services to reach their desired state
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration_ms)]
    pub(crate) wait_timeout: u64,
    /// The start of the command's first wait.
    #[arg(skip)]
    pub(crate) since: OnceLock<Instant>,
}

/// Wait until services reach their desired state
#[derive(Debug, Args)]
pub(crate) struct WaitFor {
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
    /// Maximum time to wait for the services to reach their desired state
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration_ms)]
    wait_timeout: u64,
}

/// The facts that tell the updates of a command from other changes.
#[derive(Debug, Default)]
pub(crate) struct Baseline {
    /// The generations of the services before the command.
    generations: BTreeMap<String, u64>,
    /// The times of the command's writes, in ms since 1970.
    pub(crate) written_ms: BTreeMap<String, u64>,
}

impl Baseline {
    /// Adds the answer to the command's change of a service.
    pub(crate) fn add(&mut self, view: &ServiceView) {
        let name = &view.service.spec.name;
        self.generations.entry(name.clone()).or_insert(view.service.generation);
        self.written_ms.extend(view.written_ms().map(|time| (name.clone(), time)));
    }

    /// Returns true if the command's change of the service has lost a conflict.
    pub(crate) fn has_lost(&self, view: &ServiceView) -> bool {
        view.conflicts.iter().any(|lost| self.written_ms.get(&view.service.spec.name) == Some(&lost.at_ms))
    }
}

impl Wait {
    /// Returns true unless the flags disable waiting.
    pub(crate) fn is_on(&self) -> bool {
        !self.detach && self.wait != Some(false)
    }

    /// Returns the time at which all waits of the command end.
    pub(crate) fn deadline(&self) -> Instant {
        *self.since.get_or_init(Instant::now) + Duration::from_millis(self.wait_timeout)
    }

    /// Reads the generations. Call it before the change, whose update can fail and be rolled back
    /// before the node has answered.
    pub(crate) fn baseline(&self, client: &Client) -> Result<Baseline, Error> {
        let views = if self.is_on() { client.call(&request::ServiceList)? } else { Vec::new() };
        let generations = views.into_iter().map(|view| (view.service.spec.name, view.service.generation)).collect();
        Ok(Baseline { generations, written_ms: BTreeMap::new() })
    }
}

/// Runs `shoal service wait`.
pub(crate) fn run(client: &Client, wait: &WaitFor) -> Result<(), Error> {
    let how = Wait { wait_timeout: wait.wait_timeout, ..Wait::default() };
    wait_for(client, &wait.services, &how)
}

/// Waits for services to converge, unless the flags disable waiting. Fails with exit code 1 on a
/// permanent failure and 4 on timeout.
pub(crate) fn wait_for(client: &Client, names: &[String], wait: &Wait) -> Result<(), Error> {
    wait_for_updates(client, names, &Baseline::default(), wait)
}

/// Like [`wait_for`], and also fails if a service was rolled back since `baseline`.
pub(crate) fn wait_for_updates(
    client: &Client,
    names: &[String],
    baseline: &Baseline,
    wait: &Wait,
) -> Result<(), Error> {
    wait_unless(client, names, baseline, wait, || Ok(()))
}

/// Like [`wait_for_updates`], and calls `check` between the polls. Its error ends the wait.
pub(crate) fn wait_unless(
    client: &Client,
    names: &[String],
    baseline: &Baseline,
    wait: &Wait,
    mut check: impl FnMut() -> Result<(), Error>,
) -> Result<(), Error> {
    if !wait.is_on() {
        return Ok(());
    }
    let patience = Duration::from_millis(wait.wait_timeout);
    let deadline = wait.deadline();
    // Poll all services in turn, so that a slow service does not hide the failure of another.
    let follow = |name: &String| {
        let mut progress = Progress::of_change(name, baseline.generations.get(name).copied());
        progress.written_ms = baseline.written_ms.get(name).copied();
        progress
    };
    let mut left: Vec<Progress> = names.iter().map(follow).collect();
    loop {
        let before = left.len();
        let mut next = Vec::new();
        for mut progress in left {
            let view = client.call(&request::ServiceGet { name: progress.name.clone() })?;
            let (news, verdict) = progress.update(&view, Instant::now());
            if !wait.quiet {
                news.iter().for_each(|line| eprintln!("{}: {line}", progress.name));
            }
            if verdict.map_err(|stuck| Error::new(stuck.to_string()).hint(stuck.hint))? == Verdict::Wait {
                next.push(progress);
            }
        }
        left = next;
        if !wait.quiet && names.len() > TOTAL_ABOVE && left.len() < before {
            eprintln!("{}", total(names.len(), &left));
        }
        let Some(first) = left.first() else { return Ok(()) };
        check()?;
        if Instant::now() > deadline {
            let text = format!("{} has not converged after {}: {}", first.name, show_duration(patience), first.shown);
            return Err(Error::new(text)
                .hint(format!("for details, run: shoal service explain {}", first.name))
                .code(4));
        }
        let pause = PAUSE_PER_SERVICE.saturating_mul(u32::try_from(left.len()).unwrap_or(u32::MAX));
        std::thread::sleep(pause.clamp(POLL_EVERY, POLL_EVERY_MAX));
    }
}

/// Describes how many of `count` services have converged, and names the first that are `left`.
fn total(count: usize, left: &[Progress]) -> String {
    let done = format!("{} of {count} services have converged", count - left.len());
    let names: Vec<&str> = left.iter().take(NAMED_MAX).map(|progress| progress.name.as_str()).collect();
    match left.len() - names.len() {
        _ if names.is_empty() => done,
        0 => format!("{done}; waiting for {}", names.join(", ")),
        more => format!("{done}; waiting for {} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_waits_of_a_command_share_its_timeout() {
        let wait = Wait::default();
        assert_eq!(wait.deadline(), wait.clone().deadline());
    }

    #[test]
    fn the_total_names_the_services_that_are_left() {
        let left = ["a", "b", "c", "d", "e"].map(Progress::new);
        assert_eq!(total(30, &left), "25 of 30 services have converged; waiting for a, b, c and 2 more");
        assert_eq!(total(30, &left[..1]), "29 of 30 services have converged; waiting for a");
        assert_eq!(total(30, &[]), "30 of 30 services have converged");
    }
}
