//! The value of `--chmod`: an octal mode, or symbolic changes as for chmod(1).

use crate::error::BuildError;

const ALL: u32 = 0o7777;

/// A rule that turns a file's permission bits into new ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Chmod {
    Octal(u32),
    Symbolic(Vec<Change>),
}

/// One operator of a symbolic mode, such as `go-w`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    /// The bits that belong to the named classes of users.
    affected: u32,
    operator: char,
    letters: String,
}

impl Chmod {
    pub(crate) fn parse(text: &str) -> Result<Self, BuildError> {
        let parsed = if text.bytes().all(|byte| byte.is_ascii_digit()) {
            u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= ALL).map(Self::Octal)
        } else {
            text.split(',').map(clause).collect::<Option<Vec<_>>>().map(|clauses| Self::Symbolic(clauses.concat()))
        };
        parsed.ok_or_else(|| {
            BuildError::invalid(format!("invalid value `{text}` for --chmod"))
                .with_hint("use an octal mode up to 7777, or a symbolic one such as u=rwX,go=rX")
        })
    }

    pub(crate) fn apply(&self, mode: u32, is_directory: bool) -> u32 {
        match self {
            Self::Octal(mode) => *mode,
            Self::Symbolic(changes) => changes.iter().fold(mode, |mode, change| change.apply(mode, is_directory)),
        }
    }
}

impl Change {
    fn apply(&self, mode: u32, is_directory: bool) -> u32 {
        let bits_of = |letter| match letter {
            'r' => 0o444,
            'w' => 0o222,
            'x' => 0o111,
            'X' if is_directory || mode & 0o111 != 0 => 0o111,
            's' => 0o6000,
            't' => 0o1000,
            'u' => (mode >> 6 & 7) * 0o111,
            'g' => (mode >> 3 & 7) * 0o111,
            'o' => (mode & 7) * 0o111,
            _ => 0,
        };
        let bits = self.letters.chars().fold(0, |bits, letter| bits | bits_of(letter)) & self.affected;
        match self.operator {
            '+' => mode | bits,
            '-' => mode & !bits,
            _ => mode & !self.affected | bits,
        }
    }
}

/// Parses a clause such as `ug+r-w`.
fn clause(text: &str) -> Option<Vec<Change>> {
    const OPERATORS: [char; 3] = ['+', '-', '='];
    let (classes, actions) = text.split_at(text.find(OPERATORS)?);
    let mut affected = if classes.is_empty() { ALL } else { 0 };
    for class in classes.chars() {
        affected |= match class {
            'u' => 0o4700,
            'g' => 0o2070,
            'o' => 0o1007,
            'a' => ALL,
            _ => return None,
        };
    }
    let operators = actions.chars().filter(|next| OPERATORS.contains(next));
    let change = |(operator, letters): (char, &str)| {
        let is_valid = matches!(letters, "u" | "g" | "o") || letters.chars().all(|letter| "rwxXst".contains(letter));
        is_valid.then(|| Change { affected, operator, letters: letters.to_owned() })
    };
    operators.zip(actions.split(OPERATORS).skip(1)).map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_change_as_with_the_chmod_program() {
        for (text, before, is_directory, after) in [
            ("0644", 0o755, true, 0o644),
            ("4755", 0, false, 0o4755),
            ("+x", 0o644, false, 0o755),
            ("u=rwX,go=rX", 0o600, false, 0o644),
            ("u=rwX,go=rX", 0o700, false, 0o755),
            ("u=rwX,go=rX", 0o600, true, 0o755),
            ("g=u,o=", 0o754, false, 0o770),
            ("ug+s-w,+t", 0o775, true, 0o7555),
        ] {
            assert_eq!(Chmod::parse(text).unwrap().apply(before, is_directory), after, "{text}");
        }
    }

    #[test]
    fn malformed_modes_are_rejected() {
        for text in ["", "8", "10000", "+644", "u", "z+x", "u+q", "u+x,", "g=ur", "0x1"] {
            assert!(Chmod::parse(text).is_err(), "{text}");
        }
    }
}
