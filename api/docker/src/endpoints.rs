//! The list of all routes.

use crate::router::Route;
use crate::{archive, containers, events, images, networks, streams, swarm, system, volumes};

/// The routes of every module.
pub(crate) const ROUTES: &[&[Route]] = &[
    system::ROUTES,
    containers::ROUTES,
    streams::ROUTES,
    archive::ROUTES,
    events::ROUTES,
    images::ROUTES,
    networks::ROUTES,
    volumes::ROUTES,
    swarm::ROUTES,
];
