//! Wraps each collective of a [`HostMesh`]: logs it in the flight recorder (`track`), keeps the
//! first error (`root`), and tells the peers why the mesh has failed or closed.

use super::wire::frame::{Notice, Op};
use crate::collective::{
    Communicator, Error, HostMesh,
    flight_recorder::{State, Track},
};

impl HostMesh {
    /// Runs one operation. After an error, every later operation returns the same error.
    pub(crate) fn operate<T>(
        &mut self,
        op: Op,
        run: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.conduct(op, State::Done, |mesh, _| run(mesh))
    }

    /// Like [`Self::operate`], but passes `run` the operation's number in the flight recorder, and
    /// records `state` if it succeeds.
    pub(crate) fn conduct<T>(
        &mut self,
        op: Op,
        state: State,
        run: impl FnOnce(&mut Self, u64) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if let Some(root) = &self.root {
            return Err(root.clone());
        }
        let span = tracing::trace_span!(target: "profile", "communication", name = op.name());
        let _span = span.entered();
        let number = self.track.begin(op.name());
        self.wire.missing.clear();
        self.wire.kind = 0; // No reduction is in progress.
        self.running = true;
        let result = run(self, number);
        self.running = false;
        match result {
            Ok(done) => {
                // `land` adds no blocked time: a connect is part of `split`, or of no operation.
                let end = if op == Op::Connect { Track::land } else { Track::end };
                end(&self.track, number, state);
                Ok(done)
            }
            Err(mut error) => {
                self.give_up(&error);
                if let Error::Deadline { waiting_for, .. } = &mut error {
                    self.wire.keep_silent(waiting_for); // Blame only the ranks that stay silent.
                    self.root = Some(error.clone());
                }
                let mut missing = std::mem::take(&mut self.wire.missing);
                if missing.is_empty() {
                    missing.extend(error.peer());
                }
                self.track.end(number, State::Failed { why: error.to_string(), missing });
                Err(error)
            }
        }
    }

    /// Keeps `error`, and sends it to all peers. If it came from a peer, it keeps its reporter.
    fn give_up(&mut self, error: &Error) {
        self.root = Some(error.clone());
        let mut heard = self.wire.peers.iter().flatten().filter_map(|(_, link)| link.heard());
        let reporter = self.origin.names[self.rank()];
        let own_notice = || Notice { error: error.clone(), reporter };
        let notice =
            heard.find(|notice| notice.error == *error).cloned().unwrap_or_else(own_notice);
        self.origin.family.failed.get_or_init(|| notice.clone());
        for (_, (stream, link)) in self.wire.links() {
            link.give_up(stream, &notice);
        }
    }
}

impl Drop for HostMesh {
    fn drop(&mut self) {
        if self.running {
            return; // An operation has panicked.
        }
        match self.wire.abort.check() {
            Ok(()) if self.root.is_none() => {
                let failed = self.origin.family.failed.get();
                for (_, (stream, link)) in self.wire.links() {
                    link.farewell(stream, failed);
                }
                return;
            }
            Err(aborted) if self.root.is_none() => self.give_up(&aborted),
            _ => {}
        }
        // Keep the connections open. A peer may be waiting for the rest of a frame, or may not have
        // read our notice yet, and would take a closed connection for this rank's death.
        let peers = self.wire.peers.drain(..).flatten();
        self.origin.family.lingering.keep(peers.map(|(stream, _)| stream));
    }
}
