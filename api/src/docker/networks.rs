//! Endpoints for networks.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
