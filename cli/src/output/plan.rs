//! Prints the plan of a disruptive command, and asks for its confirmation.

use super::prompt::confirmed;
use crate::error::Error;
use scheduler::disruption::{DisruptionPlan, Effect, EffectKind};
use std::io::IsTerminal as _;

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
/// With `--yes`, it leaves out the advice that the user has no time to follow.
pub(crate) fn follow(
    plan: &DisruptionPlan,
    consent: Consent<'_>,
    run: impl FnOnce(bool) -> Result<DisruptionPlan, Error>,
) -> Result<(), Error> {
    let shown = |effect: &Effect| if consent.yes { effect.without_prior_advice() } else { effect.clone() };
    announce(&plan.effects.iter().map(shown).collect::<Vec<_>>());
    if consent.always_asks || plan.has_harm() {
        confirmed(consent.question, consent.yes)?;
    }
    let done = run(consent.yes || plan.has_harm())?;
    let is_new = |effect: &&Effect| effect.kind >= EffectKind::Warning && !plan.effects.contains(effect);
    announce(&done.effects.iter().filter(is_new).map(Effect::without_prior_advice).collect::<Vec<_>>());
    Ok(())
}

/// The flag of a command that changes services. Like Docker's commands, it never stops a script.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ServiceConsent {
    /// Do not prompt before an outage or a loss; without a terminal, there is only a warning
    #[arg(short, long)]
    yes: bool,
}

impl ServiceConsent {
    /// On a terminal, gets the effects from `predict`, and fails unless the user accepts the harm.
    /// Returns the texts that it has printed, which the caller must not repeat.
    pub(crate) fn ask(
        self,
        question: &str,
        predict: impl FnOnce() -> Result<Vec<Effect>, Error>,
    ) -> Result<Vec<String>, Error> {
        if self.yes || !std::io::stdin().is_terminal() {
            return Ok(Vec::new());
        }
        let harms: Vec<Effect> = predict()?.into_iter().filter(Effect::is_harm).collect();
        announce(&harms);
        confirmed(question, harms.is_empty())?;
        Ok(harms.into_iter().map(|harm| harm.text).collect())
    }
}
