//! HTTP/3 (RFC 9114), towards clients.
