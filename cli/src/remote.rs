//! Runs a command on another host, over ssh or through a node's TLS API.
//!
//! The client sends a [`protocol::Request`] with the arguments and with the files and variables
//! that they name. The [`server`] runs `shoal` with these arguments, and that process reads the
//! client's files through [`caller`]. The protocol has no frame with which a server could ask for a
//! file or choose a path on the client. `commands/remote/` decides what each command sends.

pub(crate) mod caller;
pub(crate) mod client;
pub(crate) mod context;
pub(crate) mod endpoint;
pub(crate) mod selection;
pub(crate) mod server;
pub(crate) mod shell;
pub(crate) mod stored;
