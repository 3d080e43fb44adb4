//! Hermetic tests that need no root privileges, network or system clock.

pub mod sim;
