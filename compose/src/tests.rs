//! Tests of loading whole projects.
