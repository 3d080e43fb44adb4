//! `shoal volume move`: gives a replica and its volumes another home, without a loss.

use super::mesh::{Place, node_of, place};
use crate::error::Error;
use crate::output::warn;
use client::{Client, request};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// A refusal arrives within this time.
const NOTICE_AFTER: Duration = Duration::from_secs(3);

/// Move a replica and its volumes to the best other node, with every write
///
/// That is a node at the first of the service's sites, or else the one with the standby copy. The
/// replica runs during the copy, and stops for the last changes.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// One of the replica's volumes; the others move with it
    #[arg(value_name = "[NODE:]VOLUME", value_parser = place)]
    volume: Place,
}

pub(crate) fn run(client: &Client, Args { volume: from }: &Args) -> Result<(), Error> {
    let request = request::VolumeMove { volume: from.volume.clone(), node: node_of(client, from)? };
    warn(&[format!("the replica with volume {} will be unavailable while it switches nodes", from.volume)]);
    let (_waiting, ended) = mpsc::channel::<()>();
    let volume = from.volume.clone();
    std::thread::spawn(move || {
        if ended.recv_timeout(NOTICE_AFTER) == Err(RecvTimeoutError::Timeout) {
            eprintln!("waiting for volume {volume}; a move that has begun goes on if this command is interrupted");
        }
    });
    println!("{}:{}", client.call_with_handover(&request)?.subject, from.volume);
    Ok(())
}
