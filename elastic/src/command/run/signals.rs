//! SIGTERM, SIGINT and SIGHUP make the node leave without losing a step (STOP-1).
//!
//! After that only SIGINT exits at once: schedulers repeat SIGTERM, and terminals SIGHUP.

use std::io;

use actors::agent::Wish;
use nix::sys::signal::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use crate::launch::stop_signals;

/// What signals and preemption notices ask for, in order.
pub(super) fn wishes(
    preemption: Option<super::preemption::Source>,
) -> io::Result<mpsc::Receiver<Wish>> {
    let (sender, wishes) = mpsc::channel(4);
    let leaving = std::sync::Arc::new(std::sync::OnceLock::new());
    for kind in stop_signals() {
        let mut signals = signal(SignalKind::from_raw(kind as i32))?;
        let (sender, leaving) = (sender.clone(), leaving.clone());
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let insists = leaving.set(()).is_err() && kind == Signal::SIGINT;
                if sender.send(if insists { Wish::EndNow } else { Wish::Leave }).await.is_err() {
                    return;
                }
            }
        });
    }
    if let Some(source) = preemption {
        tokio::spawn(source.watch(sender));
    }
    Ok(wishes)
}
