//! RUN, with its heredocs.

use super::Step;
use crate::dockerfile::fault::Fault;
use crate::dockerfile::heredoc::{Heredoc, with_heredocs};
use crate::dockerfile::instruction;
use crate::graph::{Mount, Op, Run};
use image::change::CommandLine;

/// The directory in which a step finds a heredoc that starts with `#!`.
const SCRIPTS: &str = "/dev/pipes";

impl Step<'_, '_> {
    pub(super) fn run(&mut self, run: &instruction::Run) -> Result<(), Fault> {
        let mut mounts = Vec::new();
        for flag in &run.mounts {
            mounts.push(self.mount(flag, &mounts)?);
        }
        let command = match &run.command {
            CommandLine::Shell(line) => CommandLine::Shell(script(line, &self.statement.heredocs, &mut mounts)),
            exec @ CommandLine::Exec(_) => exec.clone(),
        };
        let argv = command.argv(&self.state.config.config);
        let created_by = self.created_by(&argv);
        self.planner.budget.spend(
            self.state.variables.bytes()
                + self.state.arguments.len()
                + 2 * created_by.len()
                + size_of_val(argv.as_slice()),
        )?;
        let platform = self.state.config.platform();
        self.planner.budget.spend(platform.to_string().len() + platform.os_version.as_ref().map_or(0, String::len))?;
        let run = Run {
            base: self.state.node,
            platform,
            argv,
            env: self.state.variables.entries(),
            user: self.user()?,
            working_dir: self.absolute("")?,
            mounts,
            network: run.network,
            insecure: run.insecure,
            devices: run.devices.clone(),
        };
        self.add_layer(Op::Run(run), created_by);
        Ok(())
    }

    /// Returns docker's `RUN |2 A=x B=y COMMAND` without the values.
    fn created_by(&self, argv: &[String]) -> String {
        let names = self.state.arguments.iter().filter(|name| self.state.variables.get(name).is_some());
        match names.map(String::as_str).collect::<Vec<_>>().as_slice() {
            [] => format!("RUN {}", argv.join(" ")),
            names => format!("RUN |{} {} {}", names.len(), names.join(" "), argv.join(" ")),
        }
    }
}

/// Returns the text for the shell. A lone heredoc is the script itself, and with `#!` a program.
fn script(line: &str, heredocs: &[Heredoc], mounts: &mut Vec<Mount>) -> String {
    match heredocs {
        [only] if matches!(Heredoc::parse(line), Ok(Some(_))) => {
            let content = only.text();
            if !content.starts_with("#!") {
                return content;
            }
            let is_plain = |(at, c): (usize, char)| c.is_ascii_alphanumeric() || at > 0 && matches!(c, '.' | '-');
            let name: String = only.name.char_indices().map(|pair| if is_plain(pair) { pair.1 } else { '_' }).collect();
            let target = format!("{SCRIPTS}/{name}");
            mounts.push(Mount::Script { target: target.clone(), content });
            target
        }
        _ => with_heredocs(line, heredocs),
    }
}
