//! The order of the supervision ring: each monitor watches the one with the next container id,
//! wrapping around at the end.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// Towards the next higher container id, which is the direction in which monitors watch each
    /// other.
    On,
    /// Towards the next lower container id, and so to the monitor that watches this one.
    Back,
}

/// Returns the next container id in a walk around the ring of sorted ids. The walk starts at `own`,
/// and `last` is the id returned by the previous step. Returns `None` once all other ids have been
/// visited.
pub(crate) fn step(
    own: &str,
    last: Option<&str>,
    direction: Direction,
    ids: impl Iterator<Item = String>,
) -> Option<String> {
    // Sort key for walking the ids in a circle: first the ids above `own`, then, after wrapping
    // around, those below it.
    let place = |id: &str| (id < own, id.to_owned());
    let others = ids.filter(|id| id != own);
    match direction {
        Direction::On => {
            let left = others.filter(|id| last.is_none_or(|last| place(id) > place(last)));
            left.min_by_key(|id| place(id))
        }
        Direction::Back => {
            let left = others.filter(|id| last.is_none_or(|last| place(id) < place(last)));
            left.max_by_key(|id| place(id))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(own: &str, direction: Direction, ids: &[&str]) -> String {
        let next = |last: Option<&str>| step(own, last, direction, ids.iter().map(|id| (*id).to_owned()));
        let all = std::iter::successors(next(None), |last| next(Some(last)));
        all.take(9).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn walk_visits_every_other_id_once() {
        let ids = ["d", "a", "c", "b"];
        assert_eq!(round("b", Direction::On, &ids), "c d a");
        assert_eq!(round("b", Direction::Back, &ids), "a d c");
        assert_eq!(round("d", Direction::On, &ids), "a b c");
        assert_eq!(round("a", Direction::Back, &ids), "d c b");
        assert_eq!(round("a", Direction::On, &["a"]), "");
    }

    #[test]
    fn predecessor_and_successor_are_inverse() {
        let ids = ["1", "2", "5", "7", "9"];
        for own in ids {
            let watcher = round(own, Direction::Back, &ids)[..1].to_owned();
            assert_eq!(&round(&watcher, Direction::On, &ids)[..1], own);
        }
    }
}
