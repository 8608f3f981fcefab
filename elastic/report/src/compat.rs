//! The event logs as released events.

use std::{io, path::Path};

use job::command::Event;

/// The committed events of a job, each once.
#[derive(Debug, Default)]
pub struct Events {
    live: crate::unstable::Events,
    released: Vec<Event>,
}

impl Events {
    /// Reads on in the log of the node with this folder. Returns the events that were not known.
    /// Torn lines and unknown kinds are skipped.
    ///
    /// # Errors
    /// Names the file that cannot be read.
    pub fn read(&mut self, node: &Path) -> io::Result<Vec<Event>> {
        let new = self.live.read(node);
        if !new.as_ref().is_ok_and(Vec::is_empty) {
            self.released =
                self.live.iter().filter_map(|event| event.clone().try_into().ok()).collect();
        }
        Ok(new?.into_iter().filter_map(|event| event.try_into().ok()).collect())
    }

    /// In commit order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.released.iter()
    }
}
