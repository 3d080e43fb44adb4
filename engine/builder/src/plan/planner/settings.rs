//! WORKDIR and the instructions that change only the image's configuration.

use super::Step;
use crate::dockerfile::fault::{Fault, quoted};
use crate::dockerfile::instruction::Setting;
use crate::dockerfile::rules::Rule;
use crate::graph::{Op, Workdir};
use image::change::{Change, CommandLine, Ports};
use text::path::absolute;

/// The memory of one entry of `ExposedPorts`. A range of 11 characters can have 65,535 of them.
const PORT_BYTES: usize = 96;

impl Step<'_, '_> {
    pub(super) fn workdir(&mut self, written: &str) -> Result<(), Fault> {
        let path = self.word(written)?;
        if !path.starts_with('/') && !self.state.has_workdir {
            self.warn(Rule::WorkdirRelativePath, || {
                Fault::new(format!("{} depends on the working directory of the base image", quoted(&path)))
                    .word(written)
            });
        }
        self.state.has_workdir = true;
        self.apply(Change::Workdir(path));
        let path = self.absolute("")?;
        if path == "/" {
            self.record(self.written());
        } else {
            let user = self.user()?;
            self.add_layer(Op::Workdir(Workdir { base: self.state.node, path, user }), self.written());
        }
        Ok(())
    }

    pub(super) fn setting(&mut self, setting: &Setting) -> Result<(), Fault> {
        match setting {
            Setting::Cmd(command) => {
                self.check_command(command)?;
                self.apply(Change::Cmd(command.clone()));
                self.state.has_cmd = true;
            }
            Setting::Entrypoint(command) => {
                self.check_command(command)?;
                self.apply(Change::Entrypoint(command.clone()));
                if !self.state.has_cmd {
                    self.state.config.config.cmd = None;
                }
            }
            Setting::Env(pairs) => {
                for (name, value) in self.pairs(pairs)? {
                    self.planner.budget.spend(self.state.config.config.env.len())?;
                    self.state.variables.set(&name, &value);
                    self.apply(Change::Env(name, value));
                }
            }
            Setting::Label(pairs) => {
                self.pairs(pairs)?.into_iter().for_each(|(name, value)| self.apply(Change::Label(name, value)));
            }
            Setting::Expose(words) => words.iter().try_for_each(|word| self.expose(word))?,
            Setting::Healthcheck(check) => self.apply(Change::Healthcheck(check.clone())),
            Setting::Maintainer(name) => self.state.config.author = Some(name.clone()),
            Setting::OnBuild(trigger) => {
                self.apply(Change::OnBuild(trigger.clone()));
                return Ok(());
            }
            Setting::Shell(shell) => self.apply(Change::Shell(shell.clone())),
            Setting::StopSignal(written) => {
                let signal = self.word(written)?;
                engine::container::stop::signal(&signal).map_err(|_| {
                    let fault = Fault::new(format!("unknown signal {}", quoted(&signal))).word(written);
                    fault.hint("use a name such as SIGTERM, or a number")
                })?;
                self.apply(Change::StopSignal(signal));
            }
            Setting::User(written) => {
                let user = self.word(written)?;
                self.apply(Change::User(user));
            }
            Setting::Volume(paths) => {
                for written in paths {
                    let path = self.word(written)?;
                    if path.is_empty() {
                        return Err(Fault::new("the path of a volume is empty").word(written));
                    }
                    self.apply(Change::Volume(path));
                }
            }
        }
        self.record(self.written());
        Ok(())
    }

    /// Resolves a path against the working directory.
    pub(super) fn absolute(&self, path: &str) -> Result<String, Fault> {
        let directory = &self.state.config.config.working_dir;
        self.planner.budget.spend(directory.len())?;
        Ok(absolute(directory, path))
    }

    pub(super) fn user(&self) -> Result<String, Fault> {
        let user = &self.state.config.config.user;
        self.planner.budget.spend(user.len())?;
        Ok(user.clone())
    }

    fn apply(&mut self, change: Change) {
        change.apply(&mut self.state.config.config);
    }

    /// Expands all names and values with the variables from before the instruction.
    fn pairs(&mut self, pairs: &[(String, String)]) -> Result<Vec<(String, String)>, Fault> {
        let pair = |(written, value): &(String, String)| match self.word(written)? {
            name if name.is_empty() => Err(Fault::new(format!("the name {} is empty", quoted(written))).word(written)),
            name => Ok((name, self.word(value)?)),
        };
        pairs.iter().map(pair).collect()
    }

    fn check_command(&mut self, command: &CommandLine) -> Result<(), Fault> {
        let statement = self.statement;
        if matches!(command, CommandLine::Shell(_)) && self.state.config.config.shell.is_none() {
            self.warn(Rule::JSONArgsRecommended, || {
                let message = format!("{} starts a shell, which does not pass signals on", statement.name());
                Fault::new(message).word(&statement.keyword)
            });
        }
        let shell = self.state.config.config.shell.iter().flatten();
        self.planner.budget.spend(shell.map(|word| word.len() + size_of::<String>()).sum())
    }

    fn expose(&mut self, written: &str) -> Result<(), Fault> {
        // As in BuildKit, `UndefinedVar` does not apply to EXPOSE.
        let words = self.planner.lexer(&self.state.variables).expand(written)?.words;
        for text in words {
            let about = |problem: &str| Fault::new(format!("the port {} {problem}", quoted(&text))).word(written);
            let own = text.rsplit(':').next().unwrap_or_default();
            let ports = Ports::parse(own).filter(|_| own == text || container::port::parse(&text).is_ok());
            let ports = ports.ok_or_else(|| about("is invalid").hint("write 80, 53/udp or 8000-8010"))?;
            if own != text {
                self.warn(Rule::ExposeInvalidFormat, || about("names an address or a port of the host"));
            }
            if own.contains(char::is_uppercase) {
                self.warn(Rule::ExposeProtoCasing, || about("has a protocol in upper case"));
            }
            self.planner.budget.spend(ports.numbers.len() * PORT_BYTES)?;
            self.apply(Change::Expose(ports));
        }
        Ok(())
    }
}
