//! Renders the secrets and configs that have the template driver `golang`.

use crate::workload::InstanceConfig;
use serde_json::{Value, json};
use service::{FileKind, FileRef};
use std::cell::Cell;
use text::template::{self, Template, TemplateError};
use thiserror::Error;

/// Maximum size of a rendered file, which is kept in memory. It allows for several included files.
const RENDERED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of calls of `secret`, `config` and `env`. Each searches a list of the spec.
const LOOKUPS_MAX: usize = 4_096;

/// Failure to render a secret or config. The message is public, so it never quotes a secret.
#[derive(Debug, Error)]
#[error("failed to render {kind} {name}: {cause}")]
pub struct RenderError {
    kind: FileKind,
    name: String,
    cause: TemplateError,
}

impl InstanceConfig {
    /// Renders `text`, the value of `file`. `all` holds the stored values of the instance's files.
    pub fn render(&self, file: &FileRef, text: &[u8], all: &[(&FileRef, &[u8])]) -> Result<String, RenderError> {
        let render = || {
            let template = Template::parse_with(utf8(text)?, &["secret", "config", "env", "join"])?;
            let lookups = Cell::new(0);
            let call = |name: &str, arguments: Vec<Value>| {
                lookups.set(lookups.get() + usize::from(matches!(name, "secret" | "config" | "env")));
                if lookups.get() > LOOKUPS_MAX {
                    return Err(TemplateError(format!("it reads more than {LOOKUPS_MAX} files and variables")));
                }
                self.call(name, arguments, all)
            };
            let rendered = template.render_with(&self.template_data(), &call)?;
            check_size(rendered.len()).map(|()| rendered)
        };
        render().map_err(|cause: TemplateError| RenderError {
            kind: file.kind,
            name: file.source.clone(),
            cause: match file.kind {
                FileKind::Config => cause,
                FileKind::Secret => TemplateError("check its syntax, and the targets that it includes".to_owned()),
            },
        })
    }

    fn template_data(&self) -> Value {
        let row = &self.instance;
        let node = &self.node;
        json!({
            "Service": {"ID": row.service_id, "Name": row.service, "Labels": self.service.spec.labels},
            "Node": {"ID": row.node, "Hostname": node.name, "Platform": {"OS": node.os, "Architecture": node.arch}},
            "Task": {"ID": row.id, "Name": self.name, "Slot": row.slot.task_name("").trim_start_matches('.')},
        })
    }

    fn call(&self, name: &str, arguments: Vec<Value>, all: &[(&FileRef, &[u8])]) -> Result<Value, TemplateError> {
        let texts: Option<Vec<&str>> = arguments.iter().map(Value::as_str).collect();
        match (name, texts.as_deref()) {
            ("secret", Some([target])) => included(FileKind::Secret, target, all),
            ("config", Some([target])) => included(FileKind::Config, target, all),
            ("env", Some([key])) => {
                let mut entries = self.service.spec.template.container.env.iter().rev();
                let value = entries.find_map(|entry| entry.strip_prefix(*key)?.strip_prefix('='));
                Ok(self.filled(value.unwrap_or_default()).map_err(|error| TemplateError(error.to_string()))?.into())
            }
            ("join", Some([separator, parts @ ..])) => {
                check_size(separator.len().saturating_mul(parts.len())).map(|()| parts.join(*separator).into())
            }
            ("secret" | "config" | "env" | "join", _) => Err(TemplateError(format!("wrong arguments for {name}"))),
            _ => template::call(name, arguments),
        }
    }
}

/// Returns the stored value of the file at `target`. As in Swarm, it is not rendered in turn.
fn included(kind: FileKind, target: &str, all: &[(&FileRef, &[u8])]) -> Result<Value, TemplateError> {
    let path = FileRef::new(kind, target).path();
    let of_kind = || all.iter().filter(|(file, _)| file.kind == kind);
    let Some((_, bytes)) = of_kind().find(|(file, _)| file.path() == path) else {
        // `target` may be computed from a secret, so the message lists the valid targets instead.
        let targets: Vec<&str> = of_kind().map(|(file, _)| file.file_name()).collect();
        return Err(TemplateError(format!("{kind} target not found; the service has {targets:?}")));
    };
    utf8(bytes).map(Value::from)
}

fn utf8(bytes: &[u8]) -> Result<&str, TemplateError> {
    std::str::from_utf8(bytes).map_err(|_| TemplateError("a value is not UTF-8 text".to_owned()))
}

fn check_size(bytes: usize) -> Result<(), TemplateError> {
    if bytes > RENDERED_BYTES_MAX {
        return Err(TemplateError(format!("the output is larger than {} MiB", RENDERED_BYTES_MAX >> 20)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::{NodeFacts, Phase, ServiceSpec};

    fn failure(kind: FileKind, text: &str) -> String {
        let row = crate::health::tests::row("1", "n", Phase::Reserved);
        let config = InstanceConfig::new(row, ServiceSpec::new("web", "a").accept().unwrap(), NodeFacts::default());
        let key = FileRef::new(FileKind::Secret, "key");
        config
            .render(&FileRef::new(kind, "a"), text.as_bytes(), &[(&key, b"hunter2".as_slice())])
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn errors_quote_no_secret() {
        assert!(!failure(FileKind::Secret, "{{hunter2}}").contains("hunter2"));
        for text in [r#"{{range secret "key"}}{{end}}"#, r#"{{secret "key" | config}}"#] {
            assert!(!failure(FileKind::Config, text).contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn the_work_of_a_template_is_limited() {
        let text = "{{$x := 1}}".to_owned() + &"{{$x = print $x $x}}".repeat(25);
        assert!(failure(FileKind::Config, &text).contains("too much"));
        assert!(failure(FileKind::Config, r#"{{range 4097}}{{env "A"}}{{end}}"#).contains("more than 4096"));
    }
}
