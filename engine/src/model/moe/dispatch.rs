//! Moves tokens to their experts and back: a sort within a rank, an all-to-all between ranks.

use tch::{Device, Kind, Tensor};

use crate::{
    device::Flat,
    ffi::link,
    model::{Error, Group},
};

/// Choices of experts, sorted stably by expert.
pub(super) struct Sorted {
    /// The expert of each sorted row.
    pub(super) experts: Tensor,
    /// Where each expert's rows end, as int32.
    pub(super) ends: Tensor,
    order: Tensor,
    inverse: Tensor,
}

impl Sorted {
    pub(super) fn new(choices: &Tensor, experts: i64) -> Result<Self, Error> {
        let all = Tensor::f_arange(experts, (Kind::Int64, choices.device()))?;
        let (experts, order) = choices.f_sort_stable(true, 0, false)?;
        Ok(Self {
            ends: all.f_bucketize(&experts, true, true)?,
            inverse: order.f_argsort(0, false)?,
            experts,
            order,
        })
    }

    /// The rows of each expert.
    pub(super) fn counts(&self) -> Result<Tensor, Error> {
        Ok(self.ends.f_sub(&self.ends.f_constant_pad_nd([1, -1])?)?.f_to_kind(Kind::Int64)?)
    }

    /// One row for each choice, in sorted order. Each of `rows` made equally many choices.
    pub(super) fn sort(&self, rows: &Tensor) -> Result<Tensor, Error> {
        let (each, inverse) = (self.each(rows.size()[0]), self.inverse.shallow_clone());
        let out = spread(&rows.f_detach()?, &self.order, each)?;
        link(&out, &[rows], move |gradient| Ok(vec![collect(gradient, &inverse, each)?]))?;
        Ok(out)
    }

    /// The transpose of [`Self::sort`]: adds up the rows of each of `tokens`.
    pub(super) fn unsort(&self, rows: &Tensor, tokens: i64) -> Result<Tensor, Error> {
        let (each, order) = (self.each(tokens), self.order.shallow_clone());
        let out = collect(&rows.f_detach()?, &self.inverse, each)?;
        link(&out, &[rows], move |gradient| Ok(vec![spread(gradient, &order, each)?]))?;
        Ok(out)
    }

    fn each(&self, tokens: i64) -> i64 {
        self.order.size()[0].checked_div(tokens).unwrap_or(1)
    }
}

fn spread(rows: &Tensor, order: &Tensor, each: i64) -> Result<Tensor, Error> {
    Ok(rows.f_index_select(0, &order.f_floor_divide_scalar(each)?)?)
}

fn collect(rows: &Tensor, inverse: &Tensor, each: i64) -> Result<Tensor, Error> {
    let rows = rows.f_index_select(0, inverse)?;
    if each == 1 {
        return Ok(rows);
    }
    Ok(rows.f_unflatten(0, [-1, each])?.f_sum_dim_intlist([1].as_slice(), false, None)?)
}

/// The two all-to-alls of expert parallelism.
pub(super) struct Exchange<'a> {
    group: &'a Group,
    /// Rows by rank.
    sent: Vec<usize>,
    received: Vec<usize>,
    /// The received rows by this rank's experts.
    pub(super) local: Sorted,
}

impl<'a> Exchange<'a> {
    /// Exchanges the counts, and waits for the device to learn them.
    pub(super) fn new(group: &'a Group, sorted: &Sorted) -> Result<Self, Error> {
        let (rank, size) = (group.rank(), group.size());
        // By sender, receiver and the receiver's expert.
        let counts = group.join(&sorted.counts()?.f_view([1, size as i64, -1])?, 0)?;
        let totals = Flat::of(&counts.f_sum_dim_intlist([2].as_slice(), false, None)?)?;
        group.synchronize()?;
        let totals = totals.to_device(Device::Cpu)?;
        let rows = |from: usize, to: usize| totals.values::<i64>()[from * size + to] as usize;
        let sent = (0..size).map(|to| rows(rank, to)).collect();
        let received: Vec<_> = (0..size).map(|from| rows(from, rank)).collect();

        let (own, total) = (counts.size()[2], received.iter().sum::<usize>() as i64);
        let experts =
            Tensor::f_arange(own, (Kind::Int64, counts.device()))?.f_repeat([size as i64])?;
        let repeats = counts.f_select(1, rank as i64)?.f_flatten(0, 1)?;
        let local =
            Sorted::new(&experts.f_repeat_interleave_self_tensor(&repeats, 0, total)?, own)?;
        Ok(Self { group, sent, received, local })
    }

    pub(super) fn dispatch(&self, rows: &Tensor) -> Result<Tensor, Error> {
        self.local.sort(&self.group.all_to_all(rows, &self.sent, &self.received)?)
    }

    pub(super) fn combine(&self, rows: &Tensor) -> Result<Tensor, Error> {
        self.group.all_to_all(&self.local.unsort(rows, rows.size()[0])?, &self.received, &self.sent)
    }
}
