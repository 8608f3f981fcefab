//! Batches the renewal of leases. The leader answers a heartbeat only after a *round*, in which a
//! quorum confirms that it still leads. The round must begin after the heartbeat arrived (LS-1).

use std::time::Duration;

use job_types::StoreId;

use super::Leader;

/// A round asks every member. With 16,000 nodes this allows one round in a heartbeat interval, and
/// with 100 it makes no difference.
const ROUND_INTERVAL_PER_MEMBER: Duration = Duration::from_micros(5);

/// A heartbeat that waits for a quorum round before it is answered (LS-1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beat {
    /// The sender's store, or `None` for the leader's own heartbeat.
    pub from: Option<StoreId>,
    /// When it was sent, on the sender's clock.
    pub sent_micros: u64,
}

#[derive(Debug)]
pub(super) struct Rounds {
    /// Beats to answer after the next round.
    waiting: Vec<Beat>,
    is_running: bool,
    /// The earliest start of the next round.
    next: Duration,
}

impl Rounds {
    pub(super) fn new(now: Duration) -> Self {
        Self { waiting: Vec::new(), is_running: false, next: now }
    }

    pub(super) fn enqueue(&mut self, beat: Beat) {
        self.waiting.push(beat);
    }
}

impl Leader {
    /// Begins a round in which a quorum confirms this leader, and returns the heartbeats to answer
    /// after it. Rounds run one at a time, and less often in a large group. The leader's own
    /// heartbeat waits for a second one, unless the leader is alone.
    pub fn begin_round(&mut self, now: Duration) -> Option<Vec<Beat>> {
        let members = self.view.heard.len();
        let rounds = &mut self.rounds;
        let is_needed = match rounds.waiting[..] {
            [] => false,
            [Beat { from: None, .. }] => members <= 1,
            _ => true,
        };
        if rounds.is_running || !is_needed || now < rounds.next {
            return None;
        }
        rounds.is_running = true;
        rounds.next = now + ROUND_INTERVAL_PER_MEMBER * members as u32;
        Some(std::mem::take(&mut rounds.waiting))
    }

    /// Reports that the round has succeeded or failed.
    pub fn round_ended(&mut self) {
        self.rounds.is_running = false;
    }
}
