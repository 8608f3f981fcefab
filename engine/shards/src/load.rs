//! Reads a rank's shard from a checkpoint that any mesh saved (CKPT-2).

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

/// Elements of one read. A rank has at most 16 of them in host memory.
const PIECE: usize = 2 << 20;

/// The tensors of a checkpoint or of a pretrained model.
pub struct Saved<'a> {
    source: &'a dyn convert::Source,
    tensors: BTreeMap<String, Tensor>,
    folder: &'a Path,
    abort: &'a dyn Fn() -> bool,
}

impl<'a> Saved<'a> {
    /// `folder` names them in errors, and `abort` is polled between reads.
    pub fn new(
        source: &'a dyn convert::Source,
        folder: &'a Path,
        abort: &'a dyn Fn() -> bool,
    ) -> Self {
        let tensors = source.tensors().into_iter().map(|tensor| (tensor.fqn.clone(), tensor));
        Self { source, tensors: tensors.collect(), folder, abort }
    }

    /// Every parameter is there with these `slots`, in float32 and of its shape.
    pub fn check(&self, layout: &Layout, slots: &[String]) -> Result<()> {
        for param in layout.lane(0).iter().filter(|param| !param.is_copy()) {
            for fqn in keys(param, slots) {
                self.check_tensor(&fqn, Dtype::F32, &shape(param))?;
            }
        }
        Ok(())
    }

    /// A tensor is there, of this dtype and shape.
    pub fn check_tensor(&self, fqn: &str, needed: Dtype, expected: &[u64]) -> Result<()> {
        let Tensor { dtype, shape, .. } = self.tensor(fqn)?;
        if (&shape[..], *dtype) == (expected, needed) {
            return Ok(());
        }
        let (dtype, needed) = (dtype.torch_name(), needed.torch_name());
        let detail = format!("{fqn} is {dtype} {shape:?}, the model needs {needed} {expected:?}");
        Err(mismatch(self.folder, detail))
    }

    /// There are no weights that the layout lacks.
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

    /// Fills a shard of the weights, and of its first slots, which have these names.
    pub fn read<B: Buffer>(
        &self,
        layout: &Layout,
        slots: &[String],
        out: &mut Tensors<B>,
    ) -> Result<()> {
        let mut reads = Vec::new();
        for (param, elements, region) in pieces(layout, out.weights.portion()) {
            for (fqn, tensor) in keys(param, slots).zip(out.all()) {
                reads.push((fqn, region.clone(), tensor.at(&elements)?));
            }
        }
        self.fill(reads)
    }

    /// Fills each buffer with the bytes of a box of a tensor.
    pub fn fill<B: Buffer>(&self, all: Vec<(String, Region, B)>) -> Result<()> {
        let (mut reads, mut places) = (Vec::new(), Vec::new());
        for (fqn, region, place) in all {
            reads.push((self.tensor(&fqn)?, region));
            places.push(place);
        }
        dcp::unstable::read_merged(self.source, &reads, |number, bytes| {
            Error::poll(self.abort)?;
            let bytes = bytes.map_err(|error| match error {
                convert::Error::Checkpoint(error) => Error::Checkpoint(error),
                error => mismatch(self.folder, format!("cannot be read: {error}")),
            })?;
            places[number].upload(&bytes)
        })
    }

    fn tensor(&self, fqn: &str) -> Result<&Tensor> {
        self.tensors.get(fqn).ok_or_else(|| mismatch(self.folder, format!("has no tensor {fqn}")))
    }
}

/// The boxes of saved tensors that make up a portion, each with its elements in the layout.
pub fn pieces<'a>(
    layout: &'a Layout,
    portion: &'a Portion,
) -> impl Iterator<Item = (&'a Param, Range<usize>, Region)> {
    row_chunks(layout, portion, PIECE).flat_map(|(param, chunk)| {
        regions(param, chunk.rows).map(move |(elements, region)| (param, elements, region))
    })
}

/// [`Error::Mismatch`].
pub fn mismatch(folder: &Path, detail: String) -> Error {
    Error::Mismatch { folder: folder.display().to_string(), detail }
}
