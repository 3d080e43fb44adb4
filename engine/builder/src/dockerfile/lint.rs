//! The checks that need only the text of a file. The planner runs those that need variables.

use super::fault::{Fault, quoted};
use super::instruction::{Instruction, Kind, Setting};
use super::rules::{Rule, Warnings};
use super::stage::{Dockerfile, Stage};
use super::statement::Statement;
use std::collections::{BTreeMap, BTreeSet};

/// Parts of a variable's name that suggest a secret, and parts that rule one out.
const SECRET_WORDS: [&str; 10] =
    ["apikey", "auth", "credential", "credentials", "key", "passwd", "password", "pword", "secret", "token"];
const HARMLESS_WORDS: [&str; 3] = ["file", "public", "version"];

/// Reports the warnings of all stages, whether the target needs them or not.
pub(crate) fn check(file: &Dockerfile, warnings: &mut Warnings) {
    keyword_case(file, warnings);
    for statement in file.statements().filter(|statement| statement.has_empty_line) {
        warnings.report(Rule::NoEmptyContinuation, &statement.span, || {
            Fault::new("a continued line is followed by an empty line")
        });
    }
    let mut names = BTreeSet::new();
    for stage in &file.stages {
        stage_name(stage, &mut names, warnings);
        repeated(stage, warnings);
    }
    for instruction in file.instructions() {
        single(instruction, warnings);
    }
}

fn is_lower(word: &str) -> bool {
    !word.contains(char::is_uppercase)
}

fn is_upper(word: &str) -> bool {
    !word.contains(char::is_lowercase)
}

fn keyword_case(file: &Dockerfile, warnings: &mut Warnings) {
    let count = |test: fn(&str) -> bool| file.statements().filter(|statement| test(&statement.keyword)).count();
    let (fits, case): (fn(&str) -> bool, _) =
        if count(is_lower) > count(is_upper) { (is_lower, "lower") } else { (is_upper, "upper") };
    for Statement { keyword, span, .. } in file.statements().filter(|statement| !fits(&statement.keyword)) {
        warnings.report(Rule::ConsistentInstructionCasing, span, || {
            Fault::new(format!("{keyword} is not in {case} case like most keywords of the file")).word(keyword)
        });
    }
}

fn stage_name<'a>(stage: &'a Stage, names: &mut BTreeSet<&'a str>, warnings: &mut Warnings) {
    let Statement { keyword, arguments, span, .. } = &stage.statement;
    let (Some(name), [_, word, written]) = (&stage.name, arguments.as_slice()) else { return };
    let about = |text: &str| Fault::new(format!("the stage name {} {text}", quoted(written))).word(written);
    if !is_lower(written) {
        warnings.report(Rule::StageNameCasing, span, || about("is not in lower case"));
    }
    if is_lower(keyword) && !is_lower(word) || is_upper(keyword) && !is_upper(word) {
        warnings
            .report(Rule::FromAsCasing, span, || Fault::new(format!("{word} and {keyword} differ in case")).word(word));
    }
    if name == "context" || name == "scratch" {
        warnings.report(Rule::ReservedStageName, span, || about("is reserved"));
    }
    if !names.insert(name) {
        warnings.report(Rule::DuplicateStageName, span, || about("is used twice"));
    }
    description(&stage.statement, &[name], warnings);
}

/// Reports each CMD, ENTRYPOINT and HEALTHCHECK that a later one of its stage replaces.
fn repeated(stage: &Stage, warnings: &mut Warnings) {
    let mut last = BTreeMap::new();
    for Instruction { kind, statement } in &stage.instructions {
        if matches!(kind, Kind::Setting(Setting::Cmd(_) | Setting::Entrypoint(_) | Setting::Healthcheck(_)))
            && let Some(earlier) = last.insert(statement.name(), statement)
        {
            warnings.report(Rule::MultipleInstructionsDisallowed, &earlier.span, || {
                let name = statement.name();
                let line = statement.span.location.line;
                Fault::new(format!("{name} has no effect, because line {line} replaces it")).word(&earlier.keyword)
            });
        }
    }
}

fn single(Instruction { kind, statement }: &Instruction, warnings: &mut Warnings) {
    let about = |text: &str| Fault::new(format!("{} {text}", statement.name())).word(&statement.keyword);
    if statement.is_legacy_pair {
        warnings.report(Rule::LegacyKeyValueFormat, &statement.span, || about("separates name and value with a space"));
    }
    match kind {
        Kind::Setting(Setting::Maintainer(_)) => {
            warnings.report(Rule::MaintainerDeprecated, &statement.span, || about("is deprecated"));
        }
        Kind::Setting(Setting::Env(pairs)) => pairs.iter().for_each(|(name, _)| secret(statement, name, warnings)),
        Kind::Arg(arguments) => {
            let names: Vec<_> = arguments.iter().map(|(name, _)| name).collect();
            names.iter().for_each(|name| secret(statement, name, warnings));
            description(statement, &names, warnings);
        }
        _ => (),
    }
}

fn secret(statement: &Statement, name: &str, warnings: &mut Warnings) {
    let has = |words: &[&str]| name.split('_').any(|part| words.iter().any(|word| word.eq_ignore_ascii_case(part)));
    if has(&SECRET_WORDS) && !has(&HARMLESS_WORDS) {
        warnings.report(Rule::SecretsUsedInArgOrEnv, &statement.span, || {
            Fault::new(format!("{} {} looks like a secret", statement.name(), quoted(name))).word(name)
        });
    }
}

/// Checks that a comment directly above a definition starts with one of the defined `names`.
fn description(statement: &Statement, names: &[&String], warnings: &mut Warnings) {
    let comment = statement.comments.iter().rfind(|comment| !comment.starts_with("check="));
    let (Some(first), Some(name)) = (comment.and_then(|comment| comment.split(' ').next()), names.first()) else {
        return;
    };
    if !names.iter().any(|name| *name == first) {
        warnings.report(Rule::InvalidDefinitionDescription, &statement.span, || {
            Fault::new(format!("the comment above {} does not start with {}", statement.name(), quoted(name)))
        });
    }
}
