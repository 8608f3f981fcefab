//! The tokens of a micro-batch, and where documents begin in them.

use datasets::{
    ALIGNMENT,
    examples::{self, MASKED, STARTS},
};
use serde::{Deserialize, Serialize};
use tch::{Device, Kind, Tensor};

use super::{Error, Group, IGNORED};
use crate::{ffi, parallel::tensor::TIME, random::Stream};

/// Token ids of one micro-batch, `[batch, time]` each, i64.
#[derive(Debug)]
pub struct MicroBatch {
    pub(crate) inputs: Tensor,
    pub(crate) targets: Tensor,
    pub(crate) sequences: Sequences,
    /// `targets` in host memory, where counting them does not wait for the device.
    host_targets: Tensor,
    counted: u64,
}

/// The token by which a document is told from the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Boundary {
    /// It is the last of a document.
    After(i64),
    /// It is the first of one.
    Before(i64),
}

/// The sequences of a micro-batch, whole, whatever part of them a rank has.
#[derive(Debug)]
pub(crate) struct Sequences {
    time: i64,
    documents: Option<Documents>,
    device: Device,
    /// The source of dropout; `None` outside training.
    pub(crate) random: Option<Stream>,
    /// The factor on their mean loss in what is differentiated.
    pub(crate) loss_weight: f64,
}

/// Sequences that are several documents in a row.
#[derive(Debug)]
pub(crate) struct Documents {
    /// Tokens of each, sample after sample.
    pub(crate) lengths: Vec<i64>,
    /// Of each token its place in its document, `[batch, time]`.
    places: Tensor,
}

impl MicroBatch {
    /// From `batch` samples of `time + 1` ids each: inputs are the first
    /// `time`, targets the last `time`. A target may be [`IGNORED`].
    ///
    /// # Errors
    /// [`Error::Token`] for an id outside the vocabulary.
    ///
    /// # Panics
    /// When `ids` is not a whole number of samples.
    pub fn new(ids: &[i64], time: usize, vocab_size: usize) -> Result<Self, Error> {
        assert!(
            !ids.is_empty() && ids.len().is_multiple_of(time + 1),
            "samples of {} ids",
            time + 1
        );
        let known = |id: i64| (0..vocab_size as i64).contains(&id);
        let mut counted = 0;
        for sample in ids.chunks_exact(time + 1) {
            let (input, targets) = (&sample[..time], &sample[1..]);
            let bad = input.iter().find(|&&id| !known(id));
            let bad = bad.or_else(|| targets.iter().find(|&&id| !known(id) && id != IGNORED));
            if let Some(&id) = bad {
                return Err(Error::Token { id, vocab_size });
            }
            counted += targets.iter().filter(|&&id| id != IGNORED).count() as u64;
        }
        let samples = Tensor::from_slice(ids).f_view([-1, time as i64 + 1])?;
        let part = |start| samples.f_narrow(1, start, time as i64)?.f_contiguous();
        let sequences = Sequences::whole(time as i64);
        let (inputs, targets) = (part(0)?, part(1)?);
        Ok(Self { inputs, host_targets: targets.shallow_clone(), targets, sequences, counted })
    }

    /// From samples as token files have them. Fine-tuning examples bring their own boundaries and
    /// loss mask; plain text is divided at `boundary`.
    pub(crate) fn of_tokens(
        tokens: &[i64],
        time: usize,
        vocab_size: usize,
        boundary: Option<Boundary>,
    ) -> Result<Self, Error> {
        let (ids, flags): (Vec<_>, Vec<_>) = tokens.iter().copied().map(examples::split).unzip();
        let mut batch = Self::new(&ids, time, vocab_size)?;
        if flags.iter().all(|flags| *flags == 0) {
            return match boundary {
                Some(boundary) => batch.within_documents(boundary),
                None => Ok(batch),
            };
        }
        let has = |flag: u32, first: i64| {
            let set: Vec<i64> = flags.iter().map(|flags| (flags & flag != 0).into()).collect();
            Tensor::from_slice(&set).f_view([-1, time as i64 + 1])?.f_narrow(1, first, time as i64)
        };
        batch.sequences.documents = Some(Documents::new(&has(STARTS, 0)?, Boundary::Before(1))?);
        batch.targets = batch.targets.f_masked_fill(&has(MASKED, 1)?.f_eq(1)?, IGNORED)?;
        batch.host_targets = batch.targets.shallow_clone();
        Ok(Self { counted: batch.counted_here()? as u64, ..batch })
    }

    /// The same tokens, of which those of one document do not see those of another.
    ///
    /// # Errors
    /// What libtorch refuses.
    pub fn within_documents(self, boundary: Boundary) -> Result<Self, Error> {
        let documents = Some(Documents::new(&self.inputs, boundary)?);
        let sequences = Sequences { documents, ..self.sequences };
        Ok(Self { sequences, ..self })
    }

    /// The same where it is computed with.
    pub(crate) fn on(self, device: Device) -> Result<Self, Error> {
        let there = |ids: &Tensor| upload(ids, device);
        let documents = self.sequences.documents.map(|documents| {
            Ok::<_, Error>(Documents { places: there(&documents.places)?, ..documents })
        });
        let sequences = Sequences { documents: documents.transpose()?, device, ..self.sequences };
        let (inputs, targets) = (there(&self.inputs)?, there(&self.targets)?);
        Ok(Self { inputs, targets, sequences, ..self })
    }

    /// Number of targets that count in the loss.
    #[must_use]
    pub fn counted(&self) -> u64 {
        self.counted
    }

    /// This rank's part of each sequence: one chunk from the front, and its counterpart
    /// from the back. What counts is said of the whole.
    pub(crate) fn part_of(self, group: &Group) -> Result<Self, Error> {
        let part = |ids: &Tensor| group.own_chunks(ids, TIME);
        let (inputs, targets) = (part(&self.inputs)?, part(&self.targets)?);
        Ok(Self { inputs, targets, host_targets: part(&self.host_targets)?, ..self })
    }

    /// Keeps this rank's part of the sequences, under expert parallelism. The loss is still reported
    /// for all of them. A second call does nothing.
    pub(crate) fn keep_rows(&mut self, group: &Group) -> Result<(), Error> {
        let count = self.host_targets.size()[0] / group.size() as i64;
        if self.inputs.size()[0] == count {
            return Ok(());
        }
        let (first, time) = (group.rank() as i64 * count, self.sequences.time);
        let mut tensors = vec![&mut self.inputs, &mut self.targets];
        if let Some(Documents { lengths, places }) = &mut self.sequences.documents {
            let mut end = 0;
            lengths.retain(|length| {
                end += length;
                (first..first + count).contains(&((end - 1) / time))
            });
            tensors.push(places);
        }
        for tensor in tensors {
            *tensor = tensor.f_narrow(0, first, count)?;
        }
        Ok(())
    }

    /// The positions of `x`, `[batch, time, dim]`, whose targets count, as one row, with those
    /// targets. A few others round their number up. `None` if that leaves none out.
    pub(crate) fn labelled(&self, x: &Tensor) -> Result<Option<(Tensor, Tensor)>, Error> {
        let all = self.host_targets.numel();
        let kept = (self.counted_here()? as usize).max(1).next_multiple_of(ALIGNMENT);
        if kept >= all {
            return Ok(None);
        }
        let is_ignored = self.host_targets.f_flatten(0, 1)?.f_eq(IGNORED)?;
        let (_, order) = is_ignored.f_to_kind(Kind::Int64)?.f_sort_stable(true, 0, false)?;
        let inverse = upload(&order.f_argsort(0, false)?, x.device())?;
        let chosen = upload(&order.f_narrow(0, 0, kept as i64)?, x.device())?;
        let select = |of: &Tensor| of.f_flatten(0, 1)?.f_index_select(0, &chosen)?.f_unsqueeze(0);
        let rows = select(&x.f_detach()?)?.f_detach()?;
        let size = x.size();
        // Autograd would scatter, which sorts on a GPU if it must be deterministic.
        ffi::link(&rows, &[x], move |gradient| {
            let padded = gradient.f_constant_pad_nd([0, 0, 0, (all - kept) as i64])?;
            Ok(vec![padded.f_index_select(1, &inverse)?.f_view(&*size)?])
        })?;
        Ok(Some((rows, select(&self.targets)?)))
    }

    /// Targets that count among those that are here.
    pub(crate) fn counted_here(&self) -> Result<i64, Error> {
        Ok(self.host_targets.f_ne(IGNORED)?.f_sum(Kind::Int64)?.f_int64_value(&[])?)
    }
}

/// Queues the upload of int64 ids, which travel as int32, without waiting for the device.
pub(super) fn upload(ids: &Tensor, device: Device) -> Result<Tensor, Error> {
    if ids.device() == device {
        return Ok(ids.shallow_clone());
    }
    Ok(upload_int32(ids, device)?.f_to_kind(Kind::Int64)?)
}

/// Queues the upload of integers to a GPU, where they are int32.
pub(super) fn upload_int32(ids: &Tensor, device: Device) -> Result<Tensor, Error> {
    let mut staged = ffi::cuda::pinned(ids.numel(), Kind::Int)?.f_view(&*ids.size())?;
    staged.f_copy_(ids)?;
    let (non_blocking, copy) = (true, false);
    Ok(staged.f_to_device_(device, Kind::Int, non_blocking, copy)?)
}

impl Sequences {
    /// One document each.
    pub(crate) fn whole(time: i64) -> Self {
        Self { time, documents: None, device: Device::Cpu, random: None, loss_weight: 0.0 }
    }

    /// The same for tokens that are elsewhere.
    pub(crate) fn on(self, device: Device) -> Self {
        Self { device, ..self }
    }

    /// Tokens of the longest document, and so the positions that the model needs.
    pub(crate) fn longest(&self) -> i64 {
        let lengths = self.documents.iter().flat_map(|documents| &documents.lengths);
        lengths.copied().max().unwrap_or(self.time)
    }

    /// The work of a block of width `dim`, in tokens without attention. It is 0 without documents,
    /// where all micro-batches are alike.
    pub(crate) fn work(&self, dim: usize) -> u64 {
        // A token takes about 24 dim² operations in matmuls, and up to 4 dim for each other token.
        let work = |length: &i64| (length + length * length / (6 * dim as i64)) as u64;
        self.documents.iter().flat_map(|documents| &documents.lengths).map(work).sum()
    }

    pub(crate) fn documents(&self) -> Option<&Documents> {
        self.documents.as_ref()
    }

    /// Places in their documents of the tokens that this rank of a group has; none where
    /// they are those in the sequence.
    pub(crate) fn own_positions(&self, group: &Group) -> Result<Option<Tensor>, Error> {
        let places = self.documents.as_ref().map(|documents| &documents.places);
        places.map(|places| group.own_chunks(places, TIME)).transpose()
    }

    /// The same, `[batch or 1, time]`, in any case.
    pub(crate) fn positions(&self, group: &Group) -> Result<Tensor, Error> {
        if let Some(places) = self.own_positions(group)? {
            return Ok(places);
        }
        let all = Tensor::f_arange(self.time, (Kind::Int64, self.device))?.f_unsqueeze(0)?;
        group.own_chunks(&all, TIME)
    }
}

impl Documents {
    fn new(inputs: &Tensor, boundary: Boundary) -> Result<Self, Error> {
        let (batch, time) = inputs.size2()?;
        let ids = Vec::<i64>::try_from(inputs.f_flatten(0, 1)?)?;
        let (mut lengths, mut places) = (Vec::new(), Vec::new());
        for sample in ids.chunks_exact(time as usize) {
            for (at, id) in sample.iter().enumerate() {
                let begins = match boundary {
                    Boundary::After(end) => at == 0 || sample[at - 1] == end,
                    Boundary::Before(start) => at == 0 || *id == start,
                };
                if begins {
                    lengths.push(0);
                }
                let number = lengths.len() - 1;
                places.push(lengths[number]);
                lengths[number] += 1;
            }
        }
        Ok(Self { lengths, places: Tensor::from_slice::<i64>(&places).f_view([batch, time])? })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[track_caller]
    fn check(boundary: Boundary, lengths: &[i64], places: [i64; 8]) {
        let ids = [5, 0, 6, 7, 1, 8, 0, 9, 1, 2];
        let batch = MicroBatch::new(&ids, 4, 10).unwrap().within_documents(boundary).unwrap();
        let documents = batch.sequences.documents().unwrap();
        assert_eq!(documents.lengths, lengths);
        let found = Vec::<i64>::try_from(documents.places.flatten(0, 1)).unwrap();
        assert_eq!(found, places);
    }

    /// Also where torchtitan has them: the token that ends a document is its last.
    #[test]
    fn documents_end_with_a_token_or_begin_with_one() {
        check(Boundary::After(0), &[2, 2, 2, 2], [0, 1, 0, 1, 0, 1, 0, 1]);
        check(Boundary::Before(0), &[1, 3, 1, 3], [0, 0, 1, 2, 0, 0, 1, 2]);
        check(Boundary::After(4), &[4, 4], [0, 1, 2, 3, 0, 1, 2, 3]);
    }
}
