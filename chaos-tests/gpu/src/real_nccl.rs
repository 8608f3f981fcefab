//! The real NCCL on the null CUDA runtime, and faults for it. `null/run.sh` describes both.
//!
//! With `--standalone` and one worker on each node, node `n1` has GPU 0, `n2` has GPU 1, and so on.

use std::{fmt::Display, fs};

use tempfile::TempDir;

use crate::null;

/// The CUDA call with which NCCL launches an operation.
pub const LAUNCH: &str = "cuLaunchKernelEx";
/// The CUDA call that NCCL makes once for each new communicator.
pub const CREATE: &str = "cudaMemPoolCreate";
/// The CUDA call with which NCCL maps a peer's buffer when it connects over NVLink.
pub const IMPORT: &str = "cuMemImportFromShareableHandle";
/// The CUDA call with which NCCL pins a buffer when it connects over sockets.
pub const PIN: &str = "cudaHostAlloc.buffer";
/// The middle of a transfer over a socket: half of a message has been sent.
pub const SEND: &str = "send";

/// The kind of call that is the first to see a sticky CUDA error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeenBy {
    /// A kernel launch.
    Launch,
    /// A matmul.
    Cublas,
    /// A query of an event or a stream.
    Query,
    /// A wait for an event, a stream or the GPU.
    Synchronize,
    /// Any of NCCL's own calls.
    Nccl,
}

/// What happens at a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The process gets SIGKILL.
    Kill,
    /// The process gets SIGSTOP.
    Stop,
    /// The call takes five seconds.
    Stall,
    /// The call returns an error.
    Fail,
    /// Like `Fail`, but repeated, also in later processes, until [`Nccl::heal`].
    Break,
}

/// The transfers that a fault affects, in both directions.
#[derive(Clone, Copy, Debug)]
pub enum Link {
    /// Those between this GPU and any other.
    Gpu(usize),
    /// Those between these two GPUs.
    Pair(usize, usize),
}

impl Link {
    fn file(self, fault: &str) -> String {
        match self {
            Self::Gpu(gpu) => format!("{fault}.{gpu}"),
            Self::Pair(a, b) => format!("{fault}.{}-{}", a.min(b), a.max(b)),
        }
    }
}

/// A line of the runtime's log.
#[derive(Clone, Debug)]
pub struct Record {
    /// In microseconds since the Unix epoch.
    pub at: u64,
    /// The process that wrote it.
    pub pid: i32,
    /// The GPU of that process.
    pub gpu: usize,
    /// What has happened.
    pub text: String,
}

impl Record {
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.splitn(4, ' ');
        let seconds: f64 = words.next()?.parse().ok()?;
        Some(Self {
            at: (seconds * 1e6) as u64,
            pid: words.next()?.strip_prefix("pid=")?.parse().ok()?,
            gpu: words.next()?.strip_prefix("gpu=")?.parse().ok()?,
            text: words.next()?.to_owned(),
        })
    }

    /// Whether a fault has happened.
    pub fn is_fault(&self) -> bool {
        self.text.starts_with("fault ")
    }
}

/// Injects faults into the processes that have its [environment](Self::environment).
#[derive(Debug)]
pub struct Nccl {
    folder: TempDir,
}

impl Default for Nccl {
    fn default() -> Self {
        Self { folder: TempDir::new().expect("a temporary folder") }
    }
}

/// Removes what killed processes have left in `/dev/shm`.
impl Drop for Nccl {
    fn drop(&mut self) {
        for record in self.records() {
            if let Some(name) = record.text.strip_prefix("shared file /dev/shm/nccl-") {
                // NCCL has removed most of them.
                let _ = fs::remove_file(format!("/dev/shm/nccl-{name}"));
            }
        }
    }
}

impl Nccl {
    /// Builds the runtime, and returns the environment of processes that use it. NCCL connects
    /// groups of `gpus_per_host` GPUs with NVLink, and uses sockets between the groups.
    pub fn environment(&self, gpus_per_host: usize) -> Vec<(&'static str, String)> {
        let mut variables = null::exported(&["--real-nccl"]);
        variables.push(("NULL_CUDA_DIR", self.folder.path().display().to_string()));
        variables.push(("REAL_NCCL_GPUS_PER_HOST", gpus_per_host.to_string()));
        variables
    }

    /// Arms a fault for the `nth` such call from now on, counted from 1. A GPU has one at a time.
    pub fn fault(&self, gpu: usize, call: &str, nth: usize, action: Action) {
        let action = format!("{action:?}").to_lowercase();
        self.write(&format!("fault.{gpu}"), format!("{call} {nth} {action}"));
    }

    /// Kills the CUDA context of a GPU's process at the `nth` such call from now on.
    pub fn sticky(&self, gpu: usize, seen_by: SeenBy, nth: usize) {
        self.write(&format!("sticky.{gpu}"), format!("{seen_by:?} {nth}").to_lowercase());
    }

    /// Like [`Self::sticky`], but also in later processes, until [`Self::heal`].
    pub fn sticky_always(&self, gpu: usize, seen_by: SeenBy, nth: usize) {
        let request = format!("{seen_by:?} {nth} 719 always");
        self.write(&format!("sticky.{gpu}"), request.to_lowercase());
    }

    /// Withdraws a GPU's sticky error. A context that is dead already stays so.
    pub fn repair(&self, gpu: usize) {
        // There may be none.
        let _ = fs::remove_file(self.folder.path().join(format!("sticky.{gpu}")));
    }

    /// Withdraws a GPU's fault, if it has not happened yet.
    pub fn disarm(&self, gpu: usize) {
        self.fault(gpu, LAUNCH, 0, Action::Fail);
    }

    /// Loses the transfers of the operations that are launched from now on.
    pub fn mute(&self, link: Link) {
        self.write(&link.file("mute"), "");
    }

    /// Limits the rate of the operations that are launched from now on.
    pub fn slow(&self, link: Link, bytes_per_second: u64) {
        self.write(&link.file("slow"), bytes_per_second);
    }

    /// Ends all lasting faults.
    pub fn heal(&self) {
        for file in fs::read_dir(self.folder.path()).expect("the folder").flatten() {
            if file.file_name() != "log" {
                // A process may have taken its fault since.
                let _ = fs::remove_file(file.path());
            }
        }
    }

    /// The process in which each fault at a call has happened, in order.
    pub fn victims(&self) -> Vec<i32> {
        self.records().into_iter().filter(Record::is_fault).map(|record| record.pid).collect()
    }

    /// The beginnings of NCCL's aborts that have not returned.
    pub fn open_aborts(&self) -> Vec<Record> {
        let mut open = Vec::new();
        for record in self.records() {
            if record.text.starts_with("abort begins ") {
                open.push(record);
            } else if let Some(number) = record.text.strip_prefix("abort returns ") {
                let text = format!("abort begins {number}");
                open.retain(|begun| begun.pid != record.pid || begun.text != text);
            }
        }
        open
    }

    /// The lines of [`Self::log`].
    pub fn records(&self) -> Vec<Record> {
        self.log().lines().filter_map(Record::parse).collect()
    }

    /// Lines for each fault at a call, each abort, each file in `/dev/shm`, and each communicator
    /// that was created or freed.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    fn write(&self, name: &str, text: impl Display) {
        let partial = self.folder.path().join("partial");
        fs::write(&partial, text.to_string()).expect("a writable folder");
        fs::rename(partial, self.folder.path().join(name)).expect("a writable folder");
    }
}
