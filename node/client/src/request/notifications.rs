//! The endpoints for the receivers of alerts, for silences and inhibitions, and for sent messages.

use crate::endpoint::endpoints;
use crate::view::{Done, FiringView, InhibitionView, ReceiverAsk, ReceiverView, SilenceAsk, SilenceView};
use alerts::notify::{Delivery, Inhibition, Notice};

endpoints! {
    list notification_endpoints;

    /// List the receivers of alerts
    ReceiverList: Reader GET "/v1/alert-receivers" => Vec<ReceiverView>;

    /// Add a receiver of alerts, or replace the one with this name
    ///
    /// The URL and the password are stored as a secret, and no endpoint returns them.
    ReceiverAdd: Operator POST "/v1/alert-receivers" (ReceiverAsk) => ReceiverView where
        creates: true,
        needs_member: true,
        example: r#"{"name": "ops", "url": "smtp://mail.example.org?to=ops@example.org"}"#;

    /// Remove a receiver, with its credentials and its unsent messages
    ReceiverRemove(name): Operator DELETE "/v1/alert-receivers/{name}" => Done where needs_member: true;

    /// Send a test message from this node, and return the receiver's answer
    ReceiverTest(name): Operator POST "/v1/alert-receivers/{name}/test" => Delivery where needs_member: true;

    /// List the latest messages to all receivers with their answers, newest first
    NotificationList: Reader GET "/v1/alert-notifications" => Vec<Delivery>;

    /// List the firing and the posted alerts, each with its receivers, silences and inhibitors
    FiringList: Reader GET "/v1/alert-routing" => Vec<FiringView>;

    /// Post the alerts of another program
    ///
    /// A `starts_ms` of 0 stands for now. An alert without `ends_ms` ends after five minutes.
    AlertsPost: Operator POST "/v1/alert-routing" (Vec<Notice>) => Done where
        needs_member: true,
        example: r#"[{"labels": {"alertname": "BackupFailed"}, "starts_ms": 0}]"#;

    /// List silences, including those that expired during the last day
    SilenceList: Viewer[?] GET "/v1/alert-silences" => Vec<SilenceView>;

    /// Create a silence, or change the one that `id` names
    SilenceAdd: Developer[?] POST "/v1/alert-silences" (SilenceAsk) => SilenceView where
        creates: true,
        needs_member: true,
        example: r#"{"comment": "new disk", "duration_ms": 7200000, "matchers": ["node=n3"]}"#;

    /// End a silence now; a unique prefix of its id is enough
    SilenceExpire(id): Developer[?] DELETE "/v1/alert-silences/{id}" => Done where needs_member: true;

    /// List the inhibition rules, including the built-in ones
    InhibitionList: Reader GET "/v1/alert-inhibitions" => Vec<InhibitionView>;

    /// Add an inhibition rule, or replace the one with this name
    InhibitionAdd: Operator POST "/v1/alert-inhibitions" (Inhibition) => Done where
        creates: true,
        needs_member: true,
        example: r#"{"name": "db", "source": ["service=db"], "target": ["service=~web|worker"]}"#;

    /// Remove an inhibition rule
    InhibitionRemove(name): Operator DELETE "/v1/alert-inhibitions/{name}" => Done where needs_member: true;
}
