//! The endpoints for current alerts and for rule files.

use crate::endpoint::endpoints;
use crate::view::{AlertView, Done, NewRule, RuleFileText, RuleFileView};

endpoints! {
    list alert_endpoints;

    /// List the pending and firing alerts
    AlertList: Viewer[*] GET "/v1/alerts" => Vec<AlertView> where needs_all_rows: false;

    /// List the rule files with their rules
    RuleFileList: Reader GET "/v1/alert-rules" => Vec<RuleFileView>;

    /// Add a rule file with one alerting rule
    ///
    /// Fails if a rule file has that name already.
    RuleAdd: Operator POST "/v1/alert-rules" (NewRule) => RuleFileView where
        needs_member: true,
        creates: true,
        example: r#"{"name": "Tracebacks", "search": "service:web Traceback", "above": 3, "within": "5m"}"#;

    /// Get the text of a rule file
    RuleFileGet(name): Reader GET "/v1/alert-rules/{name}" => RuleFileText;

    /// Load or replace a rule file
    ///
    /// An invalid file is refused with its line, and the old rules stay. The name `builtin`
    /// replaces the built-in rules.
    RuleFileLoad(name): Operator PUT "/v1/alert-rules/{name}" (RuleFileText) => RuleFileView where
        needs_member: true,
        example: r#"{"text": "groups: [{name: hosts, rules: [{alert: Busy, expr: node_load1 > 8}]}]"}"#;

    /// Remove a rule file, which resolves its alerts
    ///
    /// Removing `builtin` restores the built-in rules of the release.
    RuleFileRemove(name): Operator DELETE "/v1/alert-rules/{name}" => Done where needs_member: true;
}
