//! Implements the operations on local volumes that have a standby copy.

use super::Host;
use crate::error::HostError;
use crate::host::traits;
use service::StandbyOrigin;

/// The start of a volume's mark, `1 SINCE_MS SERIAL`.
const VERSION: &str = "1 ";

fn parse(mark: &str) -> Option<StandbyOrigin> {
    let (since_ms, serial) = mark.strip_prefix(VERSION)?.split_once(' ')?;
    Some(StandbyOrigin { since_ms: since_ms.parse().ok()?, serial: serial.parse().ok()? })
}

impl traits::StandbyVolumes for Host {
    fn standby_origin(&self, volume: &str) -> Result<Option<StandbyOrigin>, HostError> {
        Ok(self.engine.volumes().standby_mark(volume).map_err(HostError::of)?.as_deref().and_then(parse))
    }

    fn set_standby_origin(&self, volume: &str, origin: StandbyOrigin) -> Result<(), HostError> {
        let mark = format!("{VERSION}{} {}", origin.since_ms, origin.serial);
        self.engine.volumes().set_standby_mark(volume, &mark).map_err(HostError::of)
    }

    fn supersede_volume(&self, volume: &str, by: &str) -> Result<Option<String>, HostError> {
        if self.engine.running_with(volume).map_err(HostError::of)?.is_some() {
            return Ok(None);
        }
        self.engine.volumes().supersede(volume, by).map(Some).map_err(HostError::of)
    }
}
