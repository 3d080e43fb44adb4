//! The description of an endpoint, and the macro that declares one.

use crate::parameter::Parameters;
use crate::payload::Payload;
use crate::permission::{Permission, Rights};
use crate::problem::Problem;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use schemars::SchemaGenerator;
use serde_json::Value;

/// Maximum body size of ordinary requests. Large enough for a service spec in which every list has
/// its maximum allowed length.
const BODY_BYTES_MAX: usize = 4 << 20;
/// Maximum body size of key-value requests and uploads of stacks.
pub const LARGE_BODY_BYTES_MAX: usize = 64 << 20;
/// The characters that are escaped in paths and queries.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A function that returns a part of the OpenAPI document.
pub type Describe = fn(&mut SchemaGenerator) -> Value;
/// A function that checks the bytes of a request body.
pub type CheckBody = fn(&[u8]) -> Result<(), Problem>;

/// The request of one endpoint.
pub trait Request: Sized + Send + Sync + 'static {
    /// The body of a successful response.
    type Response: Payload;
    /// The description of the endpoint.
    const ENDPOINT: &'static Endpoint;

    /// Converts the request to HTTP. Fails if the URL is too long.
    fn to_http(&self) -> std::io::Result<hyper::Request<Vec<u8>>>;

    /// Parses the parts of an HTTP request.
    fn from_http(input: &Input) -> Result<Self, Problem>;

    /// Returns the names for which the caller needs the endpoint's permission.
    fn names(&self) -> Vec<Option<&str>>;

    /// Reduces a response to the objects that `rights` cover. Returns false if nothing is left.
    fn restrict(response: &mut Self::Response, rights: &Rights) -> bool;
}

/// The decoded parts of an HTTP request.
#[derive(Debug, Default)]
pub struct Input {
    pub path: Parameters,
    pub query: Parameters,
    pub body: Vec<u8>,
}

/// The description of an endpoint.
#[derive(Debug)]
pub struct Endpoint {
    /// The name of the request type, which is also the OpenAPI `operationId`.
    pub name: &'static str,
    pub method: &'static str,
    /// The path pattern. `{name}` matches one segment, and `{*name}` the rest of the path.
    pub path: &'static str,
    /// The callers of the endpoint.
    pub permission: Permission,
    /// The lines of the doc comment: a summary, and after an empty line a description.
    pub docs: &'static [&'static str],
    pub query: &'static [QueryParameter],
    /// Describes the request body, if there is one.
    pub body: Option<Describe>,
    /// Describes the response body.
    pub response: Describe,
    /// Returns the schema of the events' data, if the response can be an event stream.
    pub events: Option<Describe>,
    /// An example of the request body, as JSON.
    pub example: &'static str,
    /// False if the request body may be empty.
    pub needs_body: bool,
    pub body_bytes_max: usize,
    /// Finds faults in the request body that its type does not notice.
    pub check_body: Option<CheckBody>,
    /// True if a success has the status 201, except in a dry run.
    pub creates: bool,
    /// The protocol to which the connection is upgraded.
    pub protocol: Option<&'static str>,
    /// False for endpoints that hand out lasting credentials or act on the node process. The
    /// session of a web page thus cannot be traded for a token.
    pub for_page: bool,
    /// True if a worker lacks the rows for an answer, and therefore refuses the request. That is
    /// the default for the endpoints that readers may call.
    pub needs_member: bool,
    /// True if the request waits for the repair of a damaged table, because it would take the lost
    /// rows for absent ones. False for the diagnosis, the repair, and data outside the table.
    pub needs_all_rows: bool,
    /// True for a route of another tool's API, which accepts unknown parameters.
    pub is_foreign: bool,
}

/// The description of a query parameter.
#[derive(Debug)]
pub struct QueryParameter {
    /// The name of the request's field.
    pub field: &'static str,
    pub description: &'static str,
    /// The JSON Schema type.
    pub kind: &'static str,
    pub required: bool,
}

impl QueryParameter {
    /// Returns the name in the URL.
    pub fn name(&self) -> &'static str {
        self.field.trim_start_matches("r#")
    }
}

impl Endpoint {
    /// Describes an endpoint with the default options.
    pub const fn new(permission: Permission, method: &'static str, path: &'static str, response: Describe) -> Self {
        Self {
            name: "",
            method,
            path,
            permission,
            docs: &[],
            query: &[],
            body: None,
            response,
            events: None,
            example: "",
            needs_body: true,
            body_bytes_max: BODY_BYTES_MAX,
            check_body: None,
            creates: false,
            protocol: None,
            for_page: true,
            needs_member: permission.is_for_readers(),
            needs_all_rows: true,
            is_foreign: false,
        }
    }

    /// Describes a route of another tool's API. It has no request type.
    pub const fn foreign(permission: Permission, method: &'static str, path: &'static str, needs_member: bool) -> Self {
        Self { name: path, needs_member, is_foreign: true, ..Self::new(permission, method, path, |_| Value::Null) }
    }

    /// Returns true if this is the endpoint of `R`.
    pub fn is<R: Request>(&self) -> bool {
        self.name == R::ENDPOINT.name
    }

    /// Builds an HTTP request. `query` has the value of each of [`Self::query`].
    pub fn http(&self, path: &[(&str, &str)], query: &[Option<String>]) -> std::io::Result<hyper::Request<Vec<u8>>> {
        let mut target = self.path.to_owned();
        for (name, value) in path {
            let segment = utf8_percent_encode(value, ESCAPED).to_string();
            target = target.replace(&format!("{{{name}}}"), &segment);
            target = target.replace(&format!("{{*{name}}}"), &segment.replace("%2F", "/"));
        }
        for (parameter, value) in self.query.iter().zip(query) {
            let Some(value) = value else { continue };
            target.push(if target.contains('?') { '&' } else { '?' });
            target.extend([parameter.name(), "="].into_iter().chain(utf8_percent_encode(value, ESCAPED)));
        }
        let mut request = hyper::Request::builder().method(self.method).header("host", "node");
        if let Some(protocol) = self.protocol {
            request = request.header("connection", "upgrade").header("upgrade", protocol);
        }
        request.uri(target).body(Vec::new()).map_err(std::io::Error::other)
    }

    /// Parses and checks the body of a request.
    pub fn parse_body<T: Payload>(&self, bytes: &[u8]) -> Result<T, Problem> {
        let body = T::from_request(if bytes.is_empty() && !self.needs_body { T::EMPTY } else { bytes })?;
        self.check_body.map_or(Ok(()), |check| check(bytes)).map(|()| body)
    }
}

/// Declares endpoints. The parts in parentheses, the query and the `where` clause are optional:
///
/// ```text
/// /// The summary
/// Name(path_parameter): Permission METHOD "/path/{path_parameter}" (Body) => Response, {
///     /// The description
///     query_parameter: Option<u64>,
/// } where field_of_endpoint: value;
/// ```
///
/// Each declaration becomes a struct that implements [`Request`], with a field for each parameter
/// and the field `body`. `list NAME;` exports a macro with which the server visits all of them.
/// The module [`permission`](mod@crate::permission) lists the permissions.
#[macro_export]
macro_rules! endpoints {
    (list $list:ident; $(
        $(#[doc = $doc:literal])+
        $name:ident $(($($part:ident),+))?: $role:ident $([$($target:tt)+])?
        $method:ident $path:literal $(($body:ty))? => $response:ty
        $(, { $($(#[doc = $help:literal])+ $field:ident: $kind:ty,)+ })?
        $(where $($option:ident: $value:expr),+)?;
    )+) => {
        /// Calls `function::<R>()` for each request type `R` of this group, and returns an array.
        #[macro_export]
        macro_rules! $list {
            ($function:ident) => { [$($function::<::client::request::$name>()),+] };
        }
        $(
            $crate::endpoints!(@struct [$($doc)+] $name [$($body)?]
                $($(pub $part: String,)+)? $($($(#[doc = $help])+ pub $field: $kind,)+)?);

            impl $crate::endpoint::Request for $name {
                type Response = $response;
                const ENDPOINT: &'static $crate::endpoint::Endpoint = &$crate::endpoint::Endpoint {
                    name: stringify!($name),
                    docs: &[$($doc),+],
                    query: &[$($($crate::endpoint::QueryParameter {
                        field: stringify!($field),
                        description: concat!($($help),+),
                        kind: <$kind as $crate::parameter::Parameter>::KIND,
                        required: <$kind as $crate::parameter::Parameter>::REQUIRED,
                    }),+)?],
                    $(body: Some(<$body as $crate::payload::Payload>::content),)?
                    $($($option: $value,)+)?
                    ..$crate::endpoint::Endpoint::new(
                        $crate::permission!($role $([$($target)+])?),
                        stringify!($method),
                        $path,
                        <$response as $crate::payload::Payload>::content,
                    )
                };

                fn to_http(&self) -> std::io::Result<hyper::Request<Vec<u8>>> {
                    let path = [$($((stringify!($part), self.$part.as_str())),+)?];
                    let query = [$($($crate::parameter::Parameter::to_text(&self.$field)),+)?];
                    Self::ENDPOINT.http(&path, &query)
                        $(.map(|request| request.map(|_| <$body as $crate::payload::Payload>::to_bytes(&self.body))))?
                }

                fn from_http(_input: &$crate::endpoint::Input) -> Result<Self, $crate::Problem> {
                    Ok(Self {
                        $($($part: _input.path.parse(stringify!($part))?,)+)?
                        $($($field: _input.query.parse(stringify!($field))?,)+)?
                        $(body: Self::ENDPOINT.parse_body::<$body>(&_input.body)?,)?
                    })
                }

                $crate::endpoints!(@checks $($($target)+)?);
            }
        )+
    };
    (@checks $(?)?) => {
        fn names(&self) -> Vec<Option<&str>> {
            Vec::new()
        }

        fn restrict(_: &mut Self::Response, _: &$crate::permission::Rights) -> bool {
            true
        }
    };
    (@checks *) => { $crate::endpoints!(@filtered); };
    (@checks $($fields:tt)+) => { $crate::endpoints!(@filtered $($fields)+); };
    (@filtered $($($field:ident).+),*) => {
        fn names(&self) -> Vec<Option<&str>> {
            std::iter::empty()$(.chain($crate::permission::Names::names(&self.$($field).+)))*.collect()
        }

        fn restrict(response: &mut Self::Response, rights: &$crate::permission::Rights) -> bool {
            $crate::permission::Visible::restrict(response, rights)
        }
    };
    (@struct [$($doc:literal)+] $name:ident []) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Copy)]
        pub struct $name;
    };
    (@struct [$($doc:literal)+] $name:ident [] $($fields:tt)+) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Default)]
        pub struct $name { $($fields)+ }
    };
    (@struct [$($doc:literal)+] $name:ident [$body:ty] $($fields:tt)*) => {
        $(#[doc = $doc])+
        #[expect(missing_debug_implementations, reason = "a body may contain secrets")]
        pub struct $name { $($fields)* pub body: $body }
    };
}
pub(crate) use crate::endpoints;
