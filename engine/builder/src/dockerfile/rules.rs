//! The rules of `--check`, their selection by `# check=`, and the list of warnings.

use super::directives::assignment;
use super::fault::{Fault, Span, quoted};
use super::flags::boolean;
use super::stage::Dockerfile;
use crate::error::Diagnostic;
use std::collections::{BTreeMap, BTreeSet};

/// The most warnings of one file. Nobody reads more, and each costs a search of its instruction.
const WARNINGS_MAX: usize = 500;

/// Defines [`Rule`] with the advice for each rule. The names are those of docker's checks.
macro_rules! rules {
    ($($name:ident => $advice:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Rule { $($name,)* }

        impl Rule {
            fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            fn advice(self) -> &'static str {
                match self { $(Self::$name => $advice,)* }
            }
        }
    };
}

rules! {
    ConsistentInstructionCasing => "write all keywords in upper case, or all in lower case",
    CopyIgnoredFile => "remove the path from .dockerignore, or do not copy it",
    DuplicateStageName => "give each stage its own name",
    ExposeInvalidFormat => "name only the container's port, and publish it with run -p",
    ExposeProtoCasing => "write the protocol in lower case",
    FromAsCasing => "write FROM and AS in one case",
    FromPlatformFlagConstDisallowed => "pass --platform to the build, or use $BUILDPLATFORM",
    InvalidBaseImagePlatform => "use an image that exists for the platform of the build",
    InvalidDefaultArgInFrom => "give the ARG a default that makes a valid image name",
    InvalidDefinitionDescription => "start the comment with the name, or put an empty line below it",
    JSONArgsRecommended => "use the JSON form, such as [\"program\", \"argument\"]",
    LegacyKeyValueFormat => "write NAME=VALUE",
    MaintainerDeprecated => "write LABEL org.opencontainers.image.authors=NAME",
    MultipleInstructionsDisallowed => "remove all but the last one",
    NoEmptyContinuation => "remove the empty line, or put a comment on it",
    RedundantTargetPlatform => "remove the flag",
    ReservedStageName => "choose another name",
    SecretsUsedInArgOrEnv => "pass it with --secret and read it with RUN --mount=type=secret",
    StageNameCasing => "write the name in lower case",
    UndefinedArgInFrom => "declare it with ARG before the first FROM",
    UndefinedVar => "declare it with ARG or ENV in this stage",
    WorkdirRelativePath => "use an absolute path",
}

/// The value of `# check=`, such as `skip=A,B;experimental=all;error=true`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection {
    skip: BTreeSet<String>,
    experimental: BTreeSet<String>,
    /// A warning fails the build.
    pub(crate) is_error: bool,
}

/// Collects the warnings of the selected rules.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    pub(crate) selection: Selection,
    /// The `# check=` comments above single instructions, by the instruction's first line.
    local: BTreeMap<u32, Selection>,
    found: Vec<Diagnostic>,
    reports: usize,
}

impl Selection {
    pub(crate) fn parse(text: &str) -> Result<Self, Fault> {
        let mut selection = Self::default();
        for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').ok_or_else(|| {
                let fault = Fault::new(format!("the check option {} has no value", quoted(part)));
                fault.word(part).hint("write skip=RULE,RULE;error=true")
            })?;
            let names = value.split(',').map(|name| name.trim().to_owned());
            match name.trim() {
                "skip" => selection.skip.extend(names),
                "experimental" => selection.experimental.extend(names),
                "error" => selection.is_error = boolean("error", value.trim())?,
                other => return Err(Fault::unknown("check option", other, &["skip", "experimental", "error"])),
            }
        }
        Ok(selection)
    }
}

impl Warnings {
    pub(crate) fn new(selection: Selection, file: &Dockerfile) -> Self {
        let local = file.statements().filter_map(|statement| {
            let mut comments = statement.comments.iter().filter_map(|comment| assignment(comment));
            let (_, value) = comments.rfind(|(name, _)| name == "check")?;
            Some((statement.span.location.line, Selection::parse(value).ok()?))
        });
        Self { selection, local: local.collect(), found: Vec::new(), reports: 0 }
    }

    /// Adds a warning if `rule` is selected. A fault without a hint gets the rule's advice.
    pub(crate) fn report(&mut self, rule: Rule, span: &Span, fault: impl FnOnce() -> Fault) {
        if self.reports == WARNINGS_MAX || !self.is_selected(rule, span) {
            return;
        }
        self.reports += 1;
        let mut warning = fault().at(span);
        warning.hint.get_or_insert_with(|| rule.advice().to_owned());
        warning.rule = Some(rule.name().to_owned());
        if !self.found.contains(&warning) {
            self.found.push(warning);
        }
    }

    /// Returns the warnings in the order of their positions.
    pub(crate) fn finish(mut self) -> Vec<Diagnostic> {
        self.found.sort_by_key(|warning| (warning.location.line, warning.location.column));
        self.found
    }

    fn is_selected(&self, rule: Rule, span: &Span) -> bool {
        let mut selections = std::iter::once(&self.selection).chain(self.local.get(&span.location.line));
        let lists = |names: &BTreeSet<String>| names.contains("all") || names.contains(rule.name());
        if rule == Rule::InvalidDefinitionDescription {
            return selections.any(|selection| lists(&selection.experimental));
        }
        !selections.any(|selection| lists(&selection.skip))
    }
}
