//! An OCI registry that serves the image store.
