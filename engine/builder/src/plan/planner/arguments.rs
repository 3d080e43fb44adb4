//! ARG, above the first FROM and within a stage.

use super::{Planner, Step};
use crate::dockerfile::Statement;
use crate::dockerfile::fault::Fault;
use crate::dockerfile::instruction::{Instruction, Kind};
use crate::error::Diagnostic;
use crate::plan::outline::Argument;
use std::collections::BTreeSet;

impl Planner<'_> {
    /// Sets the predefined arguments and those above the first FROM.
    pub(super) fn declare_globals(&mut self) -> Result<(), Diagnostic> {
        let file = self.file;
        self.predefine("TARGETSTAGE", file.stages[self.target].name.as_deref().unwrap_or("default"));
        for (prefix, platform) in [("BUILD", self.input.build_platform), ("TARGET", self.input.target_platform)] {
            for (name, value) in [
                ("PLATFORM", platform.to_string().as_str()),
                ("OS", &platform.os),
                ("OSVERSION", platform.os_version.as_deref().unwrap_or_default()),
                ("ARCH", &platform.architecture),
                ("VARIANT", platform.variant.as_deref().unwrap_or_default()),
            ] {
                self.predefine(&format!("{prefix}{name}"), value);
            }
        }
        for Instruction { kind, statement } in &file.globals {
            let Kind::Arg(arguments) = kind else { continue };
            for (name, default) in arguments {
                self.declare(statement, name, default.as_deref()).map_err(|fault| fault.at(&statement.span))?;
            }
        }
        Ok(())
    }

    fn predefine(&mut self, name: &str, value: &str) {
        self.globals.values.set(name, self.input.request.args.get(name).map_or(value, String::as_str));
        self.globals.defaults.set(name, value);
    }

    fn declare(&mut self, statement: &Statement, name: &str, default: Option<&str>) -> Result<(), Fault> {
        let mut uses = BTreeSet::new();
        if let Some(given) = self.input.request.args.get(name) {
            self.budget.spend(given.len())?;
            self.globals.values.set(name, given);
        } else if let Some(default) = default {
            let expanded = self.lexer(&self.globals.values).expand(default)?;
            self.globals.values.set(name, &expanded.text);
            uses = &expanded.set | &expanded.unset;
        }
        if let Some(Ok(expanded)) = default.map(|default| self.lexer(&self.globals.defaults).expand(default)) {
            self.globals.defaults.set(name, &expanded.text);
        }
        let argument = self.describe(statement, name, self.globals.values.get(name))?;
        self.globals.declared.insert(name.to_owned(), (argument, uses));
        Ok(())
    }

    fn describe(&self, statement: &Statement, name: &str, value: Option<&str>) -> Result<Argument, Fault> {
        let value = value.unwrap_or_default();
        self.budget.spend(statement.comments.len())?;
        let description = statement.description(name);
        self.budget.spend(value.len() + description.len())?;
        let name = name.to_owned();
        let description = description.to_owned();
        let value = value.to_owned();
        Ok(Argument { name, description, value, location: statement.span.location })
    }
}

impl Step<'_, '_> {
    pub(super) fn arg(&mut self, arguments: &[(String, Option<String>)]) -> Result<(), Fault> {
        for (name, default) in arguments {
            let given = self.planner.input.request.args.get(name);
            let value = match (given, default) {
                (Some(given), _) => Some(given.clone()),
                (None, Some(default)) => Some(self.word(default)?),
                (None, None) => self.planner.globals.values.get(name).map(str::to_owned),
            };
            let argument = self.planner.describe(self.statement, name, value.as_deref())?;
            if default.is_none() && self.planner.globals.declared.contains_key(name) {
                self.planner.used.globals.insert(name.clone());
            } else if default.is_some() || self.planner.globals.defaults.get(name).is_none() {
                self.planner.used.args.insert(name.clone(), argument);
            }
            if let Some(value) = value {
                self.state.variables.set(name, &value);
            }
            self.state.arguments.insert(name.clone());
        }
        let names: Vec<_> = arguments.iter().map(|(name, _)| name.as_str()).collect();
        self.record(format!("ARG {}", names.join(" ")));
        Ok(())
    }
}
