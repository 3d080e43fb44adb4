//! Runs the frame layer on bytes that arrive in pieces, for the fuzz targets.

use super::wire::{Role, Wire};
use tokio::io::AsyncReadExt;

/// Reads all of `bytes`. Unless they are refused, returns whether a field block is incomplete, and
/// a function that says whether the next block of a stream had at most a given number of fields.
pub async fn follow(bytes: &[u8], piece: usize, is_server: bool) -> Option<(bool, impl Fn(u32, usize) -> bool)> {
    let role = if is_server { Role::Server } else { Role::Client };
    let mut wire = Wire::new(tokio::io::join(bytes, tokio::io::sink()), role);
    let mut buffer = vec![0; piece];
    while wire.read(&mut buffer).await.ok()? > 0 {}
    Some((wire.incomplete_since().is_some(), move |stream: u32, fields| wire.counts().confirm(stream, fields)))
}
