//! Steps that inspect, change or answer a request before it reaches a backend. Their meaning is
//! that of Traefik's middlewares with the same names.

use crate::upstream::Endpoint;
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum_macros::IntoStaticStr;

/// One step of a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub enum Middleware {
    BasicAuth(BasicAuth),
    ForwardAuth(ForwardAuth),
    Headers(Box<Headers>),
    RedirectScheme {
        scheme: String,
        port: Option<u16>,
        permanent: bool,
    },
    /// `regex` is matched against the whole URL. `replacement` may use `$1` and `${1}`.
    RedirectRegex {
        regex: String,
        replacement: String,
        permanent: bool,
    },
    StripPrefix {
        prefixes: Vec<String>,
    },
    AddPrefix {
        prefix: String,
    },
    ReplacePathRegex {
        regex: String,
        replacement: String,
    },
    IpAllowList(IpList),
    IpDenyList(IpList),
    RateLimit(RateLimit),
    Buffering(Buffering),
    Compress(Compress),
    ErrorPage(ErrorPage),
}

impl Middleware {
    /// Returns the name of the variant, as JSON spells it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

/// Asks for a user name and password (RFC 7617).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = false))]
pub struct BasicAuth {
    /// Lines of an htpasswd file, `NAME:HASH`, with bcrypt, apr1 or SHA-1 hashes.
    #[schemars(extend("x-public" = "names"))]
    pub users: Vec<String>,
    #[schemars(extend("x-public" = true))]
    pub realm: Option<String>,
    /// Hide `Authorization` from the backend.
    pub remove_header: bool,
    /// A header that tells the backend the user's name.
    #[schemars(extend("x-public" = true))]
    pub header_field: Option<String>,
}

/// Lets another server decide. Any answer other than 2xx goes to the client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = false))]
pub struct ForwardAuth {
    /// An `http` or `https` URL.
    pub address: String,
    /// Set by the node if the URL's host is a service or container. Otherwise DNS resolves it.
    pub endpoint: Option<Endpoint>,
    pub insecure: bool,
    pub trust_forward_header: bool,
    /// The request headers that the server sees. An empty list means all.
    #[schemars(extend("x-public" = true))]
    pub request_headers: Vec<String>,
    /// The headers of the server's answer that replace those of the request.
    #[schemars(extend("x-public" = true))]
    pub response_headers: Vec<String>,
    pub response_headers_regex: Option<String>,
    /// The cookies of the server's answer that the client receives.
    pub response_cookies: Vec<String>,
    /// Pass on a relative `Location` unchanged. By default it is resolved against `address`.
    pub preserve_location: bool,
    /// Ask the server with the method of the request. The default is GET.
    pub preserve_method: bool,
    /// The header of the server's answer that names the user for the access log.
    #[schemars(extend("x-public" = true))]
    pub user_header: Option<String>,
    /// The authorities of the server's certificate, in PEM. The default is those of the system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Send the request's body to the server too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub forward_body: bool,
    /// The largest body with `forward_body`, which keeps it in memory. The default is 16 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<u64>,
    /// The client is redirected to this URL if the server answers 401.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sign_in_url: Option<String>,
}

/// Changes headers. An empty value removes the header.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = false))]
pub struct Headers {
    #[schemars(extend("x-public" = "names"))]
    pub request: Vec<(String, String)>,
    #[schemars(extend("x-public" = true))]
    pub response: Vec<(String, String)>,
    /// Response headers for requests over HTTPS only, such as `Strict-Transport-Security`.
    #[schemars(extend("x-public" = true))]
    pub secure_response: Vec<(String, String)>,
    /// If not empty, requests for other hosts are refused.
    #[schemars(extend("x-public" = true))]
    pub allowed_hosts: Vec<String>,
    pub cors: Option<Cors>,
}

/// Answers preflight requests and adds the headers of cross-origin resource sharing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Cors {
    pub origins: Vec<String>,
    pub origin_regexes: Vec<String>,
    pub methods: Vec<String>,
    pub headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub credentials: bool,
    pub max_age_s: i64,
    pub vary: bool,
}

/// A list of client networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct IpList {
    #[schemars(with = "Vec<String>")]
    pub ranges: Vec<IpNet>,
    pub strategy: IpStrategy,
    /// The status of a refusal. The default is 403.
    pub status: Option<u16>,
}

/// Selects the client's address. The default is the last address that is no trusted proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct IpStrategy {
    /// If above 0, the position in `X-Forwarded-For`, counted from the right.
    pub depth: u32,
    /// Addresses in `X-Forwarded-For` to skip.
    #[schemars(with = "Vec<String>")]
    pub excluded: Vec<IpNet>,
    /// IPv6 addresses are cut to this prefix length.
    pub ipv6_subnet: Option<u8>,
}

/// A token bucket for each client, on each node. Excess requests get 429.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// Requests in each period. 0 switches the limit off.
    pub average: u64,
    pub period_ms: u64,
    pub burst: u64,
    pub key: RateKey,
}

/// The property that tells the clients of a [`RateLimit`] apart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(extend("x-public" = true))]
pub enum RateKey {
    Address(IpStrategy),
    Header(String),
    Host,
}

/// Reads a whole body before passing it on. The parts above the memory limits go to a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Buffering {
    pub max_request_bytes: Option<u64>,
    pub memory_request_bytes: Option<u64>,
    pub max_response_bytes: Option<u64>,
    pub memory_response_bytes: Option<u64>,
}

/// Compresses responses for clients that accept it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Compress {
    /// In order of preference. An empty list means all.
    pub encodings: Vec<Encoding>,
    /// The encoding for requests without `Accept-Encoding`.
    pub default_encoding: Option<Encoding>,
    /// The default is 1,024.
    pub min_bytes: Option<u64>,
    pub included_types: Vec<String>,
    pub excluded_types: Vec<String>,
}

/// A content coding (RFC 9110, section 8.4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Encoding {
    Gzip,
    Br,
    Zstd,
}

/// Replaces the body of responses with certain statuses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ErrorPage {
    /// Inclusive ranges.
    pub statuses: Vec<(u16, u16)>,
    pub page: Page,
}

/// The source of an error page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub enum Page {
    Html(String),
    /// Fetched from a service. `{status}` in the path stands for the status.
    Service {
        endpoint: Endpoint,
        path: String,
    },
}
