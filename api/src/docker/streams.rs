//! Endpoints that carry the input and output of containers: attach, exec, logs and wait.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
