//! `shoal alert receiver`, `alert test` and `alert history`: the destinations of alerts.

use super::silence::{entry, show_matchers};
use crate::commands::Names;
use crate::error::Error;
use crate::output::listing::Output;
use crate::output::{ago, each};
use crate::remote::caller;
use alerts::notify::{Delivery, Matcher, RouteOptions};
use clap::{ArgGroup, Args};
use client::view::{ReceiverAsk, ReceiverView};
use client::{Client, request};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use text::quantity::parse_duration_ms;

/// The part of a file that is read. The node refuses a file that is this long.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Send alerts to a mail server, a webhook, a chat or an Alertmanager
///
/// The URL is stored as a secret and never shown again. If it holds a password or a token, keep it
/// off the command line with --url-file or --password-file. An existing receiver is replaced.
///
///   smtp://[USER@]HOST[:PORT]?to=ADDRESS[,ADDRESS][&from=ADDRESS]   mail; also smtps://
///   https://HOST/PATH                          a webhook in Alertmanager's format
///   https://hooks.slack.com/services/...       Slack; on other hosts slack+https://...
///   https://discord.com/api/webhooks/...       Discord
///   https://ntfy.sh/TOPIC                      ntfy; on other hosts ntfy+https://...
///   gotify+https://HOST/message                Gotify
///   https://api.telegram.org/botTOKEN/sendMessage?chat_id=ID        Telegram
///   alertmanager+http://HOST:9093              an Alertmanager
///
/// Example: shoal alert receiver create ops 'smtp://mail.example.org?to=ops@example.org'
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, group(ArgGroup::new("source").required(true)))]
pub(crate) struct Add {
    /// Name of the receiver
    name: String,
    /// Address of the receiver
    #[arg(group = "source")]
    url: Option<String>,
    /// Read the URL from a file, or from stdin with `-`
    #[arg(long, group = "source", value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// Copy the URL from a secret of the mesh
    #[arg(long, group = "source", value_name = "SECRET")]
    url_secret: Option<String>,
    /// Read the password from a file, or from stdin with `-`; without a user it is a bearer token
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Trust the certificates in this PEM file instead of those of the system
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Accept a URL that sends the password without TLS
    #[arg(long)]
    allow_plaintext: bool,
    /// Send only alerts with this label, such as severity=critical or service=~shop_.*; repeatable
    #[arg(long = "match", value_name = "MATCHER")]
    matchers: Vec<Matcher>,
    /// Put alerts with equal values of these labels into one message; `...` means all labels
    /// [default: alertname]
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    group_by: Option<Vec<String>>,
    /// Time for which a change waits for others that could join it [default: 3s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    group_wait: Option<u64>,
    /// Shortest time between two messages about one group [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    group_interval: Option<u64>,
    /// Time after which alerts that still fire are sent again [default: 4h]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    repeat_interval: Option<u64>,
    /// Send no message when an alert ends
    #[arg(long)]
    no_resolved: bool,
}

/// Send a test message from this node, and print the receiver's answer
#[derive(Debug, Args)]
pub(crate) struct Test {
    /// Names of the receivers [default: all]
    names: Vec<String>,
}

/// List the latest messages to the receivers, with their answers
#[derive(Debug, Args)]
pub(crate) struct History {
    #[command(flatten)]
    output: Output,
}

pub(crate) fn add(client: &Client, add: Add) -> Result<(), Error> {
    let route = RouteOptions {
        matchers: add.matchers,
        group_by: add.group_by,
        group_wait_ms: add.group_wait,
        group_interval_ms: add.group_interval,
        repeat_interval_ms: add.repeat_interval,
        send_resolved: Some(!add.no_resolved),
    };
    let content = |file: Option<PathBuf>| file.as_deref().map(read_text).transpose();
    let body = ReceiverAsk {
        name: add.name,
        url: add.url.or(content(add.url_file)?),
        url_secret: add.url_secret,
        password: content(add.password_file)?,
        ca: content(add.ca_file)?,
        allow_plaintext: add.allow_plaintext,
        route,
    };
    println!("{}", client.call(&request::ReceiverAdd { body })?.receiver.name);
    Ok(())
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let views = client.call(&request::ReceiverList)?;
    output.print(&["NAME", "TYPE", "SERVER", "MATCH", "STATE", "LAST ANSWER"], &views, |view| {
        let ReceiverView { receiver, failing, last } = view;
        let state = match last {
            _ if *failing => "failing",
            Some(last) if last.partial => "sent to some",
            Some(last) if last.delivered => "ok",
            Some(_) => "failed",
            None => "unused",
        };
        let cells = vec![
            receiver.name.clone(),
            receiver.kind.as_str().to_owned(),
            receiver.server.clone(),
            if receiver.route.matchers.is_empty() { "all".to_owned() } else { show_matchers(&receiver.route.matchers) },
            state.to_owned(),
            last.as_ref().map(|last| format!("{}: {}", ago(last.at_ms), last.answer)).unwrap_or_default(),
        ];
        entry(&receiver.name, &cells)
    })
}

pub(crate) fn rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| Ok(client.call(&request::ReceiverRemove { name: name.to_owned() })?.subject))
}

pub(crate) fn test(client: &Client, Test { mut names }: Test) -> Result<(), Error> {
    if names.is_empty() {
        names.extend(client.call(&request::ReceiverList)?.into_iter().map(|view| view.receiver.name));
    }
    if names.is_empty() {
        return Err(Error::new("the mesh has no receiver of alerts").hint("shoal alert receiver create --help"));
    }
    each(&names, |name| match client.call(&request::ReceiverTest { name: name.to_owned() })? {
        Delivery { delivered: true, partial: false, answer, .. } => Ok(format!("{name}: {answer}")),
        Delivery { node, answer, .. } => Err(Error::new(format!("failed to notify {name} from {node}: {answer}"))),
    })
}

pub(crate) fn history(client: &Client, History { output }: &History) -> Result<(), Error> {
    let deliveries = client.call(&request::NotificationList)?;
    output.print(&["TIME", "RECEIVER", "NODE", "RESULT", "MESSAGE", "ANSWER"], &deliveries, |delivery| {
        let Delivery { receiver, at_ms, node, title, delivered, partial, answer, attempts, test: _ } = delivery.clone();
        let result = match (delivered, attempts) {
            (true, _) if partial => "sent to some".to_owned(),
            (true, _) => "sent".to_owned(),
            (false, 1) => "failed".to_owned(),
            (false, _) => format!("failed {attempts} times"),
        };
        entry(&delivery.receiver, &[ago(at_ms), receiver, node, result, title, answer])
    })
}

/// Reads a file without its final line break.
/// Reads a file or stdin, without its line ending.
pub(crate) fn read_text(file: &Path) -> Result<String, Error> {
    let mut text = String::new();
    let result = caller::open_or_stdin(file).and_then(|opened| opened.take(FILE_BYTES_MAX).read_to_string(&mut text));
    result.map_err(Error::io("read", file))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(Error::new(format!("{} is empty", file.display()))),
        text => Ok(text.to_owned()),
    }
}
