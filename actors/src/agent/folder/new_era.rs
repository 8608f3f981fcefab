//! Claims a new era in the ledger. It blocks.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use dcp::folder::Record;
use job::{Era, NodeId, plan::Timestamp, reforming::Pulse, unstable::JobState};

use super::{
    fate,
    ledger::{self, Contest, Founder},
    storage::SharedFolder,
};

/// An attempt to recover from quorum loss (LG-3).
pub struct NewEra {
    /// The era to claim.
    pub era: Era,
    /// The survivors that begin it.
    pub members: BTreeSet<NodeId>,
    /// The attempt is void if the storage heartbeat has moved on from this.
    pub last_pulse: Option<Pulse>,
    /// The state that it continues.
    pub previous: Arc<JobState>,
}

impl NewEra {
    /// Claims the era in the ledger, where one contender wins, and returns its first state.
    pub fn claim(
        &self,
        shared: &impl SharedFolder,
        address: SocketAddr,
        (authority, ca_pin): (String, String),
        at: Timestamp,
    ) -> Result<JobState, String> {
        let check = |records: &[(u64, Record)]| {
            if let Some(why) = fate::replacement(shared.folder(), records, &self.previous) {
                return Err(why);
            }
            let pulse = shared.read_pulse().filter(|pulse| pulse.era.0 + 1 >= self.era.0);
            if pulse != self.last_pulse {
                let why =
                    "a node with a quorum has just written a heartbeat to the checkpoint folder";
                return Err(why.into());
            }
            Ok(())
        };
        let nodes = self.members.iter().map(NodeId::to_string).collect();
        let founder = Founder { nodes, address: address.to_string(), ca_pin };
        match ledger::claim_era(shared.folder(), self.era, &founder, None, check)? {
            Contest::Won { checkpoints } => {
                let mut job =
                    ledger::next_era(&self.previous, self.era, authority, checkpoints, at);
                ledger::load_marks(shared.folder(), &mut job);
                Ok(job)
            }
            Contest::Lost(_) => Err("another node started the new era first".into()),
        }
    }
}

/// [`ledger::reform`] for the simulator, which restarts a job with the configuration of `spec`.
///
/// # Errors
/// As [`ledger::reform`].
pub fn restart_as(
    folder: &dcp::Folder,
    era: Era,
    founder: &Founder,
    spec: &job::spec::JobSpec,
) -> Result<Contest, String> {
    let state = JobState::found(spec.clone(), era, Timestamp(0));
    ledger::reform_with(folder, era, founder, Some(&super::settings::Settings::of(&state)))
}
