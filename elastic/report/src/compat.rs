//! The stable API of the event reader. It wraps the internal (`live`) reader, and omits the events
//! that the published (`released`) [`Event`] enum cannot represent.

use std::{io, path::Path};

use job::command::Event;

/// The committed events of a job, each once.
#[derive(Debug, Default)]
pub struct Events {
    live: crate::unstable::Events,
    released: Vec<Event>,
}

impl Events {
    /// Reads the new lines of the log in a node's folder, and returns the events not seen before.
    /// Torn lines and unknown kinds are skipped. Fails if a file cannot be read, and names it.
    pub fn read(&mut self, node: &Path) -> io::Result<Vec<Event>> {
        let new = self.live.read(node);
        // Rebuild the list: new events may belong in its middle, and a failed read may add some.
        if !new.as_ref().is_ok_and(Vec::is_empty) {
            self.released =
                self.live.iter().filter_map(|event| event.clone().try_into().ok()).collect();
        }
        Ok(new?.into_iter().filter_map(|event| event.try_into().ok()).collect())
    }

    /// Iterates over the events in commit order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.released.iter()
    }
}
