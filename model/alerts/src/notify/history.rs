//! The latest messages to one receiver, with its answers.

use super::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The number of deliveries that are kept for each receiver.
const DELIVERIES_MAX: usize = 20;
/// A receiver counts as failing after this many failed attempts in a row.
const FAILING_AFTER: u32 = 3;

/// A message to a receiver, or several failed attempts in a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AlertDelivery", extend("x-public" = true))]
pub struct Delivery {
    pub receiver: String,
    /// The time of the last attempt, in ms since 1970.
    pub at_ms: Ms,
    /// The name of the node that made the last attempt.
    pub node: String,
    /// The subject of the message.
    pub title: String,
    /// True if the receiver took the message.
    pub delivered: bool,
    /// True if a mail server took the message only for some of its recipients.
    #[serde(default)]
    pub partial: bool,
    /// The start of the receiver's answer, or the error. Credentials are removed.
    pub answer: String,
    pub attempts: u32,
    /// True for a message of `shoal alert test`.
    pub test: bool,
}

/// The latest deliveries to one receiver, newest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub deliveries: Vec<Delivery>,
}

impl History {
    /// Adds an attempt. Failures in a row share one entry, so that they do not displace the others.
    pub fn record(&mut self, mut delivery: Delivery) {
        let continues = |last: &Delivery| !last.delivered && !delivery.delivered && last.test == delivery.test;
        if self.deliveries.first().is_some_and(continues) {
            delivery.attempts = delivery.attempts.saturating_add(self.deliveries.remove(0).attempts);
        }
        self.deliveries.insert(0, delivery);
        self.deliveries.truncate(DELIVERIES_MAX);
    }

    /// Returns the last error if the receiver is failing. A failed test alone does not count.
    pub fn failure(&self) -> Option<&Delivery> {
        let mut failures = self.deliveries.iter().take_while(|delivery| !delivery.delivered || delivery.partial);
        failures.find(|delivery| !delivery.test && (delivery.partial || delivery.attempts >= FAILING_AFTER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_fails_from_the_third_attempt_until_a_success() {
        let mut history = History::default();
        let mut attempt = |delivered, test| {
            let [receiver, node, title, answer] = [const { String::new() }; 4];
            history.record(Delivery {
                receiver,
                at_ms: 0,
                node,
                title,
                delivered,
                partial: false,
                answer,
                attempts: 1,
                test,
            });
            (history.failure().is_some(), history.deliveries.len())
        };
        assert_eq!([(); 3].map(|()| attempt(false, true)), [(false, 1); 3]);
        assert_eq!([(); 3].map(|()| attempt(false, false)), [(false, 2), (false, 2), (true, 2)]);
        assert_eq!(attempt(false, true), (true, 3));
        assert_eq!(attempt(true, true), (false, 4));
    }
}
