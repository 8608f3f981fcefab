//! Standard output and error of `elastic run`. A reader that stops or goes away costs lines, and
//! never stalls or ends the job. Passwords in URLs are hidden.

use std::{
    io::{self, Write},
    sync::OnceLock,
};

use actors::observer::BackgroundWriter;

static OUT: OnceLock<BackgroundWriter> = OnceLock::new();
static ERR: OnceLock<BackgroundWriter> = OnceLock::new();

/// From now on, [`out`] and [`err`] give up on a blocked reader.
pub fn detach() -> io::Result<()> {
    let _ = OUT.set(BackgroundWriter::new("stdout", io::stdout())?);
    let _ = ERR.set(BackgroundWriter::new("stderr", io::stderr())?);
    Ok(())
}

/// Prints a line to standard output.
pub fn out(line: &str) {
    match OUT.get() {
        Some(writer) => write(writer, line),
        None => write(io::stdout(), line),
    }
}

/// Prints a line to standard error.
pub fn err(line: &str) {
    match ERR.get() {
        Some(writer) => write(writer, line),
        None => write(io::stderr(), line),
    }
}

/// Flushing keeps the two streams in order. It waits once when a reader blocks, so the agent's
/// runtime must not print while it is in a job.
fn write(mut to: impl Write, line: &str) {
    let line = dcp::storage::hide_passwords(line);
    let _ = to.write_all(format!("{line}\n").as_bytes()).and_then(|()| to.flush());
}
