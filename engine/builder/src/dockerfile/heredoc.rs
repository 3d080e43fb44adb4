//! Heredocs: `<<EOF`, `<<-EOF` and `<<"EOF"`.

use super::expand::{Budget, Lexer, Mode, Variables};
use super::fault::Fault;

/// The most heredocs of one instruction. COPY searches them by name.
const HEREDOCS_MAX: usize = 256;

/// A text that follows an instruction, up to a line with its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heredoc {
    pub name: String,
    pub descriptor: u32,
    /// The name has no quotes, so COPY and ADD expand variables in the content.
    pub expands: bool,
    /// `<<-`: tabs at the start of a line are not part of the text.
    pub strips_tabs: bool,
    /// The lines as written.
    pub content: String,
}

impl Heredoc {
    /// Returns the heredocs that `line` opens, still without content.
    pub(super) fn find(line: &str) -> Result<Vec<Self>, Fault> {
        if !line.contains("<<") {
            return Ok(Vec::new());
        }
        // A line that the lexer cannot split, such as one with an open quote, is left to the shell.
        let words = split(line, Mode::Verbatim).unwrap_or_default();
        let found: Vec<_> = words.iter().filter_map(|word| Self::parse(word).transpose()).collect::<Result<_, _>>()?;
        if found.len() > HEREDOCS_MAX {
            return Err(Fault::new(format!("the instruction has more than {HEREDOCS_MAX} heredocs")));
        }
        Ok(found)
    }

    /// Parses a word that opens a heredoc. Any other word gives `None`.
    pub(crate) fn parse(word: &str) -> Result<Option<Self>, Fault> {
        let Some((digits, rest)) = word.split_once("<<") else { return Ok(None) };
        let (strips_tabs, rest) = rest.strip_prefix('-').map_or((false, rest), |rest| (true, rest));
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) || rest.contains('<') {
            return Ok(None);
        }
        let Ok([name]) = <[String; 1]>::try_from(split(rest, Mode::Delimiter)?) else { return Ok(None) };
        let quotes = |text: &str| text.matches(['"', '\'']).count();
        let descriptor = digits.parse().unwrap_or(0);
        let expands = quotes(&name) == quotes(rest);
        Ok(Some(Self { name, descriptor, expands, strips_tabs, content: String::new() }))
    }

    /// Returns the content, without leading tabs for `<<-`.
    pub(crate) fn text(&self) -> String {
        if !self.strips_tabs {
            return self.content.clone();
        }
        self.content.split_inclusive('\n').map(|line| line.trim_start_matches('\t')).collect()
    }
}

/// Returns `line` followed by its heredocs as they were written.
pub(crate) fn with_heredocs(line: &str, heredocs: &[Heredoc]) -> String {
    heredocs.iter().fold(line.to_owned(), |text, heredoc| text + "\n" + &heredoc.content + &heredoc.name)
}

fn split(text: &str, mode: Mode) -> Result<Vec<String>, Fault> {
    Ok(Lexer { escape: '\\', mode, variables: &Variables::default(), budget: &Budget::default() }.expand(text)?.words)
}
