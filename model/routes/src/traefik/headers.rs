//! Translates the options of Traefik's middleware `headers`.

use super::section::{Read, Section};
use crate::middleware::{Cors, Headers, Middleware};

/// The options that set a response header to their value, and that header.
const VALUES: &[(&str, &str)] = &[
    ("customframeoptionsvalue", "X-Frame-Options"),
    ("custombrowserxssvalue", "X-XSS-Protection"),
    ("contentsecuritypolicy", "Content-Security-Policy"),
    ("contentsecuritypolicyreportonly", "Content-Security-Policy-Report-Only"),
    ("referrerpolicy", "Referrer-Policy"),
    ("permissionspolicy", "Permissions-Policy"),
    ("featurepolicy", "Feature-Policy"),
];

/// The switches that set a response header, with that header and its value.
const SWITCHES: &[(&str, &str, &str)] = &[
    ("framedeny", "X-Frame-Options", "DENY"),
    ("browserxssfilter", "X-XSS-Protection", "1; mode=block"),
    ("contenttypenosniff", "X-Content-Type-Options", "nosniff"),
];

/// Returns the header changes, after a redirect to HTTPS if the options ask for one.
pub(super) fn translate(options: &mut Section<'_>) -> Read<Vec<Middleware>> {
    // In development, Traefik leaves out everything that needs the real host name or HTTPS.
    let in_production = !options.flag("isdevelopment")?;
    let mut headers = Headers {
        request: options.map("customrequestheaders"),
        response: options.map("customresponseheaders"),
        secure_response: Vec::new(),
        allowed_hosts: Some(options.list("allowedhosts")).filter(|_| in_production).unwrap_or_default(),
        cors: cors(options)?,
    };
    // Of two entries for one header, the later one wins.
    for &(option, name, value) in SWITCHES {
        headers.response.extend(options.flag(option)?.then(|| (name.to_owned(), value.to_owned())));
    }
    for &(option, name) in VALUES {
        headers.response.extend(options.text(option).map(|value| (name.to_owned(), value)));
    }
    let pins = options.text("publickey").map(|value| ("Public-Key-Pins".to_owned(), value));
    headers.secure_response.extend(pins.filter(|_| in_production));
    let list = if options.flag("forcestsheader")? { &mut headers.response } else { &mut headers.secure_response };
    list.extend(strict_transport(options)?.filter(|_| in_production));
    proxy_headers(options)?;
    let redirect = redirect(options)?.filter(|_| in_production);
    Ok(redirect.into_iter().chain([Middleware::Headers(Box::new(headers))]).collect())
}

/// Returns the header of RFC 6797.
fn strict_transport(options: &mut Section<'_>) -> Read<Option<(String, String)>> {
    let subdomains = if options.flag("stsincludesubdomains")? { "; includeSubDomains" } else { "" };
    let preload = if options.flag("stspreload")? { "; preload" } else { "" };
    let header = |seconds| ("Strict-Transport-Security".to_owned(), format!("max-age={seconds}{subdomains}{preload}"));
    Ok(options.number::<u64>("stsseconds")?.filter(|seconds| *seconds != 0).map(header))
}

/// Accepts the options that name the usual headers of a proxy in front. The setting for trusted
/// proxies decides whether shoal believes those headers.
fn proxy_headers(options: &mut Section<'_>) -> Read<()> {
    let is = |text: &str, expected| text.eq_ignore_ascii_case(expected).then_some(()).ok_or(expected);
    options.parsed("sslproxyheaders.x-forwarded-proto", |value| is(value, "https"))?;
    options.parsed("hostsproxyheaders", |name| is(name, "X-Forwarded-Host")).map(drop)
}

/// Translates the redirect options of Traefik v2.
fn redirect(options: &mut Section<'_>) -> Read<Option<Middleware>> {
    let permanent = !options.flag("ssltemporaryredirect")?;
    let is_wanted = options.flag("sslredirect")? || !permanent;
    let schemes = if options.flag("sslforcehost")? { "https?" } else { "http" };
    let redirect = match options.text("sslhost") {
        None => Middleware::RedirectScheme { scheme: "https".to_owned(), port: None, permanent },
        Some(host) => Middleware::RedirectRegex {
            regex: format!("^{schemes}://[^/]*(.*)$"),
            replacement: format!("https://{}${{1}}", host.replace('$', "$$")),
            permanent,
        },
    };
    Ok(is_wanted.then_some(redirect))
}

fn cors(options: &mut Section<'_>) -> Read<Option<Cors>> {
    let cors = Cors {
        origins: [options.list("accesscontrolalloworiginlist"), options.list("accesscontrolalloworigin")].concat(),
        origin_regexes: options.list("accesscontrolalloworiginlistregex"),
        methods: options.list("accesscontrolallowmethods"),
        headers: options.list("accesscontrolallowheaders"),
        expose_headers: options.list("accesscontrolexposeheaders"),
        credentials: options.flag("accesscontrolallowcredentials")?,
        max_age_s: options.number("accesscontrolmaxage")?.unwrap_or(0),
        vary: options.flag("addvaryheader")?,
    };
    Ok((cors != Cors::default()).then_some(cors))
}
