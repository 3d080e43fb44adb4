//! Rebuilds gzip blobs bit for bit, so that a delta can replace a layer and keep its digest.
//!
//! A gzip blob consists of its plain text, the matches that its encoder chose, and block headers
//! (RFC 1951 and RFC 1952). This crate offers two ways to take a blob apart:
//!
//! - [`recipe()`] and [`rebuild`] work if the crate knows the encoder's search for matches. They
//!   need only the plain text and a recipe, which has about 0.5 % of the blob's size.
//! - [`expand`] and [`contract`] work for any encoder. They convert the blob to a byte-aligned
//!   stream of tokens, in which a change of the plain text has only local effects.
//!
//! All input may be hostile. Damaged input fails with `InvalidData` or `UnexpectedEof`, and errors
//! of a reader or writer pass through unchanged. Time is linear in input plus output. Apart from
//! the recipe, memory stays below 10 MB. The caller limits the output and checks its digest.

mod bits;
mod block;
mod error;
mod gzip;
mod huffman;
mod recipe;
mod search;
mod tokens;

pub use recipe::{RECIPE_BYTES_MAX, rebuild, recipe};
pub use tokens::{contract, expand};
