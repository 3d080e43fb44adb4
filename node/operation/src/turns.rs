//! Node-wide slots at which projects take turns.

use access::Rights;
use serve::limiter::{Limiter, Permit};

/// `TOTAL` slots, of which only operators can use `RESERVED`. The default is a lock. Unlike with a
/// mutex, a request does not wait behind the whole queue of another project.
#[derive(Debug)]
pub struct Turns<const TOTAL: usize = 1, const RESERVED: usize = 0>(Limiter);

impl<const TOTAL: usize, const RESERVED: usize> Default for Turns<TOTAL, RESERVED> {
    fn default() -> Self {
        Self(Limiter::new(TOTAL, RESERVED))
    }
}

impl<const TOTAL: usize, const RESERVED: usize> Turns<TOTAL, RESERVED> {
    /// Waits for a slot for a caller with these `rights`.
    pub async fn enter(&self, rights: &Rights) -> Permit {
        self.0.acquire(&base::party::party(rights)).await
    }
}
