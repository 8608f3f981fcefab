//! The runtime in which a node's agent runs.

use std::num::NonZero;

use tokio::runtime::Runtime;

/// The capacity of the agent's queue of console messages. Further ones are dropped.
pub(crate) const NOTICES: usize = 1024;

pub(crate) fn build() -> std::io::Result<Runtime> {
    // On a small machine a second thread costs time that steps need: they wake each other.
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(if cpus < 8 { 1 } else { 2 })
        .thread_name("agent")
        .enable_all()
        .build()
        .inspect(|runtime| drop(runtime.spawn(release_free_memory())))
}

/// Returns freed memory to the OS. glibc would keep the peak of redialing peers without a quorum.
async fn release_free_memory() {
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        #[cfg(target_env = "gnu")]
        // SAFETY: malloc_trim(3) touches only free memory.
        let _ = tokio::task::spawn_blocking(|| unsafe { nix::libc::malloc_trim(0) }).await;
    }
}
