//! The rules for everything that a member of a project submits. No I/O.
//!
//! A member must not become root on a host, nor reach another project. The rules are an allow-list:
//! they destructure each type without `..`, so a new field does not compile until it is judged.
//!
//! [`check_service`] judges what a replica can reach. [`Allowance`] judges what a service or a
//! route takes from the mesh, such as ports and host names.

mod admitted;
mod allowance;
mod containers;
mod names;
mod networks;
mod numbers;
mod route;
mod safeguards;
mod services;
mod sizes;
#[cfg(test)]
mod tests;

pub use admitted::Admitted;
pub use allowance::Allowance;
pub use containers::is_public_address;
pub use names::{Reference, own_name, resolve, steers_proxy};
pub use networks::{check_network, default_network};
pub use numbers::STOP_GRACE_MS_MAX;
pub use route::{backends, check_backends, check_hosts};
pub use safeguards::{check_image_volumes, former_port, harden};
pub use services::{adopt, check_owned, check_replica, check_service, may_return};
pub use sizes::{REPLICA_VOLUMES_MAX, SHARES, Share, check_log_attributes};

/// A field that a member of a project may not set in this way.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct Refusal {
    /// The path of the field, such as `mounts.source`.
    pub field: &'static str,
    /// The cause, and what to do instead.
    pub reason: String,
}

type Verdict = Result<(), Refusal>;

fn require(holds: bool, field: &'static str, reason: impl ToString) -> Verdict {
    if holds { Ok(()) } else { Err(Refusal { field, reason: reason.to_string() }) }
}

/// Refuses the first of `fields` that is set.
fn forbid(fields: &[(&'static str, bool)]) -> Verdict {
    let reason = "only an operator may set this; remove it, or ask an operator to deploy it";
    fields.iter().try_for_each(|(field, is_set)| require(!is_set, field, reason))
}
