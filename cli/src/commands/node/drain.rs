//! `shoal node drain`: announces the outages that a drain causes, starts it and follows it.

use super::{Names, would};
use crate::commands::service::wait::{Wait, wait_for};
use crate::error::Error;
use crate::output::{each, plan};
use clap::Args;
use client::view::{CopyState, NodePatch, NodeView, VolumesAtDrain};
use client::{Client, request};
use p2p::table::Table;
use scheduler::condition::SubjectType;
use scheduler::disruption::{DisruptionPlan, Effect, EffectKind};
use service::{Availability, MoveFailure, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};
use text::quantity::{parse_duration_ms, show_duration, show_total};

/// The default of `--wait-timeout`.
const STUCK_AFTER: Duration = Duration::from_secs(600);
/// Interval for polling the state of the drain.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// Minimum interval between two progress lines.
const PRINT_EVERY: Duration = Duration::from_secs(2);
/// Time limit for asking the drained node for its progress. It may be down.
const PROGRESS_WITHIN: Duration = Duration::from_secs(2);

/// Move all replicas off nodes and stop scheduling new ones there
#[derive(Debug, Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    names: Names,
    /// Wait until no replicas are running on the nodes
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Maximum time for the whole drain, including moves of volumes [default: 10m, extended while
    /// a copy makes progress]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    wait_timeout: Option<u64>,
    #[command(flatten)]
    volumes: Volumes,
}

/// Flags that choose how a drain handles services with volumes on the node.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct Volumes {
    /// When draining, copy volumes to other nodes while their services run, then stop the services
    /// briefly and restart them there
    #[arg(long, conflicts_with = "leave_volumes")]
    move_volumes: bool,
    /// When draining, stop services with volumes until the node is activated again
    #[arg(long)]
    leave_volumes: bool,
}

impl Volumes {
    pub(super) fn choice(self) -> Option<VolumesAtDrain> {
        match (self.move_volumes, self.leave_volumes) {
            (true, _) => Some(VolumesAtDrain::Move),
            (_, true) => Some(VolumesAtDrain::Leave),
            _ => None,
        }
    }
}

pub(crate) fn run(client: &Client, args: &Drain) -> Result<(), Error> {
    drain(client, args, &NodePatch { availability: Some(Availability::Drain), ..NodePatch::default() })
}

/// Runs `node update --availability drain`.
pub(super) fn update(client: &Client, names: Names, volumes: Volumes, patch: &NodePatch) -> Result<(), Error> {
    drain(client, &Drain { names, wait: false, wait_timeout: None, volumes }, patch)
}

fn drain(client: &Client, args: &Drain, patch: &NodePatch) -> Result<(), Error> {
    let limit = args.wait_timeout.map(Duration::from_millis);
    let mut progress = Progress { limit, since: Instant::now(), printed: None };
    let mut restarting = BTreeSet::new();
    each(&args.names.nodes, |node| {
        let node = client.call(&request::NodeGet { node: node.to_owned() })?;
        let mut volumes = args.volumes.choice();
        let mut plan = predict(client, &node.id, volumes)?;
        if args.names.dry_run {
            return Ok([would(&node, patch), vec![plan::preview(&plan)]].concat().join("\n"));
        }
        let is_undecided = |effect: &&Effect| effect.is_harm() && effect.subject.of_type == SubjectType::Volume;
        let undecided: Vec<&str> = plan.effects.iter().filter(is_undecided).map(|it| it.text.as_str()).collect();
        if !undecided.is_empty() {
            volumes = Some(ask(&node.name, &undecided.join("; "))?);
            plan = predict(client, &node.id, volumes)?;
        }
        plan::announce(&plan.effects);
        client.call(&request::NodePatch { node: node.id.to_string(), body: NodePatch { volumes, ..patch.clone() } })?;
        let interrupted = plan.effects.into_iter().filter(|effect| effect.kind == EffectKind::Interruption);
        restarting.extend(interrupted.map(|effect| effect.subject.name));
        if volumes == Some(VolumesAtDrain::Move) {
            restarting.extend(follow_volumes(client, &node, &mut progress)?);
        }
        Ok(node.name)
    })?;
    if !args.wait {
        return Ok(());
    }
    for node in &args.names.nodes {
        wait_until_empty(client, node, &mut progress)?;
    }
    let wait_timeout = u64::try_from(progress.remaining().as_millis()).unwrap_or(u64::MAX);
    wait_for(client, &Vec::from_iter(restarting), &Wait { wait_timeout, ..Wait::default() })
}

/// The time limit and the progress output that all phases of a drain share.
struct Progress {
    /// The value of `--wait-timeout`.
    limit: Option<Duration>,
    since: Instant,
    printed: Option<(String, Instant)>,
}

impl Progress {
    fn remaining(&self) -> Duration {
        self.limit.unwrap_or(STUCK_AFTER).saturating_sub(self.since.elapsed())
    }

    /// Prints `state` if it is new, and sleeps until the next poll. Fails with exit code 4, `state`
    /// and `hint` when the time is up.
    fn wait(&mut self, node: &str, state: &str, hint: &str) -> Result<(), Error> {
        if self.remaining().is_zero() {
            let limit = show_duration(self.limit.unwrap_or(STUCK_AFTER));
            return Err(Error::new(format!("failed to drain {node} within {limit}: {state}")).hint(hint).code(4));
        }
        if self.printed.as_ref().is_none_or(|(line, at)| line != state && at.elapsed() >= PRINT_EVERY) {
            eprintln!("{node}: {state}");
            self.printed = Some((state.to_owned(), Instant::now()));
        }
        std::thread::sleep(POLL_EVERY);
        Ok(())
    }
}

fn predict(client: &Client, node: &str, volumes: Option<VolumesAtDrain>) -> Result<DisruptionPlan, Error> {
    Ok(client.call(&request::NodeDrainPlan { node: node.to_owned(), volumes })?)
}

/// Waits until the node's volumes have moved, and returns the services that use them. The moves
/// continue if this command exits.
fn follow_volumes(client: &Client, node: &NodeView, progress: &mut Progress) -> Result<Vec<String>, Error> {
    let name = &node.name;
    let impatient = client.clone().with_timeout(PROGRESS_WITHIN);
    let hint =
        format!("the move continues; to cancel it and run the replicas on {name} again: shoal node activate {name}");
    let mut copied = 0;
    let mut started = BTreeSet::new();
    progress.printed = None;
    loop {
        let rows = client.call(&request::Rows { table: Table::VOLUME_HOME.to_string(), prefix: None, watch: false })?;
        let bodies = rows.into_iter().filter_map(|row| row.body).filter(|body| body["node"] == *node.id);
        // A row that cannot be read must not count as a volume that has left.
        let here: Vec<VolumeHome> = bodies.map(serde_json::from_value).collect::<Result<_, _>>()?;
        for VolumeHome { volume, moving_to, move_failure, .. } in &here {
            if let Some(MoveFailure { to, message, .. }) = move_failure {
                let error = Error::new(format!("failed to move volume {volume} from {name} to {to}: {message}"));
                return Err(error.hint(format!(
                    "the data stays on {name}, which is active again; fix the cause and repeat the drain"
                )));
            }
            started.extend(moving_to.as_ref().map(|_| volume.clone()));
        }
        let moving: BTreeMap<&String, &VolumeHome> =
            here.iter().filter(|home| home.moving_to.is_some()).map(|home| (&home.volume, home)).collect();
        if moving.is_empty() {
            return moved_services(node, &here, &started);
        }
        let copies = impatient.call(&request::VolumeCopies { node: node.id.to_string() }).ok();
        let done = copies.iter().flatten().fold(0, |sum: u64, copy| sum.saturating_add(copy.done));
        if std::mem::replace(&mut copied, done) < done && progress.limit.is_none() {
            progress.since = Instant::now();
        }
        let states: Vec<String> = moving.values().map(|home| copy_state(node, home, copies.as_deref())).collect();
        progress.wait(name, &states.join("; "), &hint)?;
    }
}

fn copy_state(node: &NodeView, home: &VolumeHome, copies: Option<&[CopyState]>) -> String {
    let volume = &home.volume;
    // The copy of a move is listed only while it runs. An ended one is from `volume copy`.
    let copy = copies.map(|copies| copies.iter().find(|copy| copy.volume == *volume && !copy.ended));
    let state = match copy {
        None => format!("{} does not answer", node.name),
        Some(None) => "the copy has not started".to_owned(),
        Some(Some(CopyState { problem: Some(problem), .. })) => problem.clone(),
        Some(Some(copy)) => copy_progress(copy),
    };
    let replicas = node.volumes.get(volume).map(|replicas| replicas.join(", ")).unwrap_or_default();
    if home.is_copying {
        format!("{replicas} keeps running while volume {volume} is copied: {state}")
    } else {
        format!("{replicas} is down while volume {volume} moves: {state}")
    }
}

fn copy_progress(copy: &CopyState) -> String {
    let pass = if copy.pass == 0 { String::new() } else { format!("pass {}, ", copy.pass) };
    match (copy.done, copy.total) {
        (0, 0) => format!("{pass}the copy is starting"),
        (done, total) => format!("{pass}{} of {} copied", show_total(done), show_total(total)),
    }
}

/// Returns the services whose volumes have left the node. Fails if a started move was cancelled.
fn moved_services(node: &NodeView, remaining: &[VolumeHome], started: &BTreeSet<String>) -> Result<Vec<String>, Error> {
    let mut services = Vec::new();
    for (volume, replicas) in node.volumes.iter().filter(|(_, replicas)| !replicas.is_empty()) {
        if remaining.iter().all(|home| home.volume != *volume) {
            eprintln!("{}: volume {volume} has moved", node.name);
            services.extend(replicas.iter().filter_map(|replica| Some(replica.rsplit_once('.')?.0.to_owned())));
        } else if started.contains(volume) {
            return Err(Error::new(format!("the move of volume {volume} was cancelled; it stays on {}", node.name)));
        } else {
            eprintln!("{}: {volume} stays: host folders, and volumes used with one, are not moved", node.name);
        }
    }
    Ok(services)
}

/// Waits until all instances on the node have exited.
fn wait_until_empty(client: &Client, node: &str, progress: &mut Progress) -> Result<(), Error> {
    let hint = format!("the drain continues; to cancel it: shoal node activate {node}");
    loop {
        let mut instances = client.call(&request::Instances { node: Some(node.to_owned()), service: None })?;
        instances.retain(|view| !view.instance.phase.ended());
        if instances.is_empty() {
            if progress.printed.is_some() {
                eprintln!("{node}: no replica is left");
            }
            return Ok(());
        }
        let names: Vec<String> = instances.into_iter().map(|view| view.name).collect();
        let mut states = vec![format!("still there: {}", names.join(", "))];
        let effects = predict(client, node, None)?.effects.into_iter();
        states.extend(effects.filter(|effect| effect.kind == EffectKind::Wait).map(|effect| effect.text));
        progress.wait(node, &states.join("; "), &hint)?;
    }
}

/// Prompts whether to move or leave the volumes. Fails if stdin is not a terminal.
fn ask(node: &str, text: &str) -> Result<VolumesAtDrain, Error> {
    if !std::io::stdin().is_terminal() {
        return Err(Error::new(text).hint(
            "--move-volumes copies the data to other nodes and starts the replicas there; --leave-volumes stops them until the node is active again",
        ));
    }
    eprintln!("{text}");
    eprint!(
        "Move the data to other nodes, or leave it and stop these services until {node} is active again? [move/leave/N] "
    );
    std::io::stderr().flush()?;
    let mut line = String::new();
    let _ = std::io::stdin().read_line(&mut line)?;
    match line.trim() {
        "m" | "move" => Ok(VolumesAtDrain::Move),
        "l" | "leave" => Ok(VolumesAtDrain::Leave),
        _ => Err(Error::new("nothing was done")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_shows_figures_once_it_has_some() {
        assert_eq!(copy_progress(&CopyState::default()), "the copy is starting");
        assert!(copy_progress(&CopyState { total: 5, ..CopyState::default() }).ends_with(" copied"));
    }
}
