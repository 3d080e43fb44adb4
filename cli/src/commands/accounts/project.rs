//! `shoal project`: projects, their limits and their members.

use super::{Accounts, MemberRole, list};
use crate::commands::Names;
use crate::error::Error;
use crate::output::listing::{Entry, Form, Output, print_document};
use crate::output::{each, warn};
use access::directory::{PortRange, Quota};
use clap::Args;
use client::permission::role_name;
use client::request;
use client::view::{Membership, NewProject, ProjectLimits, ProjectSettings};
use text::quantity::{parse_bytes, parse_cpus, show_cpus, show_memory};

/// The word that removes a limit.
const NONE: &str = "none";

/// The limits of `create` and `update`, which only administrators of the mesh set.
#[derive(Debug, Args)]
struct LimitFlags {
    /// Host names that the project's routes may use: NAME or *.NAME, or `none`
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    domains: Option<Vec<String>>,
    /// Ports that the project's services may publish: PORT or FIRST-LAST, or `none`
    #[arg(long, value_name = "RANGES", value_delimiter = ',')]
    ports: Option<Vec<String>>,
    /// Private address ranges that the project's containers may reach: ADDRESS/BITS, or `none`
    #[arg(long, value_name = "RANGES", value_delimiter = ',')]
    egress: Option<Vec<String>>,
    /// Safeguards to turn off: no-new-privileges, no-raw-sockets, user-namespace, or `none`
    ///
    /// Without a user namespace, replicas can use up the kernel's limits for the host's users, such
    /// as inotify instances.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    relax: Option<Vec<String>>,
    /// Maximum number of CPUs of all replicas together, or `none`
    #[arg(long, value_name = "N")]
    cpus: Option<String>,
    /// Maximum memory of all replicas together, or `none`
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// Maximum number of replicas of all services together, or `none`
    #[arg(long, value_name = "N")]
    replicas: Option<String>,
    /// Maximum number of processes and threads on each node (8192 for a new project)
    #[arg(long, value_name = "N")]
    processes: Option<u64>,
    /// Maximum size of all repositories together, or `none`
    #[arg(long, value_name = "SIZE")]
    storage: Option<String>,
    /// Maximum size of volumes and containers on each node, or `none`
    #[arg(long, value_name = "SIZE")]
    disk: Option<String>,
}

/// Create a project, which owns all objects with its name
///
/// The project `shop` owns the stacks, services, secrets, volumes, routes and repositories called
/// `shop`, `shop_*`, `shop-*`, `shop.*` and `shop/*`. If some exist already, this needs --adopt.
///
/// Example: shoal project create shop --domains '*.shop.example.com' --memory 8g
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Let anybody pull the project's images
    #[arg(long)]
    public: bool,
    /// Only list the existing objects that the project would own
    #[arg(long)]
    dry_run: bool,
    /// Give the existing objects with its name to the project
    #[arg(long)]
    adopt: bool,
    #[command(flatten)]
    limits: LimitFlags,
    /// Name of the project
    name: String,
}

/// Change the visibility or the limits of a project
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Let anybody pull the project's images
    #[arg(long, conflicts_with = "private")]
    public: bool,
    /// Let only members pull the project's images
    #[arg(long)]
    private: bool,
    #[command(flatten)]
    limits: LimitFlags,
    /// Name of the project
    name: String,
}

/// Show the members, limits and settings of a project
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Json)]
    output: Form,
    /// Name of the project
    name: String,
}

/// Give existing volumes and services to the project that owns their names
///
/// The project's members can then mount, back up and remove the volumes. A service is confined to
/// the project, which replaces its replicas.
///
/// Example: shoal project adopt shop n2:shop_data
#[derive(Debug, Args)]
pub(crate) struct Adopt {
    /// Name of the project
    project: String,
    /// Volumes as NODE:VOLUME, or as VOLUME on the node that is asked
    #[arg(required_unless_present = "service")]
    volumes: Vec<String>,
    /// Confine a service or a job, and adopt its volumes (repeatable)
    #[arg(long, value_name = "NAME")]
    service: Vec<String>,
}

/// End your own membership in projects
#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Names of the projects
    #[arg(required = true)]
    names: Vec<String>,
}

/// The arguments of a list about one project.
#[derive(Debug, Args)]
pub(crate) struct Listing {
    /// Name of the project
    project: String,
    #[command(flatten)]
    output: Output,
}

/// Add members to a project, or change their role
#[derive(Debug, Args)]
pub(crate) struct AddMember {
    /// Role in the project
    #[arg(long, value_enum, default_value_t = MemberRole::Viewer)]
    role: MemberRole,
    /// Name of the project
    project: String,
    /// Users, groups of the OIDC provider as group:NAME, or robots as robot:PROJECT/NAME
    #[arg(required = true)]
    members: Vec<String>,
}

/// Remove members from a project
#[derive(Debug, Args)]
pub(crate) struct RmMember {
    /// Name of the project
    project: String,
    /// Users, groups of the OIDC provider as group:NAME, or robots as robot:PROJECT/NAME
    #[arg(required = true)]
    members: Vec<String>,
}

fn parsed<T, E: std::fmt::Display>(flag: &str, text: &str, parse: fn(&str) -> Result<T, E>) -> Result<T, Error> {
    parse(text).map_err(|error| Error::new(format!("invalid value {text:?} for --{flag}: {error}")).code(2))
}

/// Returns the limit that a flag sets, or `old` without the flag.
fn limit<E: std::fmt::Display>(
    flag: &str,
    text: Option<&str>,
    old: Option<u64>,
    parse: fn(&str) -> Result<u64, E>,
) -> Result<Option<u64>, Error> {
    match text {
        None => Ok(old),
        Some(NONE) => Ok(None),
        Some(text) => parsed(flag, text, parse).map(Some),
    }
}

impl LimitFlags {
    /// Returns the limits that the flags change. `old` supplies the other parts of the quota.
    fn changes(&self, old: Quota) -> Result<ProjectLimits, Error> {
        let Self { domains, ports, egress, relax, cpus, memory, replicas, processes, storage, disk } = self;
        let given = |list: &Vec<String>| Vec::from_iter(list.iter().filter(|item| *item != NONE).cloned());
        let ranges =
            |list: Vec<String>| list.iter().map(|text| parsed("ports", text, str::parse::<PortRange>)).collect();
        let quota = Quota {
            cpu_nanos: limit("cpus", cpus.as_deref(), old.cpu_nanos, parse_cpus)?,
            memory_bytes: limit("memory", memory.as_deref(), old.memory_bytes, parse_bytes)?,
            replicas: limit("replicas", replicas.as_deref(), old.replicas, str::parse::<u64>)?,
            processes: processes.or(old.processes),
            storage_bytes: limit("storage", storage.as_deref(), old.storage_bytes, parse_bytes)?,
            disk_bytes: limit("disk", disk.as_deref(), old.disk_bytes, parse_bytes)?,
        };
        let ports: Option<Result<Vec<PortRange>, Error>> = ports.as_ref().map(given).map(ranges);
        let has_quota =
            processes.is_some() || [cpus, memory, replicas, storage, disk].iter().any(|flag| flag.is_some());
        Ok(ProjectLimits {
            hosts: domains.as_ref().map(given),
            ports: ports.transpose()?,
            egress: egress.as_ref().map(given),
            relaxed: relax.as_ref().map(given),
            quota: has_quota.then_some(quota),
        })
    }
}

pub(crate) fn create(
    accounts: &Accounts,
    Create { public, dry_run, adopt, limits, name }: Create,
) -> Result<(), Error> {
    let ProjectLimits { hosts, ports, egress, relaxed, quota } = limits.changes(Quota::default())?;
    let body = NewProject {
        name,
        is_public: public,
        hosts: hosts.unwrap_or_default(),
        ports: ports.unwrap_or_default(),
        egress: egress.unwrap_or_default(),
        relaxed: relaxed.unwrap_or_default(),
        quota: quota.unwrap_or_default(),
    };
    let created = accounts.call(request::ProjectCreate { dry_run, adopt, body })?;
    println!("{}", created.name);
    if !created.adopted.is_empty() {
        eprintln!("The project {} these existing objects:", if dry_run { "would own" } else { "now owns" });
        created.adopted.iter().for_each(|object| eprintln!("  {object}"));
    }
    warn(&created.warnings);
    Ok(())
}

pub(crate) fn update(accounts: &Accounts, Update { public, private, limits, name }: Update) -> Result<(), Error> {
    let body = limits.changes(accounts.call(request::ProjectGet { project: name.clone() })?.quota)?;
    if body.hosts.is_some()
        || body.ports.is_some()
        || body.egress.is_some()
        || body.relaxed.is_some()
        || body.quota.is_some()
    {
        accounts.call(request::ProjectLimitsSet { project: name.clone(), body })?;
    } else if !public && !private {
        return Err(Error::new("no change was given").hint("shoal project update --help").code(2));
    }
    if public || private {
        let body = ProjectSettings { is_public: Some(public), registry: None };
        accounts.call(request::ProjectSettingsSet { project: name.clone(), body })?;
    }
    println!("{name}");
    Ok(())
}

pub(crate) fn ls(accounts: &Accounts, output: &Output) -> Result<(), Error> {
    let headings = ["NAME", "IMAGES", "MEMBERS", "DOMAINS", "PORTS", "QUOTA"];
    output.print(&headings, &accounts.call(request::ProjectList)?, |project| {
        let Quota { cpu_nanos, memory_bytes, replicas, processes, storage_bytes, disk_bytes } = project.quota;
        let quota = [
            cpu_nanos.map(|nanos| format!("{} CPUs", show_cpus(nanos))),
            memory_bytes.map(|bytes| format!("{} memory", show_memory(bytes))),
            replicas.map(|count| format!("{count} replicas")),
            processes.map(|count| format!("{count} processes")),
            storage_bytes.map(|bytes| format!("{} storage", show_memory(bytes))),
            disk_bytes.map(|bytes| format!("{} disk", show_memory(bytes))),
        ];
        let cells = vec![
            project.name.clone(),
            if project.is_public { "public" } else { "private" }.to_owned(),
            project.members.len().to_string(),
            list(&project.hosts),
            list(&project.ports),
            list(quota.into_iter().flatten()),
        ];
        Entry { id: project.name.clone(), name: project.name.clone(), cells }
    })
}

pub(crate) fn inspect(accounts: &Accounts, Inspect { output, name }: Inspect) -> Result<(), Error> {
    print_document(output, &accounts.call(request::ProjectGet { project: name })?)
}

pub(crate) fn adopt(accounts: &Accounts, args: &Adopt) -> Result<(), Error> {
    each(&args.volumes, |name| {
        let (node, volume) = name.split_once(':').unwrap_or(("self", name));
        let project = args.project.clone();
        Ok(accounts.call(request::ProjectAdopt { project, node: node.to_owned(), volume: volume.to_owned() })?.subject)
    })?;
    each(&args.service, |name| adopt_service(accounts, &args.project, name))
}

fn adopt_service(accounts: &Accounts, project: &str, name: &str) -> Result<String, Error> {
    let Accounts::Node(client) = accounts else {
        return Err(Error::new(format!("failed to adopt service {name}: this host is in no mesh")));
    };
    let row = client.call(&request::ServiceGet { name: name.to_owned() })?.service;
    let mut spec = row.spec;
    spec.template.container.labels.insert(service::PROJECT_LABEL.to_owned(), project.to_owned());
    // The node replaces an empty id by that of the present project.
    spec.template.container.labels.insert(service::PROJECT_ID_LABEL.to_owned(), String::new());
    let generation = Some(row.generation);
    let update = |dry_run: bool| request::ServiceUpdate {
        name: spec.name.clone(),
        generation,
        dry_run,
        resolve: Some(false),
        body: spec.clone(),
    };
    // A service that breaks the project's rules must keep its volumes.
    client.call(&update(true))?;
    let listed = client.call(&request::VolumeList::default())?;
    for (node, cause) in &listed.silent {
        warn(&[format!("failed to list the volumes of {node}: {cause}; run this command again when it answers")]);
    }
    for view in listed.volumes {
        let is_mounted = spec.template.container.mounts.iter().any(|mount| match mount.source.split_once("{{") {
            Some((start, _)) => view.volume.service == spec.name && view.volume.name.starts_with(start),
            None => mount.source == view.volume.name,
        });
        // A leading variable also matches the anonymous and the former volumes of the service.
        if is_mounted && access::rights::owns(project, &view.volume.name) {
            let adoption =
                request::ProjectAdopt { project: project.to_owned(), node: view.node, volume: view.volume.name };
            println!("{}", client.call(&adoption)?.subject);
        }
    }
    warn(&client.call(&update(false))?.warnings);
    Ok(spec.name)
}

pub(crate) fn rm(accounts: &Accounts, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| Ok(accounts.call(request::ProjectRemove { project: name.to_owned() })?.subject))
}

pub(crate) fn leave(accounts: &Accounts, args: &Leave) -> Result<(), Error> {
    each(&args.names, |name| Ok(accounts.call(request::ProjectLeave { project: name.to_owned() })?.subject))
}

pub(crate) fn audit(accounts: &Accounts, Listing { project, output }: Listing) -> Result<(), Error> {
    output.print(&["TIME", "WHO", "FROM", "WHAT"], &accounts.call(request::ProjectAudit { project })?, |entry| {
        let time = text::time::rfc3339(entry.at_ms.saturating_mul(1_000_000));
        let texts = [&entry.who, &entry.from, &entry.what].map(|text| crate::error::plain(text));
        Entry { id: time.clone(), name: texts[0].clone(), cells: [time].into_iter().chain(texts).collect() }
    })
}

pub(crate) fn add_members(accounts: &Accounts, args: &AddMember) -> Result<(), Error> {
    each(&args.members, |member| {
        let body = Membership { role: args.role.into() };
        accounts.call(request::ProjectMemberSet { project: args.project.clone(), member: member.to_owned(), body })?;
        Ok(member.to_owned())
    })
}

pub(crate) fn ls_members(accounts: &Accounts, Listing { project, output }: Listing) -> Result<(), Error> {
    let members = accounts.call(request::ProjectGet { project })?.members.into_iter();
    let rows = Vec::from_iter(members.map(|(name, role)| serde_json::json!({"name": name, "role": role_name(role)})));
    output.print(&["NAME", "ROLE"], &rows, |row| {
        let cells = Vec::from(["name", "role"].map(|field| row[field].as_str().unwrap_or_default().to_owned()));
        Entry { id: cells[0].clone(), name: cells[0].clone(), cells }
    })
}

pub(crate) fn rm_members(accounts: &Accounts, args: &RmMember) -> Result<(), Error> {
    each(&args.members, |member| {
        accounts.call(request::ProjectMemberRemove { project: args.project.clone(), member: member.to_owned() })?;
        Ok(member.to_owned())
    })
}
