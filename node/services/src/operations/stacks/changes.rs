//! The difference between a release of a stack and the one before it.

use super::check_owner;
use super::release::{no_releases, read};
use super::store::Stored;
use crate::Context;
use client::Problem;
use client::request::ReleaseChanges;
use client::view::{StackAction, StackChange, StackStep};
use operation::{Call, Operation};
use service::{ServiceSpec, difference};
use std::sync::Arc;

impl Operation<Context> for ReleaseChanges {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        let name = &self.name;
        let row = Stored::read(context, name).await?.ok_or_else(|| no_releases(name))?.row;
        let number = self.release.unwrap_or(row.current.number);
        let services = async |number: u64| {
            let missing = format!("stack {name} keeps no release {number}; see: shoal stack history {name}");
            let release = row.releases().find(|release| release.number == number);
            let services = read(context, name, release.ok_or_else(|| Problem::not_found(missing))?).await?.services;
            check_owner(call, name, services.iter().map(|spec| spec.name.as_str())).map(|()| services)
        };
        let after = services(number).await?;
        let before = if number > 1 { services(number - 1).await? } else { Vec::new() };
        Ok(StackChange { steps: steps(&before, &after), ..StackChange::default() })
    }
}

fn steps(before: &[ServiceSpec], after: &[ServiceSpec]) -> Vec<StackStep> {
    let changed = after.iter().filter_map(|spec| match before.iter().find(|old| old.name == spec.name) {
        Some(old) => Some(difference::describe(old, spec))
            .filter(|changes| !changes.is_empty())
            .map(|changes| StackStep { changes, ..StackStep::new(StackAction::Update, spec.name.clone()) }),
        None => Some(StackStep::new(StackAction::Create, spec.name.clone())),
    });
    let left_out = before.iter().filter(|old| after.iter().all(|spec| spec.name != old.name));
    changed.chain(left_out.map(|old| StackStep::new(StackAction::Remove, old.name.clone()))).collect()
}
