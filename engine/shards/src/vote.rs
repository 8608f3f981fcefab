//! Prepares a rank's message for the vote at the end of a step. Usually that is its [`Ballot`] of
//! losses and norms. Large ballots are first tallied in a [`Relay`]: in each *leg*, one rank adds a
//! part of all ballots to the running [`Count`]. Only rank 0 then votes with any bytes.

use std::time::Instant;

use job_types::codec;
use trajectory::{Count, Relay, vote::Ballot};
use transport::collective::Communicator;

use crate::Result;

/// Enough bytes for a leg's losses and digests, and the partial norms of a model of 10,000 layers.
const MESSAGE_LIMIT: usize = 8 << 20;

/// Returns this rank's message. All ranks call it together, while they prepare (ST-1). `leaves`
/// counts `(micro-batches, losses in each)`. The gradient's squared norm is a sum over `blocks`.
pub fn cast(
    ballot: &Ballot,
    leaves: (u32, u32),
    blocks: u32,
    comm: &mut dyn Communicator,
    deadline: Instant,
) -> Result<Vec<u8>> {
    let Some(relay) = Relay::new(ballot.step, leaves, blocks, comm.size()) else {
        return Ok(codec::encode(ballot));
    };
    // Only a leg's tallier holds the tally, and sends it on in the next leg. The last is rank 0.
    let mut tally = None;
    for (leg, tallier) in relay.legs() {
        let mut outgoing = vec![Vec::new(); comm.size()];
        outgoing[tallier] = relay.message(leg, comm.rank(), ballot, tally);
        let received = comm.all_to_all_bytes(&outgoing, MESSAGE_LIMIT, deadline)?;
        tally = (tallier == comm.rank()).then(|| relay.count(&received)).transpose()?;
    }
    Ok(Count::ballot(tally))
}
