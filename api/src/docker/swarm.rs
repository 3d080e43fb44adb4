//! Swarm's endpoints, translated to the API of the local mesh node.

use super::router::Route;

pub(super) const ROUTES: &[Route] = &[];
