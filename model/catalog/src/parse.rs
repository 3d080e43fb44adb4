//! Reads and validates the rows of registrations, which any peer may have written.

use crate::definition::{check_address, check_id, check_name};
use crate::registration::{EXTERNAL_BYTES_MAX, ExternalNode, REGISTRATION_BYTES_MAX, Registration, VERSION};

impl Registration {
    /// Parses a row. Returns `None` if it is malformed, too large or of another version.
    pub fn parse(body: &[u8]) -> Option<Self> {
        let body = Some(body).filter(|body| body.len() <= 2 * REGISTRATION_BYTES_MAX)?;
        serde_json::from_slice(body).ok().filter(|row: &Self| row.v == VERSION && row.is_valid(true))
    }

    /// A peer may lie, and templates put names and addresses into configuration files.
    fn is_valid(&self, may_be_derived: bool) -> bool {
        self.service.iter().all(|service| service.validate(may_be_derived).is_ok())
            && self.checks.iter().all(|check| check_id(&check.id).is_ok())
    }
}

impl ExternalNode {
    /// Parses a row. Returns `None` if it is malformed, too large or of another version.
    pub fn parse(body: &[u8]) -> Option<Self> {
        let body = Some(body).filter(|body| body.len() <= EXTERNAL_BYTES_MAX)?;
        serde_json::from_slice(body).ok().filter(|row: &Self| row.v == VERSION && row.is_valid())
    }

    fn is_valid(&self) -> bool {
        let mut addresses = self.tagged_addresses.values().chain([&self.address]);
        addresses.all(|address| check_address("address", address).is_ok())
            && check_name("node name", &self.name).is_ok()
            && self.registrations.iter().all(|row| row.is_valid(false))
    }
}
