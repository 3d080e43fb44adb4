//! The accept loop, TLS helpers and HTTP client that all APIs share.
