//! The way of a firing alert to a person: routing, muting, grouping and the text of messages.
//!
//! [`Dispatcher`] decides when a [`Notification`] is due. [`Request`] and [`Notification::body`]
//! turn it into the format of a receiver. `docs/reference/notifications.md` describes the rules.

mod dispatch;
mod history;
mod matcher;
mod message;
mod mute;
mod notice;
mod receiver;
mod request;
mod target;
#[cfg(test)]
mod tests;

pub use dispatch::{Action, Dispatcher, Entry, Facts};
pub use history::{Delivery, History};
pub use matcher::{MATCHERS_MAX, Matcher, MatcherError, all_match};
pub use message::{Notification, Reason};
pub use mute::{Inhibition, Muting, Silence, SilenceState};
pub use notice::{Notice, rfc3339};
pub use promql::selector::Operator;
pub use receiver::{Kind, Receiver, Route, RouteOptions};
pub use request::Request;
pub use target::{Access, Encryption, Mail, Target, TargetError};

/// A duration in milliseconds, or a time in milliseconds since 1970.
pub type Ms = u64;

/// The reason why a route, a silence, an inhibition or a posted alert is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("at most {} matchers or labels are allowed in one list", matcher::MATCHERS_MAX)]
    TooManyMatchers,
    #[error("{0:?} is not the name of a label")]
    Label(String),
    #[error("the repeat interval must be at least 1s, and no wait or interval may exceed a year")]
    Interval,
    #[error("the matchers would select every alert; add one such as alertname=~.+ if that is intended")]
    Everything,
    #[error("the end must lie after the start, and the end of a silence in the future")]
    Period,
    #[error("an alert needs at least one label, and each label needs a name")]
    NoLabels,
    #[error("at most {bytes} bytes are allowed for {what}")]
    TooLarge { what: &'static str, bytes: usize },
}
