//! Lists the overlay networks, and finds the one that a request names.

use super::context::Context;
use base::tables::shared::OVERLAYS;
use client::Problem;
use container::overlay::{NETWORK, Overlay};

/// The shortest prefix that selects a network by its id. A name such as `db` must not.
const ID_PREFIX_MIN: usize = 4;

/// Returns all overlay networks, with `mesh` first.
pub async fn overlays(context: &Context) -> Result<Vec<Overlay>, Problem> {
    // `mesh` has the id of this host's bridge, which the engine's copy of the networks records.
    let roots = context.engine().roots();
    let read = move || {
        let roots = roots?;
        network::host::Networks::new(&roots.data, &roots.run, |_| true).overlays().get(NETWORK).cloned()
    };
    let mesh = host::spawn_blocking(read).await.ok().flatten().unwrap_or_else(|| Overlay::mesh(NETWORK, 0));
    Ok(std::iter::once(mesh).chain(OVERLAYS.values(&context.mesh).await?).collect())
}

/// Finds a network by its name, or else by a prefix of its id that no other id has.
pub fn find<'a>(overlays: &'a [Overlay], wanted: &str) -> Option<&'a Overlay> {
    overlays.iter().find(|overlay| overlay.name == wanted).or_else(|| {
        let mut fits = overlays.iter().filter(|own| wanted.len() >= ID_PREFIX_MIN && own.id.starts_with(wanted));
        fits.next().filter(|_| fits.next().is_none())
    })
}
