//! COPY and ADD.

use super::Step;
use crate::address::{GitAddress, redact};
use crate::chmod::Chmod;
use crate::dockerfile::expand::Mode;
use crate::dockerfile::fault::{Fault, quoted};
use crate::dockerfile::heredoc::Heredoc;
use crate::dockerfile::instruction;
use crate::dockerfile::rules::Rule;
use crate::graph::{Copy, CopySource, Git, Http, Op};
use crate::request::Source;
use percent_encoding::percent_decode_str;
use text::path::absolute;
use url::Url;

/// The characters that make a source a pattern.
const WILDCARDS: [char; 4] = ['*', '?', '[', '\\'];

/// The name of a download whose address has no path. It is docker's.
const UNNAMED: &str = "__unnamed__";

impl Step<'_, '_> {
    pub(super) fn copy(&mut self, copy: &instruction::Copy) -> Result<(), Fault> {
        let checksum = self.optional_word(copy.checksum.as_ref())?;
        if checksum.is_some() && (copy.paths.len() != 1 || !copy.heredocs.is_empty()) {
            return Err(Fault::new("--checksum needs exactly one source")
                .word("--checksum")
                .hint("use one ADD for each"));
        }
        let mut sources = Vec::new();
        for written in &copy.paths {
            sources.push(self.path(copy, written, checksum.as_deref())?);
        }
        for heredoc in &copy.heredocs {
            sources.push(self.heredoc(heredoc)?);
        }
        let chmod = self.optional_word(copy.chmod.as_ref())?;
        if let Some(mode) = chmod.as_deref().filter(|mode| Chmod::parse(mode).is_err()) {
            let fault = Fault::new(format!("invalid mode {}", quoted(mode))).word(mode);
            return Err(fault.hint("write an octal mode such as 0644, or a symbolic one such as u=rwX,go=rX"));
        }
        let step = Copy {
            base: self.state.node,
            sources,
            destination: self.destination(&copy.destination)?,
            chown: self.optional_word(copy.chown.as_ref())?,
            chmod,
            exclude: copy.exclude.clone(),
            parents: copy.parents,
            link: copy.link,
        };
        self.add_layer(Op::Copy(step), self.written());
        Ok(())
    }

    fn destination(&mut self, written: &str) -> Result<String, Fault> {
        let path = self.word(written)?;
        let mut destination = self.absolute(&path)?;
        if matches!(path.rsplit('/').next(), Some("" | ".")) && destination != "/" {
            destination.push('/');
        }
        Ok(destination)
    }

    fn path(&mut self, copy: &instruction::Copy, written: &str, checksum: Option<&str>) -> Result<CopySource, Fault> {
        let path = self.word(written)?;
        let (op, pattern) = match Source::parse(&path) {
            // In a context, `github.com/x` is more likely a directory than an address.
            Source::Git(_) if !path.starts_with("github.com/") && copy.is_add => {
                (git(&path, checksum, copy.keep_git_dir).map_err(|fault| fault.word(written))?, "/".to_owned())
            }
            Source::Url(_) if copy.is_add => {
                let http = http(&path, checksum).map_err(|fault| fault.word(written))?;
                let pattern = if http.file_name.contains(WILDCARDS) { "*".to_owned() } else { http.file_name.clone() };
                (Op::Http(http), pattern)
            }
            Source::Url(_) | Source::Git(_) if path.contains("://") => {
                return Err(Fault::new("COPY cannot download").word(written).hint("use ADD for an address"));
            }
            _ if checksum.is_some() => {
                let fault = Fault::new("--checksum needs the address of a file or a git repository");
                return Err(fault.word(written).hint("remove the flag for a file of the context"));
            }
            _ => {
                let relative = absolute("/", &path).split_off(1);
                let is_literal = copy.from.is_none() && !relative.is_empty() && !relative.contains(WILDCARDS);
                if is_literal && (self.planner.is_ignored)(&relative) {
                    self.warn(Rule::CopyIgnoredFile, || {
                        Fault::new(format!(".dockerignore excludes {}", quoted(&path))).word(written)
                    });
                }
                let from = self.source(copy.from.as_deref())?;
                let unpack = copy.unpack.unwrap_or(copy.is_add);
                let pattern = if path.is_empty() { ".".to_owned() } else { path };
                return Ok(CopySource::Files { from, pattern, unpack });
            }
        };
        self.planner.budget.spend(super::INSTRUCTION_BYTES + self.statement.text.len())?;
        let unpack = matches!(op, Op::Http(_)) && copy.unpack == Some(true);
        let stage = self.planner.stage_name(self.state.index);
        let from = self.planner.add_node(op, stage, super::title(self.statement), &self.statement.span);
        Ok(CopySource::Files { from, pattern, unpack })
    }

    fn heredoc(&mut self, heredoc: &Heredoc) -> Result<CopySource, Fault> {
        let name = heredoc.name.rsplit('/').next().unwrap_or_default();
        if matches!(name, "" | "." | "..") {
            let fault = Fault::new(format!("the heredoc {} cannot name a file", quoted(&heredoc.name)));
            return Err(fault.word(&heredoc.name).hint("use a name such as EOF"));
        }
        let text = heredoc.text();
        let content = if heredoc.expands { self.expand(&text, Mode::Document)?.text } else { text };
        Ok(CopySource::Heredoc { name: name.to_owned(), content })
    }
}

fn git(url: &str, checksum: Option<&str>, keep_git_dir: bool) -> Result<Op, Fault> {
    let checked = GitAddress::parse(url).and_then(|mut address| checksum.map_or(Ok(()), |text| address.expect(text)));
    checked.map_err(|error| Fault::new(error.to_string()))?;
    Ok(Op::Git(Git { url: url.to_owned(), checksum: checksum.map(str::to_owned), keep_git_dir }))
}

fn http(url: &str, checksum: Option<&str>) -> Result<Http, Fault> {
    let parsed =
        Url::parse(url).map_err(|error| Fault::new(format!("invalid address {}: {error}", quoted(&redact(url)))))?;
    let path = percent_decode_str(parsed.path()).decode_utf8_lossy();
    let name = path.trim_end_matches('/').rsplit('/').next().filter(|name| !matches!(*name, "" | "." | ".."));
    let parse = |text: &str| {
        let invalid = |_| Fault::new(format!("invalid checksum {}", quoted(text)));
        text.parse().map_err(invalid).map_err(|fault| fault.hint("write sha256: and 64 hexadecimal digits"))
    };
    let checksum = checksum.map(parse).transpose()?;
    Ok(Http { url: url.to_owned(), file_name: name.unwrap_or(UNNAMED).to_owned(), checksum })
}
