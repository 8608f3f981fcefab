//! Names each wait of an agent or of the planner, and derives its length from [`Timeouts`]. A
//! *survivor* is a node without a quorum, and a *storage heartbeat* a leader's write to the folder.
//! `suspect` is the silence that evicts a node, and `reform` the one after which an era may start.

use std::time::Duration;

use settings::timeouts::Timeouts;

use crate::{access, era::Claim, planner::Limits};

/// Shortest interval of a repeated request to a bucket. GCS allows one write a second to an object.
pub const BUCKET_INTERVAL: Duration = Duration::from_millis(1200);
/// How much later a storage heartbeat may show in a bucket: one interval and a few retries.
const BUCKET_DELAY: Duration = Duration::from_secs(5);

/// A wait of an agent. A `latency` is the time of one request to the checkpoint folder.
#[derive(Clone, Copy, Debug)]
pub enum Deadline {
    /// The leader renews leases at most this often.
    LeaseRound,
    /// No leader has answered for longer than an election takes.
    QuorumLost,
    /// A seal waits this long for the storage heartbeat that names it (GRAY-1).
    WriteAhead,
    /// Other nodes write the storage heartbeat if the leader's is this late (STORE-3).
    HeartbeatOverdue { is_bucket: bool },
    /// A storage heartbeat that was seen this recently shows a live leader.
    HeartbeatRecent { latency: Duration },
    /// A starting node takes a job whose storage heartbeat stands still this long for dead.
    HeartbeatStopped { is_bucket: bool },
    /// A node is cut off if the leader wrote a storage heartbeat this long after its last answer.
    CutOff { latency: Duration },
    /// The folder is a copy of the job's. A network file system may cache a file for a minute.
    FolderIsCopy,

    /// A silent survivor is forgotten. A link that flaps faster delays a new era only once.
    ForgetPeer,
    /// Voters that have just met get this long to elect a leader.
    Election,
    /// A rollback waits for silent nodes for as long as it would take to redo the work (GRAY-1).
    SilentHolder { unsaved: Duration },
    /// The job's silence after which a survivor claims an era. `turn` survivors try before it.
    Claim { claim: Claim, turn: u32, unsaved: Duration },
    /// The `wait` of a claim, extended for slow storage, where a leader's heartbeat shows later.
    ClaimOnStorage { wait: Duration, is_bucket: bool, latency: Duration },
    /// After its verdict has changed, a survivor gives those before it this long to claim.
    Turn { turn: u32 },
    /// A survivor's own writes must work for so long that a live group would have written too
    /// (STORE-3). After an outage, that group's requests may still be waiting for a retry.
    WritesWork { had_outage: bool, is_bucket: bool, latency: Duration },
    /// The winner of an era keeps its connections open, so that its peers get the news.
    SpreadNews,
    /// A survivor that still waits tells the user why.
    ExplainWait,
    /// Survivors stop announcing themselves, so that a new node can restart the job.
    StopAnnouncing,
    /// A leaving node stays this long for a new era that needs its state (STOP-2).
    StayForEra { latency: Duration },
    /// A node without a leader and without the job's folder exits (RES-3). If it had a rank, it
    /// first stays for as long as the job would wait for it (GRAY-1).
    NoFolder { had_rank: bool },

    /// A node gives up joining.
    Join,
    /// The first node of `--join` has restarted the job by now, unless the job is running.
    FirstNodeRestart { is_bucket: bool },
    /// A refused node waits for the first node, which may replace or change the job.
    RefusalIsFinal,
    /// The interval between two attempts to connect to a peer.
    Redial,
    /// A node under a preemption notice reserves this long to stop its ranks and to exit.
    ExitMargin,
    /// A worker is halfway to becoming a suspect.
    WorkerLags,
    /// A rank without progress is named in the status. Ranks that work report it this often.
    RankIsSlow,
    /// A longer gap between two samples, taken every `beats`, means that a process was suspended.
    SampleGap { beats: u32 },
    /// A node whose load moves no bytes stands by. That then takes a few more seconds (LOAD-2).
    ReadStall,
    /// A slow worker stands by this long the first time (SLOW-1).
    FirstStandby,
    /// A time without a step after which the user is told (ALERT-1).
    Stall,
    /// Replaces [`Self::Stall`] while ranks are at work, as in a load or an evaluation.
    BusyStall,
}

impl Deadline {
    /// The length of the wait.
    #[must_use]
    pub fn of(self, timeouts: &Timeouts) -> Duration {
        let only_if = |condition, wait| if condition { wait } else { Duration::ZERO };
        // The winner of an era makes three more requests, and then writes its storage heartbeat.
        let first_heartbeat = |latency: Duration| latency * 4;
        match self {
            Self::LeaseRound => timeouts.beat * 3 / 4,
            Self::QuorumLost | Self::WriteAhead => timeouts.lease * 2,
            Self::HeartbeatOverdue { is_bucket } => {
                (timeouts.reform * 2 / 3).max(only_if(is_bucket, BUCKET_INTERVAL * 2))
            }
            Self::HeartbeatRecent { latency } => timeouts.reform + latency * 2,
            Self::HeartbeatStopped { is_bucket } => {
                timeouts.reform + only_if(is_bucket, BUCKET_DELAY)
            }
            Self::CutOff { latency } => timeouts.lease * 4 + latency * 2,
            Self::FolderIsCopy => access::patience(timeouts.step) * 3,

            Self::ForgetPeer => timeouts.reform * 5,
            Self::Election => timeouts.suspect * 3,
            Self::SilentHolder { unsaved } => unsaved.clamp(timeouts.step, timeouts.long_phase()),
            Self::Claim { claim, turn, unsaved } => {
                let step = Self::SilentHolder { unsaved }.of(timeouts);
                let delay = claim.delay(&Timeouts { step, ..*timeouts });
                timeouts.reform + delay + timeouts.budget * turn
            }
            Self::ClaimOnStorage { wait, is_bucket, latency } => {
                wait.max(only_if(is_bucket, BUCKET_DELAY)) + first_heartbeat(latency)
            }
            Self::Turn { turn } => only_if(turn > 0, timeouts.reform) + timeouts.budget * turn,
            Self::WritesWork { had_outage, is_bucket, latency } => {
                let retry = if is_bucket { timeouts.join } else { timeouts.reform };
                let rest_of_silence = timeouts.reform - Self::QuorumLost.of(timeouts);
                rest_of_silence + first_heartbeat(latency) + only_if(had_outage, retry)
            }
            Self::SpreadNews => timeouts.beat / 2,
            Self::ExplainWait => timeouts.reform * 2,
            Self::StopAnnouncing => timeouts.long_phase() + timeouts.step,
            Self::StayForEra { latency } => {
                timeouts.step + timeouts.reform * 3 + first_heartbeat(latency) * 4
            }
            Self::NoFolder { had_rank } => timeouts.step + only_if(had_rank, timeouts.long_phase()),

            Self::Join => timeouts.join * 6,
            Self::FirstNodeRestart { is_bucket } => {
                timeouts.reform + only_if(is_bucket, BUCKET_DELAY * 2)
            }
            Self::RefusalIsFinal => timeouts.join * 4,
            Self::Redial => timeouts.beat * 2,
            Self::ExitMargin => timeouts.seal * 2,
            Self::WorkerLags => timeouts.suspect / 2,
            Self::RankIsSlow => timeouts.step / 4,
            Self::SampleGap { beats } => timeouts.beat * beats * 2,
            Self::ReadStall => access::patience(timeouts.step) * 2 / 3,
            Self::FirstStandby => timeouts.step * 30,
            Self::Stall => (timeouts.step / 2).min(Duration::from_secs(30)),
            Self::BusyStall => timeouts.step * 60,
        }
    }
}

impl Claim {
    /// How long a node with this claim waits after the job's silence of [`Timeouts::reform`].
    #[must_use]
    pub fn delay(self, timeouts: &Timeouts) -> Duration {
        match self {
            Self::Restart { is_first: true } => Duration::ZERO,
            Self::Continue => timeouts.suspect,
            Self::Save => timeouts.suspect + timeouts.reform,
            Self::Restart { is_first: false } => timeouts.join,
            Self::RollBack => timeouts.suspect + timeouts.step.max(timeouts.reform * 2),
        }
    }
}

impl From<&Timeouts> for Limits {
    fn from(timeouts: &Timeouts) -> Self {
        Self {
            suspect: timeouts.suspect,
            lease: timeouts.lease,
            seal: timeouts.seal,
            step: timeouts.step,
            accusation: timeouts.beat * 3,
            settle: timeouts.beat,
            settle_max: timeouts.budget * 2,
        }
    }
}

/// A wait of the planner.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PlannerDeadline {
    /// The longest delay of a heartbeat that reports a storage probe.
    ProbeReport,
    /// A node is halfway to becoming a suspect.
    NodeLags,
    /// The least cost worth waiting to avoid, and a cap for silent nodes. It never stretches.
    ShortWait,
    /// The least wait for a silent member, if the measured cost is not the whole cost (GRAY-3).
    Grace,
    /// A member must answer a plan that lets it finish its step.
    SealAfterStep,
    /// The first plan of an era waits for the survivors that are still entering it.
    Gather { lacks_state: bool },
    /// A job with too few nodes saves. A crashed worker is often back sooner.
    SaveWhileIdle,
    /// The head start of a save before a departure. If it ends by then, no handover is needed.
    SaveAlone,
    /// Nodes poll once a second, so the notices of one wave reach the leader within this time.
    Wave,
    /// The job no longer counts on an upload that has stood still, or lacked a node, for this long.
    UploadStall,
}

impl PlannerDeadline {
    pub(crate) fn of(self, limits: &Limits) -> Duration {
        match self {
            Self::ProbeReport => limits.seal / 2,
            Self::NodeLags => limits.suspect / 2,
            Self::ShortWait => limits.lease * 7,
            Self::Grace => limits.suspect * 4,
            Self::SealAfterStep => limits.seal + limits.step,
            Self::Gather { lacks_state: false } => limits.seal * 2,
            Self::Gather { lacks_state: true } => limits.seal * 2 + limits.step,
            Self::SaveWhileIdle => limits.seal * 4,
            Self::Wave => limits.seal.min(Duration::from_millis(1600)),
            Self::UploadStall => limits.seal * 4,
            Self::SaveAlone => limits.seal / 2,
        }
    }
}
