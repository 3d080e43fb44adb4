//! `shoal stack history` and `shoal stack rollback`, and the wait for a release.

use crate::commands::service::promote::Promotions;
use crate::commands::service::wait::Wait;
use crate::error::Error;
use crate::output::listing::{Entry, Output, shown_image};
use crate::output::{ago, warn};
use clap::Args;
use client::view::StackView;
use client::{Client, request};
use service::stack::{ReleaseState, StackRelease};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use text::quantity::show_duration;
use text::words::printable;

/// Interval for polling the state of a release.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// Interval for polling a release without stages. A failure counts one interval later, so that a
/// failed service can first end the wait with its own details.
const FAILURE_LOOK_EVERY: Duration = Duration::from_secs(5);
/// The time for which a release may be missing from the history without a pending merge. After a
/// partition, the other side's row of the stack may arrive before the conflict about it.
const CONFLICT_WITHIN: Duration = Duration::from_secs(10);

/// List the releases of a stack
#[derive(Debug, Args)]
pub(crate) struct History {
    /// Name of the stack
    stack: String,
    /// Show the fields in which release N differs from the one before it
    #[arg(long, value_name = "N", conflicts_with_all = ["output", "format", "quiet"])]
    changes: Option<u64>,
    #[command(flatten)]
    output: Output,
}

/// Restore an earlier release of a stack; jobs are neither undone nor run again
#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// Name of the stack
    stack: String,
    /// Number of the release, from `stack history` [default: the last earlier one that succeeded]
    #[arg(long, value_name = "N")]
    to: Option<u64>,
    /// Remove the stack's services and networks that the release lacks
    #[arg(long)]
    prune: bool,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

/// Runs `shoal stack history`.
pub(crate) fn history(client: &Client, history: &History) -> Result<(), Error> {
    if let Some(number) = history.changes {
        let steps = client.call(&request::ReleaseChanges { name: history.stack.clone(), release: Some(number) })?.steps;
        if steps.is_empty() {
            eprintln!("release {number} defines the same services as the one before it");
        }
        steps.iter().for_each(|step| println!("{}", super::described(step)));
        return Ok(());
    }
    let view = client.call(&request::StackGet { name: history.stack.clone() })?;
    let entry = |release: &StackRelease| {
        let number = release.number.to_string();
        let changes = release.restores.map_or_else(|| release.changes.clone(), |to| format!("rollback to {to}"));
        let [author, commit] = [&release.author, &release.commit].map(|text| printable(text.as_deref().unwrap_or("-")));
        let images = release.images.iter().map(|image| shown_image(image, history.output.no_trunc));
        let images = Vec::from_iter(images).join(", ");
        let state = release.state.to_string();
        let message = release.message.clone();
        let cells = vec![number.clone(), ago(release.created_ms), state, author, commit, changes, images, message];
        Entry { id: number.clone(), name: number, cells }
    };
    let headings = ["RELEASE", "CREATED", "STATE", "AUTHOR", "COMMIT", "CHANGES", "IMAGES", "MESSAGE"];
    history.output.print(&headings, &view.releases, entry)
}

/// Runs `shoal stack rollback`.
pub(crate) fn rollback(client: &Client, rollback: &Rollback) -> Result<(), Error> {
    let Rollback { ref stack, to, prune, dry_run, ref wait } = *rollback;
    let request = request::StackRollback { name: stack.clone(), to, prune, dry_run, progress: true };
    let change = super::change(client, &request, Some(super::described), &[])?;
    change.release.map_or(Ok(()), |release| follow(client, stack, &release, wait))
}

/// Waits for a release and for the rollback that its failure causes, unless the flags disable
/// waiting. Fails with exit code 1 if the release does not succeed, and 4 on timeout.
pub(crate) fn follow(client: &Client, stack: &str, release: &StackRelease, wait: &Wait) -> Result<(), Error> {
    if !wait.is_on() {
        return Ok(());
    }
    let deadline = wait.deadline();
    let watch = Watch { client, stack, wait, deadline };
    let history = format!("shoal stack history {stack}");
    let (ended, next) = watch.until_end(release)?;
    let StackRelease { number, message, .. } = &ended;
    let failure = format!("release {number} of stack {stack} failed: {message}");
    match (ended.state, next.filter(|next| next.automatic)) {
        (ReleaseState::Succeeded, _) => {
            warn(&Vec::from_iter(Some(message.clone()).filter(|remark| !remark.is_empty())));
            watch.say(&format!("release {number} of stack {stack} has succeeded"));
            Ok(())
        }
        (ReleaseState::Running, _) => {
            watch.say(&format!("release {number} of stack {stack} continues after the promotion"));
            Ok(())
        }
        (ReleaseState::Replaced, _) => Err(replaced(stack, *number)),
        (ReleaseState::Failed, None) => {
            let details = ended.failed_service.as_ref().map(|service| format!("shoal service explain {service}"));
            Err(Error::new(failure).hint(format!("for details, run: {}", details.unwrap_or(history))))
        }
        (ReleaseState::Failed, Some(rollback)) => {
            watch.say(&failure);
            let (rollback, _) = watch.until_end(&rollback)?;
            let target = rollback.restores.unwrap_or_default();
            let outcome = match rollback.state {
                ReleaseState::Succeeded if rollback.message.is_empty() => {
                    format!("rolled back to release {target}; jobs were not undone")
                }
                ReleaseState::Succeeded => {
                    format!("rolled back to release {target}, but {}; jobs were not undone", rollback.message)
                }
                ReleaseState::Failed => format!("the rollback to release {target} failed too: {}", rollback.message),
                ReleaseState::Running => format!("the rollback to release {target} awaits a promotion"),
                ReleaseState::Replaced => "another release replaced the rollback".to_owned(),
            };
            Err(Error::new(format!("{failure}; {outcome}")).hint(format!("for details, run: {history}")))
        }
    }
}

/// Returns the hint for a command that has stopped waiting for a release.
pub(super) fn continues(stack: &str) -> String {
    format!("the release continues without this command; see `shoal stack history {stack}`")
}

fn replaced(stack: &str, number: u64) -> Error {
    Error::new(format!("release {number} of stack {stack} was replaced by another one"))
        .hint(format!("shoal stack history {stack}"))
}

/// Returns a check that fails once `release` has failed or was replaced. A wait for its services
/// alone would not end if they only lack a node.
pub(super) fn failure_check(
    client: &Client,
    stack: &str,
    release: Option<StackRelease>,
) -> impl FnMut() -> Result<(), Error> {
    let mut looked_at = Instant::now();
    let mut listed_at = looked_at;
    let mut failed: Option<StackRelease> = None;
    move || {
        let Some(release) = release.as_ref().filter(|_| looked_at.elapsed() >= FAILURE_LOOK_EVERY) else {
            return Ok(());
        };
        if let Some(StackRelease { number, message, .. }) = &failed {
            let failure = Error::new(format!("release {number} of stack {stack} failed: {message}"));
            return Err(failure.hint(format!("for details, run: shoal stack history {stack}")));
        }
        looked_at = Instant::now();
        let view = client.call(&request::StackGet { name: stack.to_owned() })?;
        let own = find(&view, release).map(|(own, _)| own);
        if own.is_some() || view.merging {
            listed_at = looked_at;
        }
        if looked_at - listed_at > CONFLICT_WITHIN
            || own.as_ref().is_some_and(|own| own.state == ReleaseState::Replaced)
        {
            return Err(replaced(stack, release.number));
        }
        failed = own.filter(|own| own.state == ReleaseState::Failed);
        Ok(())
    }
}

/// Returns `release` as it is now, and its successor. While the stack awaits a merge, only a
/// success counts, because the merge may revise any other state.
fn find(view: &StackView, release: &StackRelease) -> Option<(StackRelease, Option<StackRelease>)> {
    let mut from_own = view.releases.iter().skip_while(|other| other.id != release.id).cloned();
    let own = from_own.next().filter(|own| !view.merging || own.state == ReleaseState::Succeeded)?;
    Some((own, from_own.next()))
}

/// One wait for the releases of a stack.
struct Watch<'a> {
    client: &'a Client,
    stack: &'a str,
    wait: &'a Wait,
    deadline: Instant,
}

impl Watch<'_> {
    /// Prints the progress of `release`. Returns it once it has ended, with its successor, or once
    /// it only awaits a promotion.
    fn until_end(&self, release: &StackRelease) -> Result<(StackRelease, Option<StackRelease>), Error> {
        let Self { stack, .. } = *self;
        let number = release.number;
        let continues = continues(stack);
        let purpose = release.restores.map(|target| format!(", a rollback to release {target},")).unwrap_or_default();
        if release.staged {
            self.say(&format!("release {number} of stack {stack}{purpose} has begun"));
        }
        let mut shown = BTreeMap::new();
        let mut promotions = Promotions::default();
        let mut listed_at = Instant::now();
        loop {
            let view = match self.client.call(&request::StackGet { name: stack.into() }) {
                Ok(view) => view,
                Err(error) if error.status() == Some(404) => {
                    return Err(Error::new(format!("stack {stack} was removed")));
                }
                Err(error) => return Err(Error::from(error).hint(continues)),
            };
            match find(&view, release) {
                Some((own, next)) if own.state != ReleaseState::Running => return Ok((own, next)),
                Some((own, _)) => {
                    listed_at = Instant::now();
                    for (service, line) in view.progress.iter().filter(|(name, line)| shown.get(*name) != Some(*line)) {
                        self.say(&format!("{service}: {line}"));
                    }
                    shown = view.progress;
                    if promotions.hold_up(self.client, &shown)? {
                        return Ok((own, None));
                    }
                }
                None if view.merging => listed_at = Instant::now(),
                // A release that has lost against a concurrent one is not in the history.
                None if Instant::now() > self.deadline.min(listed_at + CONFLICT_WITHIN) => {
                    return Ok((StackRelease { state: ReleaseState::Replaced, ..release.clone() }, None));
                }
                None => {}
            }
            if Instant::now() > self.deadline {
                let patience = show_duration(Duration::from_millis(self.wait.wait_timeout));
                let text = format!("release {number} of stack {stack} has not ended after {patience}");
                return Err(Error::new(text).hint(continues).code(4));
            }
            std::thread::sleep(POLL_EVERY);
        }
    }

    fn say(&self, line: &str) {
        if !self.wait.quiet {
            eprintln!("{line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReleaseState::{Failed, Running, Succeeded};

    fn view(state: ReleaseState) -> StackView {
        let releases = vec![StackRelease { state, ..StackRelease::default() }];
        StackView { name: "shop".into(), releases, driver: None, merging: true, progress: BTreeMap::new() }
    }

    #[test]
    fn only_a_success_counts_before_a_merge() {
        let counts = |state| find(&view(state), &StackRelease::default()).is_some();
        assert_eq!([Succeeded, Failed, Running].map(counts), [true, false, false]);
    }
}
