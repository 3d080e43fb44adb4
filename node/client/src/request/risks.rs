//! The endpoints for the risks of a mesh.

use crate::endpoint::endpoints;
use crate::view::{Done, RiskAcceptance, RiskReport};

endpoints! {
    list risk_endpoints;

    /// List the missing precautions, and predict the loss of each host and each site
    RiskList: Viewer[*] GET "/v1/risks" => RiskReport;

    /// Accept a present risk
    ///
    /// A risk whose subject is no service needs an operator.
    RiskAccept(kind, name): Developer[name] PUT "/v1/risks/{kind}/{name}" (RiskAcceptance) => Done where
        needs_member: true,
        example: r#"{"reason": "The volume is a cache"}"#;

    /// Withdraw the acceptance of a risk
    RiskReopen(kind, name): Developer[name] DELETE "/v1/risks/{kind}/{name}" => Done where needs_member: true;
}
