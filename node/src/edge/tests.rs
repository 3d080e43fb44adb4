//! Tests of the pure parts: stored rows, names, backends and entry points.
