//! The binary of the HTTP proxy.

fn main() {}
