//! The log files in a node's folder: `agent.log` and `worker-N.log`.

use std::{
    fs::{self, OpenOptions},
    io,
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use appender::BackgroundWriter;

/// A log is rotated once it is larger than this.
const MAX_BYTES: u64 = 32 << 20;
/// Rotated files that are kept: `NAME.log.1` is the latest.
const KEPT: u32 = 3;
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Sends this process's log to `agent.log` and starts rotating.
pub(crate) fn start(folder: &Path) -> Result<()> {
    fs::create_dir_all(folder).map_err(|error| crate::command::run::uncreatable(folder, &error))?;
    appender::echo_warnings(|line| common::console::err(&format!("elastic: {line}")));
    let writer =
        BackgroundWriter::to_file(&folder.join("agent.log")).context("cannot start a thread")?;
    common::log::to(Arc::new(writer));
    let folder = folder.to_owned();
    let rotation = std::thread::Builder::new().name("log rotation".into()).spawn(move || {
        let mut was_failing = false;
        loop {
            let mut failing = false;
            for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.extension().is_some_and(|extension| extension == "log")
                    && entry.metadata().is_ok_and(|file| file.len() > MAX_BYTES)
                    && let Err(error) = rotate(&path)
                {
                    failing = true;
                    if !was_failing {
                        tracing::warn!(%error, "cannot rotate {}", path.display());
                    }
                }
            }
            was_failing = failing;
            std::thread::sleep(CHECK_INTERVAL);
        }
    });
    rotation.map(drop).context("cannot start a thread")
}

/// Like logrotate's `copytruncate`, because workers and their libraries keep the file open. A
/// line that is written between the copy and the truncation is lost.
fn rotate(path: &Path) -> io::Result<()> {
    let numbered = |number: u32| path.with_extension(format!("log.{number}"));
    let copy = path.with_extension("log.tmp");
    fs::copy(path, &copy).inspect_err(|_| drop(fs::remove_file(&copy)))?;
    OpenOptions::new().write(true).open(path)?.set_len(0)?;
    for number in (1..KEPT).rev().filter(|number| numbered(*number).exists()) {
        fs::rename(numbered(number), numbered(number + 1))?;
    }
    fs::rename(copy, numbered(1))
}
