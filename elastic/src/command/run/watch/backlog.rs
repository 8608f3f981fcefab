//! Runs `checkpoint.command` at least once for each checkpoint that is due.
//!
//! The ledger is the queue, and a stored [`Position`] says how far the commands have come. So a new
//! leader, or a restarted job, goes on where the previous one stopped.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use actors::{
    agent::{Ended, Outcome, ledger},
    unstable::{
        Leader, Vitals,
        follow_up::{self, Done, MAX_WAITING, Position},
    },
};
use dcp::{Dir, Folder};
use job::{JobId, state::JobState, unstable::backoff};

use super::{
    command::AfterCheckpoint,
    outbox::{Closer, Status, lock, warn},
};

const POLL: Duration = Duration::from_millis(50);
/// The longest pause between two looks at a ledger that lacks a checkpoint, or fails.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Failed looks after which a node that exits gives up: 40 s to two minutes.
const LAST_ATTEMPTS: u32 = 12;
/// An unchanged position is written again, so that a purge of old files spares it.
const REFRESH: Duration = Duration::from_secs(3600);

pub(super) struct Backlog {
    known: Arc<Mutex<Known>>,
    done: Done,
    pub(super) closer: Closer,
}

/// What the agent has said.
#[derive(Default)]
struct Known {
    leads: bool,
    /// Whether the stored position has been read since this node began to lead.
    is_current: bool,
    /// The job, and its last checkpoint when this node entered it. Without a stored position, the
    /// command is new to the job, and starts after that one.
    entered: Option<(JobId, Position)>,
    due: Vec<Position>,
}

impl Backlog {
    pub(super) fn start(command: AfterCheckpoint, done: &Done) -> Result<Self, String> {
        done.set(Position::default());
        let known = Arc::<Mutex<Known>>::default();
        let mut runner = Runner {
            command,
            known: Arc::clone(&known),
            done: done.clone(),
            folder: None,
            stored: None,
        };
        let closer =
            Closer::spawn(("checkpoint.command", "checkpoints"), move |status| runner.run(status))?;
        Ok(Self { known, done: done.clone(), closer })
    }

    pub(super) fn on_vitals(&self, vitals: &Vitals) {
        if vitals.is_member {
            self.update(&vitals.state, matches!(vitals.leader, Leader::Here { .. }));
        }
    }

    /// The node that commits the job's end runs what is left.
    pub(super) fn on_last_event(&self, leads: bool) {
        lock(&self.known).leads = leads;
    }

    pub(super) fn on_end(&self, ended: &Ended) {
        let mut known = lock(&self.known);
        known.leads = match ended.outcome {
            // A job that had finished before this node started elects no leader.
            Outcome::Finished if known.entered.is_none() => ended.speaks,
            Outcome::Finished | Outcome::Stopped | Outcome::Failed(..) => known.leads,
            Outcome::Left | Outcome::Interrupted | Outcome::Fenced(_) | Outcome::Refused(_) => {
                false
            }
        };
    }

    fn update(&self, state: &JobState, leads: bool) {
        let (mut known, due) = (lock(&self.known), Vec::from_iter(follow_up::due(state)));
        known.entered.get_or_insert((state.spec.job, due.last().copied().unwrap_or_default()));
        (known.leads, known.is_current) = (leads, known.is_current && leads);
        let done = self.done.get().filter(|_| known.is_current);
        let mut lost = std::mem::replace(&mut known.due, due);
        lost.retain(|old| done.is_some_and(|done| *old > done) && !known.due.contains(old));
        drop(known);
        for Position { step, .. } in lost {
            warn(&format!(
                "checkpoint.command: step {step} is skipped: it was set aside, or more than \
                 {MAX_WAITING} checkpoints were waiting"
            ));
        }
    }
}

struct Runner {
    command: AfterCheckpoint,
    known: Arc<Mutex<Known>>,
    done: Done,
    folder: Option<Folder>,
    /// The position that this node wrote last, and when.
    stored: Option<(Position, Instant)>,
}

impl Runner {
    fn run(&mut self, status: &Status) {
        let (mut misses, mut last_attempts, mut has_warned) = (0, 0..LAST_ATTEMPTS, false);
        while status.sleep(Duration::ZERO) {
            // The agent has completed its writes by then, so one more look finds everything.
            let is_closed = !status.stays_open(Duration::ZERO);
            let looks = self.has_work(is_closed);
            let result = if looks { self.advance(status) } else { Ok(false) };
            if let (false, Err(why)) =
                (std::mem::replace(&mut has_warned, result.is_err()), &result)
            {
                warn(&format!("checkpoint.command: {why}; retrying"));
            }
            misses = if looks && result != Ok(true) { LAST_ATTEMPTS.min(misses + 1) } else { 0 };
            let pause = backoff(POLL, MAX_PAUSE, misses.saturating_sub(1));
            match result {
                Ok(true) => {}
                _ if !is_closed => _ = status.stays_open(pause),
                Err(_) if last_attempts.next().is_some() => _ = status.sleep(pause),
                _ => return,
            }
        }
    }

    fn has_work(&self, is_closed: bool) -> bool {
        let (known, done) = (lock(&self.known), self.done.get());
        known.leads
            && (is_closed
                || !known.is_current
                || !self.is_stored()
                || known.due.last().copied() > done)
    }

    fn is_stored(&self) -> bool {
        self.stored
            .is_some_and(|(stored, at)| Some(stored) == self.done.get() && at.elapsed() < REFRESH)
    }

    /// Stores the position, and runs the next command. Returns whether there was one.
    fn advance(&mut self, status: &Status) -> Result<bool, String> {
        let (entered, is_stored) = (lock(&self.known).entered, self.is_stored());
        let folder = match &mut self.folder {
            Some(folder) => folder,
            empty => empty.insert(Folder::look(
                Dir::at(&self.command.folder).map_err(|error| error.to_string())?,
            )),
        };
        // `--fresh` may have given the folder to another job.
        let is_ours = |owner: &JobId| entered.is_none_or(|(job, _)| job == *owner);
        let Some(job) = ledger::owner(folder)?.filter(is_ours) else { return Ok(false) };
        let read = follow_up::read(folder, job)?;
        let first = entered.map(|(_, newest)| self.stored.map_or(newest, |(stored, _)| stored));
        let Some(done) = read.or(first) else { return Ok(false) };
        let done = done.max(self.done.get().unwrap_or_default());
        self.done.set(done);
        lock(&self.known).is_current = true;
        // Commands go on while the folder is full: they may be what lets retention make room.
        let mut written = Ok(());
        if read != Some(done) || !is_stored {
            written = follow_up::write(folder, job, done);
            self.stored = written.is_ok().then(|| (done, Instant::now())).or(self.stored);
        }
        for (position, commit) in follow_up::due_in(folder)? {
            if position > done && folder.holds(&commit).map_err(|error| error.to_string())? {
                if self.command.run(job, &folder.dir_of(&commit).path(), commit.step, status)? {
                    self.done.set(position);
                }
                return Ok(true);
            }
        }
        written.map(|()| false).map_err(|error| format!("cannot record its progress: {error}"))
    }
}
