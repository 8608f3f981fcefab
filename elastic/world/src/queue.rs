//! What is to come, in the order of time.

use std::{cmp::Reverse, collections::BinaryHeap};

/// A moment of a world, or a span, in microseconds.
pub type Micros = u64;

/// Events by their time; of equal ones, the one that was planned first.
pub(crate) struct Queue<E> {
    /// Time, sequence number and slot, packed so that sifting is cheap. Events are large.
    heap: BinaryHeap<Reverse<u128>>,
    slots: Vec<Option<E>>,
    free: Vec<usize>,
    number: u64,
}

const SLOT_BITS: u32 = 26;

impl<E> Queue<E> {
    pub(crate) fn new() -> Self {
        Self { heap: BinaryHeap::new(), slots: Vec::new(), free: Vec::new(), number: 0 }
    }

    pub(crate) fn push(&mut self, at: Micros, event: E) {
        let slot = self.free.pop().unwrap_or_else(|| {
            assert!(self.slots.len() < 1 << SLOT_BITS, "too many pending events");
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.number += 1 << SLOT_BITS;
        self.heap.push(Reverse((u128::from(at) << 64) | u128::from(self.number | slot as u64)));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }

    pub(crate) fn pop(&mut self) -> Option<(Micros, E)> {
        let Reverse(key) = self.heap.pop()?;
        let slot = key as usize % (1 << SLOT_BITS);
        self.free.push(slot);
        Some(((key >> 64) as Micros, self.slots[slot].take()?))
    }
}
