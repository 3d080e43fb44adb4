//! The API of a node as its callers see it: endpoints, their types, and a blocking client.
//!
//! ```text
//! let client = client::Client::new("/run/shoal/node.sock".into());
//! let web = client.call(&client::request::ServiceGet { name: "web".to_owned() })?;
//! println!("{} of {} replicas run", web.running, web.wanted);
//! ```

pub mod convergence;
pub mod endpoint;
pub mod exec;
mod local;
pub mod logs;
pub mod parameter;
pub mod payload;
pub mod permission;
mod problem;
pub mod public;
pub mod redact;
pub mod remote;
pub mod request;
pub mod socket;
pub mod view;
pub mod visible;
pub mod watch;

pub use endpoint::Request;
pub use local::{Client, ClientError, Event, Events, UpgradeReader};
pub use payload::{Binary, Text};
pub use problem::{Problem, ProblemDocument, ProblemKind};
