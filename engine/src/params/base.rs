//! The frozen weights under LoRA.
//!
//! They are stored in *records*, fixed-size groups of plain or NF4 values. The records' bytes pose
//! as float32 words, so they are sharded, gathered and copied to peers as master weights are.

use std::{ops::Range, path::PathBuf, sync::Arc};

use dcp::Checkpoint;
use layouts::model::{BaseFormat, Declaration, Initial, Lora, Moe, Split};
use rayon::prelude::*;
use shards::{
    CHUNK,
    layout::{Layout, Param, build::expert_parallel_layout},
};
use tch::{Device, Kind, Tensor};

use super::sharded::Sharded;
use crate::{
    Config, Error,
    config::kind_of,
    device::Flat,
    model::{self, weights::Weight},
    quantize::nf4::{self, Nf4},
    state::{initial, load},
};

const WORD_BYTES: usize = 4;
/// The values that a thread quantizes at a time. They stay in its cache.
const PER_TASK: usize = 1 << 16;

#[derive(Debug)]
pub(crate) struct Base {
    /// The parameters as the model sees them.
    unpacked: Layout,
    /// The same parameters, with one row of words for each record.
    pub(crate) packed: Arc<Layout>,
    /// The storage format and the dtype of each parameter, in declared order.
    formats: Vec<(BaseFormat, Kind)>,
    /// The checkpoint that they come from; without one, they are the initial weights of `seed`.
    folder: Option<PathBuf>,
    seed: u64,
}

impl Base {
    pub(crate) fn new(
        params: Vec<Declaration>,
        lora: &Lora,
        config: &Config,
        tp_groups: usize,
        folder: Option<PathBuf>,
    ) -> Result<Self, Error> {
        let compute = kind_of(config.training.dtype);
        let lanes = config.parallelism.mesh.tensor.max(1) as usize;
        let kind = |name: &str| if Moe::is_balance_bias(name) { Kind::Float } else { compute };
        let formats: Vec<_> =
            params.iter().map(|param| (lora.format(param), kind(&param.name))).collect();
        if lora.base != BaseFormat::Plain {
            // The decoder's first use waits for the GPU, which must not happen within a step.
            nf4::Decoder::of(config.device.torch())?;
        }
        let unpacked = expert_parallel_layout(params, lanes, tp_groups)?;
        let records = |(param, (format, kind)): (&Param, &(BaseFormat, Kind))| {
            let (elements, bytes) = format.record(kind.elt_size_in_bytes());
            let split = if param.split == Split::Copied { Split::Copied } else { Split::Rows };
            let shape = [param.parts() * param.elements().div_ceil(elements), bytes / WORD_BYTES];
            Declaration::new(&param.name, &shape, split, Initial::Zeros)
        };
        let declarations = unpacked.lane(0).iter().zip(&formats).map(records);
        let packed = expert_parallel_layout(declarations, lanes, tp_groups)?;
        Ok(Self { unpacked, packed: Arc::new(packed), formats, folder, seed: config.training.seed })
    }

    pub(crate) fn parameter_count(&self) -> usize {
        self.unpacked.parameter_count()
    }

    /// The parameter with this index in the layout, as a view of its `words`.
    pub(crate) fn view(&self, index: usize, words: &Flat) -> Result<Weight, model::Error> {
        let (param, (format, kind)) = self.param(index);
        if format != BaseFormat::Plain {
            let shape = param.shape.iter().map(|size| *size as i64).collect();
            return Nf4::new(words.tensor(), format, shape).map(Weight::Nf4);
        }
        let values = Flat::of(&words.tensor().f_view_dtype(kind)?)?;
        values.slice(0..param.elements())?.shaped(&param.shape).map(Weight::Plain)
    }

    /// Reads or initializes the frozen weights of the shard `out`, and packs them.
    pub(crate) fn fill(&self, out: &mut Sharded, abort: &dyn Fn() -> bool) -> Result<(), Error> {
        // Not reported as a damaged checkpoint: falling back to older adapters would not help.
        self.read(out, abort).map_err(|error| match (error, &self.folder) {
            (Error::Checkpoint(dcp::Error::NoIndex(_)), Some(folder)) => Error::Mismatch {
                folder: folder.display().to_string(),
                detail: "has no frozen weights. Unless they were deleted, this is not the job's \
                         checkpoint folder: mount the same folder on all nodes, or use a bucket"
                    .into(),
            },
            (Error::Checkpoint(error), Some(folder)) => Error::Mismatch {
                folder: folder.display().to_string(),
                detail: format!("holds the frozen weights, which cannot be read: {error}"),
            },
            (error, _) => error,
        })
    }

    fn read(&self, out: &mut Sharded, abort: &dyn Fn() -> bool) -> Result<(), Error> {
        let folder = self.folder.as_deref();
        let checkpoint = folder.map(Checkpoint::open).transpose()?;
        for (packed, slice) in out.portion().slices(&self.packed) {
            let (param, (format, kind)) = self.param(slice.param);
            let (per_record, _) = format.record(kind.elt_size_in_bytes());
            // Returns the float32 values of some records. Only whole rows can be read or drawn.
            let read = |records: &Range<usize>| -> Result<Tensor, Error> {
                model::Error::poll(abort)?;
                let wanted =
                    records.start * per_record..param.elements().min(records.end * per_record);
                let row = param.row_elements();
                let rows = wanted.start / row..wanted.end.div_ceil(row);
                let mut values = Flat::empty(rows.len() * row, Kind::Float, Device::Cpu)?;
                match checkpoint.as_ref().zip(folder) {
                    Some(source) => load::read_converted(source, param, &rows, &mut values)?,
                    None => initial::draw(param, rows, self.seed, values.values_mut()),
                }
                let first = wanted.start % row;
                Ok(values.slice(first..first + wanted.len())?.tensor().shallow_clone())
            };
            let chunks = |all: Range<usize>| {
                let step = CHUNK / per_record;
                all.clone().step_by(step).map(move |first| first..all.end.min(first + step))
            };
            let mut scales = Vec::new();
            if format == BaseFormat::Nf4Double {
                for records in chunks(0..packed.rows()) {
                    scales.push(nf4::scales(&read(&records)?)?);
                }
            }
            // A lane with fewer rows than the first leaves its last records empty.
            let end = slice.rows.end.min(param.elements().div_ceil(per_record));
            for records in chunks(slice.rows.start..end) {
                let words = pack(&read(&records)?, format, kind, &scales)?;
                let start = packed.offset + records.start * packed.row_elements();
                out.at(&(start..start + words.len()))?.copy_from(&words)?;
            }
        }
        Ok(())
    }

    fn param(&self, index: usize) -> (&Param, (BaseFormat, Kind)) {
        (&self.unpacked.params()[index], self.formats[index % self.formats.len()])
    }
}

/// Encodes `values` as records. Double quantization needs the whole parameter's `scales`.
fn pack(
    values: &Tensor,
    format: BaseFormat,
    kind: Kind,
    scales: &[Tensor],
) -> Result<Flat, model::Error> {
    let (per_record, _) = format.record(kind.elt_size_in_bytes());
    let records = match format {
        BaseFormat::Plain => nf4::rows(&values.f_to_kind(kind)?, per_record as i64)?,
        BaseFormat::Nf4 => quantize(values, per_record, None)?,
        BaseFormat::Nf4Double => {
            quantize(values, per_record, Some(&Tensor::f_cat(scales, 0)?.f_mean(Kind::Float)?))?
        }
    };
    Flat::of(&records.f_view_dtype(Kind::Float)?)
}

/// [`nf4::quantize`] on all CPUs. Each takes whole records, so their number changes no value.
fn quantize(
    values: &Tensor,
    per_record: usize,
    mean_scale: Option<&Tensor>,
) -> Result<Tensor, model::Error> {
    let length = PER_TASK.next_multiple_of(per_record) as i64;
    let with_mean = |part| (part, mean_scale.map(Tensor::shallow_clone));
    let parts = Vec::from_iter(values.f_split(length, 0)?.into_iter().map(with_mean));
    let records = parts.into_par_iter().map(|(part, mean_scale)| {
        crate::ffi::prepare_libtorch();
        nf4::quantize(&part, mean_scale.as_ref())
    });
    Ok(Tensor::f_cat(&records.collect::<Result<Vec<_>, _>>()?, 0)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_threads_quantize_as_one_does() -> Result<(), model::Error> {
        crate::ffi::prepare_libtorch();
        let values = Tensor::f_arange(3 * PER_TASK as i64 + 77, (Kind::Float, Device::Cpu))?.sin();
        let mean = nf4::scales(&values)?.f_mean(Kind::Float)?;
        for (format, mean) in [(BaseFormat::Nf4, None), (BaseFormat::Nf4Double, Some(&mean))] {
            let records = quantize(&values, format.record(0).0, mean)?;
            assert!(records.equal(&nf4::quantize(&values, mean)?), "{format:?}");
        }
        Ok(())
    }
}
