//! `.heartbeat` in the dump folder: a job's sign of life for a dashboard that cannot reach its nodes.
//!
//! The first line only has to change, so no two clocks are compared. The rest says what the job is
//! doing, if it takes no steps.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
    sync::mpsc::{self, SyncSender},
    time::Duration,
};

const FILE: &str = ".heartbeat";
const INTERVAL: Duration = Duration::from_secs(2);

/// Writes on a thread of its own, because the disk may hang.
pub(super) struct Writer(SyncSender<String>);

impl Writer {
    pub(super) fn start(dump_folder: &Path) -> Self {
        let path = dump_folder.join(FILE);
        let (writer, lines) = mpsc::sync_channel(0);
        let thread = std::thread::Builder::new().name("heartbeat".into()).spawn(move || {
            for line in lines {
                let _ = fs::write(&path, format!("{}\n{line}", actors::clock::timestamp().0));
                std::thread::sleep(INTERVAL);
            }
        });
        if let Err(error) = thread {
            tracing::warn!(%error, "no thread for the dashboard's heartbeat");
        }
        Self(writer)
    }

    /// Writes a heartbeat, unless the thread is still writing or sleeping after the last one.
    pub(super) fn beat(&self, doing: Option<&str>) {
        let _ = self.0.try_send(appender::hide_passwords(doing.unwrap_or_default()));
    }
}

/// Returns the timestamp, and what the job is doing.
pub(super) fn read(dump_folder: &Path) -> Option<(String, String)> {
    let text = io::read_to_string(File::open(dump_folder.join(FILE)).ok()?.take(64 << 10)).ok()?;
    text.split_once('\n').map(|(stamp, doing)| (stamp.into(), doing.into()))
}
