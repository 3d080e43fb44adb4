//! Tests the web page: its access checks with an HTTP client, and its views in Chromium.

mod access;
pub(crate) mod browser;
pub(crate) mod client;
