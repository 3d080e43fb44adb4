//! Parses and prints quantities, times, globs, words and error chains.

pub mod quantity;
pub mod template;
pub mod time;
pub mod wildcard;
