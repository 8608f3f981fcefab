//! Claims a new era after a quorum loss: survivors race to append the era's record to the ledger,
//! and the winner builds the era's first state. These functions block.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use dcp::folder::Record;
use job::{plan::Timestamp, reforming::Pulse, state::JobState};
use job_types::{Era, NodeId};

use super::{
    job_status,
    ledger::{self, Contest, Founder},
    storage::SharedFolder,
};

/// An attempt to recover from quorum loss (LG-3).
pub struct NewEra {
    /// The era to claim.
    pub era: Era,
    /// The survivors that begin the era.
    pub members: BTreeSet<NodeId>,
    /// The last storage heartbeat that this node saw. The claim fails if the heartbeat has changed.
    pub last_pulse: Option<Pulse>,
    /// The state that the era continues.
    pub previous: Arc<JobState>,
}

impl NewEra {
    /// Claims the era, and returns its first state. `authority` is the era's certificate authority
    /// with its private key, and `ca_pin` is that authority's fingerprint.
    pub fn claim(
        &self,
        shared: &impl SharedFolder,
        address: SocketAddr,
        (authority, ca_pin): (String, String),
        at: Timestamp,
    ) -> Result<JobState, String> {
        let check = |records: &[(u64, Record)]| {
            if let Some(why) = job_status::why_replaced(shared.folder(), records, &self.previous) {
                return Err(why);
            }
            // A heartbeat from before the previous era is from a group that is already replaced.
            let heartbeat = shared.read_pulse().filter(|beat| beat.era.0 + 1 >= self.era.0);
            if heartbeat != self.last_pulse {
                let why =
                    "a node with a quorum has just written a heartbeat to the checkpoint folder";
                return Err(why.into());
            }
            Ok(())
        };
        let nodes = self.members.iter().map(NodeId::to_string).collect();
        let founder = Founder { nodes, address: address.to_string(), ca_pin };
        let new_settings = None;
        match ledger::claim_era(shared.folder(), self.era, &founder, new_settings, check)? {
            Contest::Won { checkpoints } => {
                let mut job =
                    ledger::next_era(&self.previous, self.era, authority, checkpoints, at);
                // The marks say which checkpoints are recovery checkpoints.
                ledger::load_marks(shared.folder(), &mut job);
                Ok(job)
            }
            Contest::Lost(_) => Err("another node started the new era first".into()),
        }
    }
}

/// Claims `era` for a restart with the configuration of `spec`. Only the simulator calls this.
/// Fails if the folder cannot be read or written.
pub fn restart_as(
    folder: &dcp::Folder,
    era: Era,
    founder: &Founder,
    spec: &job::spec::JobSpec,
) -> Result<Contest, String> {
    let state = JobState::found(spec.clone(), era, Timestamp(0));
    ledger::reform(folder, era, founder, Some(&super::settings::Settings::of(&state)))
}
