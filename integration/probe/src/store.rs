//! A minimal TCP server that stores lines of text in a file. Tests use it to check that volumes
//! keep their data.
//!
//! The request `put TEXT` appends a line, and the server replies `ok` once the line is on disk. The
//! request `all` returns every stored line, followed by `end`. The server caches nothing, so
//! replies always reflect the file.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;
use std::sync::Mutex;

/// Lock held while appending to the data file, so that lines from concurrent clients do not
/// interleave.
static WRITING: Mutex<()> = Mutex::new(());

/// Runs `probe store FILE PORT`: accepts TCP clients on `PORT` until the process is killed.
pub fn run(args: &[&str]) -> ExitCode {
    let [file, port] = args else {
        eprintln!("probe: store FILE PORT");
        return ExitCode::from(2);
    };
    let listener = match TcpListener::bind(format!("0.0.0.0:{port}")) {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("probe: failed to listen on port {port}: {error}");
            return ExitCode::FAILURE;
        }
    };
    for stream in listener.incoming().flatten() {
        let file = (*file).to_owned();
        std::thread::spawn(move || answer(&file, &stream));
    }
    ExitCode::SUCCESS
}

fn answer(file: &str, stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut out = stream;
    for line in BufReader::new(stream).lines() {
        match line?.split_once(' ') {
            Some(("put", text)) => {
                let _writing = WRITING.lock();
                let mut store = std::fs::OpenOptions::new().create(true).append(true).open(file)?;
                store.write_all(format!("{text}\n").as_bytes())?;
                store.sync_all()?;
                out.write_all(b"ok\n")?;
            }
            _ => {
                let all = std::fs::read(file).unwrap_or_default();
                out.write_all(&[&all[..], b"end\n"].concat())?;
            }
        }
    }
    Ok(())
}
