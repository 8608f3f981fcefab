//! One node's lease (LS-1), and its recovery from quorum loss (LG-3), as a state machine.
//!
//! The agent passes in what happens, and performs the [`Action`]s that result. This file has the
//! lease and the changes of era. `outage` decides what a node without a quorum does, `folder` keeps
//! what it has read in the checkpoint folder, and `heartbeat` decides when it writes there.
//! A [`Pulse`] is the *storage heartbeat*, which a group with a quorum keeps writing to the folder.

pub mod folder;
pub mod heartbeat;
pub mod outage;
pub mod prober;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use job_types::{Era, NodeId};
use settings::timeouts::Timeouts;

use crate::{
    deadlines::Deadline,
    era::{SealId, Survivor, Verdict},
    reforming::{Begun, Pulse},
    state::JobState,
};
use folder::{FolderWatch, Sight};
use heartbeat::{HeartbeatWriter, StorageHeartbeat};
use outage::Outage;
use prober::Prober;

/// A snapshot of the agent that runs the state machine, passed in with each input.
pub struct Host<'a> {
    pub now: Duration,
    pub name: &'a NodeId,
    pub boot: u64,
    pub job: &'a JobState,
    /// The timeouts for suspecting other nodes, which grow during an overload (GRAY-2).
    pub stretched: Timeouts,
    pub prober: &'a Prober,
    pub is_bucket: bool,
}

impl Host<'_> {
    fn since(&self, earlier: Duration) -> Duration {
        self.now.saturating_sub(earlier)
    }
}

/// What the agent is to do.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Warn(String),
    /// Warns at most once a minute.
    WarnRarely(String),
    /// Reads the storage heartbeat, the ledger from this record on, and perhaps peers' addresses.
    ReadFolder {
        from: u64,
        finds_peers: bool,
    },
    WriteHeartbeat(StorageHeartbeat),
    /// Writes the survivors' heartbeat, which keeps new nodes from restarting the job without them.
    Announce,
    /// Finds out whether the job has ended or was replaced.
    LookUpStatus,
    /// Asks the former member at this address whether it is in the next era.
    FindEra(SocketAddr),
    /// Tells the peers of an era, because some may be unable to read the ledger.
    TellPeers(Begun),
    /// Appends an era to the ledger, unless the storage heartbeat has moved on from `last_pulse`.
    ClaimEra {
        era: Era,
        verdict: Verdict,
        waited: Duration,
        last_pulse: Option<Pulse>,
    },
    EnterEra(Begun),
    Exit(Exit),
}

/// Why the agent of this era ends.
#[derive(Debug, PartialEq, Eq)]
pub enum Exit {
    /// The node continues in a newer era, with its workers.
    NextEra,
    Finished,
    /// The node was told to leave, and nobody can take its state.
    Left,
    /// The job was stopped while this node restarted.
    Stopped,
    /// The node can find no leader.
    Lost(String),
    /// A newer era does not let the node in.
    Refused(String),
}

/// How far the node is with a change of era. An [`Outage`] may begin or end in any phase: a node
/// with a lease may have to enter a newer era, and the quorum may return during a claim.
#[derive(Clone, Copy, Debug)]
enum Phase {
    /// No attempt is under way. The node enters a newer era no earlier than `retry_at`.
    Idle { retry_at: Duration, refused_since: Option<Duration> },
    /// It is appending a new era to the ledger.
    Claiming,
    /// It has won that era, and has told its peers.
    Won { at: Duration },
    /// It is asking the members of a newer era to let it in.
    Entering { refused_since: Option<Duration> },
}

#[derive(Debug)]
pub struct Quorum {
    timeouts: Timeouts,
    phase: Phase,
    /// `None` while a leader answers.
    outage: Option<Outage>,
    lease_until: Duration,
    folder: FolderWatch,
    writer: HeartbeatWriter,
    /// The latest report of each peer without a quorum, and when it came.
    peers: BTreeMap<NodeId, (Duration, Survivor)>,
    /// When a voter last became one of these peers.
    met_voter_at: Duration,
    /// The newest seal that a storage heartbeat or a peer has named.
    newest_seal: SealId,
    /// The folder says that the job has ended, and that nobody has started it since.
    has_ended: bool,
    /// When the next [`Action::Announce`] and [`Action::LookUpStatus`] are due. `None` during one.
    announce_at: Option<Duration>,
    look_up_at: Option<Duration>,
    find_era_at: Duration,
    actions: Vec<Action>,
}

impl Quorum {
    #[must_use]
    pub fn new(timeouts: Timeouts, now: Duration) -> Self {
        Self {
            timeouts,
            phase: Phase::Idle { retry_at: now, refused_since: None },
            outage: None,
            lease_until: Duration::ZERO,
            folder: FolderWatch::new(now),
            writer: HeartbeatWriter::new(now),
            peers: BTreeMap::new(),
            met_voter_at: Duration::ZERO,
            newest_seal: SealId::default(),
            has_ended: false,
            announce_at: Some(now),
            look_up_at: Some(now),
            find_era_at: now,
            actions: Vec::new(),
        }
    }

    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    pub fn folder(&self) -> &FolderWatch {
        &self.folder
    }

    pub fn folder_mut(&mut self) -> &mut FolderWatch {
        &mut self.folder
    }

    /// Whether the ledger has a newer era. Nothing is trained, answered or decided then.
    pub fn is_overtaken(&self) -> bool {
        self.folder.newer_era().is_some()
    }

    pub fn lease_until(&self) -> Duration {
        self.lease_until
    }

    /// The time since the newest answered heartbeat was sent.
    pub fn unanswered_for(&self, now: Duration) -> Duration {
        self.folder.awake_since(self.lease_until.saturating_sub(self.timeouts.lease), now)
    }

    pub fn is_lost(&self, now: Duration) -> bool {
        self.unanswered_for(now) > Deadline::QuorumLost.of(&self.timeouts)
    }

    /// The time since the network or the checkpoint folder last showed a leader with a quorum.
    pub fn silence(&self, now: Duration) -> Duration {
        self.unanswered_for(now).min(self.folder.unchanged_for(now))
    }

    /// Whether a group with a quorum has written a storage heartbeat recently, and long after it
    /// last answered this node.
    pub fn is_cut_off(&self, host: &Host<'_>) -> bool {
        let latency = host.prober.latency();
        let age = host.since(self.folder.written_after);
        self.silence(host.now) < Deadline::HeartbeatRecent { latency }.of(&self.timeouts)
            && self.unanswered_for(host.now) > age + Deadline::CutOff { latency }.of(&self.timeouts)
    }

    /// Whether this node's folder is only a copy: the leader's writes have long been missing in it.
    pub fn has_copy_of_folder(&self, now: Duration) -> bool {
        let age = now.saturating_sub(self.folder.written_after);
        self.folder.is_shared() == Some(false) && age > Deadline::FolderIsCopy.of(&self.timeouts)
    }

    /// The leader has answered the heartbeat that was `sent` then, and names its storage heartbeat.
    pub fn on_answer(&mut self, sent: Duration, pulse: Option<Pulse>, now: Duration) {
        if let Some(pulse) = pulse {
            self.folder.on_named(pulse);
        }
        self.writer.on_named(pulse, now);
        // LS-1: the lease runs from when the heartbeat was sent. A time in the future is from the
        // clock of a machine that had this store before.
        if !self.is_overtaken() && sent <= now {
            self.lease_until = self.lease_until.max(sent + self.timeouts.lease);
        }
    }

    /// Reads and writes the folder when that is due. A storage heartbeat names `next_seal`.
    pub fn tick(&mut self, host: &Host<'_>, next_seal: SealId) {
        let is_unanswered = self.unanswered_for(host.now) > self.timeouts.reform;
        if is_unanswered && self.folder.is_finished() {
            self.actions.push(Action::Warn("the ledger says that the job is finished".into()));
            return self.actions.push(Action::Exit(Exit::Finished));
        }
        if let Some(from) = self.folder.begin_read(&self.timeouts, host.now) {
            let finds_peers = is_unanswered || self.silence(host.now) > self.timeouts.lease;
            self.actions.push(Action::ReadFolder { from, finds_peers });
        }
        self.write_heartbeat_as_deputy(host, next_seal);
        self.enter_newer_era(host);
    }

    /// Takes the result of [`Action::ReadFolder`].
    pub fn on_read(&mut self, host: &Host<'_>, sight: Result<Sight, String>, is_exiting: bool) {
        let sight = sight.map_err(|why| self.actions.push(Action::WarnRarely(why))).ok();
        let pulse = sight.as_ref().and_then(|sight| sight.pulse);
        if let Some(pulse) = pulse.filter(|pulse| pulse.era >= host.job.era) {
            self.newest_seal = self.newest_seal.max(StorageHeartbeat::from(pulse).seal);
        }
        if let Some(begun) = self.folder.on_read(host.job.era, sight, &self.timeouts, host.now) {
            self.report_newer_era(host, begun);
        }
        if !is_exiting {
            self.enter_newer_era(host);
        }
    }

    /// A peer says that the ledger has this era.
    pub fn on_era_begun(&mut self, host: &Host<'_>, begun: Begun) {
        if let Some(begun) = self.folder.on_era(host.job.era, begun, host.now) {
            self.report_newer_era(host, begun);
        }
    }

    /// [`Action::ClaimEra`] has succeeded.
    pub fn on_era_won(&mut self, begun: Begun, now: Duration) {
        self.actions.push(Action::TellPeers(begun));
        self.phase = Phase::Won { at: now };
    }

    /// [`Action::ClaimEra`] has failed, or [`Action::EnterEra`] has ended.
    pub fn on_attempt_ended(&mut self, has_entered: bool, now: Duration) {
        if let (Phase::Claiming, Some(outage)) = (self.phase, &mut self.outage) {
            outage.writable_since = None;
        }
        self.phase = Phase::Idle { retry_at: now + self.timeouts.lease, refused_since: None };
        if has_entered {
            self.actions.push(Action::Exit(Exit::NextEra));
        }
    }

    /// Handles a newer era's refusal to admit this node. RES-3: a refusal may be temporary, and an
    /// outage of UDP looks like one, so the node exits only after a long time.
    pub fn on_refused(&mut self, why: &str, now: Duration) {
        let since = match self.phase {
            Phase::Entering { refused_since } => refused_since.unwrap_or(now),
            _ => now,
        };
        // The newer era may have died, and its address may belong to another job by now.
        let is_alive = self.silence(now) <= self.timeouts.join;
        let refused_since = is_alive.then_some(since);
        self.phase = Phase::Idle { retry_at: now + self.timeouts.lease, refused_since };
        let line = format!("cannot join the group that continues the job: {why}");
        if is_alive && now.saturating_sub(since) > self.timeouts.long_phase() {
            self.actions.push(Action::Exit(Exit::Refused(line)));
        } else if is_alive && now.saturating_sub(since) > self.timeouts.reform {
            self.actions.push(Action::WarnRarely(line));
        }
    }

    fn enter_newer_era(&mut self, host: &Host<'_>) {
        if let Phase::Idle { retry_at, refused_since } = self.phase
            && host.now >= retry_at
            && let Some(begun) = self.folder.newer_era()
        {
            self.phase = Phase::Entering { refused_since };
            self.actions.push(Action::EnterEra(begun.clone()));
        }
    }

    fn report_newer_era(&mut self, host: &Host<'_>, begun: Begun) {
        let era = begun.era;
        self.actions.push(Action::Warn(format!(
            "the job has moved on to era {era}: this node is leaving the previous era"
        )));
        // Another job's ledger says nothing about this one.
        if host.prober.has_worked() && !host.prober.is_other_folder() {
            self.actions.push(Action::TellPeers(begun));
        }
    }
}
