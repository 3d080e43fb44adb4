//! Decides whether a standby copy can, or may automatically, replace the data of its home.

use super::{is_current, origin};
use crate::core::{Cluster, Core};
use crate::home;
use crate::place::eligible;
use service::{LossRow, Ms, NodeId, NodeLiveness, Phase, StandbyCopy, StandbyRow, VolumeHome};
use std::time::Duration;
use text::quantity::show_duration;
use thiserror::Error;

/// The clocks of two hosts may differ in their rates by one part in this many.
const DRIFT_DIVISOR: Ms = 100;

/// The planned replacement of a home by the holder of its standby copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promotion {
    /// The row of the holder.
    pub holder: StandbyRow,
    pub copy: StandbyCopy,
    /// The records that change. All name the same home.
    pub homes: Vec<VolumeHome>,
    /// The last time at which the home is known to have run.
    pub last_run_ms: Ms,
    /// The name of a `single` service among the replicas, and the time of its lease.
    pub lease: Option<(String, Ms)>,
    /// The bound for an automatic promotion.
    pub max_loss_ms: Option<Ms>,
    /// The reason why the promotion needs an operator, whatever the copy's age.
    obstacle: Option<&'static str>,
}

/// A promotion that is decided, but whose holder has not turned its copy into volumes yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedPromotion {
    /// The row of the promoted copy.
    pub row: StandbyRow,
    /// The holder's older copies of these volumes. They must be removed first.
    pub older: Vec<StandbyRow>,
    /// The records that a crash has left with the former home.
    pub unchanged: Vec<VolumeHome>,
    /// The writes that the promotion gives up.
    pub loss: LossRow,
}

/// The reason why a standby copy cannot be promoted.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PromotionError {
    #[error(
        "volume {volume} has no standby copy; `shoal volume ls` lists them, and `shoal backup restore` uses a backup"
    )]
    NoCopy { volume: String },
    #[error("several replicas have lost their volume {volume}; name one: shoal volume failover --replica N {volume}")]
    Ambiguous { volume: String },
    #[error("the standby copy was already promoted on {home}, which runs")]
    AlreadyPromoted { home: String },
    #[error(
        "volume {volume} is intact on {home}, so nothing needs to be given up; to move it without a loss: shoal volume \
         move {home}:{volume}"
    )]
    HomeIntact { volume: String, home: String },
    #[error(
        "the host of {home} answers, and its containers may still write; start its node (`shoal mesh up`), or switch \
         the host off"
    )]
    HostAnswers { home: String },
    #[error(
        "{service} still runs on the volume that has lost its data; stop it first: shoal service scale {service}=0"
    )]
    StillRuns { service: String },
    /// Ask again once the disk has continued or counts as failed.
    #[error(
        "a disk of {home} is stalled, but its volumes do not count as failed; wait, or switch the host off and repeat \
         this command"
    )]
    HomeStalled { home: String },
    /// The home or the holder is suspect. Ask again once it is alive or down.
    #[error("{node} is late to answer, but does not count as down yet")]
    Suspect { node: String },
    #[error("the standby copy on {holder} lacks the replica's volume {volume}")]
    Incomplete { holder: String, volume: String },
    #[error("the replica cannot start on {holder}, which has the standby copy: {reason}")]
    Unfit { holder: String, reason: String },
}

impl PromotionError {
    /// Returns true if the answer is likely to change within seconds.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        matches!(self, Self::Suspect { .. } | Self::HomeStalled { .. })
    }
}

/// The reason why the loss of an automatic promotion is not proven to be within its bound.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LossError {
    #[error("the service has no max_loss")]
    NoBound,
    #[error("{reason}")]
    NeedsOperator { reason: &'static str },
    #[error("its host has rebooted since the copy, so the loss is unknown")]
    Rebooted,
    #[error("the loss could exceed max_loss ({})", show_duration(*bound))]
    TooOld { bound: Duration },
}

impl Promotion {
    /// Checks that the promotion gives up no more than `max_loss_ms` of writes.
    ///
    /// The holder passes its own boot and uptime, read after it saw that the lease is free. The
    /// copy's time is by the same clock, and was read before the home took the copy. All lost
    /// writes lie between the two, so no clock of another host matters.
    ///
    /// # Errors
    /// The reason why the bound cannot be proven.
    pub fn check_loss(&self, boot: &str, uptime_ms: Ms) -> Result<(), LossError> {
        let max_loss_ms = self.max_loss_ms.ok_or(LossError::NoBound)?;
        let gone_back = self.copy.has_gone_back.then_some("its disk has gone back to an earlier state");
        self.obstacle.or(gone_back).map_or(Ok(()), |reason| Err(LossError::NeedsOperator { reason }))?;
        let elapsed_ms =
            uptime_ms.checked_sub(self.copy.uptime_ms).filter(|_| !boot.is_empty() && boot == self.copy.boot);
        let elapsed_ms = elapsed_ms.ok_or(LossError::Rebooted)?;
        if elapsed_ms.saturating_add(elapsed_ms.div_ceil(DRIFT_DIVISOR)) > max_loss_ms {
            return Err(LossError::TooOld { bound: Duration::from_millis(max_loss_ms) });
        }
        Ok(())
    }
}

/// Returns the record `row` after the promotion of the copy on `holder`.
#[must_use]
pub fn promoted(row: &VolumeHome, holder: &NodeId, now: Ms) -> VolumeHome {
    let mut next = home::adopt(row, holder, now);
    let promotions = next.promotions.get_or_insert_default();
    promotions.last_ms = next.since_ms;
    promotions.replaced.insert(row.node.clone(), row.since_ms);
    next
}

/// Returns the home that the latest promotion of a volume has replaced.
fn last_replaced(home: &VolumeHome) -> Option<&NodeId> {
    home.promotions.as_ref()?.replaced.iter().max_by_key(|(_, since_ms)| **since_ms).map(|(node, _)| node)
}

impl Cluster {
    fn check_not_suspect(&self, node: &NodeId) -> Result<(), PromotionError> {
        match self.nodes.get(node).is_some_and(|node| node.liveness == NodeLiveness::Suspect) {
            true => Err(PromotionError::Suspect { node: self.name_of(node) }),
            false => Ok(()),
        }
    }

    fn is_down(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_none_or(|node| matches!(node.liveness, NodeLiveness::Down | NodeLiveness::Left))
    }

    fn is_stalled(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(service::Node::is_stalled)
    }

    /// Returns true if this node is the new home of a volume, but has not installed its copy yet.
    #[must_use]
    pub fn is_being_promoted(&self, home: &VolumeHome) -> bool {
        self.own_standby_rows().any(|row| self.is_promoted_from(row, home))
    }

    /// Returns the reason why the new home of a volume has failed to install its copy.
    pub(in crate::core) fn installation_problem(&self, home: &VolumeHome) -> Option<&str> {
        self.standby_rows().filter(|row| self.is_promoted_from(row, home)).find_map(|row| row.problem.as_deref())
    }

    fn is_promoted_from(&self, row: &StandbyRow, home: &VolumeHome) -> bool {
        let fits = home.node == row.node && home.is_promoted() && row.copy.is_some() && self.is_about(row, home);
        // A home sends no copy before it has installed its own. A disk image can bring `row` back.
        fits && self.newest_origin(home).is_none()
    }

    /// Describes the writes that were given up when the copy in `row` became the home `done`.
    fn loss_of(&self, row: &StandbyRow, done: &VolumeHome) -> Option<LossRow> {
        let from_ms = row.copy.as_ref()?.as_of_ms;
        let keeper = last_replaced(done)?;
        let former = self.name_of(keeper);
        let kept: Vec<String> = row.volumes.keys().map(|volume| format!("{volume}.superseded-DATE")).collect();
        let cause = format!(
            "the standby on {} was promoted; {former} keeps what it has of the old data and all its later \
             writes as {}, once it knows of that (see `shoal volume ls`)",
            self.name_of(&row.node),
            kept.join(", ")
        );
        let loss =
            LossRow::new(row.volumes.keys().next()?, &format!("{keeper} {from_ms}"), cause, done.since_ms.max(from_ms));
        Some(LossRow {
            from_ms: Some(from_ms),
            keeper: Some(keeper.clone()),
            volumes: row.volumes.keys().cloned().collect(),
            ..loss
        })
    }

    /// Returns this node's copies that must become volumes, because they were promoted.
    #[must_use]
    pub fn unfinished_promotions(&self) -> Vec<UnfinishedPromotion> {
        let unfinished = |row: &StandbyRow| {
            let done = self.homes_in(row).find(|home| self.is_promoted_from(row, home))?;
            let mut older: Vec<StandbyRow> =
                self.own_standby_rows().filter(|own| self.is_promoted_from(own, done)).cloned().collect();
            older.sort_by_key(|own| own.copy.as_ref().map(|copy| origin(copy, done)));
            older.pop().filter(|newest| newest == row)?;
            // The copy may be from an earlier home than the one that it has replaced.
            let former = last_replaced(done)?;
            // Of two interrupted promotions, the earlier must not take a volume back.
            let is_later = |home: &VolumeHome| home.is_promoted() && home.since_ms > done.since_ms;
            let is_unchanged = |home: &&VolumeHome| {
                home.home() == Some(former) && row.volumes.contains_key(&home.volume) && !is_later(home)
            };
            Some(UnfinishedPromotion {
                row: row.clone(),
                older,
                unchanged: self.homes().filter(is_unchanged).cloned().collect(),
                loss: self.loss_of(row, done)?,
            })
        };
        self.own_standby_rows().filter_map(unfinished).collect()
    }
}

impl Core {
    /// Plans the promotion of a volume's standby copy. `slot` selects one of several replicas.
    ///
    /// # Errors
    /// [`PromotionError`] says what to do instead.
    pub fn promotion(&self, volume: &str, slot: Option<u32>, now: Ms) -> Result<Promotion, PromotionError> {
        let is_selected = |row: &&VolumeHome| row.volume == volume && slot.is_none_or(|slot| slot == row.slot);
        let selected: Vec<&VolumeHome> = self.homes().filter(is_selected).filter(|row| row.home().is_some()).collect();
        let has_failed = |row: &&VolumeHome| self.is_data_lost(row) || self.is_down(&row.node);
        let failed: Vec<&VolumeHome> = selected.iter().copied().filter(has_failed).collect();
        let volume = volume.to_owned();
        match (failed.first(), selected.iter().max_by_key(|row| row.is_promoted())) {
            (Some(first), _) if failed.iter().all(|row| row.node == first.node) => self.promotion_of(first, now),
            (Some(_), _) => Err(PromotionError::Ambiguous { volume }),
            (None, Some(row)) if row.is_promoted() => {
                Err(PromotionError::AlreadyPromoted { home: self.name_of(&row.node) })
            }
            (None, Some(row)) => {
                selected.iter().try_for_each(|row| self.check_not_suspect(&row.node))?;
                match selected.iter().find(|row| self.is_stalled(&row.node)) {
                    Some(row) => Err(PromotionError::HomeStalled { home: self.name_of(&row.node) }),
                    None => Err(PromotionError::HomeIntact { volume, home: self.name_of(&row.node) }),
                }
            }
            (None, None) => Err(PromotionError::NoCopy { volume }),
        }
    }

    pub(in crate::core) fn promotion_of(&self, home: &VolumeHome, now: Ms) -> Result<Promotion, PromotionError> {
        let (holder, copy) =
            self.standby_of(home).ok_or_else(|| PromotionError::NoCopy { volume: home.volume.clone() })?;
        let slots = self.group_of(home).map(|group| group.slots).unwrap_or_default();
        let specs = || slots.iter().map(|slot| &slot.service.spec);
        // Only a lease stops the containers of a host that runs without its node.
        if !self.is_data_lost(home) && (slots.is_empty() || !specs().all(service::ServiceSpec::is_single)) {
            return Err(PromotionError::HostAnswers { home: self.name_of(&home.node) });
        }
        // Such a replica would renew its lease for ever.
        let mut instances = slots.iter().flat_map(|slot| self.instances_of(slot.service_id));
        let running = instances.find(|row| row.node == home.node && row.lease.is_some() && row.phase == Phase::Running);
        if let Some(row) = running.filter(|_| self.missing_data(home).is_some() && !self.is_on_failed_disk(home)) {
            return Err(PromotionError::StillRuns { service: row.service.clone() });
        }
        let name = self.name_of(&holder.node);
        let mut needed = slots.iter().filter(|slot| slot.service.spec.standby.is_some()).flat_map(|slot| &slot.volumes);
        if let Some(volume) = needed.find(|volume| !holder.volumes.contains_key(*volume)) {
            return Err(PromotionError::Incomplete { holder: name, volume: volume.clone() });
        }
        self.check_not_suspect(&holder.node)?;
        let unfit = match self.nodes.get(&holder.node).filter(|node| node.liveness == NodeLiveness::Alive) {
            None => Some("it does not answer".to_owned()),
            Some(node) => {
                let obstacle = slots.iter().find_map(|slot| eligible(slot.service, node).err());
                obstacle.map(|obstacle| obstacle.to_string()).or_else(|| self.has_namesake(holder, node))
            }
        };
        if let Some(reason) = unfit {
            return Err(PromotionError::Unfit { holder: name, reason });
        }
        let is_replaced = |row: &&VolumeHome| row.home() == home.home() && holder.volumes.contains_key(&row.volume);
        let homes: Vec<VolumeHome> = self.homes().filter(is_replaced).cloned().collect();
        let has_no_lease = |row: &service::InstanceRow| row.lease.is_none() && !row.phase.ended();
        let obstacle = match slots.len() {
            _ if self.absences.awaits(&home.node) => Some("the home has announced its return, and has newer writes"),
            _ if self.nodes.get(&home.node).is_some_and(|node| node.facts.v == 0 || node.is_remembered) => {
                Some("no running node knows whether the home has announced its return")
            }
            2.. => Some("another replica uses the volume too, and the lease does not stop it"),
            _ if slots.iter().flat_map(|slot| self.instances_of(slot.service_id)).any(has_no_lease) => {
                Some("an instance without a lease may still run")
            }
            _ if !is_current(holder, copy, home) => Some("the copy is from an earlier home of the volume"),
            _ => None,
        };
        let silent = self.nodes.get(&home.node).filter(|node| node.liveness == NodeLiveness::Down && !node.answers());
        Ok(Promotion {
            holder: holder.clone(),
            copy: copy.clone(),
            homes,
            last_run_ms: silent.map_or(now, |node| node.silent_since_ms).max(copy.as_of_ms),
            lease: specs().find_map(|spec| Some((spec.name.clone(), spec.partition.lease()?))),
            max_loss_ms: specs().filter_map(|spec| spec.standby?.max_loss_ms).min(),
            obstacle,
        })
    }

    /// Returns the promotion that the service of this node's copy `row` allows without an operator,
    /// once its lease is free and [`Promotion::check_loss`] agrees.
    #[must_use]
    pub fn automatic_promotion(&self, row: &StandbyRow, now: Ms) -> Option<Result<Promotion, PromotionError>> {
        row.copy.as_ref()?;
        let home = self.homes_in(row).find(|home| self.is_data_lost(home) || self.is_down(&home.node))?;
        if home.moving_to.is_some() && self.is_on_failed_disk(home) && !self.is_stalled(&home.node) {
            // The move loses nothing, and is given up if the disk cannot be read.
            return None;
        }
        self.group_of(home)?.slots.iter().find_map(|slot| slot.service.spec.standby?.max_loss_ms)?;
        (self.standby_of(home)?.0 == row).then(|| self.promotion_of(home, now))
    }
}
