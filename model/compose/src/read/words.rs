//! Splits a `command` that is written as one string into arguments, as docker compose does.
//!
//! No shell runs the command. Quotes and `\` group and escape, but they differ from a POSIX shell
//! in one way: `\` escapes any character inside double quotes too.

/// The arguments of a command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Words {
    pub(crate) words: Vec<String>,
    /// The shell operator, such as `&` or `>`, at which the line was cut off.
    pub(crate) cut_at: Option<char>,
}

/// Splits a command line into arguments, as for a `command` that is written as one string.
///
/// # Errors
/// Fails if a quote is not closed, or if the line has an unquoted shell operator.
pub fn split_command(line: &str) -> Result<Vec<String>, &'static str> {
    match split(line)? {
        Words { words, cut_at: None } => Ok(words),
        Words { .. } => Err("shell operators need a shell, as in sh -c '…'"),
    }
}

pub(crate) fn split(line: &str) -> Result<Words, &'static str> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut cut_at = None;
    // The character that ends the current quotation or substitution.
    let mut closing = None;
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        let kept = match (letter, closing) {
            ('\\', None | Some('"' | '`' | ')')) => Some(letters.next().ok_or("the command ends with \\")?),
            (_, Some(end)) if letter == end => closing.take().filter(|end| "`)".contains(*end)),
            (_, Some(_)) => Some(letter),
            (' ' | '\t' | '\r' | '\n', None) => {
                words.extend(word.take());
                continue;
            }
            (';' | '&' | '|' | '<' | '>', None) => {
                // In `2>file`, the `2` is part of the redirection, so do not keep it as an
                // argument.
                word.take_if(|word| letter == '>' && word.starts_with(|first: char| first.is_ascii_digit()));
                cut_at = Some(letter);
                break;
            }
            ('"' | '\'' | '`', None) => {
                closing = Some(letter);
                Some(letter).filter(|letter| *letter == '`')
            }
            ('(', None) if word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                closing = Some(')');
                Some(letter)
            }
            ('(' | ')', None) => return Err("parentheses must be inside quotes"),
            (_, None) => Some(letter),
        };
        word.get_or_insert_default().extend(kept);
    }
    words.extend(word);
    match closing {
        Some(_) => Err("a quote is not closed"),
        None => Ok(Words { words, cut_at }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_and_operators_end_the_command() {
        let words = split(r#"a 'b \c' "d\"" `x y` $(p q) "" \n"#).unwrap().words;
        assert_eq!(words, ["a", r"b \c", "d\"", "`x y`", "$(p q)", "", "n"]);
        assert_eq!(split("a && b"), Ok(Words { words: vec!["a".into()], cut_at: Some('&') }));
        assert_eq!(split("a 2>b").unwrap().words, ["a"]);
        for line in ["a 'b", "a (b)", "a \\"] {
            assert!(split(line).is_err(), "{line}");
        }
    }
}
