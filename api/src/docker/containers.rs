//! Endpoints that create, list, start, stop and remove containers.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
