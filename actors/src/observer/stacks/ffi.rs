//! Dumps a worker's stacks into memory shared with its agent, on a crash or on the agent's request.
//! Code that a signal handler reaches neither allocates nor takes a lock.
//!
//! A dump is text, in any order: `@error MESSAGE`, a line `@thread ID ADDRESSES NAME` for each
//! thread, a copy of `/proc/self/maps`, and the output of Python's faulthandler.

use std::{
    ffi::{CStr, c_int, c_void},
    fs::{self, File},
    io::{self, Read, Write},
    os::fd::{AsFd, OwnedFd},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction},
};
use rustix::{fs::OFlags, thread::futex};

use crate::{
    clock,
    lifeline::{self, Page},
};

/// A request that a healthy worker tolerates. It interrupts only the device thread, whose
/// collectives retry after EINTR, and reads Python's frames only under the GIL.
pub(crate) const DEVICE_THREAD: u32 = 1;
/// A request to a worker that is about to be killed.
pub(crate) const ALL_THREADS: u32 = 2;

const FATAL: [Signal; 5] =
    [Signal::SIGSEGV, Signal::SIGBUS, Signal::SIGABRT, Signal::SIGFPE, Signal::SIGILL];
/// Makes a thread write its stack. By default it is ignored.
const TRACE: Signal = Signal::SIGURG;
const MAX_FRAMES: usize = 96;
/// How long a dump waits for the threads, and then for the GIL.
const DUMP_TIMEOUT: Duration = Duration::from_millis(400);

struct Output {
    memory: File,
    page: Page,
    /// A forked child inherits the handlers, but must not write.
    pid: i32,
}

#[repr(C, align(4096))]
struct Stack([u8; 256 << 10]);

/// Runs its argument while it holds the GIL.
type WithGil = fn(&dyn Fn());

static OUTPUT: OnceLock<Output> = OnceLock::new();
static PYTHON: OnceLock<(extern "C" fn(c_int), WithGil)> = OnceLock::new();
static PREVIOUS: OnceLock<[SigHandler; FATAL.len()]> = OnceLock::new();
static mut CRASH_STACK: Stack = Stack([0; _]);
static DEVICE_THREAD_ID: AtomicI32 = AtomicI32::new(0);
/// Threads that have yet to answer [`TRACE`].
static UNANSWERED: AtomicI32 = AtomicI32::new(0);

/// Includes Python's stacks. Call it before the worker runs, and after `faulthandler.register` of
/// SIGURG with the lifeline's descriptor. That handler is then called directly, so the script may
/// use faulthandler as it likes.
pub fn add_python(with_gil: WithGil) {
    if let SigHandler::Handler(dump) = set_handler(TRACE, SigHandler::SigDfl) {
        let _ = PYTHON.set((dump, with_gil));
    }
}

/// Records a Python exception. `frames` is in faulthandler's format.
pub fn record_exception(summary: &str, frames: &str) {
    if let Some(output) = output() {
        let _ = writeln!(&output.memory, "@error {summary}\nCurrent thread\n{frames}");
        output.raise_dump_count();
    }
}

/// Records why this process is about to exit. The agent reports that with the exit status.
pub fn record_exit_reason(reason: &str) {
    if let Some(output) = output() {
        let _ = lifeline::write_exit_reason(&output.memory, reason);
    }
}

/// Installs the handlers, and starts the thread that answers the agent.
pub(crate) fn install(memory: OwnedFd) -> io::Result<()> {
    let (page, memory) = (Page::map(memory.as_fd())?, File::from(memory));
    // An older agent, or one under `ulimit -f`, provides too little memory for a dump.
    if memory.metadata()?.len() < 1 << 20 {
        return Ok(());
    }
    let output = OUTPUT.get_or_init(|| Output { memory, page, pid: nix::unistd::getpid().into() });
    // SAFETY: the buffer has the given length. The first call loads the unwinder, which allocates.
    unsafe { libc::backtrace([std::ptr::null_mut(); 8].as_mut_ptr(), 8) };
    set_handler(TRACE, SigHandler::Handler(on_trace));
    PREVIOUS.get_or_init(|| FATAL.map(|it| set_handler(it, SigHandler::SigAction(on_crash))));
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let (text, string) =
            (panic.payload().downcast_ref::<&str>(), panic.payload().downcast_ref());
        let text = text.copied().or(string.map(String::as_str)).and_then(|it| it.lines().next());
        dump_error(format_args!("panic: {:.300}", text.unwrap_or("no message")));
        previous(panic);
    }));
    thread::Builder::new().name("stacks".into()).spawn(|| output.serve())?;
    output.raise_dump_count();
    Ok(())
}

/// Also gives the calling thread a larger signal stack: with AMX, the kernel nearly fills Rust's.
pub(crate) fn register_device_thread() {
    DEVICE_THREAD_ID.store(thread_id(), SeqCst);
    let stack = vec![0_u8; 64 << 10].leak();
    let stack =
        libc::stack_t { ss_sp: stack.as_mut_ptr().cast(), ss_flags: 0, ss_size: stack.len() };
    // SAFETY: the memory is never freed, and has no other use.
    unsafe { libc::sigaltstack(&raw const stack, std::ptr::null_mut()) };
}

fn output() -> Option<&'static Output> {
    OUTPUT.get().filter(|output| output.pid == nix::unistd::getpid().as_raw())
}

impl Output {
    fn serve(&self) {
        loop {
            match self.page.request().swap(0, SeqCst) {
                0 => _ = futex::wait(self.page.request(), futex::Flags::empty(), 0, None),
                request => {
                    // Python comes first, because a signal may end the call in which it hangs.
                    write_python(request);
                    self.trace_threads(request);
                    self.write_maps();
                    self.raise_dump_count();
                }
            }
        }
    }

    fn trace_threads(&self, request: u32) {
        // The script may have a handler of its own by now.
        if current_action(TRACE).sa_sigaction != on_trace as *const () as usize {
            return;
        }
        UNANSWERED.store(0, SeqCst);
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let ids = threads.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        for id in ids.filter(|id| request == ALL_THREADS || *id == DEVICE_THREAD_ID.load(SeqCst)) {
            UNANSWERED.fetch_add(1, SeqCst);
            // SAFETY: a system call on plain values.
            unsafe { libc::syscall(libc::SYS_tgkill, self.pid, id, TRACE as c_int) };
        }
        wait_until(|| UNANSWERED.load(SeqCst) <= 0);
    }

    /// Writes the calling thread's line in a single write, because threads do this concurrently.
    fn write_thread(&self) {
        let (mut frames, mut name) = ([std::ptr::null_mut(); MAX_FRAMES], [0_u8; 16]);
        // SAFETY: both buffers have the lengths that the calls expect.
        let count = unsafe {
            libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr());
            libc::backtrace(frames.as_mut_ptr(), MAX_FRAMES as c_int)
        };
        let frames = &frames[..count.max(0) as usize];
        // A handler's own frames end with the one that returns from the signal.
        let restorer = current_action(Signal::SIGSEGV).sa_restorer.map(|it| it as *mut c_void);
        let own = frames.iter().rposition(|frame| Some(*frame) == restorer).map_or(0, |at| at + 1);
        let mut line = io::Cursor::new([0_u8; MAX_FRAMES * 17 + 64]);
        let _ = write!(line, "\n@thread {} ", thread_id());
        frames[own..].iter().for_each(|frame| _ = write!(line, "{:x},", frame.addr()));
        let name = CStr::from_bytes_until_nul(&name).ok().and_then(|name| name.to_str().ok());
        let _ = writeln!(line, " {}", name.unwrap_or_default());
        let _ = (&self.memory).write(&line.get_ref()[..line.position() as usize]);
    }

    fn write_maps(&self) {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let Ok(maps) = rustix::fs::open(c"/proc/self/maps", flags, 0.into()) else { return };
        let (mut maps, mut buffer) = (File::from(maps), [0; 1024]);
        while let Ok(length @ 1..) = maps.read(&mut buffer) {
            let _ = (&self.memory).write(&buffer[..length]);
        }
    }

    fn raise_dump_count(&self) {
        self.page.dumps().fetch_add(1, SeqCst);
    }
}

/// Dumps Python's stacks, under the GIL if possible: faulthandler may crash on changing frames. If
/// the GIL cannot be had, its holder is in native code, and the frames most likely stand still.
fn write_python(request: u32) {
    let Some(&(dump, with_gil)) = PYTHON.get() else { return };
    let (claimed, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let thread_claimed = Arc::clone(&claimed);
    let thread_written = Arc::clone(&written);
    let _ = thread::Builder::new().name("stacks".into()).spawn(move || {
        with_gil(&|| {
            if !thread_claimed.swap(true, SeqCst) {
                dump(TRACE as c_int);
                thread_written.store(true, SeqCst);
            }
        });
    });
    wait_until(|| written.load(SeqCst));
    if !claimed.swap(true, SeqCst) && request == ALL_THREADS {
        dump(TRACE as c_int);
    }
}

fn wait_until(done: impl Fn() -> bool) {
    let deadline = clock::now() + DUMP_TIMEOUT;
    while !done() && clock::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
}

fn dump_error(error: std::fmt::Arguments) {
    let Some(output) = output() else { return };
    let _ = write!(&output.memory, "\n@error {error}");
    output.write_thread();
    output.write_maps();
    PYTHON.get().into_iter().for_each(|(dump, _)| dump(TRACE as c_int));
    output.raise_dump_count();
}

extern "C" fn on_trace(_: c_int) {
    let errno = Errno::last_raw();
    // SIGURG may also come from elsewhere.
    if let Some(output) = output().filter(|_| UNANSWERED.load(SeqCst) > 0) {
        output.write_thread();
        UNANSWERED.fetch_sub(1, SeqCst);
    }
    Errno::set_raw(errno);
}

/// Ends the process with the first fatal signal, also if the dump faults or takes a second.
extern "C" fn on_crash(number: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    /// The thread that crashed first, and its signal in the low byte.
    static FIRST: AtomicU64 = AtomicU64::new(0);
    let (thread, signal) = (thread_id() as u64, Signal::try_from(number).unwrap_or(FATAL[0]));
    if let Err(first) = FIRST.compare_exchange(0, thread << 8 | number as u64, SeqCst, SeqCst) {
        // A second thread waits for the dump. A fault in the dump, or its alarm, ends it.
        if first >> 8 != thread && signal != Signal::SIGALRM {
            loop {
                nix::unistd::pause();
            }
        }
        return die(Signal::try_from(c_int::from(first as u8)).unwrap_or(signal));
    }
    // The unwinder overflows the signal stack that Rust gives its threads.
    // SAFETY: only the first thread to crash gets here, and a panic cannot leave `report_crash`.
    unsafe {
        let stack = (&raw mut CRASH_STACK).cast();
        psm::on_stack(stack, size_of::<Stack>(), || report_crash(signal, info, context));
    }
}

extern "C" fn report_crash(signal: Signal, info: *mut libc::siginfo_t, context: *mut c_void) {
    let number = signal as c_int;
    set_handler(Signal::SIGALRM, SigHandler::SigAction(on_crash));
    nix::unistd::alarm::set(1);
    dump_error(format_args!("{}", signal.as_str()));
    // Rust's handler reports a stack overflow, and then aborts.
    set_handler(Signal::SIGABRT, SigHandler::SigDfl);
    match FATAL.iter().zip(PREVIOUS.get().into_iter().flatten()).find(|(it, _)| **it == signal) {
        Some((_, SigHandler::SigAction(previous))) => previous(number, info, context),
        Some((_, SigHandler::Handler(previous))) => previous(number),
        _ => {}
    }
    die(signal);
}

fn die(signal: Signal) {
    set_handler(signal, SigHandler::SigDfl);
    let _ = raise(signal);
}

/// Returns the previous handler.
fn set_handler(signal: Signal, handler: SigHandler) -> SigHandler {
    let flags = match signal {
        TRACE => SaFlags::SA_RESTART,
        _ => SaFlags::SA_ONSTACK | SaFlags::SA_NODEFER,
    };
    // SAFETY: this module's handlers are async-signal-safe.
    let previous = unsafe { sigaction(signal, &SigAction::new(handler, flags, SigSet::empty())) };
    previous.map_or(SigHandler::SigDfl, |action| action.handler())
}

fn current_action(signal: Signal) -> libc::sigaction {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only reads.
    unsafe {
        let mut action = std::mem::zeroed();
        libc::sigaction(signal as c_int, std::ptr::null(), &raw mut action);
        action
    }
}

fn thread_id() -> i32 {
    nix::unistd::gettid().as_raw()
}
