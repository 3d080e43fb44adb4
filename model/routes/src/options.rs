//! A route as people write it: the flags of `shoal route create` and the keys of `x-mesh.routes`.
//!
//! Both fill [`RouteOptions`], whose values are texts such as `10s`, `5m` or `api:80=9`.

mod convert;
mod scalars;
#[cfg(test)]
mod tests;
mod values;

pub use values::{OptionError, statuses as parse_statuses};

use scalars::{flag, list, one};
use serde::{Deserialize, Serialize};

/// Defines the struct with one serde attribute for each of the three kinds of fields.
macro_rules! options {
    (
        values { $($(#[$value_doc:meta])* $value:ident: $type:ty,)* }
        lists { $($(#[$list_doc:meta])* $list:ident,)* }
        flags { $($(#[$flag_doc:meta])* $flag:ident,)* }
    ) => {
        /// The options of one route. [`RouteOptions::to_route`] checks and converts them.
        ///
        /// A list may be written as a single value, and a number or boolean as a text.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct RouteOptions {
            $(
                $(#[$value_doc])*
                #[serde(deserialize_with = "one", skip_serializing_if = "Option::is_none")]
                pub $value: Option<$type>,
            )*
            $(
                $(#[$list_doc])*
                #[serde(deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
                pub $list: Vec<String>,
            )*
            $(
                $(#[$flag_doc])*
                #[serde(deserialize_with = "flag", skip_serializing_if = "std::ops::Not::not")]
                pub $flag: bool,
            )*
        }

        impl RouteOptions {
            /// The names of all options.
            pub const KEYS: &[&str] = &[$(stringify!($value),)* $(stringify!($list),)* $(stringify!($flag),)*];
        }
    };
}

options! {
    values {
        /// The default is derived from the host and the path.
        name: String,
        /// A path such as `/api`, which also matches the paths below it.
        path: String,
        /// A rule in Traefik's syntax, which must match as well.
        rule: String,
        priority: i64,
        /// The port of each service that names none.
        port: u16,
        /// `auto`, `optional`, `required`, `off` or `passthrough`.
        tls: String,
        /// Certificate authorities in PEM. Clients must present a certificate that one has signed.
        client_ca: String,
        /// A URL to which every request is redirected. `{path}` stands for its path and query.
        redirect: String,
        /// A prefix that the backend sees before the path.
        add_prefix: String,
        /// `REGEX REPLACEMENT`, applied to the path.
        rewrite_path: String,
        /// The URL of a server that allows or refuses each request.
        forward_auth: String,
        /// `COUNT/PERIOD`, such as `100/s` or `5/10m`.
        rate_limit: String,
        /// The number of requests that may arrive at once. The default is the limit's count.
        rate_burst: u64,
        /// `address`, `host` or `header:NAME`.
        rate_key: String,
        /// A size such as `10m`.
        max_body: String,
        connect_timeout: String,
        /// A duration, or `none`.
        response_timeout: String,
        /// A duration, or `none`.
        idle_timeout: String,
        /// `SERVICE:PORT/PATH`, the source of error pages. `{status}` stands for the status.
        error_service: String,
        /// An error page in HTML.
        error_html: String,
        /// `round_robin`, `least_conn`, `latency`, `hash:address`, `hash:path`,
        /// `hash:header:NAME` or `hash:cookie:NAME`.
        balance: String,
        /// `none`, `cookie` or `cookie:NAME`.
        sticky: String,
        slow_start: String,
        max_requests: u32,
        queue_length: u32,
        queue_timeout: String,
        /// `PERCENT` or `PERCENT/DURATION`, such as `50%/10s`.
        circuit_breaker: String,
        retries: u8,
        /// The backend's protocol: `http`, `h2c` or `https`.
        protocol: String,
        /// `v1` or `v2`.
        proxy_protocol: String,
        /// An HTTP path such as `/healthz`, `tcp`, `grpc` or `grpc:SERVICE`.
        check: String,
        /// The `Host` of an HTTP check. The default is the route's first host.
        check_host: String,
        check_port: u16,
        check_interval: String,
        check_timeout: String,
        /// A status or a range, such as `200-299`.
        check_status: String,
    }
    lists {
        /// Host names, which may start with `*.`.
        host,
        method,
        /// `NAME: VALUE`, a header that the request must have.
        match_header,
        entry_point,
        /// `SERVICE[:PORT][=WEIGHT]`.
        service,
        /// The names to obtain certificates for, in place of the hosts.
        tls_domain,
        /// `NAME: VALUE`. An empty value removes the header.
        request_header,
        /// `NAME: VALUE`. An empty value removes the header.
        response_header,
        /// Origins that browsers may send requests from, or `*`.
        cors_origin,
        /// `NAME:HASH`, as `htpasswd` prints it.
        basic_auth,
        /// Headers to copy from the answer of `forward_auth` to the request.
        forward_auth_header,
        /// Addresses or networks.
        allow_ip,
        /// Addresses or networks.
        deny_ip,
        /// Statuses or ranges that get the error page. The default is `500-599`.
        error_status,
    }
    flags {
        /// Copy bytes without reading HTTP. `tls: passthrough` implies this.
        tcp,
        /// Obtain no certificate.
        own_certificate,
        /// Redirect with 301 or 308 instead of 302 or 307.
        redirect_permanent,
        /// Remove `path` before the backend sees the request.
        strip_prefix,
        compress,
        /// Read whole bodies before passing them on.
        buffer,
        local_first,
        /// Accept any certificate from a backend.
        insecure,
        rewrite_host,
        /// Pass on repeated slashes inside a path.
        keep_slashes,
        /// Keep NTLM and Negotiate logins for a client's connection. The users of a proxy in front
        /// that pools connections would share a login.
        ntlm,
    }
}
