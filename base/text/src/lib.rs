//! Parses and prints quantities, times, globs, words and error chains.

pub mod backoff;
mod boolean;
pub mod error;
pub mod frame;
pub mod hash;
pub mod json;
pub mod path;
pub mod prometheus;
pub mod quantity;
pub mod regex;
pub mod template;
pub mod time;
pub mod tls;
pub mod wildcard;
pub mod words;

pub use boolean::boolean;
