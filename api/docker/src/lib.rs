//! HTTP APIs that other programs already speak.

#![recursion_limit = "256"]

pub mod docker;
pub mod mesh;
