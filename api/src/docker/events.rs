//! The stream of events.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
