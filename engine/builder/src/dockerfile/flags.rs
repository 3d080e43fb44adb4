//! The flags of an instruction, and the comma-separated options of `--mount` and `--device`.

use super::fault::{Fault, quoted};

/// The flags of one instruction, each of them known to it.
pub(super) struct Flags<'a>(Vec<(&'a str, Option<&'a str>)>);

impl<'a> Flags<'a> {
    /// Checks the names in `words` against `known`, which has them without dashes.
    pub(super) fn parse(keyword: &str, words: &'a [String], known: &[&str]) -> Result<Self, Fault> {
        let mut flags = Vec::new();
        for word in words {
            let (flag, value) = word.split_once('=').map_or((word.as_str(), None), |(flag, value)| (flag, Some(value)));
            let name = flag.strip_prefix("--").unwrap_or(flag);
            if !known.contains(&name) {
                let known: Vec<_> = known.iter().map(|name| format!("--{name}")).collect();
                let fault = Fault::unknown("flag", flag, &known.iter().map(String::as_str).collect::<Vec<_>>());
                return Err(if known.is_empty() { fault.hint(format!("{keyword} takes no flags")) } else { fault });
            }
            flags.push((name, value));
        }
        Ok(Self(flags))
    }

    /// Returns the values of a flag that may be repeated.
    pub(super) fn list(&self, name: &str) -> Result<Vec<String>, Fault> {
        self.values(name).map(|value| value.map(str::to_owned).ok_or_else(|| lacks_value(name))).collect()
    }

    /// Returns the value of a flag. An empty value counts as absent.
    pub(super) fn text(&self, name: &str) -> Result<Option<String>, Fault> {
        let value = self.single(name)?.map(|value| value.ok_or_else(|| lacks_value(name))).transpose()?;
        Ok(value.filter(|value| !value.is_empty()).map(str::to_owned))
    }

    pub(super) fn switch(&self, name: &str) -> Result<Option<bool>, Fault> {
        self.single(name)?.map(|value| value.map_or(Ok(true), |value| boolean(name, value))).transpose()
    }

    fn single(&self, name: &str) -> Result<Option<Option<&'a str>>, Fault> {
        let mut values = self.values(name);
        match (values.next(), values.next()) {
            (first, None) => Ok(first),
            _ => Err(Fault::new(format!("the flag --{name} appears twice"))
                .word(&format!("--{name}"))
                .hint("remove one")),
        }
    }

    fn values(&self, name: &str) -> impl Iterator<Item = Option<&'a str>> {
        self.0.iter().filter(move |(flag, _)| *flag == name).map(|(_, value)| *value)
    }
}

fn lacks_value(name: &str) -> Fault {
    let flag = format!("--{name}");
    Fault::new(format!("the flag {flag} has no value")).word(&flag).hint(format!("write {flag}=VALUE, without spaces"))
}

/// Parses the value of the boolean flag or option `name`.
pub(crate) fn boolean(name: &str, value: &str) -> Result<bool, Fault> {
    text::boolean(&value.to_ascii_lowercase()).ok_or_else(|| {
        Fault::new(format!("invalid value {} for {name}", quoted(value))).word(value).hint("use true or false")
    })
}

/// Splits `a=b,"c=d,e",f` into names and values. Double quotes protect commas, as in CSV.
pub(super) fn options(text: &str) -> Result<Vec<(String, Option<String>)>, Fault> {
    let fields = container::csv_fields(text);
    let fields = fields.ok_or_else(|| Fault::new(format!("a quote in {} is not closed", quoted(text))))?;
    let split = |field: String| match field.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (field, None),
    };
    Ok(fields.into_iter().map(split).collect())
}
