//! `shoal route test`: asks the proxy what it would do with a request.

use super::output::section;
use crate::error::Error;
use crate::output::document::Document;
use clap::Args;
use client::{Client, request};
use routes::explain::{Explanation, Match, Question};
use std::net::IpAddr;
use std::process::ExitCode;

/// Arguments of `route test`.
#[derive(Debug, Args)]
pub(crate) struct Test {
    /// URL of the request; the default scheme is https
    url: String,
    /// Method of the request
    #[arg(short = 'X', long, default_value = "GET")]
    method: String,
    /// Add a header to the request
    #[arg(short = 'H', long, value_name = "NAME: VALUE")]
    header: Vec<String>,
    /// Address of the client
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    client: IpAddr,
    #[command(flatten)]
    document: Document,
}

/// Prints the explanation. The exit code is 1 if no route takes the request.
pub(crate) fn run(client: &Client, test: &Test) -> Result<ExitCode, Error> {
    let Test { url, method, header, client: address, document } = test;
    let has_scheme = url.split('/').next().is_some_and(|start| start.ends_with(':'));
    let question = Question {
        url: if has_scheme { url.clone() } else { format!("https://{url}") },
        method: method.to_ascii_uppercase(),
        headers: header.iter().map(|text| parse_header(text)).collect::<Result<_, _>>()?,
        client: *address,
    };
    let explanation = client.call(&request::ProxyExplain { body: question.clone() })?;
    let code = if explanation.route.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    if document.is_requested() {
        document.print(&explanation)?;
    } else {
        print(&question, explanation);
    }
    Ok(code)
}

fn parse_header(text: &str) -> Result<(String, String), Error> {
    let pair = text.split_once(':').map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
    pair.ok_or_else(|| Error::new(format!("invalid value for --header: {text:?} is not NAME: VALUE")).code(2))
}

fn print(question: &Question, explanation: Explanation) {
    let Explanation { route, others, middlewares, path, backends, backend, status, reason } = explanation;
    let lines = |Match { name, rule, priority, reason }| {
        [format!("{name}: {reason}"), format!("  {rule}, priority {priority}")]
    };
    section("Request", [format!("{} {} from {}", question.method, question.url, question.client)]);
    section("Route", route.map_or_else(|| vec!["none".to_owned()], |route| lines(route).to_vec()));
    section("Not chosen", others.into_iter().flat_map(lines));
    section("Middlewares", middlewares);
    section("Backend path", path);
    section("Backends", backends);
    let result = match (backend, status) {
        (Some(backend), _) => format!("goes to {backend} ({reason})"),
        (None, Some(status)) => format!("status {status}: {reason}"),
        (None, None) => reason,
    };
    section("Result", [result]);
}
