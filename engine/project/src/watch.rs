//! `compose watch` and `up --watch`: applies the rules of `develop.watch` when files change.

mod notify;
mod rule;
mod sync;

use super::converge::{self, Options};
use super::images::Pull;
use super::lifecycle::{Services, Timeout};
use super::member::Member;
use super::order::{self, Launcher};
use super::printer::RESCAN;
use super::session::{OneOffs, Session};
use crate::commands::Global;
use crate::commands::container::explain;
use crate::error::Error;
use crate::remote::caller;
use compose::graph::Graph;
use compose::model::WatchAction;
use nix::sys::signal::{Signal, raise};
use notify::Notifier;
use rule::Rule;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

/// Update the containers of services when their source files change
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Do not build and start the services first
    #[arg(long)]
    no_up: bool,
    /// Remove the image that a rebuild replaces
    #[arg(long, value_name = "BOOL", default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    prune: bool,
    /// Do not print the progress of builds
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    names: Services,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let session = Session::load(global, &args.names.services)?;
    let graph = session.selection(&args.names.services, false);
    let pull = Pull::default().building(args.quiet);
    let mut watch = Watch::new(&session, &graph, pull.clone())?;
    watch.prunes = args.prune;
    let launch = |member: &Member| session.engine.start(member.id());
    if !args.no_up {
        let members = converge::run(&session, &graph, &graph, &Options { pull, ..Options::standard() })?.members;
        order::start(&session, &graph, &members, &launch)?;
    }
    if !session.progress.dry_run {
        watch.run(&session, &launch)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The watched files of a project.
pub(super) struct Watch {
    rules: Vec<Rule>,
    notifier: Notifier,
    /// The flags for a rebuild.
    pull: Pull,
    prunes: bool,
}

impl Watch {
    /// Starts to record changes. Call it before the first build, so that none is missed.
    pub(super) fn new(session: &Session<'_>, graph: &Graph, pull: Pull) -> Result<Self, Error> {
        if caller::is_remote() {
            return Err(Error::new("a remote host cannot watch the files of this one").hint("run it without --host"));
        }
        let mut rules = Vec::new();
        for name in graph.services() {
            let of_service = Rule::all(name, session.files()?.service(name)?);
            rules.extend(of_service.map_err(|error| error.context(format!("failed to watch service {name}")))?);
        }
        if rules.is_empty() {
            return Err(Error::new("none of the selected services is configured for watch")
                .hint("add rules under `develop.watch` to a service"));
        }
        Ok(Self { notifier: Notifier::new(&rules)?, rules, pull, prunes: true })
    }

    /// Applies changes until the session is cancelled. A failed action is reported and the watch
    /// goes on, because the next change may fix it.
    pub(super) fn run(mut self, session: &Session<'_>, launch: Launcher<'_>) -> Result<(), Error> {
        for rule in self.rules.iter().filter(|rule| rule.initial_sync && rule.syncs()) {
            let paths = notify::existing(rule);
            sync::apply(
                session,
                rule,
                &paths.iter().collect::<Vec<_>>(),
                &BTreeSet::new(),
                &running(session, &rule.service)?,
            )?;
        }
        eprintln!("Watch enabled");
        let services: BTreeSet<String> = self.rules.iter().map(|rule| rule.service.clone()).collect();
        while !session.is_cancelled() {
            let changes = self.notifier.changes(&self.rules, RESCAN)?;
            let rebuilds = |service: &&String| {
                let mut rules = self.rules.iter().filter(|rule| rule.service == **service);
                rules.any(|rule| rule.action == WatchAction::Rebuild && changes.iter().any(|path| rule.matches(path)))
            };
            let outdated: Vec<String> = services.iter().filter(rebuilds).cloned().collect();
            let rebuilt = self.rebuild(session, &outdated, launch);
            let failed: &[String] = if rebuilt.is_ok() { &[] } else { &outdated };
            let others = services.iter().filter(|service| !failed.contains(service) && !session.is_cancelled());
            let updates = others.map(|service| self.update(session, service, &changes, launch));
            for error in std::iter::once(rebuilt).chain(updates).filter_map(Result::err) {
                if error.is_interrupted() {
                    // The build has caught the signal. Pass it on, so that the whole command ends.
                    return Ok(raise(Signal::SIGINT)?);
                }
                _ = error.report();
            }
        }
        Ok(())
    }

    fn update(
        &self,
        session: &Session<'_>,
        service: &str,
        changes: &BTreeSet<PathBuf>,
        launch: Launcher<'_>,
    ) -> Result<(), Error> {
        let rules = self.rules.iter().filter(|rule| rule.service == service);
        let mut matched: Vec<(&Rule, Vec<&PathBuf>)> =
            rules.map(|rule| (rule, changes.iter().filter(|path| rule.matches(path)).collect())).collect();
        matched.retain(|(_, paths)| !paths.is_empty());
        let has = |action| matched.iter().any(|(rule, _)| rule.action == action);
        let members = if matched.is_empty() { Vec::new() } else { replicas(session, service)? };
        for (rule, paths) in matched.iter().filter(|(rule, _)| rule.syncs()) {
            eprintln!("Syncing service {service:?} after {} changes were detected", paths.len());
            sync::apply(session, rule, paths, &self.notifier.former_links, &members)?;
        }
        if has(WatchAction::Restart) || has(WatchAction::SyncAndRestart) {
            for member in &members {
                session.stop(member, Timeout::default())?;
                session.start(member, launch)?;
            }
            eprintln!("service {service:?} restarted");
        }
        matched.iter().try_for_each(|(rule, _)| exec(session, rule))
    }

    /// Builds the images together, because one may be the base of another. Then replaces the
    /// containers whose image has changed.
    fn rebuild(&self, session: &Session<'_>, named: &[String], launch: Launcher<'_>) -> Result<(), Error> {
        if named.is_empty() || session.is_cancelled() {
            return Ok(());
        }
        eprintln!("Rebuilding service(s) {named:?} after changes were detected...");
        let old: BTreeSet<_> =
            session.select(named, OneOffs::Exclude)?.into_iter().map(|old| old.container.record.image_id).collect();
        let graph = session.graph.only(named);
        let options = Options { named, pull: self.pull.clone(), ..Options::standard() };
        let members = converge::run(session, &graph, &graph, &options)?.members;
        order::start(session, &graph, &members, launch)?;
        eprintln!("service(s) {named:?} successfully built");
        let store = session.engine.images().map_err(explain)?;
        for id in old.iter().filter(|id| self.prunes && store.find(id).is_ok_and(|image| image.names.is_empty())) {
            // This fails while another container uses the image, which then stays.
            session.shoal()?.args(["rmi", "--", id]).output()?;
        }
        Ok(())
    }
}

/// Runs the command of a `sync+exec` rule in each running container.
fn exec(session: &Session<'_>, rule: &Rule) -> Result<(), Error> {
    let Some(hook) = &rule.exec else { return Ok(()) };
    for member in running(session, &rule.service)? {
        let arguments = session.files()?.hook_arguments(hook, member.id());
        let status = session.shoal()?.arg("exec").args(arguments).status()?;
        if !status.success() {
            return Err(Error::new(format!("failed to run the exec command in {}: {status}", member.name())));
        }
    }
    Ok(())
}

fn replicas(session: &Session<'_>, service: &str) -> Result<Vec<Member>, Error> {
    session.select(&[service.to_owned()], OneOffs::Exclude)
}

fn running(session: &Session<'_>, service: &str) -> Result<Vec<Member>, Error> {
    Ok(replicas(session, service)?.into_iter().filter(Member::is_up).collect())
}
