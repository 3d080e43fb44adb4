//! Keeps this node's state for each stack that is being changed.

use scheduler::release::Driver;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The driver of each stack that is being changed. Its lock lets one request or one round of the
/// controller change the stack at a time on this node.
#[derive(Debug, Default)]
pub struct Drivers(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Driver>>>>);

impl Drivers {
    /// Returns the driver of `stack`, and forgets the idle ones.
    pub fn of(&self, stack: &str) -> Arc<tokio::sync::Mutex<Driver>> {
        let mut drivers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        drivers.retain(|_, driver| Arc::strong_count(driver) > 1 || !driver.try_lock().is_ok_and(|it| it.is_idle()));
        Arc::clone(drivers.entry(stack.to_owned()).or_default())
    }
}
