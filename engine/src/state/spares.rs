//! The shards that a rank holds besides its own (PEER-1).
//!
//! During training that is one partner's shard, in host memory. The partner sends its reduced
//! gradient before the vote, and a background thread applies the same optimizer step. The copy is
//! therefore always at this rank's own position. During a resharding, the new shards wait here.

use std::{fmt, ops::Range, sync::Arc, thread::JoinHandle, time::Instant};

use job::plan::Shard;
use tch::{Device, Kind};
use transport::collective::Communicator;

use super::Tensors;
use crate::{
    Error,
    device::{Flat, cuda},
    layout::Layout,
    model,
    optimizer::{Rule, Update},
    parallel::sharding::Portion,
    params::sharded::Sharded,
    train::update,
};

#[derive(Debug, Default)]
pub(crate) struct Spares {
    shards: Vec<(Shard, Tensors)>,
    inbox: Option<Inbox>,
    updating: Option<JoinHandle<Result<(), model::Error>>>,
}

/// The partner's gradient.
struct Inbox {
    /// Keeps `gradient` pinned, and is dropped before it.
    pinned: Option<Box<dyn Send + Sync>>,
    gradient: Sharded,
}

impl Spares {
    pub(crate) fn shards(&self) -> impl Iterator<Item = Shard> {
        self.shards.iter().map(|(shard, _)| *shard)
    }

    /// The shards, once the last optimizer step has been applied to them.
    pub(crate) fn settled(&mut self) -> Result<&mut Vec<(Shard, Tensors)>, model::Error> {
        if let Some(updating) = self.updating.take() {
            let failed = |_| Err(model::Error::torch("the update of a peer copy panicked"));
            updating.join().unwrap_or_else(failed).inspect_err(|_| self.shards.clear())?;
        }
        Ok(&mut self.shards)
    }

    pub(super) fn free_inbox(&mut self) {
        self.inbox = None;
    }

    /// Sends `gradient` to the `holder` of this rank's copy, and receives that of the `owner` of
    /// the copy here. It moves in pieces, so a GPU needs memory for one piece only.
    pub(crate) fn exchange(
        &mut self,
        gradient: &Sharded,
        (holder, owner): (Option<u32>, Option<u32>),
        device: Device,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.settled()?;
        match self.shards.first().filter(|_| owner.is_some()) {
            None => *self = Self::default(),
            Some(_) if self.inbox.is_some() => {}
            Some((_, copy)) => self.inbox = Some(Inbox::new(copy.weights.portion(), device)?),
        }
        let pieces = |of: Option<&Sharded>| of.map_or(Ok(Vec::new()), |of| of.pieces(device));
        let mut sends = pieces(holder.and(Some(gradient)))?.into_iter();
        let mut receives = pieces(self.inbox.as_ref().map(|inbox| &inbox.gradient))?.into_iter();
        let is_pinned = self.inbox.as_ref().is_some_and(|inbox| inbox.pinned.is_some());
        let [holder, owner] = [holder, owner].map(|rank| rank.map(|rank| rank as usize));
        while sends.len() + receives.len() > 0 {
            let (sent, mut received) = (sends.next(), receives.next());
            let staged = received.as_ref().filter(|_| device.is_cuda());
            let mut staged =
                staged.map(|to| Flat::empty(to.len(), Kind::Float, device)).transpose()?;
            let from = sent.as_ref().map(Flat::view).transpose()?;
            let to = staged.as_mut().or(received.as_mut()).map(Flat::view_mut).transpose()?;
            comm.send_receive(holder.zip(from), owner.zip(to), deadline)?;
            if let Some((staged, mut received)) = staged.zip(received) {
                comm.synchronize(deadline)?;
                staged.read_into(received.bytes_mut(), is_pinned)?;
            }
        }
        Ok(())
    }

    /// Starts the optimizer step on the copy, with the gradient of the last [`Self::exchange`].
    pub(crate) fn update(
        &mut self,
        rule: Rule,
        update: Update,
        layout: &Arc<Layout>,
    ) -> Result<(), model::Error> {
        let (Some((_, copy)), Some(inbox)) = (self.shards.first(), &self.inbox) else {
            return Ok(());
        };
        let (mut copy, gradient) =
            (copy.to_device(Device::Cpu)?, inbox.gradient.to_device(Device::Cpu)?);
        let layout = Arc::clone(layout);
        let apply = move || update::apply(&rule, update, &layout, &mut copy, &gradient);
        let thread = std::thread::Builder::new().name("peer-copy".into()).spawn(apply);
        let failed =
            |error| model::Error::Torch(format!("cannot start the peer copy's thread: {error}"));
        self.updating = Some(thread.map_err(failed).inspect_err(|_| self.shards.clear())?);
        Ok(())
    }
}

impl Inbox {
    fn new(portion: &Portion, device: Device) -> Result<Self, model::Error> {
        let (mut whole, mut end) = (Flat::empty(portion.len(), Kind::Float, Device::Cpu)?, 0);
        let part = |range: &Range<usize>| {
            end += range.len();
            whole.slice(end - range.len()..end)
        };
        let buffers = portion.ranges().iter().map(part).collect::<Result<_, _>>()?;
        let pinned = match device {
            // SAFETY: `gradient` keeps the memory alive until after the guard is dropped.
            // Without a guard, downloads go through a small pinned buffer.
            Device::Cuda(index) if end > 0 => unsafe {
                cuda::context(index)?.gpu.pin(whole.bytes_mut()).ok()
            },
            _ => None,
        };
        let pinned = pinned.map(|guard| Box::new(guard) as _);
        Ok(Self { pinned, gradient: Sharded::new(portion.clone(), buffers) })
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Inbox").field(&self.gradient).finish()
    }
}
