//! Decides when `checkpoint.command` runs, and which checkpoints retention keeps for it (CMD-1).
//!
//! The leader scans the folder for the next checkpoint that is due, runs the command, and scans
//! again, which stores that checkpoint's [`Position`] in the order of saves. [`due`] lists the
//! checkpoints that get a command, including those that are done. One [`Task`] runs at a time. A
//! [`Backlog`] outlives eras: after the last one, the driver polls it until it is drained.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use job::state::{JobState, Phase};
use job_types::{Step, backoff};

use super::{AgentCore, io::Effect, status::Leader};
use crate::agent::{
    ending::{Ended, Outcome},
    folder::command_position::{Checkpoint, Position, Scan, Scanned, due},
};

/// The most checkpoints that retention keeps waiting, besides the one whose command runs.
pub const MAX_WAITING: u32 = 16;

/// A failure counts only after this time, because a scheduler may signal the command before it
/// signals the agent.
const SIGNAL_DELAY: Duration = Duration::from_secs(2);
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// An exiting node gives up after this many errors, which take 40 s to two minutes.
const LAST_ATTEMPTS: u32 = 12;
/// An unchanged position is written again, so that a purge of old files spares it.
const REFRESH: Duration = Duration::from_secs(3600);

/// Blocking work for the driver.
#[derive(Debug)]
pub enum Task {
    Scan(Scan),
    Run(Checkpoint),
}

#[derive(Debug)]
pub enum TaskResult {
    /// `None` if the folder belongs to another job, or to one that never had a command.
    Scanned(Option<Scanned>),
    Exited(Exit),
    /// The folder cannot be read, or the command cannot start.
    Error(String),
}

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Succeeded,
    /// The command exited with an error, or timed out.
    Failed,
    /// The command died of SIGTERM or SIGKILL.
    Terminated,
}

/// The checkpoints that wait for the command, as one node knows them.
#[derive(Default)]
pub struct Backlog {
    state: State,
    /// The latest state in which this node was a member.
    job: Option<Arc<JobState>>,
    leads: bool,
    is_stopping: bool,
    /// A proposal in flight may retire a checkpoint, so no command starts meanwhile.
    is_proposing: bool,
    /// The last checkpoint whose command has run.
    done: Position,
    /// Whether the stored position has been read since this node began to lead.
    knows_position: bool,
    /// The position to use if none is stored, so that a newly added command skips old checkpoints.
    fallback: Option<Position>,
    /// The position that this node wrote last, and when.
    stored: Option<(Position, Duration)>,
    /// Consecutive attempts that ran no command, and the earliest time of the next.
    empty_attempts: u32,
    retry_at: Duration,
    has_error: bool,
    /// How many more errors are tolerated. `None` until [`Self::close`].
    attempts_left: Option<u32>,
    warnings: Vec<String>,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    /// A scan `is_final` if it began after the agent's last write to the ledger.
    Scanning {
        is_final: bool,
    },
    Ready {
        checkpoint: Checkpoint,
        is_retry: bool,
    },
    Running {
        checkpoint: Checkpoint,
        is_retry: bool,
    },
    Failed {
        position: Position,
        counts_at: Duration,
    },
    /// A command failed while the node was stopping, so its checkpoint and later ones stay due.
    Interrupted,
}

impl Backlog {
    /// Returns the task to start now. Call this after each result, and periodically.
    pub fn poll(&mut self, now: Duration) -> Option<Task> {
        self.settle(now);
        match &self.state {
            State::Idle if now >= self.retry_at && self.has_work(now) => {
                self.state = State::Scanning { is_final: self.attempts_left.is_some() };
                Some(Task::Scan(Scan {
                    job: self.job.clone(),
                    done: self.done,
                    fallback: self.fallback,
                    rewrites: !self.is_stored(now),
                }))
            }
            State::Ready { checkpoint, is_retry } if !self.is_proposing => {
                let task = Task::Run(checkpoint.clone());
                self.state = State::Running { checkpoint: checkpoint.clone(), is_retry: *is_retry };
                Some(task)
            }
            _ => None,
        }
    }

    /// Takes the result of the latest task.
    pub fn on_result(&mut self, result: TaskResult, now: Duration) {
        match (result, std::mem::take(&mut self.state)) {
            (TaskResult::Error(why), _) => self.on_error(&why, now),
            (TaskResult::Scanned(found), State::Scanning { is_final }) => {
                self.on_scan(found, is_final, now)
            }
            (TaskResult::Exited(exit), State::Running { checkpoint, is_retry }) => {
                self.empty_attempts = 0;
                self.has_error = false;
                let position = checkpoint.position;
                match exit {
                    Exit::Succeeded => self.done = position,
                    Exit::Terminated if !is_retry => {
                        self.state = State::Ready { checkpoint, is_retry: true }
                    }
                    Exit::Terminated | Exit::Failed => {
                        self.state = State::Failed { position, counts_at: now + SIGNAL_DELAY }
                    }
                }
            }
            (_, state) => self.state = state,
        }
    }

    /// Notes the agent's final exit. The node that led at the job's end runs the commands left.
    pub fn close(&mut self, ended: &Ended) {
        self.leads = match ended.outcome {
            // A job that had already finished has no leader. The node that prints its summary acts.
            Outcome::Finished if self.job.is_none() => ended.speaks,
            Outcome::Finished | Outcome::Stopped | Outcome::Failed(..) => self.leads,
            Outcome::Left | Outcome::Interrupted | Outcome::Fenced(_) | Outcome::Refused(_) => {
                false
            }
        };
        self.attempts_left = Some(LAST_ATTEMPTS);
        self.retry_at = Duration::ZERO;
        self.is_proposing = false;
    }

    /// Takes a signal or a preemption notice that came after [`Self::close`].
    pub fn on_signal(&mut self) {
        self.is_stopping = true;
    }

    /// Whether the process may exit, after [`Self::close`].
    #[must_use]
    pub fn is_drained(&self) -> bool {
        match self.state {
            State::Idle | State::Failed { .. } => !self.leads || self.attempts_left == Some(0),
            State::Interrupted => true,
            State::Scanning { .. } | State::Ready { .. } | State::Running { .. } => false,
        }
    }

    /// Removes and returns the warnings for the console.
    pub fn take_warnings(&mut self) -> impl Iterator<Item = String> {
        self.warnings.drain(..).map(|line| format!("checkpoint.command: {line}"))
    }

    /// The checkpoints that retention must keep. They include the oldest waiting checkpoint, or a
    /// command that is always too slow would always lose its checkpoint.
    pub(super) fn retained(&self, job: &JobState) -> BTreeSet<Step> {
        let mut waiting = due(job).filter(|position| *position > self.done);
        // A new leader does not know yet which checkpoint is the oldest that waits.
        let is_unknown = !self.knows_position && self.empty_attempts == 0;
        let limit = if is_unknown { usize::MAX } else { MAX_WAITING as usize };
        let in_use = match &self.state {
            State::Running { checkpoint, .. } => Some(checkpoint.position),
            _ => None,
        };
        let oldest = waiting.next();
        waiting.rev().take(limit).chain(oldest).chain(in_use).map(|it| Step(it.step)).collect()
    }

    fn set_leads(&mut self, leads: bool) {
        self.leads = leads;
        if !leads {
            self.knows_position = false;
            self.empty_attempts = 0;
            self.retry_at = Duration::ZERO;
        }
    }

    fn on_state(&mut self, job: &Arc<JobState>) {
        let newest = due(job).next_back();
        self.fallback.get_or_insert(newest.unwrap_or_default());
        let previous = self.job.replace(Arc::clone(job));
        let Some(previous) = previous.filter(|previous| !Arc::ptr_eq(previous, job)) else {
            return;
        };
        if newest > due(&previous).next_back() {
            self.retry_at = Duration::ZERO;
        }
        for position in due(&previous) {
            if self.knows_position && position > self.done && !self.is_due(position) {
                self.warnings.push(format!(
                    "step {} is skipped: it was set aside, or more than {MAX_WAITING} checkpoints \
                     were waiting",
                    position.step
                ));
            }
        }
    }

    /// Makes the transitions that need no task.
    fn settle(&mut self, now: Duration) {
        match self.state {
            State::Failed { position: Position { step, .. }, .. } if self.is_stopping => {
                self.state = State::Interrupted;
                self.warnings.push(format!(
                    "step {step} failed while this node was stopping; the next leader or start \
                     runs it again"
                ));
            }
            State::Failed { position, counts_at } if now >= counts_at => {
                self.done = position;
                self.state = State::Idle;
            }
            State::Interrupted if !self.is_stopping => self.state = State::Idle,
            State::Ready { ref checkpoint, .. }
                if !self.leads || !self.is_due(checkpoint.position) =>
            {
                self.state = State::Idle
            }
            _ => {}
        }
    }

    fn on_scan(&mut self, found: Option<Scanned>, is_final: bool, now: Duration) {
        if let Some(Scanned { done, written, next }) = found {
            self.done = done;
            self.fallback = Some(done);
            self.knows_position = self.leads;
            if written == Ok(true) {
                self.stored = Some((done, now));
            }
            // Commands go on while the folder is full: they may be what lets retention make room.
            if let Some(checkpoint) = next {
                self.state = State::Ready { checkpoint, is_retry: false };
                return;
            }
            if let Err(why) = written {
                return self.on_error(&format!("cannot record its progress: {why}"), now);
            }
        }
        self.has_error = false;
        if is_final {
            self.attempts_left = Some(0);
        } else if self.has_work(now) {
            self.back_off(now);
        } else {
            self.empty_attempts = 0;
        }
    }

    fn on_error(&mut self, why: &str, now: Duration) {
        if !std::mem::replace(&mut self.has_error, true) {
            self.warnings.push(format!("{why}; retrying"));
        }
        self.attempts_left = self.attempts_left.map(|left| left.saturating_sub(1));
        self.back_off(now);
    }

    fn back_off(&mut self, now: Duration) {
        self.retry_at = now + backoff(FIRST_PAUSE, MAX_PAUSE, self.empty_attempts);
        self.empty_attempts = self.empty_attempts.saturating_add(1);
    }

    fn has_work(&self, now: Duration) -> bool {
        let newest = || due(self.job.as_ref()?).next_back();
        match self.attempts_left {
            _ if !self.leads => false,
            Some(left) => left > 0,
            None => !self.knows_position || !self.is_stored(now) || newest() > Some(self.done),
        }
    }

    fn is_due(&self, position: Position) -> bool {
        self.job.as_ref().is_none_or(|job| position.is_due_in(job))
    }

    fn is_stored(&self, now: Duration) -> bool {
        self.stored.is_some_and(|(stored, at)| stored == self.done && now < at + REFRESH)
    }
}

impl AgentCore {
    /// The backlog of a node that has a `checkpoint.command`. The driver sets it before the first
    /// input, and takes it back after [`Effect::Exit`].
    pub fn backlog_mut(&mut self) -> &mut Option<Backlog> {
        &mut self.cx.backlog
    }

    pub(super) fn on_command(&mut self, result: TaskResult) {
        if let Some(backlog) = &mut self.cx.backlog {
            backlog.on_result(result, self.cx.at.now);
        }
    }

    pub(super) fn poll_backlog(&mut self) {
        let Some(mut backlog) = self.cx.backlog.take() else { return };
        let is_member = self.cx.myself().is_some();
        // At the job's end, the leader loses its quorum as the others exit.
        if !self.is_exiting() {
            backlog.set_leads(is_member && matches!(self.leader(), Leader::Here { .. }));
        }
        if is_member {
            backlog.on_state(&self.cx.job);
        }
        backlog.is_stopping = self.shutdown.is_leaving
            || matches!(self.cx.job.phase, Phase::Stopping | Phase::Stopped);
        backlog.is_proposing = self.leadership.as_ref().is_some_and(|it| it.planner.is_proposing());
        self.cx.effects.extend(backlog.poll(self.cx.at.now).map(Effect::Command));
        backlog.take_warnings().for_each(|line| self.cx.warn(format!("warning: {line}")));
        self.cx.backlog = Some(backlog);
    }
}
