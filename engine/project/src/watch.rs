//! `compose watch` and `up --watch`: applies the rules of `develop.watch` when files change.

mod notify;
mod rule;
mod sync;

use crate::converge::{self, Options};
use crate::error::{Error, ErrorKind};
use crate::frontend::Event;
use crate::images::Pull;
use crate::logs::RESCAN;
use crate::member::Member;
use crate::order;
use crate::session::{Launcher, OneOffs, Session};
use compose::graph::Graph;
use compose::model::WatchAction;
use nix::sys::signal::{Signal, raise};
use notify::Notifier;
use rule::Rule;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The watched files of a project.
#[derive(Debug)]
pub struct Watch {
    rules: Vec<Rule>,
    notifier: Notifier,
    /// The settings of a rebuild.
    pull: Pull,
    prunes: bool,
}

impl Watch {
    /// Starts to record changes. Call it before the first build, so that none is missed. With
    /// `prunes`, the image that a rebuild replaces is removed.
    pub fn new(session: &Session, graph: &Graph, pull: Pull, prunes: bool) -> Result<Self, Error> {
        if session.frontend.is_remote() {
            return Err(Error::new("a remote host cannot watch the files of this one").hint("run it without --host"));
        }
        let mut rules = Vec::new();
        for name in graph.services() {
            let own = Rule::all(name, session.files()?.service(name)?, &*session.frontend);
            rules.extend(own.map_err(|error| error.context(format!("failed to watch service {name}")))?);
        }
        if rules.is_empty() {
            return Err(Error::new("none of the selected services is configured for watch")
                .hint("add rules under `develop.watch` to a service"));
        }
        Ok(Self { notifier: Notifier::new(&rules)?, rules, pull, prunes })
    }

    /// Applies changes until the session is cancelled. A failed action is reported and the watch
    /// goes on, because the next change may fix it.
    pub fn run(self, session: &Session) -> Result<(), Error> {
        self.run_with(session, &|member| session.engine.start(member.id()))
    }

    /// Like [`Self::run`], but starts containers with `launch`.
    pub(crate) fn run_with(mut self, session: &Session, launch: Launcher<'_>) -> Result<(), Error> {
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
        session.frontend.event(Event::Watching);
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
                if matches!(*error.kind, ErrorKind::Interrupted) {
                    // The build has caught the signal. Pass it on, so that the whole command ends.
                    return Ok(raise(Signal::SIGINT)?);
                }
                session.frontend.event(Event::Failed(&error));
            }
        }
        Ok(())
    }

    fn update(
        &self,
        session: &Session,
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
            session.frontend.event(Event::Syncing { service, changes: paths.len() });
            sync::apply(session, rule, paths, &self.notifier.former_links, &members)?;
        }
        if has(WatchAction::Restart) || has(WatchAction::SyncAndRestart) {
            for member in &members {
                session.stop(member, None)?;
                session.start(member, launch)?;
            }
            session.frontend.event(Event::Restarted { service });
        }
        matched.iter().try_for_each(|(rule, _)| exec(session, rule))
    }

    /// Builds the images together, because one may be the base of another. Then replaces the
    /// containers whose image has changed.
    fn rebuild(&self, session: &Session, named: &[String], launch: Launcher<'_>) -> Result<(), Error> {
        if named.is_empty() || session.is_cancelled() {
            return Ok(());
        }
        session.frontend.event(Event::Rebuilding { services: named });
        let old: BTreeSet<_> =
            session.select(named, OneOffs::Exclude)?.into_iter().map(|old| old.container.record.image_id).collect();
        let graph = session.graph.only(named);
        let options = Options { named, pull: self.pull, ..Options::default() };
        let members = converge::run(session, &graph, &options)?;
        order::start_with(session, &graph, &members, launch)?;
        session.frontend.event(Event::Rebuilt { services: named });
        let store = session.engine.images()?;
        for id in old.iter().filter(|id| self.prunes && store.find(id).is_ok_and(|image| image.names.is_empty())) {
            // This fails while another container uses the image, which then stays.
            session.frontend.shoal()?.args(["rmi", "--", id]).output()?;
        }
        Ok(())
    }
}

/// Runs the command of a `sync+exec` rule in each running container.
fn exec(session: &Session, rule: &Rule) -> Result<(), Error> {
    let Some(hook) = &rule.exec else { return Ok(()) };
    for member in running(session, &rule.service)? {
        let arguments = session.files()?.hook_arguments(hook, member.id());
        let status = session.frontend.shoal()?.arg("exec").args(arguments).status()?;
        if !status.success() {
            return Err(Error::new(format!("failed to run the exec command in {}: {status}", member.name())));
        }
    }
    Ok(())
}

fn replicas(session: &Session, service: &str) -> Result<Vec<Member>, Error> {
    session.select(&[service.to_owned()], OneOffs::Exclude)
}

fn running(session: &Session, service: &str) -> Result<Vec<Member>, Error> {
    Ok(replicas(session, service)?.into_iter().filter(Member::is_up).collect())
}
