//! Async tensor parallelism: a collective and its matmul are cut into pieces, so that one piece
//! travels while the next is multiplied (Wang et al., ASPLOS 2023).
//!
//! A piece is the same run of tokens of one sample on every rank. Tensors with all tokens are kept
//! as `[pieces, ranks · run, width]`, in which each collective is contiguous. Only the narrow,
//! sharded side of a matmul is ever copied into sequence order. The forward passes run outside
//! autograd, and [`link`] attaches their backward passes.

use tch::Tensor;
use transport::collective::Reduce;

use super::{Group, Started, splits};
use crate::{
    ffi::{link, view, view_mut},
    model::Error,
};

/// Samples are split into up to this many pieces. With fewer, less communication overlaps, and with
/// more, the matmuls are less efficient.
const PIECES: i64 = 4;

#[derive(Clone)]
struct Pieces {
    group: Group,
    batch: i64,
    /// Into how many runs each rank splits its tokens of one sample.
    runs: i64,
}

impl Group {
    /// [`Self::gather`] of `x` over time, times the transpose of each of `weights`. The backward
    /// pass gathers again, so only this rank's tokens are kept for it.
    pub(crate) fn gather_matmul(
        &self,
        x: &Tensor,
        weights: &[&Tensor],
    ) -> Result<Vec<Tensor>, Error> {
        let (batch, time, _) = x.size3()?;
        let (pieces, input) = (Pieces::new(self, batch, time), x.f_detach()?);
        // The weights are concatenated again in backward, because FSDP frees them in between.
        let matrices = weights.iter().map(|of| of.f_detach()).collect::<Result<Vec<_>, _>>()?;
        let widths: Vec<i64> = weights.iter().map(|weight| weight.size()[0]).collect();
        let (all, gathers) = pieces.gather(&input)?;
        let out = multiply(&all, gathers, &Tensor::f_cat(&matrices, 0)?.f_tr()?)?;
        let (saved_pieces, rows) = (pieces.clone(), widths.clone());
        link(&out, &[&[x], weights].concat(), move |gradient| {
            let (all, gathers) = saved_pieces.gather(&input)?;
            let (d_input, scatters) =
                saved_pieces.multiply_and_scatter(gradient, &Tensor::f_cat(&matrices, 0)?)?;
            wait_all(gathers)?;
            let d_weights = weight_gradient(gradient, &all)?.f_split_with_sizes(&rows[..], 0)?;
            wait_all(scatters)?;
            Ok([d_input].into_iter().chain(d_weights).collect())
        })?;
        out.f_split_with_sizes(&widths[..], 2)?.iter().map(|part| pieces.uncut(part)).collect()
    }

    /// [`Self::scatter`] of `x · weightᵀ`, over time.
    pub(crate) fn matmul_scatter(&self, x: &Tensor, weight: &Tensor) -> Result<Tensor, Error> {
        let (batch, time, _) = x.size3()?;
        let pieces = Pieces::new(self, batch, time / self.size() as i64);
        let (input, matrix) = (x.f_detach()?, weight.f_detach()?);
        let (out, scatters) = pieces.multiply_and_scatter(&pieces.cut(&input)?, &matrix.f_tr()?)?;
        wait_all(scatters)?;
        link(&out, &[x, weight], move |gradient| {
            let (all, gathers) = pieces.gather(gradient)?;
            let d_input = multiply(&all, gathers, &matrix)?;
            Ok(vec![pieces.uncut(&d_input)?, weight_gradient(&all, &pieces.cut(&input)?)?])
        })?;
        Ok(out)
    }
}

impl Pieces {
    /// Chooses the split, where each rank has `time` tokens of each sample.
    fn new(group: &Group, batch: i64, time: i64) -> Self {
        let runs = (1..=PIECES / batch).rev().find(|runs| time % runs == 0).unwrap_or(1);
        Self { group: group.clone(), batch, runs }
    }

    fn count(&self) -> i64 {
        self.batch * self.runs
    }

    fn ranks(&self) -> i64 {
        self.group.size() as i64
    }

    /// From `[batch, time, width]` with all tokens to pieces.
    fn cut(&self, x: &Tensor) -> Result<Tensor, Error> {
        let x = x.f_unflatten(1, [self.ranks(), self.runs, -1])?.f_transpose(1, 2)?;
        Ok(x.f_contiguous()?.f_flatten(2, 3)?.f_flatten(0, 1)?)
    }

    /// The inverse of [`Self::cut`].
    fn uncut(&self, x: &Tensor) -> Result<Tensor, Error> {
        let x = x.f_unflatten(1, [self.ranks(), -1])?.f_unflatten(0, [self.batch, self.runs])?;
        Ok(x.f_transpose(1, 2)?.f_contiguous()?.f_flatten(1, 3)?)
    }

    /// Starts one all-gather for each piece of this rank's `[batch, time, width]`.
    fn gather(&self, own: &Tensor) -> Result<(Tensor, Vec<Started>), Error> {
        let own = own.f_reshape([self.count(), -1, own.size3()?.2])?;
        let (count, run, width) = own.size3()?;
        let all = Tensor::f_empty([count, self.ranks(), run, width], (own.kind(), own.device()))?;
        all.f_select(1, self.group.rank() as i64)?.f_copy_(&own)?;
        let start = |piece| {
            let splits = splits((run * width) as usize, self.group.size());
            self.group.start(all.f_get(piece)?, all.f_get(piece)?, move |comm, _, all, deadline| {
                comm.all_gather(view_mut(all)?, &splits, deadline)
            })
        };
        Ok((all.f_flatten(1, 2)?, (0..count).map(start).collect::<Result<_, _>>()?))
    }

    /// Multiplies each piece and starts its reduce-scatter into this rank's `[batch, time, width]`.
    fn multiply_and_scatter(
        &self,
        pieces: &Tensor,
        matrix: &Tensor,
    ) -> Result<(Tensor, Vec<Started>), Error> {
        let (run, width) = (pieces.size3()?.1 / self.ranks(), matrix.size2()?.1);
        let out = Tensor::f_empty([self.count(), run, width], (pieces.kind(), pieces.device()))?;
        let start = |piece| {
            let addend = pieces.f_get(piece)?.f_mm(matrix)?;
            let splits = splits((run * width) as usize, self.group.size());
            self.group.start(addend, out.f_get(piece)?, move |comm, addend, sum, deadline| {
                comm.reduce_scatter(Reduce::Sum, view(addend)?, &splits, view_mut(sum)?, deadline)
            })
        };
        let scatters = (0..self.count()).map(start).collect::<Result<_, _>>()?;
        Ok((out.f_view([self.batch, -1, width])?.f_detach()?, scatters))
    }
}

/// Multiplies each piece as soon as it is gathered.
fn multiply(pieces: &Tensor, gathers: Vec<Started>, matrix: &Tensor) -> Result<Tensor, Error> {
    let (count, rows, _) = pieces.size3()?;
    let out = Tensor::f_empty([count, rows, matrix.size2()?.1], (pieces.kind(), pieces.device()))?;
    for (piece, gather) in (0..).zip(gathers) {
        _ = gather.wait()?.f_flatten(0, 1)?.f_mm_out(&out.f_get(piece)?, matrix)?;
    }
    Ok(out)
}

/// One matmul over all pieces, so that it is rounded once.
fn weight_gradient(gradient: &Tensor, input: &Tensor) -> Result<Tensor, Error> {
    Ok(gradient.f_flatten(0, 1)?.f_tr()?.f_mm(&input.f_flatten(0, 1)?)?)
}

fn wait_all(started: Vec<Started>) -> Result<(), Error> {
    started.into_iter().try_for_each(|one| one.wait().map(drop))
}
