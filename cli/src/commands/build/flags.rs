//! The flags of `shoal build` that describe the build, and their conversion to a request.

use crate::commands::container::flags::reason_only;
use crate::error::Error;
use crate::remote::caller;
use builder::host::environment;
use builder::request::{DockerfileSource, Source, attestation};
use builder::{BuildError, Request};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use text::quantity::parse_bytes;

/// The flags of `docker buildx build` that end up in a [`Request`].
#[derive(Debug, clap::Args)]
#[group(id = "request")]
pub(super) struct Flags {
    /// Build context: a directory, a tar archive, a git or HTTP URL, or - for stdin
    #[arg(value_name = "CONTEXT")]
    context: String,
    /// Dockerfile to build, or - for stdin [default: CONTEXT/Dockerfile]
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Name of the image
    #[arg(short, long, value_name = "NAME[:TAG]")]
    tag: Vec<String>,
    /// Stage to build [default: the last one]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Set a build argument; without a value, take it from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Add a named context: a directory, a URL, docker-image://IMAGE or oci-layout://PATH
    #[arg(long, value_name = "NAME=LOCATION")]
    build_context: Vec<String>,
    /// Set a label on the image
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Add an annotation to the image's manifest or index
    #[arg(long, value_name = "[LEVEL:]KEY=VALUE")]
    annotation: Vec<String>,
    /// Platforms to build for; several make a multi-platform image [default: the host's platform]
    #[arg(long, value_name = "OS/ARCH,…", env = "DOCKER_DEFAULT_PLATFORM", hide_env_values = true)]
    platform: Vec<String>,
    /// Run the RUN steps of these stages again
    #[arg(long, value_name = "STAGE,…", value_delimiter = ',')]
    no_cache_filter: Vec<String>,
    /// Read an exported cache: IMAGE, type=registry,ref=IMAGE or type=local,src=DIR
    #[arg(long, value_name = "CACHE")]
    cache_from: Vec<String>,
    /// Export the cache: type=inline, type=registry,ref=IMAGE or type=local,dest=DIR; add mode=max
    /// for all stages
    #[arg(long, value_name = "CACHE")]
    cache_to: Vec<String>,
    /// Write the result to DIR, or as
    /// type=image|registry|local|tar|oci|docker|cacheonly[,dest=PATH]
    #[arg(short, long, value_name = "OUTPUT")]
    output: Vec<String>,
    /// Attach an attestation: type=provenance[,mode=max] or type=sbom
    #[arg(long, value_name = "OPTIONS")]
    attest: Vec<String>,
    #[command(flatten)]
    common: CommonFlags,
    #[command(flatten)]
    steps: StepFlags,
    #[command(flatten)]
    classic: ClassicFlags,
}

/// The flags that `build` applies to its request, and `bake` to all its targets.
#[derive(Debug, clap::Args)]
pub(super) struct CommonFlags {
    /// Ask the registry for newer base images
    #[arg(long)]
    pub(super) pull: bool,
    /// Run all RUN steps again
    #[arg(long)]
    pub(super) no_cache: bool,
    /// Store the image on this host, in addition to other outputs
    #[arg(long)]
    pub(super) load: bool,
    /// Push the image to the registries of its names
    #[arg(long)]
    pub(super) push: bool,
    /// Attach a provenance statement: true, false, mode=min or mode=max
    #[arg(long, value_name = "OPTIONS")]
    provenance: Option<String>,
    /// Attach an SPDX list of the image's packages: true or false
    #[arg(long, value_name = "BOOL")]
    sbom: Option<String>,
}

impl CommonFlags {
    /// Returns `--provenance` and `--sbom` as values of `--attest`.
    pub(super) fn attestations(&self) -> impl Iterator<Item = String> {
        let given = [("provenance", &self.provenance), ("sbom", &self.sbom)];
        given.into_iter().filter_map(|(kind, text)| attestation(kind, text.as_ref()?))
    }
}

/// The flags that apply to RUN steps.
#[derive(Debug, clap::Args)]
struct StepFlags {
    /// Offer a secret to RUN --mount=type=secret: id=ID[,src=FILE|,env=NAME]
    #[arg(long, value_name = "SECRET")]
    secret: Vec<String>,
    /// Offer an ssh agent or keys to RUN --mount=type=ssh: default or ID=PATH[,PATH]
    #[arg(long, value_name = "AGENT")]
    ssh: Vec<String>,
    /// Network of RUN steps: default, none, host, the name of a network or container:NAME
    #[arg(long, value_name = "MODE")]
    network: Option<String>,
    /// Add an entry to /etc/hosts of RUN steps
    #[arg(long, value_name = "NAME:IP")]
    add_host: Vec<String>,
    /// Grant the Dockerfile a privilege: network.host, security.insecure or device
    #[arg(long, value_name = "PRIVILEGE", value_delimiter = ',')]
    allow: Vec<String>,
    /// Set a ulimit for RUN steps: NAME=SOFT[:HARD]
    #[arg(long, value_name = "SPEC", value_parser = reason_only(container::Ulimit::from_str))]
    ulimit: Vec<container::Ulimit>,
    /// Size of /dev/shm in RUN steps
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    shm_size: Option<u64>,
    /// Memory limit of each RUN step
    #[arg(short, long, value_name = "BYTES", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Limit a resource of each RUN step, such as memory=2g or cpu-quota=50000
    #[arg(long, value_name = "NAME=VALUE")]
    resource: Vec<String>,
    /// Open a shell in a RUN step that failed
    #[arg(long)]
    shell_on_failure: bool,
}

/// Flags that older scripts pass. The first three ask for something that is always so.
#[derive(Debug, clap::Args)]
struct ClassicFlags {
    #[arg(long = "rm", hide = true)]
    _rm: bool,
    #[arg(long = "force-rm", hide = true)]
    _force_rm: bool,
    #[arg(long = "compress", hide = true)]
    _compress: bool,
    #[arg(long, hide = true)]
    squash: bool,
    #[arg(long, hide = true)]
    policy: Vec<String>,
    #[arg(long, hide = true)]
    security_opt: Vec<String>,
    #[arg(long, hide = true)]
    cgroup_parent: Option<String>,
    #[arg(long, short = 'c', hide = true)]
    cpu_shares: Option<String>,
    #[arg(long, hide = true)]
    cpu_period: Option<String>,
    #[arg(long, hide = true, allow_hyphen_values = true)]
    cpu_quota: Option<String>,
    #[arg(long, hide = true)]
    cpuset_cpus: Option<String>,
    #[arg(long, hide = true)]
    cpuset_mems: Option<String>,
    #[arg(long, hide = true, allow_hyphen_values = true)]
    memory_swap: Option<String>,
}

impl Flags {
    /// Returns the request. It reads the Dockerfile if that is on stdin.
    pub(super) fn request(&self) -> Result<Request, Error> {
        self.classic.check()?;
        let mut request = Request {
            context: environment::source(&self.context),
            target: self.target.clone().filter(|name| !name.is_empty()),
            no_cache: self.common.no_cache,
            no_cache_stages: self.no_cache_filter.clone(),
            pull: self.common.pull,
            annotations: self.annotation.clone(),
            ..Request::default()
        };
        self.apply(&mut request)
            .and_then(|()| self.classic.apply(&mut request))
            .and_then(|()| self.steps.apply(&mut request))?;
        request.dockerfile = self.dockerfile(&request.context)?;
        environment::complete(&mut request)?;
        Ok(request)
    }

    fn apply(&self, request: &mut Request) -> Result<(), BuildError> {
        for text in &self.build_arg {
            let (name, value) = pair("--build-arg", text)?;
            if let Some(value) = value.or_else(|| caller::variable(&name)) {
                request.args.insert(name, value);
            }
        }
        for text in &self.label {
            let (key, value) = pair("--label", text)?;
            request.labels.insert(key, value.unwrap_or_default());
        }
        self.tag.iter().try_for_each(|text| request.add_tag(text))?;
        self.platform.iter().try_for_each(|text| request.add_platforms(text))?;
        self.build_context.iter().try_for_each(|text| request.add_context(text))?;
        given(&self.cache_from).try_for_each(|text| request.add_cache_from(text))?;
        given(&self.cache_to).try_for_each(|text| request.add_cache_to(text))?;
        given(&self.output).try_for_each(|text| request.add_output(text))?;
        given(&self.attest).try_for_each(|text| request.add_attestation(text))?;
        self.common.attestations().try_for_each(|text| request.add_attestation(&text))?;
        if self.common.push {
            request.push();
        }
        if self.common.load {
            request.load();
        }
        Ok(())
    }

    fn dockerfile(&self, context: &Source) -> Result<DockerfileSource, Error> {
        Ok(match &self.file {
            None => DockerfileSource::Default,
            Some(path) if path != Path::new("-") => DockerfileSource::Path(path.clone()),
            Some(_) if *context == Source::Stdin => {
                return Err(Error::new("stdin cannot be both the context and the Dockerfile"));
            }
            Some(_) => DockerfileSource::Text(environment::read_text(Path::new("-"))?),
        })
    }
}

impl StepFlags {
    fn apply(&self, request: &mut Request) -> Result<(), BuildError> {
        given(&self.secret).try_for_each(|text| request.add_secret(text, environment::is_set))?;
        given(&self.ssh).try_for_each(|text| request.add_ssh(text))?;
        given(&self.allow).try_for_each(|text| request.allow(text))?;
        self.network.iter().try_for_each(|text| request.set_network(text))?;
        self.add_host.iter().try_for_each(|text| request.add_host(text))?;
        request.run.ulimits.clone_from(&self.ulimit);
        request.run.shm_size = self.shm_size.filter(|bytes| *bytes > 0);
        request.run.limits.memory_bytes = self.memory.unwrap_or(0);
        given(&self.resource).try_for_each(|text| request.set_resource(text))?;
        if self.shell_on_failure && !std::io::stdin().is_terminal() {
            return Err(BuildError::invalid("--shell-on-failure needs a terminal on stdin"));
        }
        request.run.shell_on_failure = self.shell_on_failure;
        Ok(())
    }
}

impl ClassicFlags {
    /// Applies the flags that are older forms of `--resource`.
    fn apply(&self, request: &mut Request) -> Result<(), BuildError> {
        let limits = [
            ("cpu-shares", &self.cpu_shares),
            ("cpu-period", &self.cpu_period),
            ("cpu-quota", &self.cpu_quota),
            ("cpuset-cpus", &self.cpuset_cpus),
            ("cpuset-mems", &self.cpuset_mems),
            ("memory-swap", &self.memory_swap),
        ];
        let mut given = limits.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?)));
        given.try_for_each(|text| request.set_resource(&text))
    }

    fn check(&self) -> Result<(), Error> {
        let (message, hint) = if self.squash {
            ("--squash is not supported", "end the Dockerfile with `FROM scratch` and `COPY --from=STAGE / /`")
        } else if !self.policy.is_empty() {
            ("source policies are not supported", "base images are checked according to containers-policy.json")
        } else if !self.security_opt.is_empty() {
            ("--security-opt is not supported", "use `RUN --security=insecure` with --allow security.insecure")
        } else if self.cgroup_parent.is_some() {
            ("--cgroup-parent is not supported in builds", "--resource limits each step, as in --resource memory=2g")
        } else {
            return Ok(());
        };
        Err(Error::new(message).hint(hint))
    }
}

/// Skips empty values, which scripts pass for unset variables.
fn given(values: &[String]) -> impl Iterator<Item = &String> {
    values.iter().filter(|text| !text.is_empty())
}

/// Splits `NAME[=VALUE]`.
fn pair(flag: &str, text: &str) -> Result<(String, Option<String>), BuildError> {
    match text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value))) {
        ("", _) => Err(BuildError::invalid(format!("invalid {flag} {text:?}: the name is empty"))),
        (name, value) => Ok((name.to_owned(), value.map(str::to_owned))),
    }
}
