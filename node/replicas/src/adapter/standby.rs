//! Implements the operations on local volumes that have a standby copy.

use super::Host;
use ::engine::volume::{Error, SERVICE};
use ::engine::{Engine, EngineError};
use base::journal::{self, Subject};
use host::error::HostError;
use host::traits;
use scheduler::core::volume_standby::Superseded;
use service::StandbyOrigin;

/// The start of a volume's mark, `1 SINCE_MS SERIAL`.
const VERSION: &str = "1 ";

fn parse(mark: &str) -> Option<StandbyOrigin> {
    let (since_ms, serial) = mark.strip_prefix(VERSION)?.split_once(' ')?;
    Some(StandbyOrigin { since_ms: since_ms.parse().ok()?, serial: serial.parse().ok()? })
}

fn set_aside(engine: &Engine, old: &Superseded) -> Result<bool, EngineError> {
    let Superseded { volume: name, by, since_ms, left_ms, has_moved, is_listed: _ } = old;
    let volumes = engine.volumes();
    let volume = match volumes.find(name) {
        Err(Error::NotFound { .. }) => return Ok(true),
        found => found?,
    };
    let mark = volumes.standby_mark(name)?.as_deref().and_then(parse);
    let is_earlier = volume.labels.contains_key(SERVICE) && volume.created / 1_000_000 < *left_ms;
    if !is_earlier && mark.is_none_or(|mark| mark.since_ms >= *since_ms) {
        // Somebody has created it later, under the same name.
        return Ok(true);
    }
    // A move that still holds the volume renames it by itself.
    if engine.running_with(name)?.is_some() || (*has_moved && volumes.leaving(name).is_some()) {
        return Ok(false);
    }
    if *has_moved {
        // With this marker, the next start of the node completes an interrupted rename.
        volumes.set_leaving(name, Some(by.as_str()))?;
        let kept = volumes.retire(name, by)?;
        journal::note("volume", Subject::Volume(name), &format!("its data has moved; the old copy here is {kept}"));
    } else {
        let kept = volumes.supersede(name, by)?;
        let text = format!("its standby was promoted on {by}; the data of this node is kept as {kept}");
        journal::fault("volume", Subject::Volume(name), &text);
    }
    Ok(true)
}

impl traits::StandbyVolumes for Host {
    fn standby_origin(&self, volume: &str) -> Result<Option<StandbyOrigin>, HostError> {
        Ok(self.engine.volumes().standby_mark(volume).map_err(HostError::of)?.as_deref().and_then(parse))
    }

    fn set_standby_origin(&self, volume: &str, origin: StandbyOrigin) -> Result<(), HostError> {
        let mark = format!("{VERSION}{} {}", origin.since_ms, origin.serial);
        self.engine.volumes().set_standby_mark(volume, &mark).map_err(HostError::of)
    }

    fn set_aside(&self, old: &Superseded) -> Result<bool, HostError> {
        set_aside(&self.engine, old).map_err(HostError::of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn only_the_volume_of_an_earlier_home_is_renamed() {
        let folder = tempfile::tempdir().unwrap();
        let engine = Engine::open(&::engine::Roots::below(folder.path())).unwrap();
        let volumes = engine.volumes();
        let create = || volumes.create("data", &BTreeMap::new(), &[(SERVICE.to_owned(), "db".to_owned())].into());
        let is_renamed = |left_ms, since_ms| {
            let volume = "data".to_owned();
            let old = Superseded { volume, by: "n2".to_owned(), since_ms, left_ms, has_moved: true, is_listed: true };
            assert!(set_aside(&engine, &old).unwrap());
            volumes.find("data").is_err()
        };
        let created_ms = create().unwrap().created / 1_000_000;
        assert!(!is_renamed(created_ms, u64::MAX) && is_renamed(created_ms + 1, 0));
        assert_eq!(volumes.moved_to("data").unwrap().unwrap().0, "n2");
        create().unwrap();
        volumes.set_standby_mark("data", "1 7 3").unwrap();
        assert!(!is_renamed(0, 7) && is_renamed(0, 8));
    }
}
