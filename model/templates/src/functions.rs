//! The functions of consul-template that read no data of the mesh.

mod arguments;
mod effort;
mod encode;
mod lists;
mod numbers;
mod scratch;
mod sprig;
mod texts;
mod time;

pub(crate) use arguments::Arguments;
pub(crate) use effort::Effort;
pub(crate) use scratch::Scratch;
pub(crate) use time::timestamp;

use serde_json::Value;
use text::template::{self, TemplateError, undefined};

/// The methods of `scratch`, and `Contains` of lists.
pub(crate) const METHODS: &[&str] = &["Contains", "Get", "Key", "MapSet", "MapSetX", "MapValues", "Set", "SetX"];

/// The functions that the renderer or the template engine evaluates.
const ELSEWHERE: &str = "datacenters env envOrDefault executeTemplate file key keyExists keyOrDefault ls meshKey \
    meshKeyOrDefault mustEnv node nodes safeLs safeTree service services timestamp toLower toUpper tree";

type Function = fn(&Arguments<'_>) -> Result<Value, TemplateError>;

/// The names of the other functions, with the function that evaluates them.
const GROUPS: [(&str, Function); 6] = [
    (texts::NAMES, texts::call),
    (lists::NAMES, lists::call),
    (numbers::NAMES, numbers::call),
    (encode::NAMES, encode::call),
    (sprig::NAMES, sprig::call),
    ("scratch", |_| Ok(scratch::RECEIVER.into())),
];

/// The functions that shoal refuses, with the reason.
const REFUSED: [(&str, &str); 5] = [
    ("secret secrets pkiCert", "shoal has no Vault; mount a secret of the mesh instead"),
    ("connect caLeaf caRoots peerings partitions exportedServices", "shoal has no Consul Connect; use `service`"),
    (
        "nomadService nomadServices nomadVar nomadVarList nomadVarListSafe nomadVarExists",
        "shoal is not Nomad; use `service` and `key`",
    ),
    ("plugin writeToFile", "a template cannot run programs or write other files"),
    ("sockaddr", "pass the address in a variable, or use `node`"),
];

/// Fails unless a template may call the function `name`.
pub(crate) fn check(name: &str) -> Result<(), TemplateError> {
    if has(ELSEWHERE, name) || GROUPS.iter().any(|(names, _)| has(names, name)) {
        return Ok(());
    }
    Err(match REFUSED.iter().find(|(names, _)| has(names, name)) {
        Some((_, reason)) => TemplateError(format!("function {name:?} is not supported: {reason}")),
        None => undefined(name),
    })
}

/// Evaluates a function of consul-template or of Go.
pub(crate) fn call(arguments: Arguments<'_>) -> Result<Value, TemplateError> {
    match GROUPS.iter().find(|(names, _)| has(names, arguments.name)) {
        Some((_, function)) => function(&arguments),
        None => template::call(arguments.name, arguments.values),
    }
}

fn has(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}
