//! An image of Debian's PostgreSQL, and a client for simple queries without authentication.

use integration::image::Builder;
use integration::{Cmd, Scratch};
use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

pub(crate) const IMAGE: &str = "localhost/postgres:1";

/// Starts the server. Like the official image, it creates a database if the volume is empty.
pub(crate) const START: &str = "export PGDATA=/data/pg
if [ ! -e $PGDATA ]; then
    initdb --auth trust --username postgres --no-locale --wal-segsize 1 --data-checksums
    echo 'host all all all trust' >> $PGDATA/pg_hba.conf
    echo 'create table writes (number bigint)' | postgres --single postgres
    sync $PGDATA/pg_hba.conf
fi
exec postgres -h '*' -k '' -c shared_buffers=8MB -c max_wal_size=8MB -c jit=off -c tcp_keepalives_idle=10";

/// Copies the server with its libraries and data files into the folder `$1`.
const COPY: &str = r#"
set -e
home=$(ls -d /usr/lib/postgresql/*/bin/postgres | tail -1); home=${home%/bin/postgres}
[ -n "$home" ] || { echo 'PostgreSQL is not installed; run: apt-get install postgresql' >&2; exit 1; }
programs="$home/bin/postgres $home/bin/initdb $home/bin/pg_isready $home/bin/psql"
libraries=$(ldd $programs | grep -o '/[^ ]* (' | tr -d '(' | sort -u)
cp -rL --parents $programs $libraries $home/lib/plpgsql.so $home/lib/dict_snowball.so $home/lib/amcheck.so \
    /usr/share/postgresql/${home##*/} /usr/share/zoneinfo/UTC "$1"
mkdir "$1/usr/bin"; ln -s $programs "$1/usr/bin"
install -d -o 1000 -g 1000 "$1/data"; chmod 755 "$1"
"#;

/// Writes the image's archive into `folder`.
pub(crate) fn archive_in(folder: &Path) -> PathBuf {
    let files = Scratch::new("postgres");
    let _ = Cmd::new("sh").args(["-c", COPY, "sh"]).arg(files.path()).ok();
    Builder::busybox(IMAGE).layer_of(files.path()).archive_in(folder)
}

/// A session in version 3 of PostgreSQL's protocol.
pub(crate) struct Session(BufReader<TcpStream>);

impl Session {
    pub(crate) fn open(stream: TcpStream) -> io::Result<Self> {
        let mut session = Self(BufReader::new(stream));
        session.exchange(b"", b"\0\x03\0\0user\0postgres\0")?;
        Ok(session)
    }

    /// Runs and commits a statement whose result has at most one column, and returns its rows.
    pub(crate) fn query(&mut self, statement: &str) -> io::Result<Vec<String>> {
        self.exchange(b"Q", statement.as_bytes())
    }

    /// Sends one message, and reads messages until the server is ready for the next.
    fn exchange(&mut self, tag: &[u8], text: &[u8]) -> io::Result<Vec<String>> {
        let length = u32::try_from(text.len() + 5).expect("the message is short");
        self.0.get_mut().write_all(&[tag, &length.to_be_bytes(), text, b"\0"].concat())?;
        let mut rows = Vec::new();
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [tag, length @ ..] = header;
            let mut body = vec![0; (u32::from_be_bytes(length) as usize).saturating_sub(4)];
            self.0.read_exact(&mut body)?;
            match tag {
                // A row begins with the number of columns and the length of the first.
                b'D' => rows.push(String::from_utf8_lossy(&body[6..]).into_owned()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body).replace('\0', " "))),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}
