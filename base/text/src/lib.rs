//! Parses and prints quantities, times, globs, words and error chains.

pub mod template;
