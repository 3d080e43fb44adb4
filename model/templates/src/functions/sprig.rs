//! The most common functions of the library sprig, which consul-template offers with a prefix.

use super::{Arguments, encode, lists, numbers, texts};
use serde_json::Value;
use std::collections::BTreeSet;
use text::template::{self, TemplateError, shown, truth};

pub(super) const NAMES: &str = "sprig_add sprig_append sprig_atoi sprig_b64dec sprig_b64enc sprig_coalesce \
    sprig_contains sprig_default sprig_dict sprig_div sprig_empty sprig_first sprig_get sprig_has sprig_hasKey \
    sprig_hasPrefix sprig_hasSuffix sprig_indent sprig_join sprig_keys sprig_last sprig_list sprig_lower sprig_mul \
    sprig_nindent sprig_quote sprig_replace sprig_sortAlpha sprig_splitList sprig_squote sprig_sub sprig_ternary \
    sprig_toJson sprig_toString sprig_trim sprig_trimAll sprig_trimPrefix sprig_trimSuffix sprig_uniq sprig_upper";

pub(super) fn call(arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
    let values = &arguments.values;
    let only = || arguments.exactly().map(|[value]| value);
    let each = |quote: fn(String) -> String| values.iter().map(shown).map(quote).collect::<Vec<_>>().join(" ");
    let name = arguments.name.trim_start_matches("sprig_");
    Ok(match name {
        "b64dec" => texts::evaluate("base64Decode", arguments)?,
        "b64enc" => texts::evaluate("base64Encode", arguments)?,
        "replace" => texts::evaluate("replaceAll", arguments)?,
        "trim" => texts::evaluate("trimSpace", arguments)?,
        "trimAll" => texts::evaluate("trim", arguments)?,
        "join" | "trimPrefix" | "trimSuffix" => texts::evaluate(name, arguments)?,
        "lower" | "upper" => template::call(name, vec![only()?.clone()])?,
        "indent" => texts::indent(arguments, |_| true)?.into(),
        "nindent" => format!("\n{}", texts::indent(arguments, |_| true)?).into(),
        "quote" => each(|text| format!("{text:?}")).into(),
        "squote" => each(|text| format!("'{text}'")).into(),
        "toString" => shown(only()?).into(),
        "toJson" => encode::json(only()?, None, true).into(),
        "hasPrefix" => arguments.texts().map(|[part, text]| text.starts_with(part))?.into(),
        "hasSuffix" => arguments.texts().map(|[part, text]| text.ends_with(part))?.into(),
        "contains" | "has" => arguments.exactly().map(|[item, all]| lists::contains(all, item))?.into(),
        "splitList" => arguments.texts().and_then(|[separator, text]| texts::split(arguments, separator, text))?.into(),
        "atoi" => arguments.integer(only()?).unwrap_or(0).into(),
        "add" => fold(arguments, "add")?,
        "sub" => fold(arguments, "subtract")?,
        "mul" => fold(arguments, "multiply")?,
        "div" => fold(arguments, "divide")?,
        "empty" => (!truth(only()?)).into(),
        "default" => arguments.exactly().map(|[default, value]| if truth(value) { value } else { default })?.clone(),
        "coalesce" => values.iter().find(|value| truth(value)).cloned().unwrap_or_default(),
        "ternary" => arguments.exactly().map(|[yes, no, test]| if truth(test) { yes } else { no })?.clone(),
        "list" => values.clone().into(),
        "first" => arguments.list(only()?)?.first().cloned().unwrap_or_default(),
        "last" => arguments.list(only()?)?.last().cloned().unwrap_or_default(),
        "append" => {
            let [list, item] = arguments.exactly()?;
            arguments.list(list)?.iter().chain([item]).cloned().collect()
        }
        "uniq" => {
            let mut seen = BTreeSet::new();
            arguments.list(only()?)?.iter().filter(|item| seen.insert(item.to_string())).cloned().collect()
        }
        "sortAlpha" => {
            let mut texts: Vec<String> = arguments.list(only()?)?.iter().map(shown).collect();
            texts.sort();
            texts.into()
        }
        "dict" => {
            values.chunks(2).map(|pair| (shown(&pair[0]), pair.get(1).cloned().unwrap_or_else(|| "".into()))).collect()
        }
        "keys" => arguments.map(only()?)?.keys().cloned().collect(),
        _ => {
            let [map, key] = arguments.exactly()?;
            let found = arguments.map(map)?.get(arguments.text(key)?);
            if name == "hasKey" { found.is_some().into() } else { found.cloned().unwrap_or_else(|| "".into()) }
        }
    })
}

/// Applies an operation to whole numbers, from left to right.
fn fold(arguments: &Arguments<'_>, operation: &str) -> Result<Value, TemplateError> {
    let (first, rest) = arguments.values.split_first().ok_or_else(|| arguments.fail("expected numbers"))?;
    let step = |left: Value, right| numbers::compute(arguments, operation, &left, &arguments.integer(right)?.into());
    rest.iter().try_fold(arguments.integer(first)?.into(), step)
}
