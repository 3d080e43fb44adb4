//! Parses and prints quantities, times, globs, words and error chains.

mod boolean;
pub mod hash;
pub mod prometheus;
pub mod quantity;
pub mod template;
pub mod time;
pub mod wildcard;

pub use boolean::boolean;
