//! The unstable methods of a [`Witness`].

use std::time::Duration;

use super::Witness;
use crate::{Era, reforming::Begun};

/// How an agent learns of a newer era, or begins one.
pub trait EraChanges {
    /// Makes the next look read the whole ledger.
    fn rewind(&mut self);

    /// A peer says that the ledger has this era. Returns whether this node, of the era `own`, has to
    /// leave its own for it, once.
    fn hear_of(&mut self, own: Era, begun: Begun, now: Duration) -> bool;

    /// The era to begin, unless an attempt is under way. [`Witness::moved`] is to follow.
    fn begin(&mut self, own: Era) -> Option<Era>;
}

impl EraChanges for Witness {
    fn rewind(&mut self) {
        self.next_record = 0;
    }

    fn hear_of(&mut self, own: Era, begun: Begun, now: Duration) -> bool {
        let was_overtaken = self.is_overtaken();
        if begun.era > own {
            self.overtaken(begun, now);
        }
        self.is_overtaken() && !was_overtaken
    }

    fn begin(&mut self, own: Era) -> Option<Era> {
        let may = !self.moving && !self.finished;
        self.moving |= may;
        may.then(|| Era(self.newest(own).0 + 1))
    }
}
