//! `shoal mesh upgrade`: replaces the programs of one node after the other, over ssh.
//!
//! Each host keeps its former programs until its node is healthy again. If they are still there at
//! the next run, that upgrade was interrupted.

use super::package::{PROGRAMS, Package, UNPACKED, log_in, remove_unpacked, start_unit_script};
use crate::commands::Global;
use crate::commands::connection::HostFlag;
use crate::commands::selected_node::Node;
use crate::error::Error;
use crate::output::{conditions, plan, prompt, warn};
use crate::remote::caller;
use crate::remote::context::Store;
use crate::remote::selection::Selection;
use crate::remote::shell::{DIAL_COMMAND, Shell};
use client::{Client, request};
use p2p::membership::Liveness;
use scheduler::condition::{Condition, Kind};
use scheduler::disruption::DisruptionPlan;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use text::quantity::parse_duration_ms;
use text::words::printable;

/// The folder that has the former programs of a host during its upgrade.
const PREVIOUS: &str = "/usr/local/lib/shoal-previous";
/// Succeeds if systemd is to run the node.
const IS_SUPERVISED: &str = "test -d /run/systemd/system && systemctl is-enabled shoal-node";
/// The time after a start in which the mesh must become as healthy as before.
const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
const POLL_EVERY: Duration = Duration::from_millis(500);
/// The problems that an upgrade causes when it works. The planned stop of a node hands replicas to
/// their standbys, which may be at another site.
const EXPECTED: [Kind; 2] = [Kind::VersionsDiffer, Kind::FallbackSite];
/// Fails if a node of this host runs a program whose file has been replaced since.
const RUNS_INSTALLED: &str = r"for exe in $(find /proc/[0-9]*/exe -lname '*/shoal* (deleted)' 2>/dev/null); do
    test ${exe%exe}ns/net -ef /proc/self/ns/net && tr '\0' ' ' < ${exe%exe}cmdline | grep -Eq ' mesh (up|join)' && exit 1
    done; true";
const STOP_PLAN: request::Down = request::Down { reboot: false, dry_run: true, confirm: false };
/// The exit code if some nodes were left out.
const PARTLY: u8 = 3;

/// Upgrade shoal on one node after the other; at the first failure, stop and restore that node
///
/// Logs in with ssh, and installs the programs of this machine. Containers keep running.
#[derive(Debug, clap::Args)]
pub(crate) struct Upgrade {
    /// Hosts to upgrade, in this order [default: those that `mesh add` has added to the context]
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    hosts: Vec<String>,
    /// Install this .deb or .tar.gz instead of the programs of this machine
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Time for which the mesh must stay healthy after each node
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration_ms)]
    monitor: u64,
    /// Print what the stop of each node would hand over or interrupt, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt before an outage
    #[arg(short, long)]
    yes: bool,
}

/// A host on which the package is unpacked. Dropping it removes the package.
#[derive(Debug)]
struct Host<'a> {
    label: &'a str,
    shell: Shell,
    package: &'a Package,
}

/// The state of the mesh, as one node sees it.
#[derive(Debug)]
struct Health {
    alive: BTreeSet<String>,
    problems: Vec<Condition>,
}

pub(crate) fn run(global: &Global, upgrade: &Upgrade) -> Result<(), Error> {
    if caller::is_remote() {
        return Err(Error::new("`mesh upgrade` uses your own ssh keys, and cannot run on a remote host"));
    }
    let package = Package::new(upgrade.package.as_deref())?;
    let known = if upgrade.hosts.is_empty() { Some(KnownHosts::of_context(global)?) } else { None };
    let labels = known.as_ref().map_or(&upgrade.hosts, |known| &known.logins);
    let mut mesh = known.as_ref().map(|known| known.mesh.clone());
    let mut hosts = Vec::new();
    for label in labels {
        eprintln!("Checking {label}");
        let host = Host::check(label, &package, &mut mesh, upgrade);
        hosts.push(host.map_err(|error| error.context(format!("failed to check {label}; no node was upgraded")))?);
    }
    // A worker knows no conditions, so a member is asked about it.
    let selected = Node::open(global, &HostFlag::default()).ok();
    let is_member = |client: &&Client| {
        let own = client.call(&request::Status).ok().map(|view| view.status.cluster.to_string());
        own == mesh && client.call(&request::Conditions).is_ok()
    };
    let clients = Vec::from_iter(hosts.iter().map(|host| host.shell.client()));
    let member = clients.iter().chain(selected.iter().map(|node| &node.client)).find(is_member).ok_or_else(|| {
        Error::new("these hosts are workers, and only a member can tell whether their replicas stay healthy")
            .hint("name a member's host too, or select a context of their mesh")
    })?;
    for (at, host) in hosts.iter().enumerate() {
        let rest = hosts[at + 1..].iter().map(|host| host.label);
        let rest = Some(Vec::from_iter(rest).join(", ")).filter(|rest| !rest.is_empty());
        host.upgrade(upgrade, member)
            .map_err(|error| error.maybe_hint(rest.map(|rest| format!("not upgraded either: {rest}"))))?;
    }
    if upgrade.dry_run && hosts.len() > 1 {
        eprintln!("Each plan is for the mesh as it is. A replica that switches to a later host stops twice.");
    }
    if let Some(Ok(all)) = (!upgrade.dry_run).then(|| member.call(&request::Conditions)) {
        let moved = all.iter().filter(|it| it.is_problem() && it.kind == Kind::FallbackSite);
        warn(&Vec::from_iter(moved.map(|it| printable(&format!("{}; {}", conditions::line(it), it.remedy)))));
    }
    match known.as_ref().filter(|known| !known.others.is_empty()) {
        Some(KnownHosts { others, .. }) => {
            let text = format!("left out these nodes, which the context cannot log in to: {}", others.join(", "));
            Err(Error::new(text).hint("name their hosts: shoal mesh upgrade USER@HOST").code(PARTLY))
        }
        None => Ok(()),
    }
}

/// Prints the effects of a node's stop, and asks if they do harm.
fn confirm(stop: &DisruptionPlan, yes: bool) -> Result<(), Error> {
    plan::announce(&stop.effects);
    if stop.has_harm() { prompt::confirmed("Upgrade the node anyway?", yes) } else { Ok(()) }
}

/// The nodes of the selected context.
#[derive(Debug)]
struct KnownHosts {
    /// The id of the mesh.
    mesh: String,
    logins: Vec<String>,
    /// The names of the nodes without a log-in.
    others: Vec<String>,
}

impl KnownHosts {
    fn of_context(global: &Global) -> Result<Self, Error> {
        let stored = match &global.selection {
            Some(selection @ Selection::Context(name)) if !selection.is_local() => Store::of_user()?.load(name)?.logins,
            _ => Default::default(),
        };
        if stored.is_empty() {
            let hint = "name them: shoal mesh upgrade root@a root@b";
            return Err(Error::new("the current context knows no hosts to log in to").hint(hint).code(2));
        }
        let node = Node::open(global, &HostFlag::default())?;
        let mesh = node.client.call(&request::Status)?.status.cluster.to_string();
        let members = node.client.call(&request::Members)?.into_iter().map(|view| view.member);
        let names = BTreeSet::from_iter(members.filter(|it| it.liveness != Liveness::Left).map(|it| it.name));
        let logins = names.iter().filter_map(|name| stored.get(name).cloned()).collect();
        Ok(Self { mesh, logins, others: names.into_iter().filter(|name| !stored.contains_key(name)).collect() })
    }
}

impl<'a> Host<'a> {
    /// Logs in and unpacks `package`. The host's node must run, and must be in `mesh`.
    fn check(
        label: &'a str,
        package: &'a Package,
        mesh: &mut Option<String>,
        upgrade: &Upgrade,
    ) -> Result<Self, Error> {
        let advice = "to leave it out, name the others: shoal mesh upgrade USER@HOST…";
        let host = Self { label, shell: log_in(label).map_err(|error| error.hint(advice))?, package };
        let installed = host.run("readlink -f \"$(dirname \"$(command -v shoal)\")\"")?;
        if installed != package.folder() {
            let text = format!(
                "its shoal is in {}, but this package installs into {}",
                printable(&installed),
                package.folder()
            );
            return Err(Error::new(text).hint(match installed.as_str() {
                "/usr/bin" => format!("upgrade it like this: shoal mesh upgrade --package FILE.deb {label}"),
                "/usr/local/bin" => format!("upgrade it like this: shoal mesh upgrade {label}"),
                _ => "replace its programs as they were installed, between `shoal mesh down` and `shoal mesh up \
                      --detach` on that host"
                    .to_owned(),
            }));
        }
        let mut check_mesh = || {
            let own = host.shell.client().call(&request::Status)?.status.cluster.to_string();
            match *mesh.get_or_insert_with(|| own.clone()) == own {
                true => Ok(()),
                false => Err(Error::new("it is a member of another mesh")),
            }
        };
        // The interrupted run did not finish its health check, so the new version may be broken.
        let is_interrupted = host.is_interrupted();
        if is_interrupted {
            eprintln!("An earlier upgrade of {label} was interrupted, so its former version is started first");
        }
        if is_interrupted && !upgrade.dry_run {
            if let Ok(stop) = host.shell.client().call(&STOP_PLAN) {
                check_mesh()?;
                confirm(&stop, upgrade.yes)?;
            }
            host.restore()?;
        } else if host.run(&format!("shoal {DIAL_COMMAND}")).is_err() {
            return Err(Error::new("its node does not run").hint(format!("start it: shoal mesh add {label}")));
        }
        check_mesh()?;
        package.unpack(&host.shell)?;
        Ok(host)
    }

    fn upgrade(&self, Upgrade { monitor, dry_run, yes, .. }: &Upgrade, member: &Client) -> Result<(), Error> {
        let label = self.label;
        let folder = self.package.folder();
        let programs = PROGRAMS.join(" ");
        let is_equal = format!("for name in {programs}; do cmp -s {UNPACKED}/bin/$name {folder}/$name || exit; done");
        let is_installed = self.run(&is_equal).is_ok();
        if is_installed && !self.is_interrupted() && self.run(RUNS_INSTALLED).is_ok() && self.is_recorded() {
            println!("{label} is up to date");
            return Ok(());
        }
        let unchanged =
            |error: Error| error.context(format!("failed to upgrade {label}, whose programs are unchanged"));
        let client = self.shell.client();
        let stop = client.call(&STOP_PLAN);
        let stop = stop.map_err(|error| unchanged(error.into()))?;
        if *dry_run {
            println!("{label} would be upgraded: {}", plan::preview(&stop).replace('\n', "\n  "));
            return Ok(());
        }
        eprintln!("Upgrading {label}");
        confirm(&stop, *yes).map_err(unchanged)?;
        let before = Health::of(&client, member).map_err(unchanged)?;
        // Without `--yes`, the node refuses harm that has come up since the plan.
        let consent = if stop.has_harm() { " --yes" } else { "" };
        let keep_and_stop = format!(
            "rm -rf {PREVIOUS}.new && mkdir {PREVIOUS}.new && cd {folder} && \
             cp -a {programs} {PREVIOUS}.new && mv -T {PREVIOUS}.new {PREVIOUS} && \
             {PREVIOUS}/shoal mesh down{consent}"
        );
        if let Err(error) = self.run(&keep_and_stop) {
            let _ = self.run(&format!("shoal {DIAL_COMMAND} && rm -rf {PREVIOUS}"));
            return Err(unchanged(error));
        }
        let monitor = Duration::from_millis(*monitor);
        let upgraded = self.run(&self.package.install_script()).and_then(|_| self.start());
        let Err(cause) = upgraded.and_then(|()| before.await_again(&client, member, monitor)) else {
            self.run(&format!("rm -rf {PREVIOUS}"))?;
            println!("{label} runs {}", printable(&self.run("shoal --version")?));
            return Ok(());
        };
        if is_installed {
            self.run(&format!("rm -rf {PREVIOUS}"))?;
            let hint = "its former programs were replaced before; go back with: shoal mesh upgrade --package FILE";
            return Err(cause.context(format!("failed to upgrade {label}")).hint(hint));
        }
        eprintln!("The upgrade of {label} has failed; starting its former version");
        if matches!(self.package, Package::Debian(_)) {
            let repair = format!("shoal mesh upgrade --package FILE.deb {label}");
            warn(&[format!("dpkg will still list the failed version; to correct that, install a good one: {repair}")]);
        }
        Err(match self.restore().and_then(|()| before.await_again(&client, member, Duration::ZERO)) {
            Ok(()) => cause.context(format!("failed to upgrade {label}, which runs its former version again")),
            Err(error) => {
                let text = format!("failed to upgrade {label}, and it has not recovered ({})", error.summary());
                cause.context(text).hint("on that host, run: shoal mesh doctor")
            }
        })
    }

    /// Returns false if dpkg lists another version than that of the package, as after a failure.
    fn is_recorded(&self) -> bool {
        let listed = "dpkg-query -Wf '${db:Status-Status} ${Version}' shoal";
        let is_equal = format!(r#"test "$({listed})" = "installed $(dpkg-deb -f {UNPACKED}/shoal.deb Version)""#);
        !matches!(self.package, Package::Debian(_)) || self.run(&is_equal).is_ok()
    }

    fn is_interrupted(&self) -> bool {
        self.run(&format!("test -d {PREVIOUS}")).is_ok()
    }

    fn start(&self) -> Result<(), Error> {
        let script = match self.run(IS_SUPERVISED) {
            Ok(_) => format!("systemctl daemon-reload; {}", start_unit_script()),
            Err(_) => "shoal mesh up --detach".to_owned(),
        };
        self.run(&script).map(drop).map_err(|error| error.context("its node does not start"))
    }

    /// Stops the node if it runs, and starts it with the former programs.
    fn restore(&self) -> Result<(), Error> {
        let folder = self.package.folder();
        // A rename works while containers run the programs.
        self.run(&format!(
            "if {IS_SUPERVISED}; then systemctl stop shoal-node; else {PREVIOUS}/shoal mesh down --yes; fi 2>/dev/null; \
             if {PREVIOUS}/shoal {DIAL_COMMAND} 2>/dev/null; then echo its node does not stop >&2; exit 1; fi; \
             for name in {}; do cp -a {PREVIOUS}/$name {folder}/$name.new && mv -f {folder}/$name.new {folder}/$name \
             || exit; done",
            PROGRAMS.join(" ")
        ))?;
        self.start()?;
        self.run(&format!("rm -rf {PREVIOUS}")).map(drop)
    }

    fn run(&self, script: &str) -> Result<String, Error> {
        self.shell.run(script, Stdio::null())
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        remove_unpacked(&self.shell);
    }
}

impl Health {
    /// Asks the node of `client`, and `member` for what a worker does not know.
    fn of(client: &Client, member: &Client) -> Result<Self, Error> {
        client.call(&request::Health)?;
        let members = client.call(&request::Members)?.into_iter().map(|view| view.member);
        let alive = members.filter(|member| member.liveness == Liveness::Alive && (member.connected || member.is_self));
        let mut problems = match client.call(&request::Conditions) {
            Err(error) if error.status().is_some_and(|status| status < 500) => member.call(&request::Conditions)?,
            conditions => conditions?,
        };
        problems.retain(Condition::is_problem);
        Ok(Self { alive: alive.map(|member| member.name).collect(), problems })
    }

    /// Fails if the node lacks a peer, or if the mesh has a problem that it did not have then.
    fn compare(&self, now: &Self) -> Result<(), Error> {
        if let Some(name) = self.alive.difference(&now.alive).next() {
            return Err(Error::new(format!("its node does not reach {}", printable(name))));
        }
        let mut faults = now.problems.iter().filter(|problem| !EXPECTED.contains(&problem.kind));
        match faults.find(|problem| self.problems.iter().all(|old| old.key() != problem.key())) {
            Some(problem) => Err(Error::new(format!("the mesh has a new problem: {}", conditions::line(problem)))),
            None => Ok(()),
        }
    }

    /// Waits until the mesh has been as healthy as this for `monitor` in a row.
    fn await_again(&self, client: &Client, member: &Client, monitor: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + HEALTHY_WITHIN;
        let mut healthy_since = None;
        loop {
            match Self::of(client, member).and_then(|now| self.compare(&now)) {
                Ok(()) if healthy_since.get_or_insert_with(Instant::now).elapsed() >= monitor => return Ok(()),
                Ok(()) => {}
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => healthy_since = None,
            }
            std::thread::sleep(POLL_EVERY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler::condition::SubjectType;

    #[test]
    fn a_mesh_with_two_versions_is_as_healthy_as_before() {
        let problem = |kind: &Kind| {
            let subject = SubjectType::Mesh.named("mesh");
            let fields = serde_json::json!({
                "kind": kind, "severity": "warning", "subject": subject, "cause": "", "since_ms": 0, "remedy": "",
            });
            serde_json::from_value(fields).unwrap()
        };
        let with = |kinds: &[Kind]| Health { alive: BTreeSet::new(), problems: kinds.iter().map(problem).collect() };
        assert!(with(&[]).compare(&with(&[Kind::VersionsDiffer])).is_ok());
        assert!(with(&[]).compare(&with(&[Kind::VersionsDiffer, Kind::NameShared])).is_err());
    }
}
