//! Prepares a rank's message for the vote at the end of a step. Usually that is its [`Ballot`] of
//! losses and norms. Large ballots are first tallied in a [`Relay`]: in each *leg*, one rank adds a
//! part of all ballots to the running [`Count`]. Only rank 0 then votes with any bytes.

use std::time::Instant;

use job_types::codec;
use trajectory::{
    unstable::{Count, Relay},
    vote::Ballot,
};
use transport::collective::Communicator;

use crate::Result;

/// Bytes for a leg's losses and digests, and the norm's partial sums of about 10,000 units.
const MESSAGE_LIMIT: usize = 8 << 20;

/// Returns this rank's message. `leaves` is `(micro-batches, losses of each)`, and `blocks` the
/// number of norm blocks. All ranks call it together, while they prepare (ST-1).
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
    let mut count = None;
    for (leg, counter) in relay.legs() {
        let mut parts = vec![Vec::new(); comm.size()];
        parts[counter] = relay.message(leg, comm.rank(), ballot, count);
        let received = comm.all_to_all_bytes(&parts, MESSAGE_LIMIT, deadline)?;
        count = (counter == comm.rank()).then(|| relay.count(&received)).transpose()?;
    }
    Ok(Count::ballot(count))
}
