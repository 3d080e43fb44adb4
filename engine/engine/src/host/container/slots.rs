//! Assigns each container a unique index from a fixed-size pool. One pool selects the container's
//! user id range, and another its SELinux category pair.
//!
//! An index is claimed by creating the file `data/POOL/INDEX` with `O_EXCL` and writing the
//! container id into it, so no lock is needed. The index is also saved in the container's own
//! directory, and stays allocated until the container is removed. The index of a group of
//! containers holds the name of the group, and passes to another group only when the pool is full.

use super::{Container, Engine};
use crate::container::selinux::PAIRS;
use crate::error::EngineError;
use nix::fcntl::{Flock, FlockArg};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};

/// A pool of indexes that identify user id ranges or SELinux category pairs. Each index is
/// allocated to at most one container or group.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slots {
    /// The pool's name on disk. Allocations are files in `data/<kind>/`, and each container stores
    /// its own index in a file named `<kind>`.
    pub(super) kind: &'static str,
    /// The size of the pool.
    pub(super) count: u32,
    /// A description for error messages.
    pub(super) what: &'static str,
}

/// The allocator of SELinux category pairs.
pub(super) const CATEGORIES: Slots = Slots { kind: "categories", count: PAIRS, what: "SELinux category pairs" };
/// The allocator of `--userns auto` ranges. The last range ends below 2^31.
pub(super) const USER_IDS: Slots = Slots { kind: "userns", count: 16_000, what: "ranges of user ids (--userns auto)" };
/// The allocator of the ranges of groups. They follow [`USER_IDS`], and also end below 2^31.
pub(super) const SHARED_IDS: Slots = Slots { kind: "userns-groups", count: 12_000, what: "shared ranges of user ids" };

impl Slots {
    /// Returns the index allocated to the container from this pool, or `None` if it has none or the
    /// index cannot be read.
    pub(super) fn of(&self, container: &Container) -> Option<u32> {
        fs::read_to_string(container.data.join(self.kind)).ok()?.trim().parse().ok().filter(|slot| *slot < self.count)
    }
}

impl Engine {
    /// Returns the index allocated to the container from the pool `slots`. Allocates a free index
    /// if the container has none yet.
    pub(super) fn claim(&self, slots: Slots, container: &Container) -> Result<u32, EngineError> {
        self.claim_for(slots, container, container.id())
    }

    /// Gives the container the index of `group` in [`SHARED_IDS`].
    pub(super) fn claim_shared(&self, container: &Container, group: &str) -> Result<u32, EngineError> {
        if let Some(slot) = SHARED_IDS.of(container) {
            return Ok(slot);
        }
        // Without the lock, a container could skip its group's file while that is still empty.
        let folder = self.roots.data.join(SHARED_IDS.kind);
        let _lock = fs::create_dir_all(&folder)
            .and_then(|()| fs::File::open(&folder))
            .and_then(|open| Flock::lock(open, FlockArg::LockExclusive).map_err(|(_, errno)| io::Error::from(errno)))
            .map_err(EngineError::io(format!("lock {}", folder.display())))?;
        self.claim_or_take_over(SHARED_IDS, container, group)
    }

    /// If the pool is full, takes an index that no container has. Deleting such files instead would
    /// end the search of another group before it reaches its own.
    fn claim_or_take_over(&self, slots: Slots, container: &Container, group: &str) -> Result<u32, EngineError> {
        let full = match self.claim_for(slots, container, group) {
            Err(full @ EngineError::Invalid(_)) => full,
            claimed => return claimed,
        };
        let step = || EngineError::io(format!("reuse one of the {}", slots.what));
        let mut used = BTreeSet::<u32>::new();
        for entry in fs::read_dir(self.roots.data.join("containers")).map_err(step())? {
            let file = entry.map_err(step())?.path().join(slots.kind);
            let text = kernel::file::absent(fs::read_to_string(file)).map_err(step())?;
            used.extend(text.and_then(|text| text.trim().parse::<u32>().ok()));
        }
        let slot = (0..slots.count).find(|slot| !used.contains(slot)).ok_or(full)?;
        fs::write(self.roots.data.join(slots.kind).join(slot.to_string()), group).map_err(step())?;
        self.claim_for(slots, container, group)
    }

    fn claim_for(&self, slots: Slots, container: &Container, owner: &str) -> Result<u32, EngineError> {
        if let Some(slot) = slots.of(container) {
            return Ok(slot);
        }
        // The container's files belong to the index that it has, even if that cannot be read now.
        let own = container.data.join(slots.kind);
        kernel::file::absent(fs::read(&own)).map_err(EngineError::io(format!("read {}", own.display())))?;
        let folder = self.roots.data.join(slots.kind);
        let step = || EngineError::io(format!("claim one of the {} below {}", slots.what, folder.display()));
        fs::create_dir_all(&folder).map_err(step())?;
        let first = owner.bytes().fold(5_381_u32, |sum, byte| sum.wrapping_mul(33) ^ u32::from(byte));
        for turn in 0..slots.count {
            let slot = first.wrapping_add(turn) % slots.count;
            let path = folder.join(slot.to_string());
            match fs::OpenOptions::new().write(true).create_new(true).open(&path) {
                Ok(mut file) => file.write_all(owner.as_bytes()).map_err(step())?,
                // The file for this index exists, so the index is allocated. Try the next one,
                // unless the file names this owner: a group, or a container whose earlier command
                // was interrupted.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    if fs::read_to_string(&path).ok().as_deref() != Some(owner) {
                        continue;
                    }
                }
                Err(error) => return Err(step()(error)),
            }
            fs::write(&own, slot.to_string()).map_err(step())?;
            return Ok(slot);
        }
        Err(EngineError::Invalid(format!(
            "all {} {} are taken: remove containers that have one",
            slots.count, slots.what
        )))
    }

    /// Frees the user id range and the SELinux category pair of a container that is being removed.
    pub(super) fn release_slots(&self, container: &Container) {
        for slots in [USER_IDS, CATEGORIES] {
            if let Some(slot) = slots.of(container) {
                // Ignore a failure to delete the allocation file. At worst, one of thousands of
                // user id ranges or SELinux category pairs is never reused.
                fs::remove_file(self.roots.data.join(slots.kind).join(slot.to_string())).ok();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::record::{Record, State};
    use crate::roots::Roots;

    #[test]
    fn number_stays_allocated_until_the_container_is_removed() {
        let scratch = std::env::temp_dir().join(format!("shoal-slots-{}", std::process::id()));
        let engine = Engine::open(&Roots::below(&scratch)).expect("nothing is read");
        let container = |id: &str| {
            let data = engine.roots.container_data(id);
            let run = engine.roots.container_run(id);
            fs::create_dir_all(&data).expect("writable");
            let record = Record { id: id.to_owned(), ..Record::default() };
            Container {
                record: Box::new(record),
                state: State::created(),
                data,
                run,
                monitored: false,
                abandoned: false,
            }
        };
        let few = Slots { count: 2, ..CATEGORIES };
        let first = container("a");
        let second = container("b");
        let third = container("c");
        let slots = [&first, &second].map(|one| engine.claim(few, one).expect("one is free"));
        assert_ne!(slots[0], slots[1]);
        assert_eq!(engine.claim(few, &first).expect("it has one"), slots[0]);
        assert!(engine.claim(few, &third).is_err());
        // Simulate a command that was killed after claiming an index but before saving it in the
        // container's directory.
        fs::remove_file(first.data.join(few.kind)).expect("it was there");
        assert_eq!(engine.claim(few, &first).expect("the claim is recovered"), slots[0]);
        engine.release_slots(&first);
        assert_eq!(engine.claim(few, &third).expect("one is free again"), slots[0]);

        let single = Slots { count: 1, ..SHARED_IDS };
        engine.claim_or_take_over(single, &first, "old").expect("it is free");
        assert!(engine.claim_or_take_over(single, &second, "new").is_err());
        fs::remove_dir_all(&first.data).expect("it was made here");
        engine.claim_or_take_over(single, &second, "new").expect("no container has it");
        assert!(engine.claim_or_take_over(single, &third, "old").is_err());
        fs::remove_dir_all(scratch).expect("it was made here");
    }
}
