//! Serves shoal's own HTTP API and the web page.
