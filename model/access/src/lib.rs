//! Roles, principals, tokens and password hashes.
