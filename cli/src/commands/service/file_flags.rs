//! The flags that give secrets and configs to a service.

use crate::error::Error;
use clap::Args;
use service::{FileKind, FileRef, OnChangeError};

/// The flags of `service create`.
#[derive(Debug, Args)]
pub(crate) struct CreateFiles {
    /// Mount a secret under /run/secrets: NAME, or source=NAME,target=…,uid=…,gid=…,mode=…
    #[arg(long, value_name = "SECRET")]
    secret: Vec<String>,
    /// Mount a config, by default at /NAME: NAME, or source=NAME,target=…,uid=…,gid=…,mode=…;
    /// on-change=none|restart|SIGNAL, check=COMMAND or keys=PREFIX make it a template
    #[arg(long, value_name = "CONFIG")]
    config: Vec<String>,
}

/// The flags of `service update`.
#[derive(Debug, Args)]
pub(crate) struct UpdateFiles {
    /// Add or replace a secret: NAME, or source=NAME,target=…,uid=…,gid=…,mode=…
    #[arg(long, value_name = "SECRET")]
    secret_add: Vec<String>,
    /// Remove a secret by its name
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,
    /// Add or replace a config: NAME, or source=NAME,target=…,uid=…,gid=…,mode=…;
    /// on-change=none|restart|SIGNAL, check=COMMAND or keys=PREFIX make it a template
    #[arg(long, value_name = "CONFIG")]
    config_add: Vec<String>,
    /// Remove a config by its name
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,
}

impl CreateFiles {
    /// Returns the references for a new service.
    pub(crate) fn parse(&self) -> Result<Vec<FileRef>, Error> {
        parse_all(&self.secret, &self.config)
    }
}

impl UpdateFiles {
    /// Applies the flags to a service's list of secrets and configs. An added entry replaces one
    /// with the same target path in place, because reordering the list would restart every
    /// instance.
    pub(crate) fn apply(&self, files: &mut Vec<FileRef>) -> Result<(), Error> {
        let Self { secret_add, secret_rm, config_add, config_rm } = self;
        let mut added = parse_all(secret_add, config_add)?;
        files.retain_mut(|file| match added.iter().position(|new| new.path() == file.path()) {
            Some(index) => {
                *file = added.remove(index);
                true
            }
            None => match file.kind {
                FileKind::Secret => !secret_rm.contains(&file.source),
                FileKind::Config => !config_rm.contains(&file.source),
            },
        });
        files.extend(added);
        Ok(())
    }
}

fn parse_all(secrets: &[String], configs: &[String]) -> Result<Vec<FileRef>, Error> {
    let secrets = secrets.iter().map(|text| parse(FileKind::Secret, text));
    secrets.chain(configs.iter().map(|text| parse(FileKind::Config, text))).collect()
}

/// Parses `NAME` or `source=NAME,target=PATH,uid=N,gid=N,mode=OCTAL`. A config may also have
/// the settings of a template.
fn parse(kind: FileKind, text: &str) -> Result<FileRef, Error> {
    if !text.contains(['=', ',']) {
        return Ok(FileRef::new(kind, text));
    }
    let bad = |reason: String| Error::new(format!("{kind} {text:?}: {reason}")).code(2);
    let mut file = FileRef::new(kind, "");
    for field in text.split(',') {
        let (key, value) = field.split_once('=').ok_or_else(|| bad(format!("{field:?} is not KEY=VALUE")))?;
        let id = || value.parse().map_err(|_| bad(format!("{key} must be a number")));
        match key.to_ascii_lowercase().as_str() {
            "source" | "src" => value.clone_into(&mut file.source),
            "target" => value.clone_into(&mut file.target),
            "uid" => file.uid = id()?,
            "gid" => file.gid = id()?,
            "mode" => {
                let mode = u32::from_str_radix(value.trim_start_matches("0o"), 8);
                file.mode = mode.map_err(|_| bad("mode must be an octal number, such as 0400".to_owned()))?;
            }
            "on-change" if kind == FileKind::Config => {
                let on_change = value.parse().map_err(|error: OnChangeError| bad(error.to_string()))?;
                file.rendering.get_or_insert_default().on_change = on_change;
            }
            "check" if kind == FileKind::Config => {
                let words = shlex::split(value).ok_or_else(|| bad("check has an unclosed quote".to_owned()))?;
                file.rendering.get_or_insert_default().check = words;
            }
            "keys" if kind == FileKind::Config => file.rendering.get_or_insert_default().keys.push(value.to_owned()),
            _ => {
                let more = if kind == FileKind::Config { "on-change, check, keys, " } else { "" };
                return Err(bad(format!("unknown key {key:?}; expected {more}source, target, uid, gid or mode")));
            }
        }
    }
    if file.source.is_empty() {
        return Err(bad("source is missing".to_owned()));
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_forms_parse() {
        let short = FileRef::new(FileKind::Secret, "app_key.pem");
        assert_eq!(parse(FileKind::Secret, "app_key.pem").unwrap(), short);
        let long = parse(FileKind::Secret, "src=app_key.pem,target=key,uid=5,gid=6,mode=0440").unwrap();
        assert_eq!(long, FileRef { target: "key".to_owned(), uid: 5, gid: 6, mode: 0o440, ..short });
        for bad in ["target=a", "a,b", "source=a,uid=root", "source=a,mode=9", "source=a,owner=1"] {
            assert!(parse(FileKind::Secret, bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_config_takes_the_settings_of_a_template() {
        let file = parse(FileKind::Config, "src=a,on-change=SIGHUP,check=sh -c 'a b',keys=x/,keys=y/").unwrap();
        let rendering = file.rendering.unwrap();
        assert_eq!(rendering.on_change, service::OnChange::Signal(1));
        assert_eq!([rendering.check.join("|"), rendering.keys.join("|")], ["sh|-c|a b", "x/|y/"]);
        assert!(parse(FileKind::Config, "src=a,on-change=reload").is_err());
        assert!(parse(FileKind::Secret, "src=a,on-change=none").is_err());
    }

    #[test]
    fn an_update_replaces_by_target_and_removes_by_kind_and_name() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let mut files = parse_all(&texts(&["a", "b"]), &texts(&["b"])).unwrap();
        let flags = UpdateFiles {
            secret_add: texts(&["c", "source=new,target=a"]),
            secret_rm: texts(&["a", "b"]),
            config_add: Vec::new(),
            config_rm: Vec::new(),
        };
        flags.apply(&mut files).unwrap();
        let shown: Vec<String> = files.iter().map(|file| format!("{} {}", file.source, file.path())).collect();
        assert_eq!(shown, ["new /run/secrets/a", "b /b", "c /run/secrets/c"]);
    }
}
