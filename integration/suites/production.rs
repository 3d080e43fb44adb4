//! Tests the way from empty servers to a running stack: `mesh add`, `deploy`, and a context that
//! outlives its first host.

mod add;
mod api_name;
mod deploy;
mod guide;

use integration::{Cmd, Host, Scratch, binaries};

/// The guide that this suite executes.
pub(crate) const GUIDE: &str = "docs/how-to/go-to-production.md";
/// The files of a web server that is built from `busybox` and `index.html`.
const FILES: [(&str, &str); 2] = [
    (
        "Dockerfile",
        "FROM scratch\nCOPY busybox /bin/\nCOPY index.html /www/\n\
         CMD [\"/bin/busybox\", \"httpd\", \"-f\", \"-p\", \"8000\", \"-h\", \"/www\"]\n",
    ),
    (
        "compose.yaml",
        "services:\n  web:\n    build: .\n    init: true\n    ports: ['8080:8000']\n    \
         environment: {PASSWORD: '${PASSWORD:-first}'}\n    \
         deploy: {replicas: 2, update_config: {monitor: 200ms, parallelism: 0}}\n",
    ),
];

/// A developer's machine, with a project in the folder `shop`.
struct Laptop<'a> {
    host: &'a Host,
    files: Scratch,
}

impl<'a> Laptop<'a> {
    fn new(host: &'a Host) -> Self {
        Self::with_files(host, Scratch::new("laptop"))
    }

    fn with_files(host: &'a Host, files: Scratch) -> Self {
        let laptop = Self { host, files };
        std::fs::create_dir(laptop.files.join("shop")).unwrap();
        std::fs::copy(binaries::tool("busybox", "busybox-static"), laptop.files.join("shop/busybox")).unwrap();
        FILES.into_iter().for_each(|(name, text)| laptop.write(name, text));
        laptop.write("index.html", "one");
        laptop
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.files.join("shop").join(name), text).unwrap();
    }

    /// Returns a command in the project's folder. It finds the programs in `files` first.
    fn shoal(&self, line: &str) -> Cmd {
        let path = format!("{}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", self.files.path().display());
        let command = self.host.shoal(line.split(' ')).folder(&self.files.join("shop"));
        command.env("XDG_CONFIG_HOME", self.files.join("config")).env("PATH", path)
    }

    /// Commits all files of the project, and returns the commit's short name.
    fn commit(&self) -> String {
        let script = "git init -q && git add . && git -c user.name=t -c user.email=t@t.test commit -qm change && \
                      git rev-parse --short=12 HEAD";
        Cmd::new("sh").args(["-c", script]).folder(&self.files.join("shop")).ok().trim().to_owned()
    }

    /// Waits until the web server answers with `text` through the node at `address`.
    fn sees(&self, address: std::net::Ipv4Addr, text: &str) {
        let curl = self.host.cmd("curl").args(["-s", "-m", "2", "--noproxy", "*", &format!("http://{address}:8080/")]);
        let serves = || (curl.run().stdout == text).then_some(());
        integration::eventually(&format!("{address} serves {text}"), crate::mesh::rig::PATIENCE, serves);
    }
}
