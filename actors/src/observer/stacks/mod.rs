//! The stacks of a worker that hangs, crashes, or waits for one that hangs.
//!
//! The worker writes addresses and Python's frames into memory shared with its agent, which needs
//! no disk and outlives the process (`ffi`). The agent looks up the symbols (`parse`), and records
//! [`Stacks`] in `events.jsonl`. It asks through a futex.

mod ffi;
mod parse;
#[cfg(test)]
mod tests;

use job_types::{Generation, NodeId};
use serde::{Deserialize, Serialize};

pub(crate) use ffi::{ALL_THREADS, DEVICE_THREAD, install, register_device_thread};
pub use ffi::{add_python, record_exception, record_exit_reason};

/// The kind of a record of [`Stacks`].
pub const KIND: &str = "stacks";

/// Why stacks were recorded, the most telling first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// A fatal signal, a panic or a Python exception.
    Crashed,
    /// The worker was about to be killed, because it made no progress or was silent.
    Hung,
    /// It waited in a collective while no rank made progress.
    TimedOut,
    /// It had waited long in a collective when its generation ended.
    #[default]
    Waiting,
}

/// One worker's stacks. Frames are in order from the innermost.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stacks {
    pub node: Option<NodeId>,
    pub generation: Generation,
    pub rank: Option<u32>,
    pub cause: Cause,
    /// The signal, or the message of the panic or exception.
    pub error: Option<String>,
    /// The Python frames of each thread, the most relevant thread first.
    pub python: Vec<Vec<String>>,
    pub native: Vec<Thread>,
}

/// A thread of the operating system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thread {
    /// The thread's name, which is `main` for the process's first thread.
    pub name: String,
    /// If the worker hung: the state and wait channel in `/proc`, such as `D nfs_wait_on_request`.
    pub state: Option<String>,
    /// Empty if the thread did not answer the signal that asks for its stack.
    pub frames: Vec<String>,
}

/// Prefixes of the frames that only start a thread, call a function or raise an error.
const NOISE: [&str; 15] = [
    "std::",
    "core::",
    "alloc::",
    "<std::",
    "<core::",
    "<alloc::",
    "__rust",
    "Py",
    "_Py",
    "?? (python",
    "?? (libpython",
    "?? (libc.",
    "__libc_start",
    "_start ",
    "actors::observer::stacks::",
];

impl Stacks {
    /// The first Python thread's frames, without those that launch the script.
    pub fn python_frames(&self) -> impl Iterator<Item = &String> {
        let frames = self.python.first().into_iter().flatten();
        frames.filter(|frame| !frame.contains("/_elastic/") && !frame.contains("runpy"))
    }

    /// For the console: the innermost frame of the user's code, or else a native one. An
    /// exception, which has no native stack, is on the console already.
    pub(crate) fn headline(&self) -> Option<String> {
        let verb = match self.cause {
            Cause::Hung => "hung",
            Cause::Crashed if !self.native.is_empty() => "crashed",
            _ => return None,
        };
        let who = self.rank.map_or("a worker".into(), |rank| format!("rank {rank}"));
        let libraries = ["/lib/python", "-packages/", "/elastic/_", "(<"];
        let user =
            self.python_frames().find(|frame| !libraries.iter().any(|it| frame.contains(it)));
        let device = self.native.iter().find(|thread| thread.name == "device");
        let native = || device.or(self.native.first())?.trimmed().find(|it| !it.contains("(libc."));
        let frame = printable(user.or_else(native)?);
        Some(format!("{who} {verb} in {frame}; `elastic events` shows the stacks"))
    }
}

impl Thread {
    /// False for a helper thread that sleeps or is stopped.
    #[must_use]
    pub fn is_notable(&self) -> bool {
        ["main", "device"].contains(&&*self.name)
            || self.state.as_ref().is_none_or(|state| state.starts_with(['R', 'D']))
    }

    /// Its frames without the noise, up to where Python's stack continues.
    pub fn trimmed(&self) -> impl Iterator<Item = &String> {
        let inner = self.frames.iter().take_while(|frame| !frame.starts_with("_PyEval_Eval"));
        inner.filter(|frame| !NOISE.iter().any(|noise| frame.starts_with(noise)))
    }
}

/// Escapes what a terminal would interpret.
#[must_use]
pub fn printable(text: &str) -> String {
    let escape =
        |c: char| if "'\"\\".contains(c) { c.into() } else { c.escape_debug().to_string() };
    text.chars().map(escape).collect()
}
