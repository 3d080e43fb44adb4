//! The filters of `builder prune`, `builder du` and `POST /build/prune`.

use super::cache::{Kind, Prune};
use crate::error::BuildError;
use std::time::Duration;

impl Prune {
    /// Applies a value of `--filter`.
    pub fn add_filter(&mut self, text: &str) -> Result<(), BuildError> {
        let refused = || {
            BuildError::invalid(format!("invalid filter '{text}'"))
                .with_hint("supported filters: until=DURATION, type=regular, type=exec.cachemount and id=PREFIX")
        };
        match text.split_once('=').ok_or_else(refused)? {
            ("until" | "unused-for", time) => {
                let now = kernel::time::now();
                let time = text::time::parse(time, now).ok_or_else(refused)?;
                self.unused_for = Some(Duration::from_nanos(now.saturating_sub(time)));
            }
            ("type", "regular") => self.kind = Some(Kind::Step),
            ("type", "exec.cachemount") => self.kind = Some(Kind::CacheMount),
            ("id", id) => self.id = Some(id.to_owned()),
            _ => return Err(refused()),
        }
        Ok(())
    }
}
