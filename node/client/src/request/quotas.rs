//! The endpoints for the quotas of stacks.

use crate::endpoint::endpoints;
use crate::view::{Done, QuotaView};
use service::Quota;

endpoints! {
    list quota_endpoints;

    /// List the quotas of stacks with their usage
    QuotaList: Viewer[*] GET "/v1/quotas" => Vec<QuotaView>;

    /// Set the quota of a stack
    ///
    /// The stack need not exist. If it already exceeds the quota, it keeps running but cannot grow.
    QuotaSet(stack): Administrator[stack] PUT "/v1/quotas/{stack}" (Quota) => QuotaView where
        needs_member: true,
        example: r#"{"cpu_nanos": 4000000000, "memory_bytes": 8589934592, "replicas": 20}"#;

    /// Remove the quota of a stack
    QuotaRemove(stack): Administrator[stack] DELETE "/v1/quotas/{stack}" => Done where needs_member: true;
}
