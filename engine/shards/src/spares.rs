//! The shards that a rank holds besides its own (PEER-1).
//!
//! During training these are copies of other ranks' shards, in host memory. Each owner sends its
//! reduced gradient to an [`Inbox`] before the vote ([`crate::exchange`]), and background threads
//! apply the same optimizer step. The copies are therefore always at the same step as this rank.
//! During a resharding, the new shards wait here.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    sync::{
        Arc,
        mpsc::{Receiver, Sender, channel},
    },
    thread::JoinHandle,
};

use job_types::shard::Shard;
use rayon::prelude::*;
use transport::collective::CopyStream;

use crate::{
    Buffer, Error, Result, Sharded, Tensors, layout::Layout, placement::Portion, row_chunks,
};

/// Elements that a thread updates at a time.
const TASK_ELEMENTS: usize = 1 << 20;
/// The update is bound by memory bandwidth long before this many threads.
const MAX_THREADS: usize = 16;
/// CPUs of a rank that are left to the device thread and to NCCL's proxy thread.
const RESERVED_CPUS: usize = 2;

/// Peer copies, or the new shards of a resharding.
#[derive(Debug)]
pub struct Spares<B> {
    shards: Vec<(Shard, Tensors<B>)>,
    inboxes: BTreeMap<Shard, Inbox<B>>,
    updating: BTreeMap<Shard, Updating>,
}

/// Receives the gradient of one peer copy. The fields must be dropped in this order.
pub struct Inbox<B> {
    /// On a GPU, the stream that writes to the buffers.
    pub(crate) stream: Option<CopyStream>,
    /// Keeps the buffers pinned; `None` for one that could not be, whose downloads block.
    pub(crate) pinned: Vec<Option<Pin>>,
    /// The gradient, in host memory.
    pub gradient: Sharded<B>,
    /// What the update needs besides the gradient, such as Muon's directions.
    pub(crate) directions: Option<Sharded<B>>,
}

type Pin = Box<dyn Send + Sync>;

/// An optimizer step on a copy. It takes the last bucket first, as the backward pass does.
#[derive(Debug)]
struct Updating {
    thread: JoinHandle<Result<()>>,
    /// One message for each updated bucket.
    progress: Receiver<()>,
    /// The number of buckets not yet known to be updated. They are `0..left`.
    left: usize,
}

/// How many threads update a rank's peer copies, on a machine where `ranks` share `cpus`.
pub(crate) fn update_threads(cpus: usize, ranks: usize) -> usize {
    (cpus / ranks.max(1)).saturating_sub(RESERVED_CPUS).clamp(1, MAX_THREADS)
}

impl<B> Default for Spares<B> {
    fn default() -> Self {
        Self { shards: Vec::new(), inboxes: BTreeMap::new(), updating: BTreeMap::new() }
    }
}

impl<B: Buffer> Spares<B> {
    pub(crate) fn shards(&self) -> impl Iterator<Item = Shard> {
        self.shards.iter().map(|(shard, _)| *shard)
    }

    /// Waits for the background optimizer step and returns the shards. A failure drops them all.
    pub fn settled(&mut self) -> Result<&mut Vec<(Shard, Tensors<B>)>> {
        let failed = |panic: Box<dyn std::any::Any + Send>| {
            let text = panic.downcast_ref::<String>().map_or("it panicked", String::as_str);
            let cause = text.split("\\n").next().unwrap_or(text);
            Err(Error::device(format!("the update of a peer copy failed: {cause}")))
        };
        let updates = std::mem::take(&mut self.updating).into_values();
        let results: Vec<_> = updates.map(|of| of.thread.join().unwrap_or_else(failed)).collect();
        results.into_iter().collect::<Result<(), _>>().inspect_err(|_| self.shards.clear())?;
        Ok(&mut self.shards)
    }

    pub(crate) fn free_inbox(&mut self) {
        self.inboxes.clear();
    }

    /// Prepares for the gradients of the `copied` shards, and drops all others.
    pub fn open_inboxes(&mut self, copied: &[Shard], device: B::Device) -> Result<()> {
        if self.shards().any(|shard| !copied.contains(&shard)) {
            self.settled()?.retain(|(shard, _)| copied.contains(shard));
            self.inboxes.retain(|shard, _| copied.contains(shard));
        }
        for (shard, copy) in &self.shards {
            if !self.inboxes.contains_key(shard) {
                self.inboxes.insert(*shard, Inbox::new(copy.weights.portion(), device)?);
            }
        }
        Ok(())
    }

    /// Allocates each inbox's directions. `part` selects the elements that have a direction.
    pub(crate) fn open_directions(
        &mut self,
        part: impl Fn(&Portion) -> Portion,
        (kind, device): (B::Kind, B::Device),
    ) -> Result<()> {
        for inbox in self.inboxes.values_mut().filter(|inbox| inbox.directions.is_none()) {
            inbox.directions = Some(inbox.buffer(&part(inbox.gradient.portion()), kind, device)?);
        }
        Ok(())
    }

    /// A copy's inbox, which the last optimizer step may still be reading.
    pub(crate) fn inbox(&self, shard: Shard) -> Result<&Inbox<B>> {
        self.inboxes.get(&shard).ok_or_else(|| Error::device("a peer copy has no inbox"))
    }

    /// A copy's inbox, once the last optimizer step no longer reads `bucket` or a later one.
    pub fn inbox_from(&mut self, shard: Shard, bucket: usize) -> Result<&Inbox<B>> {
        while let Some(updating) = self.updating.get_mut(&shard).filter(|of| of.left > bucket) {
            match updating.progress.recv() {
                Ok(()) => updating.left -= 1,
                Err(_) => _ = self.settled()?, // The thread ended early, so fetch its error.
            }
        }
        self.inbox(shard)
    }

    /// Starts the optimizer `step` on each copy, with the gradient in its inbox. The copies share
    /// the `threads`. `step` gets fixed chunks of rows, so the thread count changes no bit.
    pub fn update(
        &mut self,
        layout: &Arc<Layout>,
        threads: usize,
        step: impl Fn(&mut Tensors<B>, &Sharded<B>) -> Result<()> + Clone + Send + Sync + 'static,
    ) -> Result<()> {
        self.settled()?;
        let threads = threads.div_ceil(self.inboxes.len().max(1));
        let start = |(shard, copy): &(Shard, Tensors<B>)| {
            let Some(inbox) = self.inboxes.get(shard) else { return Ok(()) };
            // Both are on the host already, so the thread gets handles to the same memory.
            let (copy, gradient) = (copy.to_device(B::HOST)?, inbox.gradient.to_device(B::HOST)?);
            let layout = Arc::clone(layout);
            let left = gradient.buffers().len();
            let (done, progress) = channel();
            let step = step.clone();
            let apply = move || apply(&step, &layout, (&copy, &gradient), threads, &done);
            let thread = std::thread::Builder::new().name("peer-copy".into()).spawn(apply);
            let thread = thread.map_err(no_thread)?;
            self.updating.insert(*shard, Updating { thread, progress, left });
            Ok(())
        };
        self.shards.iter().try_for_each(start).inspect_err(|_| self.shards.clear())
    }
}

/// Runs `step` on one copy, last bucket first, and signals `done` after each bucket.
fn apply<B: Buffer>(
    step: &(impl Fn(&mut Tensors<B>, &Sharded<B>) -> Result<()> + Sync),
    layout: &Layout,
    (copy, gradient): (&Tensors<B>, &Sharded<B>),
    threads: usize,
    done: &Sender<()>,
) -> Result<()> {
    let pool = rayon::ThreadPoolBuilder::new().num_threads(threads);
    let pool = pool.thread_name(|index| format!("peer-copy-{index}")).build().map_err(no_thread)?;
    for bucket in gradient.portion().ranges().iter().rev() {
        let (bucket, mut tasks) = (Portion::new([bucket.clone()]), Vec::new());
        // Expert biases are balanced as a whole, and are far smaller than a task.
        for (_, slice) in row_chunks(layout, &bucket, TASK_ELEMENTS) {
            let part = |of: &Sharded<B>| -> Result<_> {
                let buffers = vec![of.at(&slice.elements)?];
                Ok(Sharded::new(Portion::new([slice.elements.clone()]), buffers))
            };
            let tensors = Tensors {
                weights: part(&copy.weights)?,
                slots: copy.slots.iter().map(part).collect::<Result<_>>()?,
                base: Sharded::default(),
            };
            tasks.push((tensors, part(gradient)?));
        }
        pool.install(|| {
            tasks
                .into_par_iter()
                .try_for_each(|(mut tensors, gradient)| step(&mut tensors, &gradient))
        })?;
        _ = done.send(());
    }
    Ok(())
}

fn no_thread(error: impl fmt::Display) -> Error {
    Error::Device(format!("cannot start the peer copy's threads: {error}"))
}

impl<B: Buffer> Inbox<B> {
    /// The buffer of the gradient, or that of the directions.
    pub(crate) fn destination(&self, is_gradient: bool) -> &Sharded<B> {
        self.directions.as_ref().filter(|_| !is_gradient).unwrap_or(&self.gradient)
    }

    fn new(portion: &Portion, device: B::Device) -> Result<Self> {
        let stream = B::kernels(device)?.map(|kernels| kernels.gpu.copy_stream()).transpose()?;
        let mut inbox =
            Self { stream, pinned: Vec::new(), gradient: Sharded::default(), directions: None };
        inbox.gradient = inbox.buffer(portion, B::F32, device)?;
        Ok(inbox)
    }

    /// Host memory for downloads from `device`, which the caller must store in this inbox.
    fn buffer(
        &mut self,
        portion: &Portion,
        kind: B::Kind,
        device: B::Device,
    ) -> Result<Sharded<B>> {
        let mut whole = B::empty(portion.len(), kind, B::HOST)?;
        let ranges = crate::reduce_scatter::slots(portion.ranges().iter().map(Range::len));
        let buffers = ranges.into_iter().map(|range| whole.slice(range)).collect::<Result<_>>()?;
        if let Some(kernels) = B::kernels(device)?
            && !whole.is_empty()
        {
            // SAFETY: the inbox keeps the memory alive until after the guard is dropped.
            let pinned = unsafe { kernels.gpu.pin(whole.view_mut()?.host()?) }.ok();
            self.pinned.push(pinned.map(|guard| Box::new(guard) as _));
        }
        Ok(Sharded::new(portion.clone(), buffers))
    }
}

impl<B: fmt::Debug> fmt::Debug for Inbox<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Inbox").field(&self.gradient).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_update_takes_the_cpus_that_training_leaves() {
        let machines = [(112, 8), (192, 8), (12, 1), (16, 8), (2, 4)];
        assert_eq!(machines.map(|(cpus, ranks)| update_threads(cpus, ranks)), [12, 16, 10, 1, 1]);
    }
}
