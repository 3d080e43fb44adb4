//! The parts of a mistake that are no commands.

use super::checks::NOTICE_WITHIN;
use super::{Failure, Operator, POLL_EVERY};
use crate::mesh::Host;
use crate::os;
use crate::plan::{Action, MISTAKE, Mistake};
use base::tables::shared::{ACCOUNTS, SERVICES};
use client::{Client, request, view};
use kernel::sync::locked;
use p2p::mesh::Intent;
use scheduler::condition::Kind;
use serde_json::json;

impl Operator {
    pub(super) fn begin_defect(&mut self, mistake: Mistake, host: usize) {
        for host in &mut self.mesh.hosts[mistake.hosts(&self.setup, host).unwrap_or_default()] {
            host.machine.set_defect(Some(mistake.kind));
            if mistake.needs_restart() {
                host.kill_node();
                host.start(Intent::Resume);
            }
        }
    }

    pub(super) fn end_defects(&mut self) -> Result<(), Failure> {
        let needs_restart = |(action, _): &(Action, usize)| matches!(action, Action::Make(it) if it.needs_restart());
        for host in &mut self.mesh.hosts {
            if host.machine.set_defect(None).is_some() && self.actions.iter().any(needs_restart) {
                host.kill_node();
            }
        }
        self.start_all()
    }

    /// Goes on with a mistake whose commands have ended on `host`.
    pub(super) fn complete(&mut self, mistake: Mistake, host: usize) -> Result<(), Failure> {
        self.begin_defect(mistake, host);
        if mistake.kind == Kind::RegistryProjectFailing {
            self.push(host)?;
        }
        let table = locked(&self.mesh.hosts[host].table).clone().expect("the node has started");
        let client = Client::local(&self.mesh.hosts[host].machine.roots.run);
        // A second action may keep the node from answering, and then the mistake is not checked.
        os::spawn(None, move || {
            if futures::executor::block_on(forge(mistake.kind, &table)).is_ok() && mistake.kind == Kind::OidcFailing {
                std::thread::sleep(POLL_EVERY);
                let body = view::OidcFlow { origin: "http://127.0.0.1:4781".to_owned(), secret: "0".repeat(64) };
                drop(client.call(&request::OidcBegin { body }));
            }
        });
        Ok(())
    }

    /// Checks that all members report a mistake, unless a second action may hide it.
    pub(super) fn check_mistake(&mut self) -> Result<(), Failure> {
        let [(Action::Make(mistake), _)] = self.actions[..] else { return Ok(()) };
        if mistake.kind == Kind::NameShared {
            // The node renames itself within seconds.
            return Ok(());
        }
        self.within(NOTICE_WITHIN, |operator| {
            let shows = |host: &Host| host.conditions().is_ok_and(|all| all.iter().any(|it| it.kind == mistake.kind));
            let blind = operator.mesh.hosts.iter().find(|host| !host.is_worker && !shows(host));
            blind.map_or(Ok(()), |host| Err(format!("hidden problem: {} does not report {}", host.name, mistake.kind)))
        })
    }
}

/// Writes the row that another build, the other side of a partition or a long time would leave.
async fn forge(kind: Kind, table: &p2p::Mesh) -> Result<(), p2p::mesh::Error> {
    if kind == Kind::RobotExpiring {
        for (id, mut robot) in ACCOUNTS.list(table).await?.into_iter().filter(|(_, row)| row["name"] == MISTAKE) {
            robot["created_ms"] = 0.into();
            ACCOUNTS.put(&id, &robot).apply(table).await?;
        }
    } else if kind == Kind::OidcFailing {
        let issuer = json!({"url": format!("http://127.0.0.1:1/{MISTAKE}")});
        let provider =
            json!({"v": 1, "issuer": issuer, "client_id": "a", "scopes": [], "name_claim": "a", "groups_claim": "a"});
        ACCOUNTS.put("oidc/provider", &provider).apply(table).await?;
    }
    let suffix = match kind {
        Kind::PortConflict | Kind::RowsUnreadable => "-b",
        Kind::NameUnresolvable => ".com",
        _ => return Ok(()),
    };
    let Some(mut row) = SERVICES.get(table, MISTAKE).await? else { return Ok(()) };
    row.id = row.id.chars().rev().collect();
    row.spec.name += suffix;
    row.level.0 += if kind == Kind::RowsUnreadable { 100 } else { 0 };
    SERVICES.put(&row.spec.name, &row).apply(table).await.map(drop)
}
