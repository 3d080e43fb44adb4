//! Operations that plan, start and stop a rebalance. The schedulers of all nodes carry it out.

use crate::Context;
use base::tables::shared::REBALANCE;
use client::{Problem, request};
use operation::{Call, Operation};
use scheduler::core::rebalance::RebalancePlan;
use service::{RebalanceRow, RebalanceState};
use std::sync::Arc;

impl Operation<Context> for request::RebalanceGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<RebalancePlan, Problem> {
        context.query(|core, _| core.rebalance_plan()).await
    }
}

impl Operation<Context> for request::RebalanceStart {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RebalancePlan, Problem> {
        let (latest, now) = context.query(|core, now| (core.rebalance_request(), now)).await?;
        if latest.is_none_or(|latest| latest.state != RebalanceState::Running) {
            let row = RebalanceRow { v: 1, state: RebalanceState::Running, started_ms: now, changed_ms: now };
            write(context, call, row).await?;
        }
        request::RebalanceGet.run(context, call).await
    }
}

impl Operation<Context> for request::RebalanceStop {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RebalancePlan, Problem> {
        let (latest, now) = context.query(|core, now| (core.rebalance_request(), now)).await?;
        let started_ms = latest.map_or(0, |latest| latest.started_ms);
        write(context, call, RebalanceRow { v: 1, state: RebalanceState::Stopped, started_ms, changed_ms: now })
            .await?;
        request::RebalanceGet.run(context, call).await
    }
}

async fn write(context: &Context, call: &Call, row: RebalanceRow) -> Result<(), Problem> {
    context.write(call, REBALANCE.put(RebalanceRow::KEY, &row)).await?;
    context.wait_until(move |core| core.rebalance_request() == Some(row)).await;
    Ok(())
}
