//! The endpoints for the saved panels of the web page. They also work without a mesh.

use crate::endpoint::endpoints;
use crate::view::{Done, Panel};

endpoints! {
    list panel_endpoints;

    /// List the saved panels, ordered by title
    PanelList: Reader GET "/v1/panels" => Vec<Panel> where needs_all_rows: false;

    /// Save a panel
    ///
    /// It replaces a panel with the same title.
    PanelSave: Operator PUT "/v1/panels" (Panel) => Done where
        needs_all_rows: false,
        needs_member: true,
        example: r#"{"title": "Load", "query": "node_load1", "unit": "number"}"#;

    /// Remove a saved panel
    PanelRemove: Operator DELETE "/v1/panels" => Done, {
        /// The panel's title
        title: String,
    } where needs_all_rows: false, needs_member: true;
}
