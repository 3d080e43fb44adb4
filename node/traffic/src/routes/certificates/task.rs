//! The controller that follows the table and carries out the decisions of [`super::plan`].

use super::acme::Run;
use super::error::CertificateError;
use super::model::{Order, OrderState};
use super::plan::{Action, Facts, Planner};
use super::{Certificates, store};
use base::controller::{Controller, Failure, Next, RunsOn, Stage, Turn};
use base::journal::{self, Subject};
use client::view::Origin;
use cluster::Handle;
use p2p::membership::{Liveness, Role};
use service::{Ms, NodeId};
use std::time::Duration;
use text::quantity::show_age;
use tokio::task::AbortHandle;

/// The interval between two plans while an order, a key or this node's turn is awaited.
const BUSY_EVERY: Duration = Duration::from_secs(1);
/// The interval between two plans otherwise. Renewals and warnings are late by at most this time.
const IDLE_EVERY: Duration = Duration::from_secs(30);

/// Keeps the certificates up to date.
pub(crate) struct Upkeep {
    certificates: Certificates,
    handle: Handle,
    planner: Planner,
    /// The order that this node runs, or ran last.
    order: Option<AbortHandle>,
}

impl Upkeep {
    /// Runs the passes, and never returns.
    pub(crate) async fn run(mut self, mut controller: Controller) {
        controller.runs_on(RunsOn::EveryNodeByRank);
        // The proxy needs the stored certificates at once.
        controller.needs(Stage::Starting);
        let shared = &self.certificates.0;
        controller.on_table(&shared.store.mesh, store::TABLE).on(shared.wanted_changed.subscribe());
        loop {
            let turn = controller.next().await;
            controller.done(self.pass(&turn).await);
        }
    }

    async fn pass(&mut self, turn: &Turn) -> Result<Next, Failure> {
        // Look at the order before the table, so that a finished order's outcome is in the table.
        let is_ordering = self.order.as_ref().is_some_and(|order| !order.is_finished());
        self.certificates.load().await?;
        // After a restart, this node's table may lack certificates and failures of other nodes.
        if turn.stage() < Stage::Settled {
            return Ok(Next::Within(BUSY_EVERY));
        }
        let facts = self.facts(turn, is_ordering).await?;
        let now = self.certificates.0.store.clock.unix_ms();
        for action in self.planner.plan(now, &facts) {
            self.act(action, now).await?;
        }
        let lacks_key = self.certificates.lock().stored.values().any(|loaded| loaded.key.is_none());
        let is_busy = is_ordering
            || self.planner.is_waiting()
            || facts.orders.iter().any(|order| order.is_open(now))
            || (lacks_key && facts.members.contains(&facts.me));
        let until_due =
            facts.orders.iter().filter_map(|order| order.next_ms().checked_sub(now)).map(Duration::from_millis);
        Ok(Next::Within(until_due.fold(if is_busy { BUSY_EVERY } else { IDLE_EVERY }, Duration::min)))
    }

    pub(crate) fn new(certificates: Certificates, handle: Handle) -> Self {
        Self { certificates, handle, planner: Planner::default(), order: None }
    }

    async fn facts(&self, turn: &Turn, is_ordering: bool) -> Result<Facts, CertificateError> {
        let shared = &self.certificates.0;
        let mut members = shared.store.mesh.members().await?;
        members.retain(|it| it.role >= Role::Member && matches!(it.liveness, Liveness::Alive | Liveness::Suspect));
        let local = self.certificates.lock();
        Ok(Facts {
            me: NodeId::new(shared.store.mesh.id()),
            rank: turn.rank("certificates"),
            members: members.iter().map(|member| NodeId::new(member.id)).collect(),
            wanted: local.wanted.clone(),
            held: local.stored.values().map(|loaded| loaded.held.clone()).collect(),
            orders: local.orders.clone(),
            acme: shared.acme.clone(),
            is_ordering,
        })
    }

    async fn act(&mut self, action: Action, now: Ms) -> Result<(), CertificateError> {
        let shared = &self.certificates.0;
        match action {
            Action::CreateAuthority => self.certificates.create_authority(&store::automatic()).await?,
            Action::Order { before, order } => {
                let acme = shared.acme.clone().expect("only a node with ACME settings plans an order");
                let run = Run::new(shared.store.clone(), acme, shared.confirmed.clone(), order);
                self.order = Some(self.handle.tasks.spawn("ACME order", run.run(before)));
            }
            Action::CloseOrder(order) => {
                let done = Order { state: OrderState::Done, ..order.clone() };
                shared.store.put_order(Some(order), &done).await?;
            }
            Action::Warn { name, not_after_ms } => {
                let time = show_age(Duration::from_millis(not_after_ms.abs_diff(now)));
                let when =
                    if now < not_after_ms { format!("expires in {time}") } else { format!("expired {time} ago") };
                let text = format!("the certificate {when} and has not been renewed; see `shoal route cert ls`");
                journal::fault("certificate", Subject::Certificate(&name), &text);
            }
            Action::ForgetCertificate(name) => {
                shared.store.remove(Origin::Acme, &name, &store::automatic()).await?;
            }
            Action::ForgetOrder(order) => {
                shared.store.remove_order(&order, None).await?;
            }
        }
        Ok(())
    }
}
