//! Logs the command line in at the OIDC provider, through the user's browser.

use crate::error::Error;
use access::oidc::{CALLBACK_PATH, is_protected};
use client::parameter::Parameters;
use client::remote::Target;
use client::view::{IssuedToken, OidcAddress, OidcCode, OidcFlow};
use client::{Client, request};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::sync::mpsc;

/// The port of the redirect URI. Many providers accept only the exact URIs that were registered.
const CALLBACK_PORT: u16 = 4781;
/// The time that the user has for the log-in.
const LOGIN_WITHIN: Duration = Duration::from_secs(10 * 60);
/// Maximum number of connections to the callback. A browser opens up to six.
const CONNECTIONS_MAX: usize = 16;

/// Returns a session of the user. `target` has no token.
pub(crate) fn log_in(target: Target) -> Result<IssuedToken, Error> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, CALLBACK_PORT))
        .map_err(|error| Error::from(error).context(format!("failed to listen on 127.0.0.1:{CALLBACK_PORT}")))?;
    listener.set_nonblocking(true)?;
    let client = Client::remote(target);
    let flow = OidcFlow { origin: format!("http://127.0.0.1:{CALLBACK_PORT}"), secret: access::token::secret() };
    let OidcAddress { url, state } = client.call(&request::OidcBegin { body: flow.clone() })?;
    if !is_protected(&url) || url.contains(char::is_control) {
        return Err(Error::new(format!("the node named {url:?} as the provider, which is not an https:// address")));
    }
    eprintln!("Log in at this address, with a browser on this machine:\n{url}");
    // Without a desktop, the user opens the address.
    let opener =
        Command::new("xdg-open").arg(&url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    opener.into_iter().for_each(|mut child| drop(std::thread::spawn(move || child.wait())));

    // The runtime's thread answers the browser while this thread redeems the code.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let answer = runtime.block_on(wait_for_answer(listener, state))?;
    let Some(code) = answer.get("code").map(str::to_owned) else {
        let reason = answer.get("error_description").or_else(|| answer.get("error")).unwrap_or_default();
        return Err(Error::new(format!("the provider refused the log-in: {reason:?}")));
    };
    Ok(client.call(&request::OidcFinish { body: OidcCode { flow, code } })?)
}

/// Returns the query of the first request to the callback that has `state`.
async fn wait_for_answer(listener: TcpListener, state: String) -> Result<Parameters, Error> {
    let (sender, mut answers) = mpsc::channel(1);
    let handler = move |request: serve::Request<_>, _| {
        let query = Parameters::from_query(request.uri().query().unwrap_or_default()).ok();
        let answer = query.filter(|query| request.uri().path() == CALLBACK_PATH && query.get("state") == Some(&state));
        let is_taken = answer.is_some_and(|answer| sender.try_send(answer).is_ok());
        let text =
            if is_taken { "Return to the terminal.\n" } else { "This is not the log-in that shoal waits for.\n" };
        std::future::ready(serve::Response::new(text.to_owned()))
    };
    let listener = tokio::net::TcpListener::from_std(listener)?;
    tokio::spawn(serve::http1(listener, None, serve::Limits::new(CONNECTIONS_MAX), handler));
    let answer = tokio::time::timeout(LOGIN_WITHIN, answers.recv()).await.ok().flatten();
    answer.ok_or_else(|| Error::new("the log-in was not finished within 10 minutes"))
}
