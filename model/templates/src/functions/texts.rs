//! The functions for texts.

use super::Arguments;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use serde_json::Value;
use sha2::Digest as _;
use std::collections::BTreeSet;
use text::template::{self, TemplateError, shown};

pub(super) const NAMES: &str = "base64Decode base64Encode base64URLDecode base64URLEncode indent join md5sum \
    regexMatch regexReplaceAll replaceAll sha256Hex split splitToMap toTitle trim trimPrefix trimSpace trimSuffix";
/// The memory that one element of a list takes, besides its text.
pub(super) const ELEMENT_BYTES: usize = size_of::<Value>();

pub(super) fn call(arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
    evaluate(arguments.name, arguments)
}

/// Evaluates the function `name`, which sprig may know under another name.
pub(super) fn evaluate(name: &str, arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
    let only = || arguments.texts().map(|[text]| text);
    let alphabet = if name.contains("URL") { &URL_SAFE } else { &STANDARD };
    Ok(match name {
        "base64Encode" | "base64URLEncode" => alphabet.encode(only()?).into(),
        "base64Decode" | "base64URLDecode" => {
            let bytes = alphabet.decode(only()?.replace(['\r', '\n'], "")).map_err(|error| arguments.fail(error))?;
            String::from_utf8(bytes).map_err(|_| arguments.fail("the result is not UTF-8 text"))?.into()
        }
        "indent" => indent(arguments, |line| !line.is_empty())?.into(),
        "join" => {
            let [separator, list] = arguments.exactly()?;
            let separator = arguments.text(separator)?;
            let items = arguments.list(list)?;
            arguments.check_size(items.len(), separator.len())?;
            items.iter().map(shown).collect::<Vec<_>>().join(separator).into()
        }
        "md5sum" => hex::encode(md5::Md5::digest(only()?)).into(),
        "sha256Hex" => hex::encode(sha2::Sha256::digest(only()?)).into(),
        "regexMatch" => {
            let [pattern, text] = arguments.texts()?;
            arguments.regex(pattern, text)?.is_match(text).into()
        }
        "regexReplaceAll" => {
            let [pattern, replacement, text] = arguments.texts()?;
            let regex = arguments.regex(pattern, text)?;
            arguments.check_size(replacement.matches('$').count(), text.len())?;
            let reread = arguments.reread_effort(pattern);
            let reach = super::effort::reach(pattern, text);
            for (count, found) in (1..).zip(regex.find_iter(text)) {
                arguments.check_size(count, replacement.len())?;
                // The search for each match may have read the text to its end, a word at a time.
                arguments.spend((text.len() - found.start()) / size_of::<u64>(), 1)?;
                arguments.spend(reach.min(text.len() - found.end()), reread)?;
                // Without a repetition, the search reads no further than the pattern is long.
                arguments.spend(pattern.len().min(text.len() - found.end()), pattern.len())?;
            }
            regex.replace_all(text, replacement).into()
        }
        "replaceAll" => {
            let [old, new, text] = arguments.texts()?;
            arguments.check_size(text.matches(old).count(), new.len())?;
            text.replace(old, new).into()
        }
        "split" => match arguments.texts()? {
            [_, text] if text.trim().is_empty() => Value::Array(Vec::new()),
            [separator, text] => split(arguments, separator, text.trim())?.into(),
        },
        "splitToMap" => {
            let [between, inside, text] = arguments.texts()?;
            split(arguments, between, text.trim())?.into_iter().filter_map(|entry| entry.split_once(inside)).collect()
        }
        "toTitle" => template::call("title", vec![only()?.into()])?,
        "trimSpace" => only()?.trim().into(),
        _ => {
            let [part, text] = arguments.texts()?;
            match name {
                "trimPrefix" => text.strip_prefix(part).unwrap_or(text).into(),
                "trimSuffix" => text.strip_suffix(part).unwrap_or(text).into(),
                _ => {
                    let letters: BTreeSet<char> = part.chars().collect();
                    text.trim_matches(|letter| letters.contains(&letter)).into()
                }
            }
        }
    })
}

/// Splits as Go does, where an empty separator gives the characters.
pub(super) fn split<'a>(
    arguments: &Arguments<'_>,
    separator: &str,
    text: &'a str,
) -> Result<Vec<&'a str>, TemplateError> {
    arguments.check_size(text.matches(separator).count(), ELEMENT_BYTES)?;
    Ok(text.split(separator).filter(|part| !separator.is_empty() || !part.is_empty()).collect())
}

/// Indents the lines that `applies` selects.
pub(super) fn indent(arguments: &Arguments<'_>, applies: fn(&str) -> bool) -> Result<String, TemplateError> {
    let [count, text] = arguments.exactly()?;
    let count = usize::try_from(arguments.integer(count)?).map_err(|_| arguments.fail("the count is negative"))?;
    let lines = split(arguments, "\n", arguments.text(text)?)?;
    arguments.check_size(lines.len(), count)?;
    let indented = |line: &str| " ".repeat(if applies(line) { count } else { 0 }) + line;
    Ok(lines.into_iter().map(indented).collect::<Vec<_>>().join("\n"))
}
