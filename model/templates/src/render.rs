//! Renders a template from a snapshot, and records the queries that it makes.
//!
//! A query that the snapshot does not answer gives an empty result, so that one pass finds many
//! queries. The caller then fetches a new snapshot for all of them, and renders again.

use crate::OUTPUT_BYTES_MAX;
use crate::functions::{self, Arguments, Effort, Scratch};
use crate::read::{Place, Read, key_path};
use crate::snapshot::{NOT_TEXT, Snapshot, struct_fields};
use serde_json::{Map, Value, json};
use service::{OnChange, Rendering};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use text::template::{self, LineError, TemplateError};

/// Maximum number of queries of a template. It allows a few for each of 1,000 services.
pub const READS_MAX: usize = 8_192;
/// Maximum number of snapshots for one result. Each query that depends on another needs one more.
pub const PASSES_MAX: usize = 32;
/// Maximum length of the text of a query.
const QUERY_BYTES_MAX: usize = 2_048;
/// Maximum number of missing things that a message names.
const NAMED_MAX: usize = 5;

/// A parsed template.
#[derive(Debug)]
pub struct Template(template::Template);

/// The surroundings of a template.
#[derive(Debug, Clone, Copy)]
pub struct Setting<'a> {
    pub owner: Owner<'a>,
    /// The variables for `env`.
    pub variables: &'a BTreeMap<String, String>,
    /// The current time in ms since 1970.
    pub now_ms: u64,
    /// The present content of the file, and the `now_ms` with which it was rendered.
    pub current: Option<(&'a [u8], u64)>,
}

/// The party for which a template is rendered.
#[derive(Clone, Copy)]
pub enum Owner<'a> {
    /// A host, with the function that reads its files.
    Host(&'a dyn Fn(&str) -> Result<String, TemplateError>),
    /// A service, with its name.
    Service(&'a str, &'a Rendering),
}

impl fmt::Debug for Owner<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(if let Self::Service(name, _) = self { name } else { "host" })
    }
}

/// The result of one pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The snapshot lacks the answer to a query.
    Incomplete,
    Waiting(Missing),
    Failed(LineError),
    /// The file is up to date. A new `timestamp` alone is no change.
    Unchanged,
    Changed(String),
}

/// The keys and data centres without which a template cannot be rendered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Missing(BTreeSet<String>);

impl fmt::Display for Missing {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<&str> = self.0.iter().take(NAMED_MAX).map(String::as_str).collect();
        write!(out, "waiting for {}", named.join(", "))?;
        if self.0.len() > NAMED_MAX { write!(out, " and {} more", self.0.len() - NAMED_MAX) } else { Ok(()) }
    }
}

impl Template {
    /// Parses a template for a host.
    pub fn parse(text: &str) -> Result<Self, LineError> {
        Self::parse_checked(text, &functions::check)
    }

    /// Parses a template for a service, which cannot read files.
    pub fn parse_for_service(text: &str) -> Result<Self, LineError> {
        Self::parse_checked(text, &|name| if name == "file" { Err(no_files()) } else { functions::check(name) })
    }

    fn parse_checked(text: &str, check: &dyn Fn(&str) -> Result<(), TemplateError>) -> Result<Self, LineError> {
        let template = template::Template::parse_file(text, check)?;
        Ok(Self(template.with_methods(functions::METHODS).with_missing_keys(missing_field)))
    }

    /// Renders the template, and adds its queries to `reads`.
    pub fn render(&self, snapshot: &Snapshot, setting: Setting<'_>, reads: &mut BTreeSet<Read>) -> Outcome {
        let earlier_ms = setting.current.map_or(setting.now_ms, |(_, rendered_ms)| rendered_ms);
        let (mut result, mut notes) = self.pass(snapshot, Setting { now_ms: earlier_ms, ..setting });
        let is_current = |text: &String| setting.current.is_some_and(|(bytes, _)| bytes == text.as_bytes());
        if notes.uses_time && !result.as_ref().is_ok_and(is_current) {
            reads.append(&mut notes.reads);
            (result, notes) = self.pass(snapshot, setting);
        }
        reads.append(&mut notes.reads);
        if matches!(setting.owner, Owner::Service(..)) && notes.uses_variables && !notes.is_incomplete {
            self.hide_variables(snapshot, setting, result.as_mut().err(), &mut notes.missing);
        }
        match result {
            _ if notes.is_incomplete => Outcome::Incomplete,
            _ if !notes.missing.0.is_empty() => Outcome::Waiting(notes.missing),
            Err(error) => Outcome::Failed(error),
            Ok(text) if is_current(&text) => Outcome::Unchanged,
            Ok(text) if text.len() > OUTPUT_BYTES_MAX => {
                let reason = format!("the output is larger than {} MiB", OUTPUT_BYTES_MAX >> 20);
                Outcome::Failed(LineError { line: 1, reason })
            }
            Ok(text) => Outcome::Changed(text),
        }
    }

    /// Keeps only the messages that also arise with other values of the variables. Readers see a
    /// service's conditions, and a search for the values would miss those that were transformed.
    fn hide_variables(
        &self,
        snapshot: &Snapshot,
        setting: Setting<'_>,
        error: Option<&mut LineError>,
        missing: &mut Missing,
    ) {
        if error.is_none() && missing.0.is_empty() {
            return;
        }
        let mut variables = setting.variables.clone();
        variables.values_mut().filter(|value| !value.is_empty()).for_each(|value| *value = String::from("1"));
        let Setting { owner, variables: _, now_ms, current } = setting;
        let (result, notes) = self.pass(snapshot, Setting { owner, variables: &variables, now_ms, current });
        if let Some(error) = error
            && result.as_ref().err() != Some(&*error)
        {
            error.reason = String::from(
                "the error may quote a variable; `shoal template --dry-run` with the same variables shows it",
            );
        }
        if !missing.0.is_subset(&notes.missing.0) {
            missing.0.retain(|name| notes.missing.0.contains(name));
            missing.0.insert("data whose name may quote a variable".to_owned());
        }
    }

    fn pass(&self, snapshot: &Snapshot, setting: Setting<'_>) -> (Result<String, LineError>, Notes) {
        let effort = &Effort::default();
        let pass = Pass { snapshot, setting, effort, notes: Notes::default(), scratch: Scratch::default() };
        let pass = RefCell::new(pass);
        let result = self.0.render_file(&Value::Null, &|name, values| pass.borrow_mut().call(name, values));
        (result, pass.into_inner().notes)
    }
}

/// Finds the faults of a service's template that no data can repair.
pub fn check_for_service(text: &str, service: &str, rendering: &Rendering) -> Result<(), LineError> {
    let owner = Owner::Service(service, rendering);
    let setting = Setting { owner, variables: &BTreeMap::new(), now_ms: 0, current: None };
    let (result, notes) = Template::parse_for_service(text)?.pass(&Snapshot::default(), setting);
    let is_certain = !notes.is_incomplete && !notes.uses_variables && !notes.uses_time;
    // A refused query may have been computed from data that this pass lacks.
    let is_literal = notes.refused.is_some_and(|call| text.contains(&call));
    if is_certain || is_literal { result.map(drop) } else { Ok(()) }
}

fn no_files() -> TemplateError {
    TemplateError("the template of a service cannot read files of the host".to_owned())
}

fn not_text(path: &str) -> TemplateError {
    TemplateError(format!("the value of key {path:?} is not UTF-8 text; store it in an encoding such as base64"))
}

/// A struct has no further fields. A map gives the zero value of its entries, as in Go.
fn missing_field(map: &Map<String, Value>) -> Option<Value> {
    let zero = || if map.values().all(Value::is_string) { "".into() } else { Value::Null };
    struct_fields(map).is_none().then(zero)
}

/// The things that a pass has used.
#[derive(Default)]
struct Notes {
    reads: BTreeSet<Read>,
    missing: Missing,
    /// The call that the service may not make, as a template would spell it.
    refused: Option<String>,
    is_incomplete: bool,
    uses_time: bool,
    uses_variables: bool,
}

struct Pass<'a> {
    snapshot: &'a Snapshot,
    setting: Setting<'a>,
    effort: &'a Effort,
    notes: Notes,
    scratch: Scratch,
}

impl<'a> Pass<'a> {
    fn call(&mut self, name: &str, values: Vec<Value>) -> Result<Value, TemplateError> {
        let arguments = Arguments { name, values, effort: self.effort };
        arguments.check_escaped()?;
        match name {
            "service" | "services" | "nodes" | "node" | "datacenters" => self.of_catalog(&arguments),
            "key" | "keyOrDefault" | "keyExists" | "meshKey" | "meshKeyOrDefault" => self.key(&arguments),
            "ls" | "safeLs" | "tree" | "safeTree" => self.list(&arguments),
            "env" | "envOrDefault" | "mustEnv" => self.variable(&arguments),
            "file" => match self.setting.owner {
                Owner::Host(read) => read(arguments.texts::<1>()?[0]).map(Value::from),
                Owner::Service(..) => Err(no_files()),
            },
            "timestamp" => {
                self.notes.uses_time = true;
                functions::timestamp(&arguments, self.setting.now_ms)
            }
            _ if name.starts_with('.') && name != ".Contains" => self.scratch.call(&arguments),
            _ => functions::call(arguments),
        }
    }

    /// Records a query, and returns its answer if the snapshot has it.
    fn answer(&mut self, read: Read, function: &str, query: &str) -> Result<Option<&'a Value>, TemplateError> {
        if query.len() > QUERY_BYTES_MAX {
            return Err(TemplateError(format!("a query is longer than {QUERY_BYTES_MAX} bytes")));
        }
        if let Some(reason) = self.refusal(&read) {
            self.notes.refused = Some(format!("{function} {query:?}"));
            return Err(TemplateError(reason));
        }
        if self.notes.reads.len() >= READS_MAX && !self.notes.reads.contains(&read) {
            return Err(TemplateError(format!("the template makes more than {READS_MAX} queries")));
        }
        let answer = self.snapshot.get(&read);
        self.notes.is_incomplete |= answer.is_none();
        if let Some(name) = read.datacenter().filter(|_| answer.is_some_and(Value::is_null)) {
            self.notes.missing.0.insert(format!("data centre {name}"));
        }
        self.notes.reads.insert(read);
        Ok(answer)
    }

    fn refusal(&self, read: &Read) -> Option<String> {
        let Owner::Service(service, rendering) = self.setting.owner else { return None };
        match read {
            Read::Key { path } | Read::Keys { prefix: path } | Read::MeshKey { path }
                if !rendering.allows_key(path) =>
            {
                Some(format!("service {service} may not read {path:?}; add a prefix of it to the template's `keys`"))
            }
            Read::Service { name, .. }
                if rendering.on_change == OnChange::Restart && name.eq_ignore_ascii_case(service) =>
            {
                Some(
                    "each restart would change the service's own instances, and cause another; use a signal".to_owned(),
                )
            }
            _ => None,
        }
    }

    fn of_catalog(&mut self, arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
        let texts: Vec<&str> = arguments.values.iter().filter_map(Value::as_str).collect();
        let query = texts.join(if arguments.name == "service" { "|" } else { "" });
        let place = Place::parse(&query);
        let read = match arguments.name {
            "datacenters" => Read::Datacenters,
            _ if texts.len() < arguments.values.len() => return Err(arguments.fail("expected texts")),
            "service" if texts.first().is_none_or(|name| name.is_empty()) => return Ok(json!([])),
            "service" => Read::service(&query)?,
            "node" => Read::Node { name: place?.subject.to_owned() },
            name => match place? {
                Place { subject: "", datacenter, near } if name == "nodes" => Read::Nodes { datacenter, near },
                Place { subject: "", datacenter, near: None } => Read::Services { datacenter },
                _ => return Err(arguments.fail(format!("expected @DATACENTER, found {query:?}"))),
            },
        };
        let answer =
            self.answer(read, arguments.name, texts.first().unwrap_or(&""))?.filter(|answer| !answer.is_null());
        let mut answer =
            answer.cloned().unwrap_or_else(|| if arguments.name == "node" { Value::Null } else { json!([]) });
        self.hide_own_service(arguments, &mut answer).map(|()| answer)
    }

    /// Removes a service that restarts on changes from the lists of all services. Each restart
    /// would otherwise change the list, and cause the next.
    fn hide_own_service(&self, arguments: &Arguments<'_>, answer: &mut Value) -> Result<(), TemplateError> {
        let Owner::Service(own, Rendering { on_change: OnChange::Restart, .. }) = self.setting.owner else {
            return Ok(());
        };
        let (list, field) = match arguments.name {
            "services" => (Some(answer), "Name"),
            "node" => (answer.get_mut("Services"), "Service"),
            _ => return Ok(()),
        };
        let Some(Value::Array(items)) = list else { return Ok(()) };
        let count = items.len();
        items.retain(|item| !item[field].as_str().is_some_and(|name| name.eq_ignore_ascii_case(own)));
        arguments.visit(count)
    }

    fn key(&mut self, arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
        let name = arguments.name;
        let has_default = name.ends_with("OrDefault");
        let [query, default] = if has_default { arguments.texts()? } else { [arguments.texts::<1>()?[0], ""] };
        let is_of_table = name.starts_with("mesh");
        let path = if is_of_table { query } else { key_path(query) };
        let read = if is_of_table { Read::MeshKey { path: path.into() } } else { Read::Key { path: path.into() } };
        let answer = if path.is_empty() { None } else { self.answer(read, name, query)? };
        let value = answer.and_then(Value::as_str);
        if name == "keyExists" {
            return Ok(answer.is_some_and(|answer| !answer.is_null()).into());
        }
        if answer == Some(&NOT_TEXT) {
            return Err(not_text(path));
        }
        if !has_default && answer.is_some_and(Value::is_null) {
            self.notes.missing.0.insert(format!("{} {path}", if is_of_table { "mesh key" } else { "key" }));
        }
        Ok(value.filter(|value| !value.is_empty()).unwrap_or(default).into())
    }

    fn list(&mut self, arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
        let [query] = arguments.texts()?;
        if query.is_empty() {
            return Ok(json!([]));
        }
        let mut prefix = key_path(query).to_owned();
        // `ls "app"` also lists `apple`. A service that may read only `app/` gets that folder.
        if let Owner::Service(_, rendering) = self.setting.owner
            && !rendering.allows_key(&prefix)
            && rendering.allows_key(&format!("{prefix}/"))
        {
            prefix.push('/');
        }
        let Some(answer) = self.answer(Read::Keys { prefix: prefix.clone() }, arguments.name, query)? else {
            return Ok(json!([]));
        };
        arguments.visit(answer.as_array().map_or(0, Vec::len))?;
        let is_deep = matches!(arguments.name, "tree" | "safeTree");
        let is_listed = |key: &str| !key.is_empty() && !key.ends_with('/') && (is_deep || !key.contains('/'));
        let pairs = answer.as_array().into_iter().flatten();
        let pairs: Vec<Value> = pairs.filter(|pair| pair["Key"].as_str().is_some_and(is_listed)).cloned().collect();
        if let Some(pair) = pairs.iter().find(|pair| pair["Value"] == NOT_TEXT) {
            return Err(not_text(pair["Path"].as_str().unwrap_or_default()));
        }
        if pairs.is_empty() && arguments.name.starts_with("safe") {
            self.notes.missing.0.insert(format!("a key below {prefix}"));
        }
        Ok(pairs.into())
    }

    fn variable(&mut self, arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
        self.notes.uses_variables = true;
        let has_default = arguments.name == "envOrDefault";
        let [name, default] = if has_default { arguments.texts()? } else { [arguments.texts::<1>()?[0], ""] };
        match self.setting.variables.get(name).map_or(default, String::as_str) {
            "" if arguments.name == "mustEnv" => Err(arguments.fail(format!("the variable {name} is empty"))),
            value => Ok(value.into()),
        }
    }
}
