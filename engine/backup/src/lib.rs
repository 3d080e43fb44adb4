//! Starts `shoal-backup`, and defines its requests, its events and the stores of repositories.
//!
//! Only that program links the code for restic's format. A caller builds a [`Request`] and passes
//! it to [`run`], which blocks until the program ends. The key and the credentials travel on the
//! program's standard input.

mod choice;
mod chore;
mod error;
mod event;
pub mod host;
mod identity;
mod process;
mod request;
pub mod store;
mod target;

pub use choice::{choose, choose_removal};
pub use chore::{Chore, ChoreHistory};
pub use error::{Error, ErrorKind};
pub use event::{Event, Forgotten, Message, Outcome, Phase, Restored, Saved, SnapshotInfo, Verified, VolumeInfo};
pub use identity::Identity;
pub use process::{Cancel, program, run};
pub use request::{Action, Filter, Hook, Owner, Request, Roots, VERSION};
pub use service::Retention;
pub use target::{Bucket, Credentials, Key, Target};
