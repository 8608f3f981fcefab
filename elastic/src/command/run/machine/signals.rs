//! SIGTERM, SIGINT and SIGHUP make the node leave without losing a step (STOP-1).
//!
//! After that only SIGINT exits at once: schedulers repeat SIGTERM, and terminals SIGHUP.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use actors::agent::Wish;
use nix::sys::signal::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use super::preemption::{Source, on_signal};
use crate::{command::hold::Hold, launch::stop_signals};

const POLL: Duration = Duration::from_millis(100);

/// Why this node leaves: a signal, a preemption notice or a dead GPU.
#[derive(Clone, Default)]
pub(crate) struct Received {
    leaving: Arc<OnceLock<()>>,
    pub(crate) preempted: Arc<OnceLock<()>>,
    /// Setting it makes the node leave.
    pub(crate) dead_gpu: Arc<OnceLock<String>>,
}

impl Received {
    /// Whether this node has been told to leave.
    pub(crate) fn any(&self) -> bool {
        self.leaving.get().is_some() || self.preempted.get().is_some()
    }

    /// Completes at the next signal, or after `grace` once this node has been told to leave.
    pub(crate) async fn interrupt(&self, grace: Duration) {
        tokio::select! {
            () = next() => {}
            () = self.expire(grace) => {}
        }
    }

    async fn expire(&self, grace: Duration) {
        while !self.any() {
            tokio::time::sleep(POLL).await;
        }
        tokio::time::sleep(grace).await;
    }
}

/// What signals and preemption notices ask for, in order.
pub(crate) fn wishes(
    source: Option<Source>,
    hold: &Hold,
    Received { leaving, preempted, dead_gpu }: &Received,
) -> io::Result<mpsc::Receiver<Wish>> {
    let (sender, wishes) = mpsc::channel(4);
    for kind in stop_signals() {
        let mut signals = signal(SignalKind::from_raw(kind as i32))?;
        let (sender, leaving) = (sender.clone(), leaving.clone());
        let source = source.clone();
        let preempted = Arc::clone(preempted);
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let insists = leaving.set(()).is_err() && kind == Signal::SIGINT;
                let wish = on_signal(source.as_ref(), &preempted);
                if sender.send(if insists { Wish::EndNow } else { wish.await }).await.is_err() {
                    return;
                }
            }
        });
    }
    let (dead_gpu, leave) = (Arc::clone(dead_gpu), sender.clone());
    tokio::spawn(async move {
        while dead_gpu.get().is_none() {
            tokio::time::sleep(10 * POLL).await;
        }
        let _ = leave.send(Wish::Leave).await;
    });
    tokio::spawn(hold.clone().watch(sender.clone()));
    if let Some(source) = source {
        let notice = source.watch(Arc::clone(preempted));
        tokio::spawn(async move { sender.send(notice.await).await });
    }
    Ok(wishes)
}

/// Completes at the next of these signals.
pub(crate) async fn next() {
    let kinds = stop_signals().into_iter().map(|kind| SignalKind::from_raw(kind as i32));
    let mut all: Vec<_> = kinds.flat_map(signal).collect();
    std::future::poll_fn(|context| {
        match all.iter_mut().any(|it| it.poll_recv(context).is_ready()) {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_earlier_signal_limits_the_last_wait() {
        let received = Received::default();
        let wait = |limit| tokio::time::timeout(limit, received.expire(Duration::ZERO));
        assert!(wait(POLL).await.is_err());
        received.leaving.set(()).unwrap();
        assert!(wait(POLL * 100).await.is_ok());
    }
}
