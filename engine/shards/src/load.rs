//! Reads a rank's shard from a checkpoint that any mesh saved (CKPT-2). *Slots* are the optimizer's
//! state tensors, such as `exp_avg`, and an `fqn` is a tensor's key in the checkpoint.

use std::{collections::BTreeMap, ops::Range, path::Path};

use dcp::{
    Dtype, Region,
    convert::{self, Tensor},
};

use crate::{
    Buffer, Error, Result, Tensors,
    layout::{Layout, Param},
    needs::keys,
    placement::Portion,
    row_chunks,
    save::{regions, shape},
};

/// Elements of one read. A rank has at most 16 reads in host memory.
const PIECE: usize = 2 << 20;

/// The tensors of a checkpoint or of a pretrained model.
pub struct Saved<'a> {
    source: &'a dyn convert::Source,
    tensors: BTreeMap<String, Tensor>,
    folder: &'a Path,
    abort: &'a dyn Fn() -> bool,
}

impl<'a> Saved<'a> {
    /// Indexes the tensors of `source`. Errors name `folder`, and `abort` is polled between reads.
    pub fn new(
        source: &'a dyn convert::Source,
        folder: &'a Path,
        abort: &'a dyn Fn() -> bool,
    ) -> Self {
        let tensors = source.tensors().into_iter().map(|tensor| (tensor.fqn.clone(), tensor));
        Self { source, tensors: tensors.collect(), folder, abort }
    }

    /// Checks that every parameter and its `slots` are saved, in float32 and with the right shape.
    pub fn check(&self, layout: &Layout, slots: &[String]) -> Result<()> {
        for param in layout.lane(0).iter().filter(|param| !param.is_copy()) {
            for fqn in keys(param, slots) {
                self.check_tensor(&fqn, Dtype::F32, &shape(param))?;
            }
        }
        Ok(())
    }

    /// Checks that a tensor is saved with this dtype and shape.
    pub fn check_tensor(&self, fqn: &str, needed: Dtype, expected: &[u64]) -> Result<()> {
        let Tensor { dtype, shape, .. } = self.tensor(fqn)?;
        if (&shape[..], *dtype) == (expected, needed) {
            return Ok(());
        }
        let (dtype, needed) = (dtype.torch_name(), needed.torch_name());
        let detail = format!("{fqn} is {dtype} {shape:?}, the model needs {needed} {expected:?}");
        Err(mismatch(self.folder, detail))
    }

    /// Checks that the checkpoint has no weights that the layout lacks.
    pub fn check_no_other(&self, layout: &Layout) -> Result<()> {
        let is_other =
            |fqn: &&String| !fqn.starts_with("optimizer.") && layout.param(fqn).is_none();
        match self.tensors.keys().find(is_other) {
            None => Ok(()),
            Some(fqn) => {
                Err(mismatch(self.folder, format!("has {fqn}, which the model does not have")))
            }
        }
    }

    /// Reads the weights of `out`, and as many of its optimizer tensors as `slots` names.
    pub fn read<B: Buffer>(
        &self,
        layout: &Layout,
        slots: &[String],
        out: &mut Tensors<B>,
    ) -> Result<()> {
        let mut reads = Vec::new();
        let pieces = Vec::from_iter(pieces(layout, out.weights.portion()));
        // In the order of saving, so that a file is hashed as it is read (LOAD-1).
        for of_param in pieces.chunk_by(|one, next| std::ptr::eq(one.0, next.0)) {
            for (fqn, tensor) in keys(of_param[0].0, slots).zip(out.all()) {
                for (_, elements, region) in of_param {
                    reads.push((fqn.clone(), region.clone(), tensor.at(elements)?));
                }
            }
        }
        self.fill(reads)
    }

    /// For each `(key, region, buffer)`, reads that region of the saved tensor into the buffer.
    pub fn fill<B: Buffer>(&self, all: Vec<(String, Region, B)>) -> Result<()> {
        let (mut reads, mut buffers) = (Vec::new(), Vec::new());
        for (fqn, region, buffer) in all {
            reads.push((self.tensor(&fqn)?, region));
            buffers.push(buffer);
        }
        dcp::convert::reader::read_merged(self.source, &reads, |number, bytes| {
            Error::poll(self.abort)?;
            let bytes = bytes.map_err(|error| match error {
                convert::Error::Checkpoint(error) => Error::Checkpoint(error),
                error => mismatch(self.folder, format!("cannot be read: {error}")),
            })?;
            buffers[number].upload(&bytes)
        })
    }

    fn tensor(&self, fqn: &str) -> Result<&Tensor> {
        self.tensors.get(fqn).ok_or_else(|| mismatch(self.folder, format!("has no tensor {fqn}")))
    }
}

/// The regions of saved tensors that make up `portion`, each with its range in the flat buffer.
pub fn pieces<'a>(
    layout: &'a Layout,
    portion: &'a Portion,
) -> impl Iterator<Item = (&'a Param, Range<usize>, Region)> {
    row_chunks(layout, portion, PIECE).flat_map(|(param, chunk)| {
        regions(param, chunk.rows).map(move |(elements, region)| (param, elements, region))
    })
}

/// Creates an [`Error::Mismatch`].
pub fn mismatch(folder: &Path, detail: String) -> Error {
    Error::Mismatch { folder: folder.display().to_string(), detail }
}
