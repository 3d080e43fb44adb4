//! Prints the plan of a disruptive command, and asks for its confirmation.

use super::prompt::confirmed;
use crate::error::Error;
use scheduler::disruption::{DisruptionPlan, Effect, EffectKind};

fn line(effect: &Effect) -> String {
    match effect.kind {
        EffectKind::Detail | EffectKind::Handover => effect.text.clone(),
        _ => format!("WARNING: {}", effect.text),
    }
}

/// Returns the output of `--dry-run`.
pub(crate) fn preview(plan: &DisruptionPlan) -> String {
    match plan.effects.is_empty() {
        true => "nothing would stop or be lost".to_owned(),
        false => plan.effects.iter().map(line).collect::<Vec<_>>().join("\n"),
    }
}

/// Prints the effects that are more than ordinary consequences on stderr.
pub(crate) fn announce<'a>(effects: impl IntoIterator<Item = &'a Effect>) {
    for effect in effects.into_iter().filter(|effect| effect.kind != EffectKind::Detail) {
        eprintln!("{}", line(effect));
    }
}

/// The confirmation of a command that lets a node depart.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Consent<'a> {
    pub(crate) question: &'a str,
    /// True if the command asks even if it does no harm.
    pub(crate) always_asks: bool,
    pub(crate) yes: bool,
}

/// Announces `plan`, gets the user's consent, and calls `run` with true if the user accepts harm.
pub(crate) fn follow(
    plan: &DisruptionPlan,
    consent: Consent<'_>,
    run: impl FnOnce(bool) -> Result<DisruptionPlan, Error>,
) -> Result<(), Error> {
    announce(&plan.effects);
    if consent.always_asks || plan.has_harm() {
        confirmed(consent.question, consent.yes)?;
    }
    let done = run(consent.yes || plan.has_harm())?;
    let is_new = |effect: &&Effect| effect.kind >= EffectKind::Warning && !plan.effects.contains(effect);
    announce(done.effects.iter().filter(is_new));
    Ok(())
}
