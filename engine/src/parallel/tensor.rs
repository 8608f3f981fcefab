//! The ranks that compute a unit of a micro-batch together, and the collectives
//! between them as differentiable functions: a unit is written as on one rank, with
//! [`crate::model::Unit::gather`] and [`crate::model::Unit::join`] where tensors are joined and divided.
//! In a group of one they are nothing, and leave no trace in the graph.
//!
//! *Tensor parallelism* (Megatron-LM, arXiv 1909.08053) divides matrices, and with
//! them heads, feed-forward columns and the vocabulary; between matrices each rank
//! has its own tokens (sequence parallelism, arXiv 2205.05198). *Context parallelism*
//! divides sequences, for which `context` has the attention. Sums are taken in
//! rank order, so that they depend on the degree alone (TRAJ-1).

mod overlap;

use std::{fmt, sync::Arc, time::Instant};

use parking_lot::Mutex;
use tch::Tensor;
use transport::collective::{self, Communicator, Pending, Reduce};

use crate::{
    device::Flat,
    ffi::{link, view, view_mut},
    model::Error,
};

/// The dimension of the tokens in `[batch, time, …]`.
pub(crate) const TIME: i64 = 1;

/// With whom a micro-batch is computed.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    /// Who has the other parts of each matrix.
    pub tensor: Group,
    /// Who has the other parts of each sequence.
    pub context: Group,
    /// Keys and values are handed round between those, instead of gathered.
    pub rotates: bool,
    /// Every rank sees the logits of the whole vocabulary, instead of its part.
    pub whole_logits: bool,
}

/// Ranks that exchange activations, from the point of view of one of them.
#[derive(Clone, Default)]
pub struct Group(Option<Member>);

#[derive(Clone)]
struct Member {
    comm: Arc<Mutex<Box<dyn Communicator>>>,
    rank: usize,
    size: usize,
    deadline: Instant,
    /// See [`Group::factors`]; `None` if one of them has a single rank.
    factors: Option<Arc<[Group; 2]>>,
}

/// A collective under way, with its input and its output. On a GPU it overlaps with compute until
/// it is waited for or dropped.
pub(crate) struct Started(Pending<(Tensor, Tensor)>);

impl Started {
    pub(crate) fn wait(self) -> Result<Tensor, Error> {
        Ok(self.0.wait()?.1)
    }
}

impl Group {
    /// The group of a communicator. Every operation has to end before `deadline`.
    #[must_use]
    pub fn new(comm: Box<dyn Communicator>, deadline: Instant) -> Self {
        let (rank, size) = (comm.rank(), comm.size());
        Self(Some(Member { comm: Arc::new(Mutex::new(comm)), rank, size, deadline, factors: None }))
    }

    /// The same group, with its [`Self::factors`].
    pub(crate) fn with_factors(self, factors: Option<[Self; 2]>) -> Self {
        Self(self.0.map(|member| Member { factors: factors.map(Arc::new), ..member }))
    }

    /// The mesh's tensor dimension, when it divides a micro-batch into so many `batches`: the
    /// neighbors that share this rank's sequences, and the ranks that have its place among theirs.
    pub(crate) fn factors(&self, batches: usize) -> [Self; 2] {
        match &self.0 {
            Some(Member { factors: Some(factors), deadline, .. }) => {
                factors.each_ref().map(|group| group.until(*deadline))
            }
            _ if batches > 1 => [Self::default(), self.clone()],
            _ => [self.clone(), Self::default()],
        }
    }

    /// The same group with another deadline.
    #[must_use]
    pub fn until(&self, deadline: Instant) -> Self {
        Self(self.0.clone().map(|member| Member { deadline, ..member }))
    }

    /// Number of ranks.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.as_ref().map_or(1, |member| member.size)
    }

    /// This rank's place.
    #[must_use]
    pub fn rank(&self) -> usize {
        self.0.as_ref().map_or(0, |member| member.rank)
    }

    /// The ranks' tensors joined along a dimension. Each rank goes on with the whole
    /// in its own way: the gradient of its part is the sum of what all have for it.
    pub(crate) fn gather(&self, own: &Tensor, dim: i64) -> Result<Tensor, Error> {
        self.linked(own, |own| self.join(own, dim), move |group, g| group.add_up(g, dim))
    }

    /// The opposite: this rank's part along a dimension of the sum of all ranks' tensors.
    pub(crate) fn scatter(&self, addend: &Tensor, dim: i64) -> Result<Tensor, Error> {
        self.linked(addend, |all| self.add_up(all, dim), move |group, g| group.join(g, dim))
    }

    /// The ranks' tensors joined, for ranks that all compute the same with the whole:
    /// the gradient of a part is its part of the gradient.
    pub(crate) fn collect(&self, own: &Tensor, dim: i64) -> Result<Tensor, Error> {
        let part = move |group: &Self, gradient: &Tensor| {
            let length = gradient.size()[dim as usize] / group.size() as i64;
            Ok(gradient.f_narrow(dim, group.rank() as i64 * length, length)?)
        };
        self.linked(own, |own| self.join(own, dim), part)
    }

    /// The sum of the ranks' parts of a loss, on all of them.
    pub(crate) fn total(&self, own: &Tensor) -> Result<Tensor, Error> {
        self.linked(
            own,
            |own| self.reduce(Reduce::Sum, own),
            |_, gradient| Ok(gradient.shallow_clone()),
        )
    }

    /// Sends `sent[r]` consecutive rows to each rank r, and returns the `received[r]` rows of each.
    pub(crate) fn all_to_all(
        &self,
        rows: &Tensor,
        sent: &[usize],
        received: &[usize],
    ) -> Result<Tensor, Error> {
        let back = [received.to_vec(), sent.to_vec()];
        self.linked(
            rows,
            |rows| self.exchange(rows, [sent, received]),
            move |group, gradient| group.exchange(gradient, [&back[0], &back[1]]),
        )
    }

    fn exchange(&self, rows: &Tensor, counts: [&[usize]; 2]) -> Result<Tensor, Error> {
        let (rows, width) = (rows.f_contiguous()?, rows.size()[1]);
        let [sent, received] = counts.map(|counts| {
            let mut end = 0;
            Vec::from_iter(counts.iter().map(|count| {
                let start = end;
                end += count * width as usize;
                start..end
            }))
        });
        let mut out = Tensor::f_empty(
            [counts[1].iter().sum::<usize>() as i64, width],
            (rows.kind(), rows.device()),
        )?;
        self.call(|comm, deadline| {
            comm.all_to_all(view(&rows)?, &sent, view_mut(&mut out)?, &received, deadline)
        })?;
        Ok(out)
    }

    /// Waits for this group's collectives, before the host reads a result. Others, such as FSDP's
    /// prefetch, go on.
    pub(crate) fn synchronize(&self) -> Result<(), Error> {
        self.call(|comm, deadline| comm.synchronize_own(deadline))
    }

    /// A function with a backward pass of its own; the identity in a group of one.
    fn linked(
        &self,
        input: &Tensor,
        forward: impl FnOnce(&Tensor) -> Result<Tensor, Error>,
        backward: impl Fn(&Self, &Tensor) -> Result<Tensor, Error> + Send + 'static,
    ) -> Result<Tensor, Error> {
        if self.size() == 1 {
            return Ok(input.shallow_clone());
        }
        let output = crate::autograd::no_grad(|| forward(input))?;
        let group = self.clone();
        link(&output, &[input], move |gradient| Ok(vec![backward(&group, gradient)?]))?;
        Ok(output)
    }

    /// The ranks' tensors, of one shape, joined along a dimension. No graph.
    pub(crate) fn join(&self, own: &Tensor, dim: i64) -> Result<Tensor, Error> {
        let mut all = self.room_for_all(own)?;
        let splits = splits(own.numel(), self.size());
        self.call(|comm, deadline| comm.all_gather(view_mut(&mut all)?, &splits, deadline))?;
        Ok(all.f_movedim_int(0, dim)?.f_flatten(dim, dim + 1)?)
    }

    /// Starts to stack the ranks' tensors, of one shape, in rank order. No graph.
    pub(crate) fn start_stack(&self, own: &Tensor) -> Result<Started, Error> {
        let (all, splits) = (self.room_for_all(own)?, splits(own.numel(), self.size()));
        self.start(all.shallow_clone(), all, move |comm, _, all, deadline| {
            comm.all_gather(view_mut(all)?, &splits, deadline)
        })
    }

    /// One tensor like `own` for each rank, of which only this rank's is filled.
    fn room_for_all(&self, own: &Tensor) -> Result<Tensor, Error> {
        let mut shape = own.size();
        shape.insert(0, self.size() as i64);
        let all = Tensor::f_empty(&shape, (own.kind(), own.device()))?;
        all.f_get(self.rank() as i64)?.f_copy_(own)?;
        Ok(all)
    }

    /// This rank's part along a dimension of the sum, in rank order. No graph.
    pub(crate) fn add_up(&self, addend: &Tensor, dim: i64) -> Result<Tensor, Error> {
        let size = self.size() as i64;
        let parts = addend.f_unflatten(dim, [size, -1])?.f_movedim_int(dim, 0)?.f_contiguous()?;
        let mut sum = Tensor::f_empty(&parts.size()[1..], (addend.kind(), addend.device()))?;
        let splits = splits(sum.numel(), self.size());
        self.call(|comm, deadline| {
            comm.reduce_scatter(Reduce::Sum, view(&parts)?, &splits, view_mut(&mut sum)?, deadline)
        })?;
        Ok(sum)
    }

    /// Starts to send a tensor to the next rank, and to receive that of the rank before. No graph.
    pub(crate) fn pass_on(&self, own: &Tensor) -> Result<Started, Error> {
        let other = Tensor::f_empty(own.size(), (own.kind(), own.device()))?;
        let (rank, size) = (self.rank(), self.size());
        self.start(own.f_contiguous()?, other, move |comm, own, other, deadline| {
            let send = ((rank + 1) % size, view(own)?);
            let receive = ((rank + size - 1) % size, view_mut(other)?);
            comm.send_receive(Some(send), Some(receive), deadline)
        })
    }

    /// This rank's [`Self::chunks_of`].
    pub(crate) fn own_chunks(&self, whole: &Tensor, dim: i64) -> Result<Tensor, Error> {
        self.chunks_of(self.rank(), whole, dim)
    }

    /// Of a whole that is the same everywhere, chunk `rank` of twice as many chunks as
    /// there are ranks, and as many from the end. No graph.
    pub(crate) fn chunks_of(&self, rank: usize, whole: &Tensor, dim: i64) -> Result<Tensor, Error> {
        if self.size() == 1 {
            return Ok(whole.shallow_clone());
        }
        let (rank, chunks) = (rank as i64, 2 * self.size() as i64);
        let length = whole.size()[dim as usize] / chunks;
        let chunk = |index: i64| whole.f_narrow(dim, index * length, length);
        Ok(Tensor::f_cat(&[chunk(rank)?, chunk(chunks - 1 - rank)?], dim)?)
    }

    /// The ranks' tensors reduced, on all of them. No graph.
    pub(crate) fn reduce(&self, how: Reduce, own: &Tensor) -> Result<Tensor, Error> {
        let mut all = Tensor::f_empty(own.size(), (own.kind(), own.device()))?;
        all.f_copy_(own)?;
        self.call(|comm, deadline| comm.all_reduce(how, view_mut(&mut all)?, deadline))?;
        Ok(all)
    }

    /// This rank's split of the sum of the ranks' values, in rank order.
    pub(crate) fn reduce_scatter(
        &self,
        values: &Flat,
        splits: &[std::ops::Range<usize>],
    ) -> Result<Flat, Error> {
        let mut out = Flat::empty(splits[self.rank()].len(), values.kind(), values.device())?;
        self.call(|comm, deadline| {
            comm.reduce_scatter(Reduce::Sum, values.view()?, splits, out.view_mut()?, deadline)
        })?;
        Ok(out)
    }

    /// Adds up the ranks' values in rank order, in place.
    pub(crate) fn all_reduce(&self, values: &mut Flat) -> Result<(), Error> {
        if values.len() == 0 {
            return Ok(());
        }
        self.call(|comm, deadline| comm.all_reduce(Reduce::Sum, values.view_mut()?, deadline))
    }

    /// Starts a collective from `input` to `output`.
    fn start(
        &self,
        input: Tensor,
        mut output: Tensor,
        run: impl FnOnce(
            &mut dyn Communicator,
            &Tensor,
            &mut Tensor,
            Instant,
        ) -> Result<(), collective::Error>
        + Send
        + 'static,
    ) -> Result<Started, Error> {
        let member = self.0.as_ref().ok_or_else(|| Error::torch("a collective without a group"))?;
        let (mut comm, deadline) = (member.comm.lock(), member.deadline);
        Ok(Started(comm.start(move |comm| {
            run(comm, &input, &mut output, deadline)?;
            Ok((input, output))
        })))
    }

    /// Calls the communicator, if there is anybody to speak with.
    fn call(
        &self,
        run: impl FnOnce(&mut dyn Communicator, Instant) -> Result<(), collective::Error>,
    ) -> Result<(), Error> {
        let Some(member) = &self.0 else { return Ok(()) };
        // A panic in a collective ends the rank anyway.
        let mut comm = member.comm.lock();
        Ok(run(comm.as_mut(), member.deadline)?)
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Group({} of {})", self.rank(), self.size())
    }
}

fn splits(each: usize, ranks: usize) -> Vec<std::ops::Range<usize>> {
    (0..ranks).map(|rank| rank * each..(rank + 1) * each).collect()
}
