//! The endpoint that gives templates their data.

use crate::endpoint::endpoints;
use crate::view::{TemplateAnswers, TemplateQuery};

endpoints! {
    list template_endpoints;

    /// Answer the queries of templates from one snapshot, or wait until the answers change
    ///
    /// This changes nothing. It fails with 503 while the node lacks the current services or keys.
    TemplateData: Viewer[?] POST "/v1/template-data" (TemplateQuery) => TemplateAnswers where
        needs_all_rows: false,
        example: r#"{"reads": [{"path": "app/name", "type": "key"}, {"type": "datacenters"}]}"#;
}
