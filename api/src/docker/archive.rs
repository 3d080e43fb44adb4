//! Endpoints that copy files into and out of containers.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
