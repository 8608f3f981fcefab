//! Passes tasks to the thread that runs the user's `checkpoint.command`. The [`Backlog`] decides
//! which task is next. The agent owns it while it runs, and hands it to the thread at its exit.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::{
    agent::{
        core::{
            AgentCore,
            backlog::{Backlog, Task, TaskResult},
        },
        ending::Ended,
        folder::{command_position::Scan, storage::SharedFolder},
    },
    clock,
};

const POLL: Duration = Duration::from_millis(50);

/// Performs a backlog's tasks.
pub trait Executor {
    /// Blocks until the task has ended. Returns `None` if the process is about to exit.
    fn execute(&mut self, task: Task) -> Option<TaskResult>;
    /// Sleeps, and returns early with `false` if the process is about to exit.
    fn sleep(&self, time: Duration) -> bool;
    /// Whether the process has had a signal or a preemption notice.
    fn is_signalled(&self) -> bool;
    /// Prints a warning.
    fn warn(&self, line: &str);
}

/// The agent's end of the queue.
pub struct Client {
    /// `None` while the backlog is lent to the agent core.
    backlog: Option<Backlog>,
    requests: mpsc::Sender<Request>,
    results: mpsc::Receiver<TaskResult>,
}

/// The thread's end of the queue.
pub struct Server {
    requests: mpsc::Receiver<Request>,
    results: mpsc::Sender<TaskResult>,
}

enum Request {
    Execute(Task),
    /// The agent has ended. Its receiver may still hold the last task's result.
    Drain(Box<Backlog>, mpsc::Receiver<TaskResult>),
}

/// Creates the queue of one process.
#[must_use]
pub fn queue() -> (Client, Server) {
    // At most one task is in flight, and one `Drain` follows it.
    let (request_sender, requests) = mpsc::channel(2);
    let (result_sender, results) = mpsc::channel(1);
    let client = Client { backlog: Some(Backlog::default()), requests: request_sender, results };
    (client, Server { requests, results: result_sender })
}

impl Client {
    /// Lends the backlog to an era's agent, or takes it back.
    pub(super) fn swap_backlog(mut self, agent: &mut AgentCore) -> Self {
        std::mem::swap(&mut self.backlog, agent.backlog_mut());
        self
    }

    pub(super) fn start(&self, task: Task) {
        let _ = self.requests.try_send(Request::Execute(task));
    }

    /// Results are polled, so that none is lost in the mailbox of an agent that exits.
    pub(super) fn result(&mut self) -> Option<TaskResult> {
        self.results.try_recv().ok()
    }

    /// Leaves the remaining commands to the thread.
    pub(super) fn close(self, ended: &Ended) {
        let Some(mut backlog) = self.backlog else { return };
        backlog.close(ended);
        let _ = self.requests.try_send(Request::Drain(backlog.into(), self.results));
    }
}

impl Server {
    /// Blocks until the agent has ended and the backlog is drained.
    pub fn run(mut self, executor: &mut impl Executor) {
        while let Some(request) = self.requests.blocking_recv() {
            match request {
                Request::Execute(task) => {
                    let Some(result) = executor.execute(task) else { return };
                    let _ = self.results.try_send(result);
                }
                Request::Drain(mut backlog, mut results) => {
                    if let Ok(result) = results.try_recv() {
                        backlog.on_result(result, clock::now());
                    }
                    return drain(&mut backlog, executor);
                }
            }
        }
    }
}

fn drain(backlog: &mut Backlog, executor: &mut impl Executor) {
    loop {
        if executor.is_signalled() {
            backlog.on_signal();
        }
        let task = backlog.poll(clock::now());
        backlog.take_warnings().for_each(|line| executor.warn(&line));
        if let Some(task) = task {
            let Some(result) = executor.execute(task) else { return };
            backlog.on_result(result, clock::now());
        } else if backlog.is_drained() || !executor.sleep(POLL) {
            return;
        }
    }
}

impl Scan {
    /// Performs the scan.
    pub fn run(&self, shared: &impl SharedFolder) -> TaskResult {
        self.try_run(shared).map_or_else(TaskResult::Error, TaskResult::Scanned)
    }
}
