//! The kinds of faults, and the phases in which they can fire.

use std::{fmt, str::FromStr};

use serde::{
    Deserialize, Serialize,
    de::value::{Error, StrDeserializer},
};

/// What a fault does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// SIGKILL to one worker.
    #[default]
    KillWorker,
    /// SIGKILL to a node's agent and workers.
    KillNode,
    /// The same, to the Raft leader.
    KillLeader,
    /// The same, to all nodes.
    KillAll,
    /// A preemption notice, then SIGKILL.
    Preempt,
    /// SIGSTOP to a node, and later SIGCONT.
    Pause,
    /// A node's workers run only part of the time.
    Slow,
    /// Nothing passes to or from a node.
    Partition,
    /// Nothing reaches a node.
    PartitionIn,
    /// Nothing leaves a node.
    PartitionOut,
    /// A node's traffic is delayed.
    Delay,
    /// Writes to the checkpoint folder fail with ENOSPC.
    StorageFull,
    /// Reads and writes of it fail with EIO.
    StorageError,
    /// All nodes are killed, and a bit of the latest checkpoint flips.
    DamageShard,
    /// A node flips a bit in its gradients.
    FlipGradient,
    /// A node with an empty disk joins.
    AddNode,
    /// A node is killed and stays away.
    RemoveNode,
    /// Writes to any file in the dump folder fail with ENOSPC.
    DiskFull,
    /// Reads, writes and syncs of them fail with EIO.
    DiskError,
    /// Buckets answer 403 AccessDenied.
    BucketDenied,
    /// Buckets answer 400 ExpiredToken.
    BucketExpired,
    /// Buckets answer 503 ServiceUnavailable.
    BucketError,
    /// Buckets do not answer.
    BucketHang,
    /// Buckets answer each request after a second, and one in fifty after 20 s.
    BucketSlow,
    /// Reads, writes and syncs of any file in the dump folder block.
    DiskHang,
    /// SIGSTOP to one worker, and later SIGCONT.
    PauseWorker,
    /// The same, to all workers.
    PauseWorkers,
    /// The same, to one agent.
    PauseAgent,
    /// The same, to all agents.
    PauseAgents,
    /// Each agent and worker runs only for moments, at random times.
    Starve,
    /// Nothing passes between any two nodes.
    NetworkDown,
    /// Some of a node's control packets are lost.
    PacketLoss,
    /// `elastic stop`, after which all nodes start again.
    Stop,
}

/// A phase of [`job::activity::Phase`], or a [point](actors::breakpoint::Point) outside of those.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    Starting,
    Connecting,
    Initializing,
    Loading,
    Resharding,
    Computing,
    Voting,
    Applying,
    Saving,
    Validating,
    Finishing,
    Stopping,
    /// Before the first node starts.
    Launching,
    /// Before a checkpoint is recorded in the ledger.
    Committing,
    /// Before the save of a stop.
    StopSaving,
    /// Before the save of the last step.
    FinalSaving,
    /// Before the export of the final weights.
    Exporting,
}

impl Kind {
    /// Whether it is a fault of a disk or of a bucket.
    #[must_use]
    pub fn is_outage(self) -> bool {
        self.is_disk() || self.is_bucket()
    }

    /// Whether it needs checkpoints in a bucket.
    #[must_use]
    pub fn is_bucket(self) -> bool {
        use Kind::{BucketDenied, BucketError, BucketExpired, BucketHang, BucketSlow};
        matches!(self, BucketDenied | BucketExpired | BucketError | BucketHang | BucketSlow)
    }

    pub(crate) fn is_disk(self) -> bool {
        matches!(self, Self::DiskFull | Self::DiskError | Self::DiskHang)
    }

    /// Whether it makes storage fail for a while, and does nothing else.
    pub(crate) fn is_storage(self) -> bool {
        self.is_outage() || matches!(self, Self::StorageFull | Self::StorageError)
    }

    /// Whether a fault of this kind may name a node.
    pub(crate) fn has_node(self) -> bool {
        !matches!(
            self,
            Self::KillLeader
                | Self::KillAll
                | Self::StorageFull
                | Self::StorageError
                | Self::DamageShard
                | Self::NetworkDown
                | Self::Stop
        )
    }

    /// Whether it hits all nodes unless the fault names one.
    pub(crate) fn hits_all(self) -> bool {
        use Kind::{NetworkDown, PauseAgents, PauseWorkers, Starve, Stop};
        self.is_outage() || matches!(self, PauseWorkers | PauseAgents | Starve | NetworkDown | Stop)
    }

    /// Whether a scenario that fires its faults in turn delays this kind until no outage is active.
    pub(crate) fn waits_for_outage(self) -> bool {
        self.hits_all() || matches!(self, Self::PauseWorker | Self::PauseAgent | Self::PacketLoss)
    }

    pub(crate) fn needs_proxy(self) -> bool {
        use Kind::{Delay, NetworkDown, PacketLoss, Partition, PartitionIn, PartitionOut};
        matches!(self, Partition | PartitionIn | PartitionOut | Delay | NetworkDown | PacketLoss)
    }
}

impl Phase {
    /// Whether a job passes through it again and again while it trains.
    pub(crate) fn recurs(self) -> bool {
        use Phase::{Applying, Committing, Computing, Saving, Validating, Voting};
        matches!(self, Computing | Voting | Applying | Saving | Validating | Committing)
    }

    /// Whether only disk and bucket faults can fire in it.
    pub(crate) fn is_for_outages(self) -> bool {
        matches!(self, Self::Launching | Self::StopSaving | Self::FinalSaving | Self::Exporting)
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::deserialize(StrDeserializer::<Error>::new(name)).map_err(|error| error.to_string())
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for Phase {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::deserialize(StrDeserializer::<Error>::new(name)).map_err(|error| error.to_string())
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use actors::breakpoint::Point;

    use super::*;

    /// The injector switches a fault on with a file of that name.
    #[test]
    fn names_are_those_of_the_files_that_a_job_looks_for() {
        for (kind, file) in [
            (Kind::BucketDenied, dcp::fault::BUCKET_DENIED),
            (Kind::BucketExpired, dcp::fault::BUCKET_EXPIRED),
            (Kind::BucketError, dcp::fault::BUCKET_ERROR),
            (Kind::BucketHang, dcp::fault::BUCKET_HANG),
            (Kind::BucketSlow, dcp::fault::BUCKET_SLOW),
        ] {
            assert_eq!(kind.to_string(), file);
        }
        for (phase, point) in [
            (Phase::Committing, Point::Committing),
            (Phase::StopSaving, Point::StopSaving),
            (Phase::FinalSaving, Point::FinalSaving),
            (Phase::Exporting, Point::Exporting),
        ] {
            assert_eq!(phase.to_string(), point.name());
        }
    }
}
