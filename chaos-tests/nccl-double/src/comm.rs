//! Communicators: how they connect, launch and abort.
//!
//! The double takes the strictest reading of NCCL's rules. One thread launches on a GPU. The
//! groups of all its communicators run one at a time, in launch order. Freeing a communicator
//! waits for all of them.

use std::{
    collections::BTreeMap,
    ffi::CString,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering::SeqCst},
    },
    thread::{JoinHandle, ThreadId},
    time::Duration,
};

use crate::{
    calls::{self, Call},
    counters::Counter,
    driver,
    fault::{self, Fault},
    helper_thread,
    lazy::Connections,
    links::{Abort, Failure, Id, Links, Message},
    lock, memory,
    stream::{Flag, Stream},
};

pub const SUCCESS: u32 = 0;
pub const UNHANDLED_CUDA_ERROR: u32 = 1;
pub const INTERNAL_ERROR: u32 = 3;
pub const INVALID_ARGUMENT: u32 = 4;
pub const INVALID_USAGE: u32 = 5;
pub const REMOTE_ERROR: u32 = 6;
pub const IN_PROGRESS: u32 = 7;

const ABORT: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Gpu {
    launcher: Option<ThreadId>,
    /// Set when the last launched group has ended.
    last: Option<Arc<Flag>>,
}

static GPUS: Mutex<BTreeMap<u32, Gpu>> = Mutex::new(BTreeMap::new());

/// The text of `ncclGetLastError`.
pub static LAST_ERROR: Mutex<&std::ffi::CStr> = Mutex::new(c"");

pub fn set_last_error(text: &str) {
    *lock(&LAST_ERROR) = Box::leak(CString::new(text).unwrap_or_default().into_boxed_c_str());
}

/// Reports a use with which the real NCCL may hang or crash.
pub fn misuse(what: &str) -> u32 {
    eprintln!("nccl-double: {what}");
    Counter::NcclMisuses.add(1);
    set_last_error(what);
    INVALID_USAGE
}

#[derive(Debug)]
pub struct Comm {
    pub id: Id,
    pub rank: usize,
    pub size: usize,
    pub device: u32,
    pub abort: Abort,
    pub state: AtomicU32,
    /// Communicators made out of it.
    pub children: AtomicU64,
    background: Mutex<Option<JoinHandle<()>>>,
    /// Joined when the communicator is freed.
    helper_thread: Mutex<Option<JoinHandle<()>>>,
    /// A group that is not in its stream yet.
    launching: Mutex<Option<(Vec<Call>, Stream)>>,
    /// From its first group on.
    connections: Mutex<Option<Connections>>,
    /// The links, and each rank's number on them.
    links: OnceLock<(Arc<Links>, Vec<usize>)>,
}

impl Comm {
    pub fn new(id: Id, rank: usize, size: usize, device: u32) -> Arc<Self> {
        Arc::new(Self {
            id,
            rank,
            size,
            device,
            abort: Abort::default(),
            state: AtomicU32::new(IN_PROGRESS),
            children: AtomicU64::new(0),
            background: Mutex::default(),
            helper_thread: Mutex::default(),
            launching: Mutex::default(),
            connections: Mutex::default(),
            links: OnceLock::new(),
        })
    }

    /// Runs start-up work in the background; an abort joins it. The communicator is ready
    /// once the work has succeeded.
    pub fn spawn(
        self: &Arc<Self>,
        run: impl FnOnce(&Self) -> Result<(), Failure> + Send + 'static,
    ) {
        let comm = Arc::clone(self);
        *lock(&self.background) = Some(std::thread::spawn(move || match run(&comm) {
            Ok(()) => comm.state.store(SUCCESS, SeqCst),
            Err(failure) => comm.fail(failure),
        }));
    }

    /// Allocates for a new communicator of at most its size. If that fails, the peers wait.
    pub fn allocate(&self) -> Result<(), Failure> {
        match memory::is_refused_to_nccl("start", self.size) {
            true => Err(Failure::OutOfMemory("Failed to CUDA calloc async 1216 bytes")),
            false => Ok(()),
        }
    }

    /// Connects it with new links; `abort` ends that.
    pub fn connect(&self, abort: &Abort) -> Result<(), Failure> {
        start_up(abort)?;
        self.allocate()?;
        let links = Links::connect(self.id, self.rank, self.size, abort)?;
        self.links.get_or_init(|| (Arc::new(links), (0..self.size).collect()));
        // Another thread may take the GPU over with a new generation.
        lock(&GPUS).entry(self.device).or_default().launcher = None;
        Ok(())
    }

    /// Connects it with the links of a parent, of which it has these ranks.
    pub fn inherit(&self, parent: &Self, members: impl Iterator<Item = usize>) {
        let (links, names) = parent.links();
        self.links.get_or_init(|| (Arc::clone(links), members.map(|rank| names[rank]).collect()));
    }

    fn links(&self) -> &(Arc<Links>, Vec<usize>) {
        self.links.get().expect("a ready communicator is connected")
    }

    /// The error of a call that is made now. It becomes the communicator's error too.
    pub fn check_ready(&self) -> Result<(), u32> {
        match self.state.load(SeqCst) {
            SUCCESS => Ok(()),
            IN_PROGRESS => {
                misuse(
                    "Attempt to use communicator before the previous operation returned ncclSuccess",
                );
                self.state.store(INVALID_ARGUMENT, SeqCst);
                Err(INVALID_ARGUMENT)
            }
            error => Err(error),
        }
    }

    /// Begins a non-blocking call, or returns the error code.
    pub fn begin(&self) -> Result<(), u32> {
        self.check_ready()?;
        self.state.compare_exchange(SUCCESS, IN_PROGRESS, SeqCst, SeqCst).map(drop)
    }

    /// Accepts a group. It only enters its stream when the state is polled, and its peers
    /// are connected.
    pub fn launch(&self, calls: Vec<Call>, stream: Stream) -> u32 {
        let thread = std::thread::current().id();
        if *lock(&GPUS).entry(self.device).or_default().launcher.get_or_insert(thread) != thread {
            return misuse("a second thread launches on this GPU");
        }
        if let Err(code) = self.begin() {
            return code;
        }
        calls::account(self, &calls, &stream);
        *lock(&self.launching) = Some((calls, stream));
        IN_PROGRESS
    }

    /// The answer of `ncclCommGetAsyncError`.
    pub fn poll(self: &Arc<Self>) -> u32 {
        let mut launching = lock(&self.launching);
        let Some((calls, stream)) = launching.take_if(|(calls, _)| self.connect_peers(calls))
        else {
            return self.state.load(SeqCst);
        };
        if let Err(error) = self.state.compare_exchange(IN_PROGRESS, SUCCESS, SeqCst, SeqCst) {
            return error;
        }
        let (comm, done, fault) = (Arc::clone(self), Arc::new(Flag::default()), fault::strikes());
        let before = lock(&GPUS).entry(self.device).or_default().last.replace(Arc::clone(&done));
        stream.push(move || {
            before.iter().for_each(|before| before.wait());
            if let Err(failure) = comm.perform(&calls, fault) {
                comm.fail(failure);
            }
            drop(comm);
            done.set();
        });
        SUCCESS
    }

    fn connect_peers(&self, calls: &[Call]) -> bool {
        let new = || Connections::new(self.id, self.rank, self.size);
        let mut connections = lock(&self.connections);
        let connections = connections.get_or_insert_with(new);
        if connections.needs_more(calls) && memory::is_refused_to_nccl("connect", self.size) {
            self.fail(Failure::OutOfMemory("Cuda failure 2 'out of memory'"));
            return false;
        }
        connections.connect(calls)
    }

    fn report_closed_connection(&self) {
        set_last_error("socketProgress: Connection closed by remote peer localhost<40000>");
        self.state.store(REMOTE_ERROR, SeqCst);
    }

    fn perform(&self, calls: &[Call], fault: Option<Fault>) -> Result<(), Failure> {
        if matches!(fault, Some(Fault::AsyncError | Fault::Exits)) {
            self.report_closed_connection();
        }
        match fault {
            None => calls::perform(self, calls),
            Some(Fault::Dies) => fault::die(),
            Some(Fault::Exits) => Err(Failure::Aborted),
            Some(Fault::Stalls) => {
                *lock(&self.helper_thread) = Some(helper_thread::stall().expect("sockets"));
                Err(self.abort.hang())
            }
            Some(Fault::IllegalAddress) => Err(kill_context(driver::ILLEGAL_ADDRESS)),
            Some(Fault::Assertion) => Err(kill_context(driver::ASSERT)),
            Some(_) => Err(self.abort.hang()),
        }
    }

    fn fail(&self, failure: Failure) {
        // No exchange was interrupted, so the links stay usable.
        if let Failure::OutOfMemory(warning) = failure {
            set_last_error(warning);
            return self.state.store(UNHANDLED_CUDA_ERROR, SeqCst);
        }
        if let Some((links, _)) = self.links.get() {
            links.cut();
        }
        if let Failure::Mismatch(what) = failure {
            self.state.store(misuse(&what), SeqCst);
        }
    }

    pub fn peers(&self) -> impl Iterator<Item = usize> {
        (0..self.size).filter(|peer| *peer != self.rank)
    }

    pub fn message(&self, peer: usize, label: &str, payload: Vec<u8>) -> Message {
        let label = format!("{label} on communicator {:x}", self.id as u64);
        Message { peer: self.links().1[peer], label, payload }
    }

    pub fn exchange(
        &self,
        sends: &[Message],
        receives: &mut [Message],
        rendezvous: bool,
    ) -> Result<(), Failure> {
        let result = self.links().0.exchange(sends, receives, rendezvous, &self.abort);
        let Err(Failure::PeerGone) = result else { return result };
        if std::env::var_os("NCCL_DOUBLE_SOCKETS").is_some() {
            self.report_closed_connection();
        }
        Err(self.abort.hang())
    }

    /// Gives each rank its part, and returns each rank's part for this one. All are equally long.
    pub fn all_to_all(
        &self,
        label: &str,
        part: impl Fn(usize) -> Vec<u8>,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let own = part(self.rank);
        let pair = |peer| {
            (self.message(peer, label, part(peer)), self.message(peer, label, vec![0; own.len()]))
        };
        let (sends, mut receives): (Vec<_>, Vec<_>) = self.peers().map(pair).unzip();
        self.exchange(&sends, &mut receives, false)?;
        let mut parts: Vec<_> = receives.into_iter().map(|message| message.payload).collect();
        parts.insert(self.rank, own);
        Ok(parts)
    }

    /// Waits for the groups of all communicators on its GPU.
    pub fn wait_for_gpu(&self) {
        let last = lock(&GPUS).entry(self.device).or_default().last.clone();
        last.iter().for_each(|last| last.wait());
    }

    /// The first half of an abort: tells its kernels to exit, and ends its start-up.
    pub fn interrupt(&self) {
        if fault::is(Fault::AbortBlocks) {
            fault::hang();
        }
        self.abort.raise();
        if let Some(thread) = lock(&self.background).take() {
            thread.join().expect("start-up does not panic");
        }
    }
}

/// A kernel faults some time after its launch has returned.
fn kill_context(code: u32) -> Failure {
    std::thread::sleep(Duration::from_millis(50));
    fault::set_sticky_error(code);
    Failure::Aborted
}

/// The second half of an abort, for the communicators of one group.
pub fn free(comms: Vec<Arc<Comm>>) {
    for comm in &comms {
        comm.wait_for_gpu();
        if let Some(thread) = lock(&comm.helper_thread).take() {
            thread.join().expect("a helper thread does not panic");
        }
    }
    std::thread::sleep(fault::delay(Fault::SlowAbort).unwrap_or(ABORT));
    Counter::Communicators.sub(comms.len() as u64);
}

/// Takes as long as start-up was told to.
pub fn start_up(abort: &Abort) -> Result<(), Failure> {
    if fault::is(Fault::InitHangs) {
        return Err(abort.hang());
    }
    abort.sleep(fault::delay(Fault::SlowInit).unwrap_or_default())
}
