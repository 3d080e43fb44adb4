//! The options of `RUN --mount`.

use super::{Origin, Step};
use crate::dockerfile::fault::{Fault, quoted};
use crate::dockerfile::flags::boolean;
use crate::dockerfile::instruction::MountFlag;
use crate::graph::{Access, Mount, NodeId, Sharing};
use crate::plan::outline::Credential;
use std::collections::BTreeMap;

/// The most mounts of one step. The kernel handles far more, but no real file has 100.
const MOUNTS_MAX: usize = 1000;

/// The options that have not been read yet, with their variables expanded.
struct Options(BTreeMap<String, String>);

impl Step<'_, '_> {
    pub(super) fn mount(&mut self, flag: &MountFlag, earlier: &[Mount]) -> Result<Mount, Fault> {
        if earlier.len() == MOUNTS_MAX {
            return Err(Fault::new(format!("the instruction has more than {MOUNTS_MAX} mounts")));
        }
        let mut options = self.options(flag)?;
        let kind = options.take("type").map_or_else(|| "bind".to_owned(), |kind| kind.to_ascii_lowercase());
        let read_only = options.switch("ro")?;
        let mount = match kind.as_str() {
            "bind" => Mount::Bind {
                target: self.target(options.take("target"))?,
                from: self.source(options.take("from").as_deref())?,
                source: options.source(),
                writable: read_only == Some(false),
            },
            "cache" => self.cache(&mut options, read_only == Some(true))?,
            "tmpfs" => Mount::Tmpfs { target: self.target(options.take("target"))?, size: options.size()? },
            "secret" => self.secret(&mut options)?,
            "ssh" => self.ssh(&mut options, earlier)?,
            other => return Err(Fault::unknown("mount type", other, &["bind", "cache", "tmpfs", "secret", "ssh"])),
        };
        // As in docker, these options are allowed with every type, also where they mean nothing.
        options.0.retain(|name, value| !value.is_empty() && !matches!(name.as_str(), "id" | "source"));
        match options.0.keys().next() {
            Some(name) => {
                Err(Fault::new(format!("a mount of type {kind} has no option {name}")).word(name).hint("remove it"))
            }
            None => Ok(mount),
        }
    }

    /// Returns the node of `--from`, or that of the build context.
    pub(super) fn source(&mut self, from: Option<&str>) -> Result<NodeId, Fault> {
        self.planner.budget.spend(from.map_or(0, str::len))?;
        let origin = from.map_or(Ok(Origin::Context(None)), |name| self.planner.source(name, self.state.index))?;
        Ok(self.planner.node(&origin, self.state.index, &self.statement.span))
    }

    fn options(&mut self, flag: &MountFlag) -> Result<Options, Fault> {
        let mut options = BTreeMap::from_iter(flag.from.clone().map(|from| ("from".to_owned(), from)));
        for (name, value) in &flag.options {
            let value = value.as_deref().map_or_else(|| Ok("true".to_owned()), |value| self.word(value))?;
            let (name, value) = match name.as_str() {
                "src" => ("source", value),
                "dst" | "destination" => ("target", value),
                "readonly" => ("ro", value),
                "readwrite" | "rw" => ("ro", (!boolean(name, &value)?).to_string()),
                name => (name, value),
            };
            options.insert(name.to_owned(), value);
        }
        Ok(Options(options))
    }

    /// Resolves the target of a mount. The default is the working directory.
    fn target(&self, written: Option<String>) -> Result<String, Fault> {
        match self.absolute(written.as_deref().unwrap_or_default())? {
            root if root == "/" => Err(Fault::new("a mount cannot cover the root directory")
                .word(&written.unwrap_or_else(|| "--mount".to_owned()))
                .hint("choose another target, or set WORKDIR for a relative one")),
            target => Ok(target),
        }
    }

    fn cache(&mut self, options: &mut Options, read_only: bool) -> Result<Mount, Fault> {
        let target = self.target(options.take("target"))?;
        let mut id = options.take("id").unwrap_or_else(|| target.clone());
        let namespace = self.planner.input.request.args.get("BUILDKIT_CACHE_MOUNT_NS");
        if let Some(namespace) = namespace.filter(|namespace| !namespace.is_empty()) {
            id = format!("{namespace}/{id}");
        }
        let sharing = match options.take("sharing").map(|text| text.to_ascii_lowercase()).as_deref() {
            None | Some("shared") => Sharing::Shared,
            Some("private") => Sharing::Private,
            Some("locked") => Sharing::Locked,
            Some(other) => return Err(Fault::unknown("sharing mode", other, &["shared", "private", "locked"])),
        };
        let from = options.take("from").map(|from| self.source(Some(&from))).transpose()?;
        let seed = from.map(|from| (from, options.source()));
        Ok(Mount::Cache { target, id, sharing, seed, read_only, access: options.access(0o755)? })
    }

    fn secret(&mut self, options: &mut Options) -> Result<Mount, Fault> {
        let target = options.take("target");
        let env = options.take("env");
        let last = |path: &str| path.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_owned();
        let id = match (options.take("id"), options.take("source"), &target) {
            (Some(_), Some(_), _) => return Err(Fault::new("the secret has both id and source").hint("keep only id")),
            (Some(id), None, _) | (None, Some(id), _) => id,
            (None, None, Some(target)) => last(target),
            (None, None, None) => return Err(Fault::new("the secret has no id").word("--mount").hint("add id=NAME")),
        };
        let target = target.or_else(|| env.is_none().then(|| format!("/run/secrets/{}", last(&id))));
        let target = target.map(|target| self.target(Some(target))).transpose()?;
        let required = options.switch("required")?.unwrap_or(false);
        let credential = Credential { name: id.clone(), required, location: self.statement.span.location };
        self.planner.used.secrets.entry(id.clone()).or_insert(credential).required |= required;
        Ok(Mount::Secret { target, env, id, required, access: options.access(0o400)? })
    }

    fn ssh(&mut self, options: &mut Options, earlier: &[Mount]) -> Result<Mount, Fault> {
        let number = earlier.iter().filter(|mount| matches!(mount, Mount::Ssh { .. })).count();
        let target = options.take("target").unwrap_or_else(|| format!("/run/buildkit/ssh_agent.{number}"));
        let id = options.take("id").unwrap_or_else(|| "default".to_owned());
        let required = options.switch("required")?.unwrap_or(false);
        let credential = Credential { name: id.clone(), required, location: self.statement.span.location };
        self.planner.used.ssh.entry(id.clone()).or_insert(credential).required |= required;
        Ok(Mount::Ssh { target: self.target(Some(target))?, id, required, access: options.access(0o600)? })
    }
}

impl Options {
    /// Removes an option. An empty value counts as absent.
    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    fn switch(&mut self, name: &str) -> Result<Option<bool>, Fault> {
        self.take(name).map(|value| boolean(name, &value)).transpose()
    }

    fn source(&mut self) -> String {
        text::path::clean(&self.take("source").unwrap_or_default())
    }

    fn size(&mut self) -> Result<Option<u64>, Fault> {
        let parse = |text: String| text::quantity::parse_bytes(&text).map_err(|_| invalid("size", &text, "64m"));
        Ok(self.take("size").map(parse).transpose()?.filter(|size| *size > 0))
    }

    fn access(&mut self, default_mode: u32) -> Result<Access, Fault> {
        let mut number = |name: &str, radix: u32, max: u32, example: &str| {
            let Some(text) = self.take(name) else { return Ok(None) };
            let number = u32::from_str_radix(&text, radix).ok().filter(|number| *number <= max);
            number.map(Some).ok_or_else(|| invalid(name, &text, example))
        };
        Ok(Access {
            uid: number("uid", 10, u32::MAX - 1, "1000")?.unwrap_or(0),
            gid: number("gid", 10, u32::MAX - 1, "1000")?.unwrap_or(0),
            mode: number("mode", 8, 0o7777, "0440")?.unwrap_or(default_mode),
        })
    }
}

fn invalid(name: &str, value: &str, example: &str) -> Fault {
    let fault = Fault::new(format!("invalid value {} for {name}", quoted(value)));
    fault.word(value).hint(format!("write a number such as {name}={example}"))
}
