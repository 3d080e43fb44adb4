//! The node that gives `shoal template` its data. Unlike other commands, this one always runs on
//! the client, whose files it writes.

use crate::commands::Global;
use crate::commands::connection::HostFlag;
use crate::error::Error;
use crate::remote::endpoint::Endpoint;
use crate::remote::selection::Selection;
use client::view::{TemplateAnswers, TemplateQuery};
use client::{Client, remote, request};

pub(super) enum Node {
    Socket(Client),
    Https(remote::Target),
}

impl Node {
    pub(super) fn select(global: &Global, flag: &HostFlag) -> Result<Self, Error> {
        let selection = match global.selection.clone().or_else(|| flag.host.clone().map(Selection::Host)) {
            None if global.root.is_none() => Some(Selection::implied()?),
            given => given,
        };
        match selection {
            Some(Selection::Host(url)) if url.starts_with("unix://") => {
                HostFlag { host: Some(url) }.client(global).map(Self::Socket)
            }
            Some(selection) if !selection.is_local() => match selection.endpoint()? {
                (_, Endpoint::Https(target)) => Ok(Self::Https(target)),
                (url, Endpoint::Ssh(_)) => Err(Error::new(format!("templates cannot get their data through {url}"))
                    .hint("use https://NODE with a token of the role reader")
                    .hint("or forward the node's socket with `ssh -L`, and use --host unix://PATH")
                    .code(2)),
            },
            _ => HostFlag::default().client(global).map(Self::Socket),
        }
    }

    pub(super) fn ask(&self, body: TemplateQuery) -> Result<TemplateAnswers, Error> {
        let request = request::TemplateData { body };
        match self {
            Self::Socket(client) => Ok(client.call(&request)?),
            Self::Https(target) => remote::call(target, &request)
                .map_err(|error| Error::new(format!("failed to ask {}: {}", target.host, text::error::chain(&error)))),
        }
    }
}
