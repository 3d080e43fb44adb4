//! The control socket of a host's proxy.

use super::Machine;
use crate::plan::MISTAKE;
use kernel::time::since_boot;
use routes::control::{ACCESS_LOG, Answers, Listener, Message, OLD_ACCESS_LOG, Request, SOCKET, Status};
use scheduler::condition::Kind;
use serde_json::json;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

impl Machine {
    pub(super) fn run_proxy(&self) -> io::Result<()> {
        let folder = self.roots.run.join(host::traits::PROXY_FOLDER);
        std::fs::create_dir_all(&folder)?;
        // The node takes the end of this connection for the end of the proxy.
        let mut _watched = None;
        for stream in UnixListener::bind(folder.join(SOCKET))?.incoming().flatten() {
            if self.answer(&stream, &folder).is_ok_and(|request| request == Request::Watch) {
                _watched = Some(stream);
            }
        }
        Ok(())
    }

    fn answer(&self, mut stream: &UnixStream, folder: &Path) -> io::Result<Request> {
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        let Message { request, .. } = serde_json::from_str(&line)?;
        let error = |defect| self.has(defect).then(|| format!("the model has the defect {defect}"));
        let answer = match request {
            Request::Status | Request::Watch | Request::Stop => {
                let listeners = vec![Listener { port: 80, error: error(Kind::PortHeld) }];
                Ok(json!(Status { pid: 1, generation: 0, error: error(Kind::ProxyFailing), listeners }))
            }
            Request::Answers => {
                let failures =
                    Answers { route: MISTAKE.to_owned(), statuses: [0, 0, 0, 0, 10 * since_boot().as_secs()] };
                Ok(json!(Vec::from_iter(self.has(Kind::RouteErrors).then_some(failures))))
            }
            Request::Demand(_) => Ok(json!(routes::demand::Demand::default())),
            _ => Err("the model counts no requests"),
        };
        // New files in place of both are what two rotations leave.
        for log in [ACCESS_LOG, OLD_ACCESS_LOG].into_iter().filter(|_| self.has(Kind::AccessLogIncomplete)) {
            kernel::file::replace(&folder.join(log), b"GET /\n").map_err(io::Error::other)?;
        }
        writeln!(stream, "{}", json!(answer)).map(|()| request)
    }
}
