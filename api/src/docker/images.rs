//! Endpoints for images and registries.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
