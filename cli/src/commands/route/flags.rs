//! The flags of `shoal route create`, and their translation to [`RouteOptions`].

use crate::error::Error;
use crate::remote::caller;
use clap::Args;
use routes::Route;
use routes::options::{OptionError, RouteOptions};
use routes::route::Source;
use std::path::{Path, PathBuf};

/// The largest file that a flag may name. Its content becomes part of the replicated route.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The options of a route.
#[derive(Debug, Args)]
pub(super) struct Flags {
    /// Requests to take: HOST, HOST/PATH or /PATH, such as shop.example.com/api or *.example.com
    #[arg(required_unless_present_any = ["rule", "tcp"])]
    address: Option<String>,
    /// Service or container to send requests to, with its own port; repeat it to split traffic.
    /// `api@shoal` is the mesh's API and web page
    #[arg(short, long, value_name = "NAME:PORT[=WEIGHT]")]
    service: Vec<String>,
    /// Name of the route; in a project it begins with the project's name [default: derived from
    /// the address]
    #[arg(long)]
    name: Option<String>,
    /// Redirect to this URL instead; {path} stands for the request's path and query
    #[arg(long, value_name = "URL")]
    redirect: Option<String>,
    /// Make the redirect permanent
    #[arg(long)]
    redirect_permanent: bool,

    /// Also take requests for this host
    #[arg(long, value_name = "HOST", help_heading = "Matching", requires = "address")]
    alias: Vec<String>,
    /// Take only requests with this method
    #[arg(long, help_heading = "Matching")]
    method: Vec<String>,
    /// Take only requests with this header
    #[arg(long, value_name = "NAME: VALUE", help_heading = "Matching")]
    match_header: Vec<String>,
    /// Take only requests that match this rule, in Traefik's syntax
    #[arg(long, help_heading = "Matching")]
    rule: Option<String>,
    /// Precedence among matching routes; the highest wins [default: the longer path wins]
    #[arg(long, value_name = "N", allow_negative_numbers = true, help_heading = "Matching")]
    priority: Option<i64>,
    /// Listen on this entry point [default: web and websecure]
    #[arg(long, value_name = "NAME", help_heading = "Matching")]
    entry_point: Vec<String>,
    /// Copy bytes without reading HTTP, for databases and mail
    #[arg(long, help_heading = "Matching")]
    tcp: bool,

    /// Use of TLS: auto, optional, required, off or passthrough [default: auto]
    #[arg(long, value_name = "MODE", help_heading = "TLS")]
    tls: Option<String>,
    /// Obtain a certificate for this name instead of the route's hosts
    #[arg(long, value_name = "NAME", help_heading = "TLS")]
    tls_domain: Vec<String>,
    /// Obtain no certificate, and use one from `shoal route cert create`
    #[arg(long, help_heading = "TLS")]
    own_certificate: bool,
    /// Require a client certificate signed by an authority in this PEM file
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    client_ca: Option<PathBuf>,

    /// Require this user's password; `htpasswd -nB NAME` prints the value
    #[arg(long, value_name = "NAME:HASH", help_heading = "Access")]
    basic_auth: Vec<String>,
    /// Require the password of a user in this htpasswd file
    #[arg(long, value_name = "FILE", help_heading = "Access")]
    basic_auth_file: Option<PathBuf>,
    /// Let the server at this URL allow or refuse each request
    #[arg(long, value_name = "URL", help_heading = "Access")]
    forward_auth: Option<String>,
    /// Copy this header from the answer of --forward-auth to the request
    #[arg(long, value_name = "NAME", help_heading = "Access")]
    forward_auth_header: Vec<String>,
    /// Refuse all clients outside this address or network
    #[arg(long, value_name = "CIDR", value_delimiter = ',', help_heading = "Access")]
    allow_ip: Vec<String>,
    /// Refuse clients from this address or network
    #[arg(long, value_name = "CIDR", value_delimiter = ',', help_heading = "Access")]
    deny_ip: Vec<String>,
    /// Limit the requests of each client on each node, as in 100/s or 5/10m
    #[arg(long, value_name = "COUNT/PERIOD", help_heading = "Access")]
    rate_limit: Option<String>,
    /// Number of requests that may arrive at once [default: the count of --rate-limit]
    #[arg(long, value_name = "N", help_heading = "Access")]
    rate_burst: Option<u64>,
    /// Tell the clients of --rate-limit apart by address, host or header:NAME [default: address]
    #[arg(long, value_name = "KEY", help_heading = "Access")]
    rate_key: Option<String>,
    /// Let browsers send requests from this origin, or from * (CORS)
    #[arg(long, value_name = "ORIGIN", help_heading = "Access")]
    cors_origin: Vec<String>,

    /// Remove the path of the address before the backend sees the request
    #[arg(long, help_heading = "Changes")]
    strip_prefix: bool,
    /// Put this prefix before the path
    #[arg(long, value_name = "PATH", help_heading = "Changes")]
    add_prefix: Option<String>,
    /// Replace the path, as in '^/old/(.*) /new/$1'
    #[arg(long, value_name = "REGEX REPLACEMENT", help_heading = "Changes")]
    rewrite_path: Option<String>,
    /// Send the backend's address as the Host header
    #[arg(long, help_heading = "Changes")]
    rewrite_host: bool,
    /// Do not merge repeated slashes inside the path, as in /bucket//key
    #[arg(long, help_heading = "Changes")]
    keep_slashes: bool,
    /// Set a request header; an empty value removes it
    #[arg(long, value_name = "NAME: VALUE", help_heading = "Changes")]
    request_header: Vec<String>,
    /// Set a response header; an empty value removes it
    #[arg(long, value_name = "NAME: VALUE", help_heading = "Changes")]
    response_header: Vec<String>,
    /// Compress responses with gzip, brotli or zstd
    #[arg(long, help_heading = "Changes")]
    compress: bool,
    /// Replace the body of error responses with this HTML file
    #[arg(long, value_name = "FILE", help_heading = "Changes")]
    error_html: Option<PathBuf>,
    /// Fetch error pages from a service; {status} in the path stands for the status
    #[arg(long, value_name = "NAME:PORT/PATH", help_heading = "Changes")]
    error_service: Option<String>,
    /// Status or range of statuses that gets the error page [default: 500-599]
    #[arg(long, value_name = "RANGE", value_delimiter = ',', help_heading = "Changes")]
    error_status: Vec<String>,

    /// Largest request body, such as 10m [default: no limit]
    #[arg(long, value_name = "SIZE", help_heading = "Limits")]
    max_body: Option<String>,
    /// Read whole bodies before passing them on
    #[arg(long, help_heading = "Limits")]
    buffer: bool,
    /// Time to connect to one backend [default: 5s]
    #[arg(long, value_name = "DURATION", help_heading = "Limits")]
    connect_timeout: Option<String>,
    /// Time until a backend's answer must begin, or none [default: 1m]
    #[arg(long, value_name = "DURATION", help_heading = "Limits")]
    response_timeout: Option<String>,
    /// Time for which a body or tunnel may stay silent, or none [default: 1h]
    #[arg(long, value_name = "DURATION", help_heading = "Limits")]
    idle_timeout: Option<String>,
    /// Most open requests from each node to each backend; further ones wait in a queue
    #[arg(long, value_name = "N", help_heading = "Limits")]
    max_requests: Option<u32>,
    /// Most requests that wait in the queue [default: 1000]
    #[arg(long, value_name = "N", help_heading = "Limits")]
    queue_length: Option<u32>,
    /// Longest wait in the queue [default: 10s, or 30s for a sleeping service]
    #[arg(long, value_name = "DURATION", help_heading = "Limits")]
    queue_timeout: Option<String>,

    /// Way to choose a backend: round_robin, least_conn, latency, hash:address, hash:path,
    /// hash:header:NAME or hash:cookie:NAME [default: round_robin]
    #[arg(long, value_name = "METHOD", help_heading = "Backends")]
    balance: Option<String>,
    /// Keep each client on one backend: cookie, cookie:NAME or none [default: none]
    #[arg(long, value_name = "MODE", help_heading = "Backends")]
    sticky: Option<String>,
    /// Prefer backends on the node that received the request
    #[arg(long, help_heading = "Backends")]
    local_first: bool,
    /// Time in which a new backend's share of requests grows to its full size
    #[arg(long, value_name = "DURATION", help_heading = "Backends")]
    slow_start: Option<String>,
    /// Answer 503 for a while once this share of requests fails, as in 50% or 50%/10s
    #[arg(long, value_name = "PERCENT[/DURATION]", help_heading = "Backends")]
    circuit_breaker: Option<String>,
    /// Number of times that a request which reached a backend may be sent again [default: 0]
    #[arg(long, value_name = "N", help_heading = "Backends")]
    retries: Option<u8>,
    /// Protocol of the backends: http, h2c (for gRPC) or https [default: http]
    #[arg(long, help_heading = "Backends")]
    protocol: Option<String>,
    /// Accept any certificate from an https backend
    #[arg(long, help_heading = "Backends")]
    insecure: bool,
    /// Keep NTLM and Negotiate logins for a client's connection. Unsafe behind a proxy that pools
    /// connections: its users would share a login
    #[arg(long, help_heading = "Backends")]
    ntlm: bool,
    /// Start each backend connection with a PROXY protocol header: v1 or v2
    #[arg(long, value_name = "VERSION", help_heading = "Backends")]
    proxy_protocol: Option<String>,
    /// Use only instances that pass this check: a path such as /healthz, tcp or grpc[:SERVICE]
    #[arg(long, help_heading = "Backends")]
    check: Option<String>,
    /// Host header of an HTTP check [default: the route's first host]
    #[arg(long, value_name = "HOST", help_heading = "Backends")]
    check_host: Option<String>,
    /// Port of the check [default: the port of --service]
    #[arg(long, value_name = "PORT", help_heading = "Backends")]
    check_port: Option<u16>,
    /// Time between checks [default: 2s]
    #[arg(long, value_name = "DURATION", help_heading = "Backends")]
    check_interval: Option<String>,
    /// Time limit of one check [default: 2s]
    #[arg(long, value_name = "DURATION", help_heading = "Backends")]
    check_timeout: Option<String>,
    /// Status or range of statuses that passes an HTTP check [default: 200-399]
    #[arg(long, value_name = "RANGE", help_heading = "Backends")]
    check_status: Option<String>,
}

/// Builds [`RouteOptions`]. The fields in brackets are moved from the flags with the same names,
/// and those in parentheses are left to the expressions that follow. Neither side may omit a field.
macro_rules! translate {
    ($flags:expr, [$($same:ident)*], ($($other:ident)*), $($option:ident: $value:expr,)*) => {{
        let Flags { $($same,)* $($other,)* } = $flags;
        RouteOptions { $($same,)* $($option: $value,)* }
    }};
}

impl Flags {
    /// Reads the files that the flags name, and builds and checks the route.
    pub(super) fn into_route(self) -> Result<Route, Error> {
        let route = self.into_options()?.to_route(Source::Command, None).map_err(|error| in_flag_words(&error))?;
        route.check().map_err(|error| Error::from(error).code(2))?;
        Ok(route)
    }

    fn into_options(self) -> Result<RouteOptions, Error> {
        let (host, path) = split(self.address.as_deref().unwrap_or_default())?;
        if host.is_none() && !self.alias.is_empty() {
            return Err(Error::new("--alias needs an address with a host").code(2));
        }
        Ok(translate!(
            self,
            [
                service name redirect redirect_permanent method match_header rule priority entry_point tcp
                tls tls_domain own_certificate forward_auth forward_auth_header allow_ip deny_ip rate_limit
                rate_burst rate_key cors_origin strip_prefix add_prefix rewrite_path rewrite_host request_header
                response_header compress error_service error_status max_body buffer connect_timeout
                response_timeout idle_timeout max_requests queue_length queue_timeout balance sticky local_first
                slow_start circuit_breaker retries protocol insecure proxy_protocol check check_port
                check_interval check_timeout check_host check_status keep_slashes ntlm
            ],
            (address alias client_ca basic_auth basic_auth_file error_html),
            host: host.into_iter().chain(alias).collect(),
            path: path.or_else(|| address.filter(|address| address == "*").map(|_| "/".to_owned())),
            port: None,
            client_ca: client_ca.as_deref().map(read).transpose()?,
            basic_auth: [basic_auth, basic_auth_file.as_deref().map_or(Ok(Vec::new()), read_users)?].concat(),
            error_html: error_html.as_deref().map(read).transpose()?,
        ))
    }
}

/// Splits an address into its host and its path. The host `*` is no condition.
fn split(address: &str) -> Result<(Option<String>, Option<String>), Error> {
    if let Some((_, rest)) = address.split_once("://") {
        let hint = format!("write {rest}; a route serves HTTP and HTTPS unless --tls says otherwise");
        return Err(Error::new(format!("the address {address} must not have a scheme")).hint(hint).code(2));
    }
    let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
    Ok(((!matches!(host, "" | "*")).then(|| host.to_owned()), (!path.is_empty()).then(|| path.to_owned())))
}

fn read(path: &Path) -> Result<String, Error> {
    let text = String::from_utf8(caller::read(path, FILE_BYTES_MAX)?);
    text.map_err(|_| Error::new(format!("failed to read {}: the file is not UTF-8 text", path.display())))
}

/// Reads an htpasswd file. A file without users is refused, because it would leave the route open.
fn read_users(path: &Path) -> Result<Vec<String>, Error> {
    let text = read(path)?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let users: Vec<String> = lines.map(str::to_owned).collect();
    if users.is_empty() {
        let hint = format!("add one with `htpasswd -B {} NAME`", path.display());
        return Err(Error::new(format!("{} contains no users", path.display())).hint(hint).code(2));
    }
    Ok(users)
}

/// Spells the options in an error as the command line does.
fn in_flag_words(error: &OptionError) -> Error {
    let flag = |option: &str| match option {
        "host" => "the host of the address".to_owned(),
        "path" => "the path of the address".to_owned(),
        _ => format!("--{}", option.replace('_', "-")),
    };
    let spell = |word: &str| {
        let option = word.strip_prefix('`').and_then(|word| word.strip_suffix('`'));
        option.map_or_else(|| word.to_owned(), flag)
    };
    let reason = error.reason.split(' ').map(spell).collect::<Vec<_>>().join(" ");
    Error::new(format!("{} {reason}", flag(error.option))).hint("shoal route create --help").code(2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches;

    fn route(line: &str) -> Result<Route, String> {
        let matches =
            Flags::augment_args(clap::Command::new("add").no_binary_name(true)).get_matches_from(line.split(' '));
        Flags::from_arg_matches(&matches).unwrap().into_route().map_err(|error| error.message().to_owned())
    }

    #[test]
    fn an_address_and_a_service_are_enough() {
        let route = route("shop.example.com/api --service shop_api:8080").unwrap();
        assert_eq!(route.targets[0].endpoint.to_string(), "shop_api:8080");
        assert_eq!(Route { targets: Vec::new(), ..route }, Route::from_address("shop.example.com/api").unwrap());
    }

    #[test]
    fn errors_name_flags() {
        for (line, message) in [
            ("a.test", "--service is required, unless the route is a redirect"),
            ("a.test -s a:80 --rate-burst 5", "--rate-burst needs --rate-limit"),
            ("a.test -s a:80 --strip-prefix", "--strip-prefix needs the path of the address"),
            ("a.test -s a:80 --basic-auth-file /dev/null", "/dev/null contains no users"),
            ("https://a.test -s a:80", "the address https://a.test must not have a scheme"),
        ] {
            assert_eq!(route(line).unwrap_err(), message);
        }
    }
}
