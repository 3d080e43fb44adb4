//! The Dockerfile language: parser, variable expansion and checks.
//!
//! A file is read in two passes. [`statements`] joins lines and splits them into words, as
//! BuildKit's parser does. The second pass checks flags and arguments, and groups the instructions
//! into stages. Quotes and variables stay in the words until the planner expands them.

mod arguments;
pub(crate) mod directives;
pub(crate) mod expand;
pub(crate) mod fault;
pub(crate) mod flags;
pub(crate) mod heredoc;
pub(crate) mod instruction;
pub(crate) mod lint;
mod pattern;
pub(crate) mod rules;
pub(crate) mod stage;
pub(crate) mod statement;
#[cfg(test)]
pub(crate) mod tests;

pub use fault::Span;
pub use heredoc::Heredoc;
pub use statement::{Statement, statements};
