//! `shoal oidc`: the provider at which users log in, and the CI jobs that projects trust.

use super::{Accounts, RobotRole, expiry, list, mesh_role};
use crate::commands::{Global, Names};
use crate::error::Error;
use crate::output::each;
use crate::output::listing::{Entry, Form, Output, print_document};
use crate::remote::caller::open_or_stdin;
use crate::remote::selection::Selection;
use access::Role;
use access::oidc::{Issuer, Provider, TOKEN_BYTES_MAX, TrustRule};
use clap::Args;
use client::permission::role_name;
use client::view::{JobToken, OidcRegistration};
use client::{Client, request};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use text::quantity::parse_duration_ms;

/// An issuer of ID tokens.
#[derive(Debug, Args)]
struct IssuerArgs {
    /// Trust only the certificates in this PEM file for the issuer [default: the system's]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// URL of the issuer, exactly as in the claim `iss`
    #[arg(value_name = "ISSUER")]
    url: String,
}

/// Set the provider at which users log in
///
/// At the provider, allow the redirect URIs https://NODE:PORT/login/oidc for the web page and
/// http://127.0.0.1:4781/login/oidc for `shoal context login --oidc`.
///
/// Example: shoal oidc set --client-id shoal --client-secret-file secret.txt https://login.example
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// ID of shoal's client at the provider
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// Read the client's secret from this file (`-` for stdin) [default: a public client]
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// Scopes to request besides openid; some providers need `groups`
    #[arg(long, value_name = "SCOPE", value_delimiter = ',', default_value = "profile,email")]
    scope: Vec<String>,
    /// Claim from which a new account gets its name
    #[arg(long, value_name = "CLAIM", default_value = "preferred_username")]
    name_claim: String,
    /// Claim that lists a user's groups
    #[arg(long, value_name = "CLAIM", default_value = "groups")]
    groups_claim: String,
    /// Make the members of this group administrators of the mesh, and so root on every host
    #[arg(long, value_name = "GROUP")]
    administrator_group: Vec<String>,
    /// Make the members of this group readers of the whole mesh
    #[arg(long, value_name = "GROUP")]
    reader_group: Vec<String>,
    /// Also create accounts for users whose groups have no role
    #[arg(long)]
    admit_all: bool,
    #[command(flatten)]
    issuer: IssuerArgs,
}

/// Remove the provider; its users keep their accounts, but cannot use them
#[derive(Debug, Args)]
pub(crate) struct Unset {}

/// Show the provider, and the issuers that trust rules may name
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
}

/// Allow the trust rules of all projects to name an issuer
///
/// Example: shoal oidc issuer create https://token.actions.githubusercontent.com
#[derive(Debug, Args)]
pub(crate) struct AddIssuer {
    #[command(flatten)]
    issuer: IssuerArgs,
}

/// Give a role in a project to the CI jobs whose ID tokens have certain claims
///
/// Example: shoal oidc trust create shop/deploy --issuer https://gitlab.com --audience shop.example
/// --claim project_path=acme/shop --claim ref_protected=true
#[derive(Debug, Args)]
pub(crate) struct AddRule {
    /// URL of an issuer that `shoal oidc ls` shows
    #[arg(long, value_name = "ISSUER")]
    issuer: String,
    /// Audience that the job requests for its token; use one that no other service accepts
    #[arg(long, value_name = "TEXT")]
    audience: String,
    /// Claim that the token must have; `*` stops at `/`, and a final `**` does not
    #[arg(long, value_name = "NAME=PATTERN", required = true)]
    claim: Vec<String>,
    /// Role in the project
    #[arg(long, value_enum, default_value_t = RobotRole::Developer)]
    role: RobotRole,
    /// Lifetime of a job's session, at most 1h
    #[arg(long, value_parser = parse_duration_ms, default_value = "15m")]
    ttl: u64,
    /// Project and name of the rule; an existing rule is replaced
    #[arg(value_name = "PROJECT/NAME")]
    name: String,
}

/// Exchange the ID token of a CI job for a short session, and print it
///
/// The command asks the node in SHOAL_HOST or in the context, and needs no other credentials. Use
/// the session as SHOAL_TOKEN, and as the password of `docker login`.
///
/// Example: export SHOAL_TOKEN=$(printenv ID_TOKEN | shoal oidc exchange shop)
#[derive(Debug, Args)]
pub(crate) struct Exchange {
    /// Read the ID token from this file (`-` for stdin)
    #[arg(long, value_name = "FILE", default_value = "-")]
    token_file: PathBuf,
    /// Project whose trust rules admit the job
    project: String,
}

/// Reads a secret or certificates. The node refuses a text that is cut off here.
fn read(path: &Path) -> Result<String, Error> {
    let file = open_or_stdin(path).map_err(Error::io("open", path))?;
    let text = std::io::read_to_string(file.take(TOKEN_BYTES_MAX as u64)).map_err(Error::io("read", path))?;
    Ok(text.trim().to_owned())
}

impl IssuerArgs {
    fn read(&self) -> Result<Issuer, Error> {
        Ok(Issuer { url: self.url.clone(), ca: self.ca_file.as_deref().map(read).transpose()? })
    }
}

pub(crate) fn set(accounts: &Accounts, args: Set) -> Result<(), Error> {
    let readers = args.reader_group.into_iter().map(|group| (group, Role::Reader));
    let provider = Provider {
        issuer: args.issuer.read()?,
        client_id: args.client_id,
        scopes: args.scope.into_iter().filter(|scope| !scope.is_empty() && scope != "openid").collect(),
        name_claim: args.name_claim,
        groups_claim: args.groups_claim,
        mesh_roles: readers.chain(args.administrator_group.into_iter().map(|group| (group, Role::Operator))).collect(),
        admits_all: args.admit_all,
    };
    let body = OidcRegistration { provider, client_secret: args.client_secret_file.as_deref().map(read).transpose()? };
    println!("{}", accounts.call(request::OidcProviderSet { body })?.subject);
    Ok(())
}

pub(crate) fn unset(accounts: &Accounts, _: &Unset) -> Result<(), Error> {
    accounts.call(request::OidcProviderRemove).map(drop)
}

pub(crate) fn ls(accounts: &Accounts, args: &Ls) -> Result<(), Error> {
    let view = accounts.call(request::OidcGet)?;
    let urls = view.issuers.iter().map(|issuer| &issuer.url);
    match args.output {
        Form::Json | Form::Yaml => return print_document(args.output, &view),
        Form::Name => urls.for_each(|url| println!("{url}")),
        Form::Table => {
            if let Some(provider) = &view.provider {
                let roles =
                    provider.mesh_roles.iter().map(|(group, role)| format!("{group} ({})", mesh_role(Some(*role))));
                println!("Provider:   {}", provider.issuer.url);
                println!("Client:     {}", provider.client_id);
                println!("Scopes:     {}", list(&provider.scopes));
                println!("Claims:     {}, {}", provider.name_claim, provider.groups_claim);
                println!("Mesh roles: {}", list(roles));
                println!("Admits:     {}", if provider.admits_all { "all users" } else { "groups with a role" });
            }
            println!("CI issuers: {}", list(urls));
        }
    }
    Ok(())
}

pub(crate) fn add_issuer(accounts: &Accounts, args: &AddIssuer) -> Result<(), Error> {
    println!("{}", accounts.call(request::OidcIssuerAdd { body: args.issuer.read()? })?.subject);
    Ok(())
}

pub(crate) fn rm_issuers(accounts: &Accounts, Names { names }: &Names) -> Result<(), Error> {
    each(names, |url| Ok(accounts.call(request::OidcIssuerRemove { url: url.to_owned() })?.subject))
}

pub(crate) fn add_rule(accounts: &Accounts, args: AddRule) -> Result<(), Error> {
    let (project, rule) = super::robot::split(&args.name)?;
    let mut claims = BTreeMap::new();
    for claim in &args.claim {
        let (name, pattern) =
            claim.split_once('=').ok_or_else(|| Error::new(format!("{claim:?} is not NAME=PATTERN")).code(2))?;
        if claims.insert(name.to_owned(), pattern.to_owned()).is_some() {
            return Err(Error::new(format!("the claim {name} is given twice"))
                .hint("add one rule for each value")
                .code(2));
        }
    }
    let body =
        TrustRule { issuer: args.issuer, audience: args.audience, claims, role: args.role.into(), ttl_ms: args.ttl };
    println!("{}", accounts.call(request::TrustRuleSet { project, rule, body })?.subject);
    Ok(())
}

pub(crate) fn ls_rules(accounts: &Accounts, output: &Output) -> Result<(), Error> {
    let columns = ["NAME", "ROLE", "TTL", "ISSUER", "AUDIENCE", "CLAIMS"];
    output.print(&columns, &accounts.call(request::TrustRuleList)?, |view| {
        let TrustRule { issuer, audience, claims, role, ttl_ms } = view.rule.clone();
        let name = format!("{}/{}", view.project, view.name);
        let claims = list(claims.iter().map(|(name, pattern)| format!("{name}={pattern}")));
        let cells = vec![name.clone(), role_name(role).into(), format!("{}s", ttl_ms / 1000), issuer, audience, claims];
        Entry { id: name.clone(), name, cells }
    })
}

pub(crate) fn rm_rules(accounts: &Accounts, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| {
        let (project, rule) = super::robot::split(name)?;
        Ok(accounts.call(request::TrustRuleRemove { project, rule })?.subject)
    })
}

pub(crate) fn exchange(global: &Global, args: &Exchange) -> Result<(), Error> {
    let target = global.selection.clone().map_or_else(Selection::implied, Ok)?.anonymous()?;
    let body = JobToken { project: args.project.clone(), token: read(&args.token_file)? };
    let session = Client::remote(target).call(&request::JobExchange { body })?;
    println!("{}", session.token);
    eprintln!("The session in the project {} ends {}.", args.project, expiry(session.expires_ms));
    Ok(())
}
