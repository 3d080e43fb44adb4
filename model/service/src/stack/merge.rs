//! Merges two versions of a stack's row that were written concurrently.
//!
//! The table keeps the version with more writes, which may be that of a side that failed the
//! release and rolled it back. The rules here override that choice, so that a success is final.

use super::{FileVersion, ReleaseOrigin, ReleaseState, Repetition, StackRelease, StackRow};
use crate::row::DirectChanges;
use crate::time::Ms;

impl StackRow {
    /// Returns the row that replaces this one, which the table has preferred to `lost`. The flag is
    /// true if the version that gives way has rolled services back, or has changed them in a deploy
    /// that has not succeeded. The current release must then be applied again.
    #[must_use]
    pub fn merged(&self, lost: &Self) -> (Self, bool) {
        let version =
            |row: &Self| row.command().map(|it| (it.state == ReleaseState::Failed, it.definition.digest.clone()));
        let differ = version(self) != version(lost);
        // If each side has created the stack, all releases are new. But `lost` may belong to a
        // stack that was removed since, so it never wins.
        let first = |row: &Self| row.releases().find(|it| it.number == 1).map(|it| it.id.clone());
        let are_twins = first(self).zip(first(lost)).is_some_and(|(own, other)| own != other);
        let start = (are_twins && !lost.releases().any(has_succeeded)).then_some(0);
        let Some(shared) = self.last_shared(lost).or(start) else {
            let is_mixed = (differ || lost.is_mixed || lost.command().is_none()) && self.may_lack_deploy_of(lost);
            return (Self { is_mixed: self.is_mixed || is_mixed, ..self.clone() }, false);
        };
        let (winner, loser) = if !are_twins && lost.outranks(self, shared) { (lost, self) } else { (self, lost) };
        let mut row = winner.clone();
        for release in &mut row.past {
            if let Some(twin) = loser.releases().find(|twin| twin.id == release.id && has_succeeded(twin)) {
                release.clone_from(twin);
            }
        }
        let is_new = |release: &StackRelease| release.number > shared && release.is_command();
        // Only the steps of the current release are known. An earlier one may have taken any.
        let has_taken_steps =
            loser.past.iter().any(is_new) || is_new(&loser.current) && loser.steps.values().any(|step| step.was_taken);
        let has_own_command = row.command().is_some_and(is_new);
        let has_interfered = has_own_command && has_taken_steps || loser.undoing().is_some_and(|it| it.number > shared);
        // A failure leaves no version to repeat, unless it was rolled back. If both sides have
        // rolled the same release back, they agree.
        let has_version = row.current.state != ReleaseState::Failed
            && (row.command().is_none_or(|it| it.state != ReleaseState::Failed)
                || has_own_command && row.undoing().is_some());
        let has_lost_success = loser.releases().any(|it| is_new(it) && has_succeeded(it));
        row.is_mixed |= (has_lost_success && differ) || (loser.is_mixed && !has_own_command);
        (row, has_interfered && has_version && !has_lost_success)
    }

    /// Returns true if the current release is a deploy or a rollback that cannot succeed, because
    /// the stack has become [mixed](Self::is_mixed) since it began.
    #[must_use]
    pub fn must_fail_as_mixed(&self) -> bool {
        self.is_mixed && self.current.is_command()
    }

    /// Makes the current release take its steps again, after it has won against `loser`.
    pub fn repeat_steps(&mut self, loser: &Self) {
        let shared = self.last_shared(loser).unwrap_or_default();
        for (name, step) in self.steps.iter_mut().filter(|(_, step)| step.was_taken && !step.is_skipped) {
            let was_pruned = loser.obsolete.contains(name) || loser.pruned.get(name).is_some_and(|it| *it > shared);
            // A third side may lose while the repetition runs.
            let terms = step.repetition.get_or_insert(Repetition { was_pruned });
            terms.was_pruned |= was_pruned;
        }
        self.restart_steps();
    }

    /// Records that the current release replaces `changes`, if an operator has asked for it.
    pub fn see_changes(&mut self, changes: DirectChanges) {
        let DirectChanges { count_ms, settings_ms } = changes;
        if self.current.is_command() {
            self.seen_changes.extend(count_ms.into_iter().chain(settings_ms).map(|time| (time, self.current.number)));
        }
    }

    /// Returns true if `change` is a direct change that no release of this row knew.
    #[must_use]
    pub fn has_missed(&self, change: Option<Ms>) -> bool {
        change.is_some_and(|time| !self.seen_changes.contains_key(&time))
    }

    /// Returns the rotations of `other` that this row lacks, unless an operator has undone them.
    #[must_use]
    pub fn missed_rotations(&self, other: &Self) -> Vec<FileVersion> {
        let rollback = self.releases().rfind(|release| release.is_command() && release.restores.is_some());
        let later = other.rotated_since(rollback.map_or(0, |release| release.number));
        later.filter(|file| self.rotations.iter().all(|own| own.file != **file)).cloned().collect()
    }

    /// Returns true unless this row knows every deploy and rollback of `other` that has begun, and
    /// every success among them.
    fn may_lack_deploy_of(&self, other: &Self) -> bool {
        let knows = |id: &String, state: ReleaseState| {
            let dropped = self.dropped.iter().map(|(id, state)| (id, *state));
            let mut own = dropped.chain(self.releases().map(|it| (&it.id, it.state)));
            own.any(|own| own.0 == id && (state != ReleaseState::Succeeded || own.1 != ReleaseState::Failed))
        };
        let was_refused = other.prepares && other.steps.values().all(|step| !step.was_taken);
        let begun = other.releases().rev().skip(usize::from(was_refused));
        let mut unknown = begun.take_while(|it| !knows(&it.id, it.state));
        let has_dropped_own = other.dropped.last().is_some_and(|(id, state)| !knows(id, *state));
        !knows(&other.current.id, other.current.state)
            && (has_dropped_own || unknown.any(|it| it.origin == ReleaseOrigin::Deploy))
    }

    /// Returns the number of the last release that both rows have, unless one of them has dropped
    /// its successor.
    fn last_shared(&self, other: &Self) -> Option<u64> {
        let shared = self.releases().rfind(|own| other.releases().any(|theirs| theirs.id == own.id))?.number;
        let continues =
            |row: &Self| row.current.number == shared || row.releases().any(|it| it.number == shared.saturating_add(1));
        (continues(self) && continues(other)).then_some(shared)
    }

    /// Returns true if this version must replace `other`. Both have the release `shared`.
    fn outranks(&self, other: &Self, shared: u64) -> bool {
        let is_new = |release: &&StackRelease| release.number > shared && release.is_command();
        let has_command = |row: &Self| row.releases().any(|release| is_new(&release));
        let has_success = |row: &Self| row.releases().filter(is_new).any(has_succeeded);
        let is_deploying = |row: &Self| row.is_running() && row.current.is_command();
        let prospect = |row: &Self| (has_success(row), is_deploying(row));
        let progress = |row: &Self| (row.command().is_some_and(has_succeeded), row.undoing().is_some());
        match (has_command(self), has_command(other)) {
            // A release that loses before it has changed anything was refused.
            (true, _) if self.prepares && is_new(&&self.current) && !has_success(self) => false,
            (true, true) => prospect(self) > prospect(other),
            (true, false) => true,
            (false, true) => false,
            (false, false) => progress(self) > progress(other),
        }
    }
}

fn has_succeeded(release: &StackRelease) -> bool {
    release.state == ReleaseState::Succeeded
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReleaseState::{Failed, Running, Succeeded};

    /// Returns a row with these releases. An id that begins with `undo` is an automatic rollback.
    fn row(releases: &[(&str, ReleaseState)]) -> StackRow {
        let release = |(number, (id, state)): (u64, &(&str, ReleaseState))| StackRelease {
            number,
            id: (*id).to_owned(),
            state: *state,
            automatic: id.starts_with("undo"),
            ..StackRelease::default()
        };
        let mut past: Vec<StackRelease> = (1..).zip(releases).map(release).collect();
        let current = past.pop().unwrap();
        StackRow { past, ..StackRow::new("shop", current, "n1".into()) }
    }

    #[test]
    fn a_success_beats_a_rollback_whichever_the_table_has_kept() {
        let undone = row(&[("a", Succeeded), ("b", Failed), ("undo", Succeeded)]);
        let same_release = row(&[("a", Succeeded), ("b", Succeeded)]);
        let later_deploy = row(&[("a", Succeeded), ("b", Failed), ("c", Succeeded)]);
        for success in [same_release, later_deploy] {
            assert_eq!(undone.merged(&success), (success.clone(), true));
            assert_eq!(success.merged(&undone), (success.clone(), true));
        }
    }

    #[test]
    fn a_later_command_replaces_a_release_that_goes_on_elsewhere_and_keeps_its_success() {
        let later = row(&[("a", ReleaseState::Replaced), ("b", Running)]);
        assert_eq!(row(&[("a", Running)]).merged(&later), (later.clone(), false));
        assert_eq!(row(&[("a", Succeeded)]).merged(&later).0, row(&[("a", Succeeded), ("b", Running)]));
    }

    #[test]
    fn the_winner_of_two_unfinished_deploys_takes_its_steps_again() {
        let step = crate::stack::ReleaseStep { generation: Some(2), was_taken: true, ..Default::default() };
        let [one, other] = ["b", "c"].map(|id| StackRow {
            steps: [("web".to_owned(), step.clone())].into(),
            ..row(&[("a", Succeeded), (id, Running)])
        });
        let (mut merged, is_repeated) = one.merged(&other);
        assert!(is_repeated && merged.current == one.current);
        merged.repeat_steps(&other);
        assert!(merged.has_steps_left());
        assert!(one.merged(&row(&[("a", Succeeded), ("c", Succeeded)])).1);
        assert!(!one.merged(&row(&[("a", Succeeded), ("c", Running)])).1);
    }

    #[test]
    fn different_successes_leave_the_stack_mixed_until_the_next_command() {
        let [one, mut other] = ["b", "c"].map(|id| row(&[("a", Succeeded), (id, Succeeded)]));
        assert!(!one.merged(&other).0.is_mixed);
        assert!(!row(&[("a", Succeeded), ("b", Succeeded), ("d", Running)]).merged(&other).0.is_mixed);
        other.current.definition.digest = "other".to_owned();
        assert!(row(&[("z", Succeeded)]).merged(&other).0.is_mixed);
        for (id, is_mixed) in [("undo", true), ("d", false)] {
            let mut next = row(&[(id, Running)]);
            next.follow(one.merged(&other).0);
            assert_eq!(next.is_mixed, is_mixed);
        }
    }

    #[test]
    fn a_deploy_is_noticed_after_any_number_of_releases_on_either_side() {
        let continued = |start: &StackRow, side: &str, origin, count: usize| {
            (0..count).fold(start.clone(), |before, index| {
                let mut next = row(&[(&format!("{side}{index}"), Succeeded)]);
                next.current.origin = origin;
                next.current.definition.digest = side.to_owned();
                next.follow(before);
                next
            })
        };
        let old = row(&[("a", Succeeded)]);
        let deployed = continued(&old, "far", ReleaseOrigin::Deploy, 1);
        for (own, later) in [(11, 0), (11, 11), (300, 0), (1, 300)] {
            let lost = continued(&deployed, "update", ReleaseOrigin::Direct, later);
            for origin in [ReleaseOrigin::Deploy, ReleaseOrigin::Direct] {
                assert!(continued(&old, "near", origin, own).merged(&lost).0.is_mixed, "{own} {later} {origin:?}");
            }
        }
        let undone = continued(&row(&[("a", Failed), ("undo", Succeeded)]), "update", ReleaseOrigin::Direct, 11);
        assert!(undone.merged(&old).0.is_mixed);
        let mut repeating = StackRow { prepares: true, ..deployed };
        assert!(!undone.merged(&StackRow { past: Vec::new(), ..repeating.clone() }).0.is_mixed);
        repeating.steps.entry("web".to_owned()).or_default().was_taken = true;
        let near = continued(&old, "near", ReleaseOrigin::Deploy, 50);
        assert!(near.merged(&repeating).0.is_mixed);
        assert!(!near.merged(&old).0.is_mixed);
        assert!(!near.merged(&continued(&old, "update", ReleaseOrigin::Direct, 1)).0.is_mixed);
    }

    #[test]
    fn the_winner_of_two_first_deploys_takes_its_steps_again() {
        let step = crate::stack::ReleaseStep { was_taken: true, ..Default::default() };
        let loser = StackRow { steps: [("web".to_owned(), step)].into(), ..row(&[("b", Running)]) };
        assert!(row(&[("a", Succeeded)]).merged(&loser).1);
        assert_eq!(row(&[("a", Failed)]).merged(&loser).0.current.id, "a");
    }

    #[test]
    fn a_failed_deploy_does_not_end_one_that_still_runs() {
        let [running, failed] = [("b", Running), ("c", Failed)].map(|last| row(&[("a", Succeeded), last]));
        assert_eq!(failed.merged(&running).0, running);
        assert_eq!(running.merged(&failed).0, running);
    }

    #[test]
    fn a_losing_deploy_counts_although_another_release_has_followed_it() {
        let mut loser = row(&[("a", Succeeded), ("c", Failed), ("d", Succeeded)]);
        loser.current.origin = ReleaseOrigin::Rotation;
        let winner = row(&[("a", Succeeded), ("b", Succeeded)]);
        assert_eq!(loser.merged(&winner), (winner, true));

        let rolled_back = row(&[("a", Succeeded), ("b", Succeeded), ("e", Failed), ("undo", Succeeded)]);
        assert_eq!(loser.merged(&rolled_back), (rolled_back.clone(), true));
        let twin = row(&[("a", Succeeded), ("b", Succeeded), ("e", Failed), ("undo too", Succeeded)]);
        assert!(!twin.merged(&rolled_back).1);
    }

    #[test]
    fn a_rotation_outlasts_its_row_but_not_its_rollback() {
        let file = FileVersion { kind: crate::FileKind::Secret, name: "key".to_owned(), version: "2".to_owned() };
        let mut rotated = row(&[("a", Running)]);
        rotated.add_rotation(file.clone());
        let mut other = row(&[("a", Succeeded), ("b", Succeeded)]);
        assert_eq!(other.missed_rotations(&rotated), [file]);
        other.current.restores = Some(1);
        assert!(other.missed_rotations(&rotated).is_empty());
    }

    #[test]
    fn neither_a_refused_release_nor_an_old_copy_returns() {
        let stands = row(&[("a", Running)]);
        let refused = StackRow { prepares: true, ..row(&[("a", ReleaseState::Replaced), ("b", Running)]) };
        assert_eq!(stands.merged(&refused), (stands.clone(), false));

        let mut stands = row(&[("a", Succeeded), ("b", Failed), ("undo", Failed), ("c", Running)]);
        while stands.drop_oldest() {}
        let old = row(&[("a", Succeeded), ("b", Failed), ("undo", Failed)]);
        assert_eq!(stands.merged(&old), (stands.clone(), false));
    }
}
