//! The endpoints of a node's API, their types, and a typed client.
