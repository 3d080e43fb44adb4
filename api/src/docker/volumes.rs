//! Endpoints for volumes.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
