//! A node that runs inside a test, without root and without containers.

pub mod churn;
pub mod idle;
pub mod samples;
