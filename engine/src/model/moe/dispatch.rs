//! Moves tokens to their experts and back: a sort within a rank, an all-to-all between ranks.

use tch::{Device, Kind, Tensor};

use crate::{
    device::Flat,
    ffi::link,
    model::{Error, Group},
};

/// The router's (token, expert) choices, sorted stably by expert, with the permutation.
pub(super) struct Sorted {
    /// The expert of each sorted row.
    pub(super) experts: Tensor,
    /// Where each expert's rows end, as int32.
    pub(super) ends: Tensor,
    /// For each sorted row, its index among the choices. `inverse` maps back.
    order: Tensor,
    inverse: Tensor,
}

impl Sorted {
    pub(super) fn new(choices: &Tensor, experts: i64) -> Result<Self, Error> {
        let all = Tensor::f_arange(experts, (Kind::Int64, choices.device()))?;
        let (experts, order) = choices.f_sort_stable(true, 0, /* descending */ false)?;
        Ok(Self {
            ends: all.f_bucketize(&experts, /* out_int32 */ true, /* right */ true)?,
            inverse: order.f_argsort(0, false)?,
            experts,
            order,
        })
    }

    /// The number of rows of each expert: its end minus the previous expert's.
    pub(super) fn counts(&self) -> Result<Tensor, Error> {
        Ok(self.ends.f_sub(&self.ends.f_constant_pad_nd([1, -1])?)?.f_to_kind(Kind::Int64)?)
    }

    /// Repeats each token's row for each of its choices, in expert order. `link` sets the backward.
    pub(super) fn sort(&self, rows: &Tensor) -> Result<Tensor, Error> {
        let (fanout, inverse) = (self.fanout(rows.size()[0]), self.inverse.shallow_clone());
        let out = to_experts(&rows.f_detach()?, &self.order, fanout)?;
        link(&out, &[rows], move |gradient| Ok(vec![to_tokens(gradient, &inverse, fanout)?]))?;
        Ok(out)
    }

    /// The transpose of [`Self::sort`]: restores token order, and sums each token's rows.
    pub(super) fn unsort(&self, rows: &Tensor, tokens: i64) -> Result<Tensor, Error> {
        let (fanout, order) = (self.fanout(tokens), self.order.shallow_clone());
        let out = to_tokens(&rows.f_detach()?, &self.inverse, fanout)?;
        link(&out, &[rows], move |gradient| Ok(vec![to_experts(gradient, &order, fanout)?]))?;
        Ok(out)
    }

    fn fanout(&self, tokens: i64) -> i64 {
        self.order.size()[0].checked_div(tokens).unwrap_or(1)
    }
}

fn to_experts(rows: &Tensor, order: &Tensor, fanout: i64) -> Result<Tensor, Error> {
    Ok(rows.f_index_select(0, &order.f_floor_divide_scalar(fanout)?)?)
}

fn to_tokens(rows: &Tensor, inverse: &Tensor, fanout: i64) -> Result<Tensor, Error> {
    let rows = rows.f_index_select(0, inverse)?;
    if fanout == 1 {
        return Ok(rows);
    }
    Ok(rows.f_unflatten(0, [-1, fanout])?.f_sum_dim_intlist([1].as_slice(), false, None)?)
}

/// The two all-to-alls of expert parallelism.
pub(super) struct Exchange<'a> {
    group: &'a Group,
    /// The number of rows sent to each rank.
    sent: Vec<usize>,
    received: Vec<usize>,
    /// The received rows, sorted by this rank's experts.
    pub(super) local: Sorted,
}

impl<'a> Exchange<'a> {
    /// All-gathers the row counts. The host waits for the device, because it needs them.
    pub(super) fn new(group: &'a Group, sorted: &Sorted) -> Result<Self, Error> {
        let (rank, size) = (group.rank(), group.size());
        // `counts` is `[sender, receiver, receiver's expert]`.
        let counts = group.join(&sorted.counts()?.f_view([1, size as i64, -1])?, 0)?;
        let totals = Flat::of(&counts.f_sum_dim_intlist([2].as_slice(), false, None)?)?;
        group.synchronize()?;
        let totals = totals.to_device(Device::Cpu)?;
        let rows = |from: usize, to: usize| totals.values::<i64>()[from * size + to] as usize;
        let sent = (0..size).map(|to| rows(rank, to)).collect();
        let received: Vec<_> = (0..size).map(|from| rows(from, rank)).collect();

        // Rows arrive by sender and then by expert, so the counts tell each row's expert.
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
