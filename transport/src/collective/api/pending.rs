//! Operations under way.

use std::{
    sync::mpsc::{self, Receiver, SyncSender},
    time::Instant,
};

use crate::collective::{Communicator, Error, flight_recorder::add_blocked};

/// Work for a communicator, carried out in the order in which it was given.
pub type Job = Box<dyn FnOnce(&mut dyn Communicator) + Send>;

/// The outcome of work that [`start`](trait.Communicator.html#method.start)
/// began. Dropping it does not stop the work.
#[derive(Debug)]
#[must_use = "an error of the work shows only here"]
pub struct Pending<T>(Receiver<Result<Started<T>, Error>>);

struct Started<T> {
    // Dropped first: compute must wait for the operations before their buffers are freed.
    _guards: Vec<Box<dyn Send>>,
    value: T,
}

impl<T> Pending<T> {
    /// Waits until the work has ended. The deadlines of its operations bound
    /// how long that takes. On a GPU only the compute stream waits, as it does when this
    /// is dropped; a later failure shows in [`Communicator::synchronize`].
    ///
    /// # Errors
    /// What the work returned; [`Error::Refused`] when the communicator was
    /// dropped before the work began, or the work panicked.
    pub fn wait(self) -> Result<T, Error> {
        let lost = |_| Error::refused("the communicator was dropped with this work undone");
        let waiting = Instant::now();
        let outcome = self.0.recv();
        add_blocked(waiting.elapsed());
        outcome.map_err(lost)?.map(|started| started.value)
    }

    fn new() -> (SyncSender<Result<Started<T>, Error>>, Self) {
        let (sender, receiver) = mpsc::sync_channel(1);
        (sender, Self(receiver))
    }
}

impl dyn Communicator + '_ {
    /// Begins work on this communicator and returns while it goes on. The
    /// closure owns what it works with and hands it back: several may be under
    /// way, and each later call on the communicator comes after them. Every rank
    /// starts the same work in the same place of its program.
    ///
    /// On a GPU the closure runs at once and only queues its operations. It must return every
    /// buffer that they use, inputs too, and must not compute with their results.
    ///
    /// ```
    /// # use std::time::{Duration, Instant};
    /// # use transport::collective::{Communicator, Error, Reduce, ViewMut};
    /// # fn example(comm: &mut dyn Communicator, mut gradient: Vec<f32>) -> Result<Vec<f32>, Error> {
    /// let deadline = Instant::now() + Duration::from_secs(10);
    /// let summing = comm.start(move |comm| {
    ///     comm.all_reduce(Reduce::Sum, ViewMut::of(&mut gradient), deadline)?;
    ///     Ok(gradient)
    /// });
    /// // Something else meanwhile.
    /// summing.wait()
    /// # }
    /// ```
    pub fn start<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut dyn Communicator) -> Result<T, Error> + Send + 'static,
    ) -> Pending<T> {
        let (done, pending) = Pending::new();
        self.enqueue(Box::new(move |comm| {
            let (sender, guards) = mpsc::channel();
            comm.defer_waits(sender);
            let started = |value| Started { _guards: guards.try_iter().collect(), value };
            // Nobody waits for it any more: then nobody misses the outcome.
            let _ = done.send(work(comm).map(started));
        }));
        pending
    }
}
