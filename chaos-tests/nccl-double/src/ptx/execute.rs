//! Runs a kernel, one thread block at a time.
//!
//! The threads that are at the earliest instruction run together, so threads that took different
//! branches reconverge where their paths meet.

use std::{collections::BTreeMap, sync::Arc};

use super::{Initial, Kernel, MemoryAccess, Operation};
use crate::{
    memory::{self, Allocation, Range},
    races::{Access, Stamp},
};

/// A kernel with its arguments.
pub struct Launch {
    kernel: &'static Kernel,
    blocks: u32,
    threads: usize,
    /// The allocations that the arguments point into; the kernel may access no others.
    buffers: Vec<Arc<Allocation>>,
    /// For each register, its value in each thread of the block.
    registers: Vec<Vec<u64>>,
    result: Vec<u64>,
    /// The first and last address that each instruction accessed in each buffer.
    accessed: BTreeMap<(usize, usize), (MemoryAccess, u64, u64)>,
}

impl Launch {
    pub fn new(kernel: &'static Kernel, blocks: u32, threads: u32, arguments: &[u64]) -> Self {
        let value = |initial, thread: u32| match initial {
            Initial::Undefined | Initial::BlockIndex => u64::MAX,
            Initial::Constant(value) => value,
            Initial::Parameter(index) => arguments[index],
            Initial::ThreadIndex => thread.into(),
            Initial::BlockSize => threads.into(),
            Initial::GridSize => blocks.into(),
        };
        let register = |&initial| (0..threads).map(|thread| value(initial, thread)).collect();
        Self {
            kernel,
            blocks,
            threads: threads as usize,
            buffers: arguments.iter().copied().filter_map(memory::find).collect(),
            registers: kernel.registers.iter().map(register).collect(),
            result: vec![0; threads as usize],
            accessed: BTreeMap::new(),
        }
    }

    /// Runs it, and tells the race checker what it accessed at this position of its stream.
    ///
    /// # Panics
    /// If the kernel accesses memory outside its buffers, or at a misaligned address.
    pub fn run(mut self, stamp: &Stamp) {
        let kernel = self.kernel;
        let index = kernel.registers.iter().position(|at| matches!(at, Initial::BlockIndex));
        for block in 0..self.blocks {
            if let Some(index) = index {
                self.registers[index].fill(block.into());
            }
            self.run_block();
        }
        for ((_, buffer), (access, first, last)) in self.accessed {
            let range = Range { address: first, bytes: (last - first) as usize + access.bytes };
            let (writes, stamp) = (access.stores, stamp.clone());
            self.buffers[buffer].record(Access { what: &kernel.name, range, writes, stamp });
        }
    }

    fn run_block(&mut self) {
        // Sorted thread indices, by the instruction at which they wait.
        let mut waiting = BTreeMap::from([(0, (0..self.threads).collect::<Vec<_>>())]);
        while let Some((mut at, mut active)) = waiting.pop_first() {
            while !active.is_empty() {
                let instruction = &self.kernel.code[at];
                let mut skipped = Vec::new();
                if let Some((predicate, wanted)) = instruction.guard {
                    let holds =
                        |thread: &usize| (self.registers[predicate][*thread] != 0) == wanted;
                    (active, skipped) = active.into_iter().partition(holds);
                }
                match instruction.operation {
                    _ if active.is_empty() => {}
                    Operation::Return => active.clear(),
                    Operation::Branch { target } => {
                        merge(waiting.entry(target).or_default(), std::mem::take(&mut active));
                    }
                    Operation::Memory(access) => self.access(at, access, &active),
                    Operation::Compute { function, to, from } => {
                        let operands = from.map(|register| &self.registers[register][..]);
                        function(&mut self.result[..=active[active.len() - 1]], operands);
                        self.keep_result(to, &active);
                    }
                }
                at += 1;
                merge(&mut active, skipped);
                if waiting.first_key_value().is_some_and(|(first, _)| *first <= at) {
                    merge(waiting.entry(at).or_default(), std::mem::take(&mut active));
                }
            }
        }
    }

    fn keep_result(&mut self, register: usize, active: &[usize]) {
        let register = &mut self.registers[register];
        if active.len() == self.threads {
            std::mem::swap(register, &mut self.result);
        } else {
            active.iter().for_each(|&thread| register[thread] = self.result[thread]);
        }
    }

    fn access(&mut self, at: usize, access: MemoryAccess, active: &[usize]) {
        let MemoryAccess { stores, value, base, offset, bytes } = access;
        let (mut first, mut last, mut bits) = (u64::MAX, 0, 0);
        let (bases, addresses) = (&self.registers[base][..], &mut self.result[..]);
        for &thread in active {
            let address = bases[thread].wrapping_add(offset);
            (first, last, bits) = (first.min(address), last.max(address), bits | address);
            addresses[thread] = address;
        }
        let range = Range { address: first, bytes: (last - first) as usize + bytes };
        let buffer = self.buffers.iter().position(|buffer| buffer.range.contains(range));
        let Some(buffer) = buffer.filter(|_| bits.is_multiple_of(bytes as u64)) else {
            panic!("kernel {}: illegal or misaligned access to {range:x?}", self.kernel.name);
        };
        let seen = self.accessed.entry((at, buffer)).or_insert((access, first, last));
        *seen = (access, seen.1.min(first), seen.2.max(last));
        let values = &mut self.registers[value][..];
        for &thread in active {
            let (pointer, value) = (memory::host_pointer(addresses[thread]), &mut values[thread]);
            // SAFETY: the address is aligned and inside a buffer that this launch keeps alive.
            unsafe {
                match (stores, bytes) {
                    (false, 2) => *value = pointer.cast::<u16>().read().into(),
                    (false, 4) => *value = pointer.cast::<u32>().read().into(),
                    (false, _) => *value = pointer.cast::<u64>().read(),
                    (true, 2) => pointer.cast::<u16>().write(*value as u16),
                    (true, 4) => pointer.cast::<u32>().write(*value as u32),
                    (true, _) => pointer.cast::<u64>().write(*value),
                }
            }
        }
    }
}

fn merge(threads: &mut Vec<usize>, more: Vec<usize>) {
    if threads.is_empty() {
        *threads = more;
    } else if !more.is_empty() {
        threads.extend(more);
        threads.sort_unstable();
    }
}
