//! Where connections wait that have shown no more than a knock (SEC-1). There is room for so
//! many, and whoever comes when it is full takes the place of who came first: an honest
//! node needs milliseconds, so that nodes get through however many strangers stall.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// Connections in their handshake, or before the proof of a join.
pub(super) const PLACES: usize = 128;

#[derive(Default)]
pub(super) struct Lobby(Mutex<Guests>);

#[derive(Default)]
struct Guests {
    last: u64,
    /// In the order in which they came.
    waiting: VecDeque<(u64, AbortHandle)>,
}

/// A guest's place, free again when this is dropped.
pub(super) struct Place {
    lobby: Arc<Lobby>,
    number: u64,
}

impl Lobby {
    /// Starts a visit. True when another guest had to go for it.
    pub(super) fn enter<F>(self: &Arc<Self>, visit: impl FnOnce(Place) -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut guests = self.0.lock();
        let full = guests.waiting.len() >= PLACES;
        if full && let Some((_, oldest)) = guests.waiting.pop_front() {
            oldest.abort();
        }
        guests.last += 1;
        let number = guests.last;
        // The place is given up under this lock: not before it is taken.
        let task = tokio::spawn(visit(Place { lobby: Arc::clone(self), number }));
        guests.waiting.push_back((number, task.abort_handle()));
        full
    }

    fn remove(&self, number: u64) -> bool {
        let mut guests = self.0.lock();
        let at = guests.waiting.binary_search_by_key(&number, |(number, _)| *number);
        at.is_ok_and(|at| guests.waiting.remove(at).is_some())
    }
}

impl Place {
    /// The guest has proved who it is, and nobody takes its place any more. False when
    /// somebody just did.
    pub(super) fn leave(self) -> bool {
        self.lobby.remove(self.number)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.lobby.remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn who_has_stalled_for_longest_goes_first() {
        let lobby = Arc::new(Lobby::default());
        let mut places = Vec::new();
        for _ in 0..PLACES {
            let came = lobby.enter(|place| {
                places.push(place.number);
                async move {
                    pending::<()>().await;
                    drop(place);
                }
            });
            assert!(!came, "there is room");
        }
        let (told, proved) = tokio::sync::oneshot::channel();
        let late = lobby.enter(|place| async move {
            let _ = told.send(place.leave());
        });
        assert!(late, "the first one had to go");
        assert_eq!(proved.await, Ok(true), "who proves itself in time stays");
        let left: Vec<u64> = lobby.0.lock().waiting.iter().map(|(number, _)| *number).collect();
        assert_eq!(left, places[1..], "all others wait on");
    }
}
