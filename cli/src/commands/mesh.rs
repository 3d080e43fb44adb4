//! The `mesh` commands: membership, tokens, status and backups.

mod acme_flags;
pub(super) mod add;
pub(super) mod audit;
pub(super) mod backup;
pub(super) mod conflicts;
mod consul_flags;
pub(super) mod doctor;
pub(super) mod events;
mod package;
pub(super) mod rebalance;
pub(super) mod recovery;
mod repository;
mod restart;
mod saved_settings;
pub(super) mod status;
pub(crate) mod token;
pub(super) mod up;
pub(super) mod upgrade;

use crate::commands::Global;
use crate::commands::connection::{HostFlag, roots};
use crate::error::Error;
use crate::output::plan::{self, Consent};
use crate::output::prompt::confirmed;
use crate::remote::caller;
use clap::Args;
use client::{Client, ClientError, request};
use kernel::process::ProcessId;
use scheduler::disruption::DisruptionPlan;
use std::time::{Duration, Instant};

/// Time allowed for a node to become ready, including a join over a slow link.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Time allowed for a node to close its connections, save its copy of the replicated table and
/// exit.
const ENDS_WITHIN: Duration = Duration::from_secs(30);
/// Extra time that `mesh down --reboot` waits for replicas to move to other nodes. The node process
/// uses the same timeout.
const MOVES_WITHIN: Duration = Duration::from_secs(60);

/// Arguments of a command that prompts for confirmation.
#[derive(Debug, Args)]
pub(crate) struct Confirm {
    #[command(flatten)]
    at: HostFlag,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// Leave the mesh permanently and stop the node
#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Print what would be handed over, stop or be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

/// Stop the node process; its containers keep running and it remains a mesh member
#[derive(Debug, Args)]
pub(crate) struct Down {
    /// Prepare for a host reboot by moving replicas to other nodes; replicas whose volumes cannot
    /// fail over are stopped until this node returns
    #[arg(long)]
    reboot: bool,
    /// Also stop the HTTP proxy of this host, which frees its ports; works on a stopped node too
    #[arg(long)]
    stop_proxy: bool,
    /// Print what would be handed over, stop or be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

/// Acknowledge losses of data, which ends their conditions and alerts
#[derive(Debug, Args)]
pub(crate) struct Acknowledge {
    /// Names of the losses, as `shoal mesh doctor` shows them
    #[arg(required = true, value_name = "LOSS")]
    losses: Vec<String>,
}

pub(crate) fn acknowledge(client: &Client, args: &Acknowledge) -> Result<(), Error> {
    crate::output::each(&args.losses, |name| {
        Ok(Some(client.call(&request::LossAcknowledge { name: name.to_owned() })?.subject))
    })
}

/// Permanently remove a node from the mesh
#[derive(Debug, Args)]
pub(crate) struct Evict {
    /// Node name, ID or ID prefix
    node: String,
    #[command(flatten)]
    theft: recovery::Theft,
    /// Print what would be handed over, stop or be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

/// Fails if an earlier build wrote this host's mesh state. Call it before anything is changed.
fn check_state(global: &Global) -> Result<(), Error> {
    p2p::disk::Folder::check_format(&roots(global)?.data.join("mesh"))
        .map_err(|state| state.next_steps().into_iter().fold(Error::new(state.to_string()), Error::hint))
}

pub(super) fn leave(global: &Global, Leave { dry_run, confirm: Confirm { at, yes } }: &Leave) -> Result<(), Error> {
    let question = "This node will leave the mesh permanently and its services will move to other nodes. Continue?";
    if at.is_here() {
        check_state(global)?;
        if !runs(global)? {
            if !roots(global)?.data.join("mesh/cluster.json").exists() {
                return Err(Error::new("this host is not a member of a mesh"));
            }
            eprintln!(
                "WARNING: the node is not running, so nothing is handed over, and its volumes and backups are lost \
                 to the mesh; {}",
                advice_without_node(*yes && !*dry_run)
            );
            eprintln!(
                "WARNING: if this mesh has backups, the leave deletes this host's copy of the key that opens them; \
                 any other member prints it: shoal backup key"
            );
            if roots(global)?.data.join("backup-store/config").exists() {
                eprintln!("The host keeps its store of backups as `backup-store.old-N`.");
            }
            return if *dry_run { Ok(()) } else { confirmed(question, *yes).and_then(|()| forget(global)) };
        }
    }
    let plan = at.client(global)?.call(&request::Leave { dry_run: true, confirm: false })?;
    if *dry_run {
        println!("{}", plan::preview(&plan));
        return Ok(());
    }
    plan::follow(&plan, Consent { question, always_asks: true, yes: *yes }, |confirm| {
        end(global, at, &request::Leave { dry_run: false, confirm }, ENDS_WITHIN)
    })
}

/// Returns the advice for the leave of a stopped node. After a leave, `mesh up` creates a new mesh.
fn advice_without_node(is_decided: bool) -> &'static str {
    match is_decided {
        true => "this host keeps the files, so to save a volume, run: shoal volume export -o FILE VOLUME",
        false => "to avoid that, do not continue, and start the node: shoal mesh up --detach",
    }
}

/// Returns `true` if the local node may be running. The node counts as stopped only if its API
/// socket is missing or refuses connections, not on other errors such as a denied permission.
fn runs(global: &Global) -> Result<bool, Error> {
    use std::io::ErrorKind;
    let socket = roots(global)?.run.join("node.sock");
    let answer = client::socket::connect(&socket).map_err(|error| error.kind());
    Ok(!matches!(answer, Err(ErrorKind::NotFound | ErrorKind::ConnectionRefused)))
}

/// Deletes this host's mesh membership files while the node is stopped, so that even a node that
/// cannot start can leave the mesh. Other members are not notified.
fn forget(global: &Global) -> Result<(), Error> {
    let roots = roots(global)?;
    let folder = roots.data.join("mesh");
    let failed = |error: p2p::mesh::Error| Error::new(error.to_string());
    let state = p2p::disk::Folder::open(&folder).map_err(failed)?;
    // A node takes its socket before it reads its state, so none can start meanwhile.
    let path = roots.run.join("node.sock");
    let socket = client::socket::listen(&path);
    if state.is_in_use() || matches!(socket, Err(client::socket::ListenError::Running { .. })) {
        return Err(Error::new("the mesh directory is in use by a running node").hint("repeat the command"));
    }
    let failures: Vec<_> = node::forget_mesh(&folder, Some(&roots)).iter().map(ToString::to_string).collect();
    let forgotten = state.forget();
    if socket.is_ok() {
        // `shoal info` takes the file for a node.
        let _ = std::fs::remove_file(&path);
    }
    forgotten.map_err(failed)?;
    eprintln!(
        "The node is not running, so only its local membership was deleted.\nOther members list it as down until you run on one of them: shoal node rm NAME\nService containers keep running (shoal ps -a); remove them before this host joins again.\nDisable any systemd unit that starts the node, or it will create a new mesh."
    );
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::new(failures.join("; ")).hint("the host has left the mesh; do the rest by hand"))
}

pub(super) fn down(global: &Global, down: &Down) -> Result<(), Error> {
    let (within, then) = match down.reboot {
        true => (ENDS_WITHIN + MOVES_WITHIN, "the host can be restarted"),
        false => (ENDS_WITHIN, "its containers keep running"),
    };
    let Confirm { at, yes } = &down.confirm;
    let node = || at.client(global).and_then(|client| node_process(&client)).ok().flatten();
    if down.stop_proxy && (!at.is_here() || node().is_some_and(|node| caller::is_carried_by(node.pid))) {
        return Err(Error::new("--stop-proxy works only on this host").hint("run the command on the node's host"));
    }
    if !down.stop_proxy || runs(global)? {
        let request = |dry_run, confirm| request::Down { reboot: down.reboot, dry_run, confirm };
        let (plan, yes) = match at.client(global)?.call(&request(true, false)) {
            // Every node takes a request without parameters, and refuses the harm that it knows of.
            Err(error) if error.status() == Some(400) && !down.dry_run => {
                eprintln!("WARNING: the node cannot plan its stop, so it may hand nothing over: {error}");
                (DisruptionPlan::default(), false)
            }
            Err(ClientError::Io(_)) => return Err(ClientError::Unfinished.into()),
            plan => (plan?, *yes),
        };
        if down.dry_run {
            println!("{}", plan::preview(&plan));
        } else {
            let consent = Consent { question: "Stop the node anyway?", always_asks: false, yes };
            plan::follow(&plan, consent, |confirm| end(global, at, &request(false, confirm), within))?;
            eprintln!("the node process has stopped, and {then}; start it again: shoal mesh up --detach");
        }
    }
    if down.stop_proxy && down.dry_run {
        println!("WARNING: the HTTP routes stop answering on this host");
    } else if down.stop_proxy {
        let folder = roots(global)?.run.join(host::traits::PROXY_FOLDER);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        match runtime.block_on(traffic::routes::edge::stop_proxy(&folder)) {
            true => eprintln!("the HTTP proxy has closed its ports, and ends with its last connection"),
            false => eprintln!("no HTTP proxy answers on this host"),
        }
    }
    Ok(())
}

/// Asks the node to shut down, then waits for its process to exit. Waiting ensures that the node's
/// database and ports are free when this function returns.
fn end(
    global: &Global,
    at: &HostFlag,
    request: &impl client::Request<Response = DisruptionPlan>,
    within: Duration,
) -> Result<DisruptionPlan, Error> {
    let client = at.client(global)?;
    let process = node_process(&client)?;
    let done = match client.call_with_handover(request) {
        // The node has accepted the request, and the end of its process proves the result.
        Err(ClientError::Json(_)) if process.is_some() => DisruptionPlan::default(),
        done => done?,
    };
    let deadline = Instant::now() + within;
    // A command in another PID namespace sees only the socket, which closes after the handover.
    while process.map_or_else(|| client.connect().is_ok(), ProcessId::alive) {
        // A node that carries this command's connection removes its socket and then waits for us.
        if process.is_some_and(|process| caller::is_carried_by(process.pid)) && !runs(global)? {
            break;
        }
        if Instant::now() > deadline {
            let text = format!("the node was asked to stop, but is still running after {} s", within.as_secs());
            return Err(Error::new(text).maybe_hint(process.map(|process| format!("its PID: {}", process.pid))));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(done)
}

pub(super) fn evict(global: &Global, evict: &Evict) -> Result<(), Error> {
    let client = evict.confirm.at.client(global)?;
    if evict.theft.compromised {
        return recovery::evict(&client, &evict.node, &evict.theft, evict.dry_run, evict.confirm.yes);
    }
    let plan = client.call(&request::Evict { node: evict.node.clone(), dry_run: true, confirm: false })?;
    if evict.dry_run {
        println!("{}", plan::preview(&plan));
        return Ok(());
    }
    remove(&client, &plan, &evict.node, evict.confirm.yes, true)?;
    println!("{}", plan.subject);
    Ok(())
}

/// Evicts the node `name` as `plan` describes. Without `always_asks`, only harm needs consent.
pub(super) fn remove(
    client: &Client,
    plan: &DisruptionPlan,
    name: &str,
    yes: bool,
    always_asks: bool,
) -> Result<(), Error> {
    let question = format!("{name} will be evicted permanently and tokens it issued will stop working. Continue?");
    plan::follow(plan, Consent { question: &question, always_asks, yes }, |confirm| {
        Ok(client.call_with_handover(&request::Evict { node: plan.subject.clone(), dry_run: false, confirm })?)
    })?;
    eprintln!("If the host was stolen or broken into, also run: shoal node rm --compromised {}", plan.subject);
    Ok(())
}

/// Returns whether the node is healthy, or `None` if it does not answer.
fn health(client: &Client) -> Option<bool> {
    try_health(client).ok().flatten()
}

/// Like [`health`], but fails if a node holds the socket and does not answer in time.
fn try_health(client: &Client) -> Result<Option<bool>, ClientError> {
    match client.call_as::<client::Binary>(&request::Health) {
        Ok(_) => Ok(Some(true)),
        Err(error @ ClientError::Unanswered { .. }) => Err(error),
        Err(error) => Ok(error.status().map(|_| false)),
    }
}

/// Returns the process that listens on the node's socket.
fn node_process(client: &Client) -> Result<Option<ProcessId>, Error> {
    let peer = nix::sys::socket::getsockopt(&client.connect()?, nix::sys::socket::sockopt::PeerCredentials)?;
    Ok(ProcessId::of(peer.pid()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decided_leave_does_not_advise_to_start_the_node() {
        assert!(advice_without_node(false).contains("mesh up"));
        assert!(!advice_without_node(true).contains("mesh up"));
    }
}
