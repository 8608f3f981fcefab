//! Holds a thread at the start of a phase, so that `elastic chaos` can inject a fault exactly there.

use std::{
    fs::OpenOptions,
    io::Write,
    path::PathBuf,
    sync::LazyLock,
    time::{Duration, Instant},
};

use job::activity::Phase;

/// Environment variable with a folder of breakpoints. A worker that finds the file [`name`] of a
/// phase there appends to it, and waits until it is removed.
pub const VARIABLE: &str = "ELASTIC_FAULT_BREAKPOINTS";

const MAX_WAIT: Duration = Duration::from_secs(10);

/// The file name of a phase's breakpoint.
#[must_use]
pub fn name(phase: Phase) -> String {
    format!("{phase:?}").to_lowercase()
}

/// A breakpoint at a place other than the start of a worker's [`Phase`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// An agent is about to record a checkpoint in the ledger.
    Committing,
    /// A worker is about to save for a stop.
    StopSaving,
    /// A worker is about to save the last step.
    FinalSaving,
    /// An agent is about to export the final weights.
    Exporting,
    /// An agent is about to record the job's end in the checkpoint folder.
    Ending,
}

impl Point {
    /// Its file name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Committing => "committing",
            Self::StopSaving => "stop-saving",
            Self::FinalSaving => "final-saving",
            Self::Exporting => "exporting",
            Self::Ending => "ending",
        }
    }

    /// Waits if this breakpoint is set.
    pub fn pass(self) {
        wait_at(|| self.name().into());
    }
}

pub(crate) fn pass(phase: Phase) {
    wait_at(|| name(phase));
}

fn wait_at(name: impl FnOnce() -> String) {
    static FOLDER: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os(VARIABLE).map(PathBuf::from));
    let Some(path) = FOLDER.as_ref().map(|folder| folder.join(name())) else { return };
    let _ = OpenOptions::new().append(true).open(&path).and_then(|mut file| file.write_all(b"\n"));
    let began = Instant::now();
    while path.metadata().is_ok_and(|file| file.len() > 0) && began.elapsed() < MAX_WAIT {
        std::thread::sleep(Duration::from_millis(1));
    }
}
