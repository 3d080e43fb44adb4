//! Turns rules and health conditions into alerts, and gives every node the current alerts.
//!
//! The tables `alert-rules` and `alert` hold all state. Rendezvous hashing over the live members
//! picks one node for each group of rules, and one for the conditions. That node writes the rows of
//! their alerts, and all nodes read them.

mod conditions;
mod evaluate;
pub mod files;
mod flood;
mod groups;
mod members;
mod problems;
pub(crate) mod rows;

use alerts::{Alert, Fingerprint};
use base::controller::{Controller, Controllers, Next};
use cluster::{Handle, Startup};
use files::Files;
use fleet::Fleet;
use members::Members;
use observe::logs::{Line, without_sequences};
use p2p::Mesh;
use p2p::mesh::Error;
use scheduler::condition::one_line;
use scheduler::condition::report::Symptom;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// The most log lines in an alert, and the most characters of each.
const LINES_MAX: usize = 10;
const LINE_CHARS_MAX: usize = 300;
/// The most failing rules that one node reports. They share its report with other findings.
const SYMPTOMS_MAX: usize = 10;

/// The pending and firing alerts of the mesh, ordered by fingerprint. No fingerprint occurs twice.
pub type Current = Arc<Vec<Alert>>;

/// A handle to the alerts and the rules of the mesh.
#[derive(Debug, Clone, Default)]
pub struct Alerts {
    current: watch::Sender<Current>,
    files: watch::Sender<Arc<Files>>,
    members: watch::Sender<Arc<Members>>,
}

/// The parts of the node that the controllers of this group use.
#[derive(Clone)]
struct Context {
    mesh: Mesh,
    handle: Handle,
    fleet: Fleet,
    controllers: Controllers,
    alerts: Alerts,
}

impl Alerts {
    /// Returns the current alerts. They come from this node's copy of the table, which may be out
    /// of date until the node has [`settled`](scheduler::core::Core::settled).
    pub(crate) fn current(&self) -> Current {
        Arc::clone(&self.current.borrow())
    }

    /// Returns a receiver that wakes when an alert begins, changes or resolves.
    pub fn watch(&self) -> watch::Receiver<Current> {
        self.current.subscribe()
    }

    pub(crate) fn files(&self) -> Arc<Files> {
        Arc::clone(&self.files.borrow())
    }

    /// Returns a receiver that wakes when this node has read a change of the rule files.
    pub(crate) fn watch_files(&self) -> watch::Receiver<Arc<Files>> {
        self.files.subscribe()
    }

    fn members(&self) -> Arc<Members> {
        Arc::clone(&self.members.borrow())
    }

    /// Returns the rule files that this node cannot read, and its rules that fail.
    fn symptoms(&self, fleet: &Fleet) -> Vec<Symptom> {
        let files = self.files();
        let unreadable = files.values().filter_map(|file| Some((&file.name, file.groups.as_ref().err()?)));
        let evaluations = fleet::rules::own(fleet);
        let failing = evaluations.values().filter_map(|rule| Some((&rule.name, rule.evaluation.error.as_ref()?)));
        let symptom = |(name, error): (&String, &String)| Symptom::Rule {
            name: name.clone(),
            error: one_line(error, LINE_CHARS_MAX),
        };
        unreadable.chain(failing).take(SYMPTOMS_MAX).map(symptom).collect()
    }
}

/// Reads the stored alerts and rules, and starts to follow and evaluate them.
pub async fn start(node: &mut Startup, fleet: &Fleet) -> Result<Alerts, Error> {
    let alerts = Alerts::default();
    let context = Context {
        mesh: node.mesh.clone(),
        handle: node.handle.clone(),
        fleet: fleet.clone(),
        controllers: node.controllers.clone(),
        alerts: alerts.clone(),
    };
    context.read_alerts().await?;
    context.read_files().await?;
    node.control("alert rows", |controller| follow_alerts(controller, context.clone()));
    node.control("rule files", |controller| follow_files(controller, context.clone()));
    node.control("condition alerts", |controller| conditions::run(controller, context.clone()));
    node.control("rule groups", |controller| groups::Groups::new(context).run(controller));
    node.symptoms.add(&(alerts.clone(), fleet.clone()), |(alerts, fleet)| alerts.symptoms(fleet));
    Ok(alerts)
}

/// Keeps [`Alerts::current`] equal to the table.
async fn follow_alerts(mut controller: Controller, context: Context) {
    controller.on_record(&context.mesh, &rows::ALERTS);
    loop {
        controller.next().await;
        let pass = async {
            context.read_alerts().await?;
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

/// Keeps [`Alerts::files`] equal to the table.
async fn follow_files(mut controller: Controller, context: Context) {
    controller.on_record(&context.mesh, &files::RULE_FILES);
    loop {
        controller.next().await;
        let pass = async {
            context.read_files().await?;
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

impl Context {
    async fn read_alerts(&self) -> Result<(), Error> {
        let current = distinct(rows::read(&self.mesh, "").await?.into_iter().map(|(_, record)| record.alert));
        if current != *self.alerts.current() {
            self.alerts.current.send_replace(current.into());
        }
        Ok(())
    }

    async fn read_files(&self) -> Result<(), Error> {
        let rows = self.mesh.rows_with(files::RULE_FILES.table, "", true).await?;
        let known = self.alerts.files();
        let files = host::spawn_blocking(move || files::read(rows, &known)).await.map_err(|_| Error::Stopped)?;
        self.alerts.files.send_replace(files.into());
        Ok(())
    }
}

/// Orders alerts by fingerprint. Of equal alerts from several rules, the first to fire stays.
fn distinct(alerts: impl Iterator<Item = Alert>) -> Vec<Alert> {
    let mut alerts: Vec<Alert> = alerts.collect();
    alerts.sort_by_key(|alert| std::cmp::Reverse(alert.fired_ms.unwrap_or(i64::MAX)));
    let by_fingerprint: BTreeMap<Fingerprint, Alert> =
        alerts.into_iter().map(|alert| (alert.fingerprint(), alert)).collect();
    by_fingerprint.into_values().collect()
}

/// Returns the end of `lines`, which a search lists newest first, as the text of an annotation.
fn log_lines(lines: &[Line], show: impl Fn(&Line) -> String) -> String {
    let mut shown = Vec::new();
    // A stack trace is one entry with several lines.
    for entry in lines.iter().take(LINES_MAX).map(show) {
        shown
            .extend(entry.lines().rev().take(LINES_MAX).map(|line| one_line(&without_sequences(line), LINE_CHARS_MAX)));
    }
    shown.truncate(2 * LINES_MAX);
    shown.reverse();
    shown.join("\n")
}
