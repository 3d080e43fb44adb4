//! The rows that clients add to the catalog.

use base::tables::{Damage, Format, Ids, Owner, Record, Table};
use catalog::registration::{ExternalNode, Registration};

const INVALID: &str = "it is too large, has another version, or holds an invalid value";

/// The registered services and checks, by `NODE/service/ID` or `NODE/check/ID`.
pub static REGISTRATIONS: Record<Registration> = Record {
    table: Table::REGISTRATION,
    ids: Ids::All,
    format: Format { decode: |bytes| Registration::parse(bytes).ok_or(Damage::Invalid(INVALID)), ..Format::JSON },
    check: |_, _| Ok(()),
    owner: Owner::Node,
};

/// The hosts without shoal, by name in lower case.
pub static EXTERNAL_NODES: Record<ExternalNode> = Record {
    table: Table::EXTERNAL_NODE,
    ids: Ids::All,
    format: Format { decode: |bytes| ExternalNode::parse(bytes).ok_or(Damage::Invalid(INVALID)), ..Format::JSON },
    check: |_, _| Ok(()),
    owner: Owner::User,
};
