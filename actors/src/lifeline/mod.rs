//! The third way in which an agent learns of its worker's death, and the fastest
//! (LS-4). The kernel frees a dying process's memory before it closes its sockets
//! and signals its pidfd; what it does before that, thread by thread, is to walk the
//! thread's list of robust futexes, mark those that it holds and wake who waits.
//! So a thread of the worker that never ends holds one, in a page that the agent
//! owns and that outlives the worker.
//!
//! It says that a process is dying, not that it is gone: other threads of it may
//! still finish a system call. Proof of the end (GN-4) stays with the exit status.
//!
//! The worker writes its stacks behind the page, at the file offset that both processes share. In the
//! page's second half, it can leave the reason for its exit.

mod ffi;
#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{self, Seek, SeekFrom},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::FileExt,
    },
    sync::{Arc, atomic::Ordering, mpsc},
};

use rustix::{
    fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create},
    process::{Resource, getrlimit},
    thread::futex::{self, Flags, OWNER_DIED, WAITERS},
};

use ffi::PAGE;
pub(crate) use ffi::Page;

/// The size of the file. Only what is written takes memory.
const SIZE: u64 = 16 << 20;
/// Where the page has the reason for the worker's exit: text, padded with zeros.
const EXIT_REASON_OFFSET: u64 = PAGE as u64 / 2;
const MAX_EXIT_REASON: usize = 1024;

/// The agent's end.
#[derive(Clone, Debug)]
pub(crate) struct Lifeline(Arc<Page>, Arc<File>);

impl Lifeline {
    /// A page, and the descriptor to hand to the worker.
    ///
    /// # Errors
    /// When the system has no memory or descriptors left.
    pub(crate) fn new() -> io::Result<(Self, OwnedFd)> {
        let memory = memfd_create("lifeline", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        let limit = getrlimit(Resource::Fsize).current.unwrap_or(SIZE);
        ftruncate(&memory, limit.clamp(PAGE as u64, SIZE))?;
        // A worker that shrank it would end its agent by a bus error.
        fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        let mut file = File::from(memory.try_clone()?);
        file.seek(SeekFrom::Start(PAGE as u64))?;
        Ok((Self(Arc::new(Page::map(memory.as_fd())?), Arc::new(file)), memory))
    }

    /// Asks the worker for its stacks, or withdraws the request with 0.
    pub(crate) fn request(&self, request: u32) {
        self.0.request().store(request, Ordering::SeqCst);
        let _ = futex::wake(self.0.request(), Flags::empty(), 1);
    }

    pub(crate) fn dumps(&self) -> u32 {
        self.0.dumps().load(Ordering::SeqCst)
    }

    /// Removes what the worker has written.
    pub(crate) fn take_dump(&self) -> String {
        let (mut file, start) = (&*self.1, PAGE as u64);
        let length = file.stream_position().map_or(0, |end| end.min(SIZE).saturating_sub(start));
        let mut bytes = vec![0; length as usize];
        if length > 0 {
            let _ = file.read_exact_at(&mut bytes, start).and(file.seek(SeekFrom::Start(start)));
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// What the worker has passed to [`write_exit_reason`].
    pub(crate) fn exit_reason(&self) -> Option<String> {
        let mut bytes = [0; MAX_EXIT_REASON];
        self.1.read_exact_at(&mut bytes, EXIT_REASON_OFFSET).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let reason = text.trim_end_matches('\0');
        (!reason.is_empty()).then(|| reason.to_owned())
    }

    /// Blocks until the worker that holds it is dying, or until it is cut. A worker
    /// that never took hold of it does not end the wait.
    pub(crate) fn wait(&self) {
        loop {
            let word = self.0.word().load(Ordering::Acquire);
            if word & OWNER_DIED != 0 {
                return;
            }
            // A changed word or a signal: look again.
            let _ = futex::wait(self.0.word(), Flags::empty(), word, None);
        }
    }

    /// Ends the wait: the worker's death is known otherwise.
    pub(crate) fn cut(&self) {
        self.0.word().fetch_or(OWNER_DIED, Ordering::AcqRel);
        wake(&self.0);
    }
}

/// The worker's end: says why it is about to exit. A long reason is cut off.
pub(crate) fn write_exit_reason(memory: &File, reason: &str) -> io::Result<()> {
    let mut bytes = reason.as_bytes().to_vec();
    bytes.resize(MAX_EXIT_REASON, 0);
    memory.write_all_at(&bytes, EXIT_REASON_OFFSET)
}

/// The worker's end: takes hold of the page for as long as this process lives.
///
/// # Errors
/// When the descriptor is no such page or the kernel knows no robust futexes. Death
/// is then noticed by its exit status and the pipe.
pub(crate) fn hold(memory: OwnedFd) -> io::Result<()> {
    let page = Page::map(memory.as_fd())?;
    let (held, answer) = mpsc::channel();
    // A thread of its own: the C library uses the lists of the others.
    std::thread::Builder::new().name("lifeline".into()).spawn(move || {
        let head = page.list();
        let taken = head.register().map(|()| {
            page.word().store(thread_id() | WAITERS, Ordering::Release);
            wake(&page);
        });
        let holds = taken.is_ok();
        let _ = held.send(taken);
        if holds {
            loop {
                std::thread::park();
            }
        }
    })?;
    answer.recv().map_err(|_| io::Error::other("the thread that holds it ended"))?
}

fn thread_id() -> u32 {
    rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs()
}

fn wake(page: &Page) {
    // Fails only for an address that is none.
    let _ = futex::wake(page.word(), Flags::empty(), u32::MAX >> 1);
}
