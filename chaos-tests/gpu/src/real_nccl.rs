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
/// The CUDA call with which NCCL allocates a buffer.
pub const ALLOCATE: &str = "cuMemCreate";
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
    /// The process and its agent get SIGSTOP, so the node falls silent without a reset.
    Vanish,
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
        let pid = |line: &str| line.split_once("pid=")?.1.split(' ').next()?.parse().ok();
        self.log().lines().filter(|line| line.contains(" fault ")).filter_map(pid).collect()
    }

    /// A line for each fault at a call, and for each communicator that was created or freed.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    fn write(&self, name: &str, text: impl Display) {
        let partial = self.folder.path().join("partial");
        fs::write(&partial, text.to_string()).expect("a writable folder");
        fs::rename(partial, self.folder.path().join(name)).expect("a writable folder");
    }
}
