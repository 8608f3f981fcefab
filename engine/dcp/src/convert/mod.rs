//! From one format to another: DCP, a single file of `torch.save`, safetensors,
//! Hugging Face's names for our models. A [`Source`] has tensors and objects; each
//! writer takes any source, and streams it in pieces of a few MiB, several of which are read at
//! once. It checks the CRC-32 of every shard of a [`Checkpoint`] that it reads.
//!
//! | from | to |
//! |---|---|
//! | [`Checkpoint`]: DCP and safetensors | [`to_dcp`]: also another number of ranks |
//! | [`TorchFile`]: `torch.save(state_dict)` | [`to_torch`]: `torch.load(weights_only=True)` reads it |
//! | [`hugging_face::to_hf`], [`hugging_face::from_hf`]: the other names | [`to_safetensors`], [`to_safetensors_folder`] |
//! | [`litgpt`]: LitGPT's names | [`to_torch_folder`]: with other files beside it |
//! | [`cast()`]: another type; [`average()`]: the mean of several | [`diff()`]: what differs; [`digests`]: of every tensor |
//!
//! A target appears under its name when it is complete.
//!
//! ```
//! use dcp::convert::{cast, hugging_face::{Family, to_hf}, to_safetensors_folder};
//! use dcp::{Checkpoint, Dtype};
//! # let scratch = tempfile::tempdir()?;
//! # let target = scratch.path().join("hf");
//!
//! // torchtitan's checkpoint becomes a model for Hugging Face's programs.
//! let checkpoint = Checkpoint::open("tests/golden/titan_v022".as_ref())?;
//! let model = to_hf(&checkpoint, Family::Llama3 { heads: 2 })?;
//! let model = cast(&model, Some(Dtype::BF16));
//! to_safetensors_folder(&model, &target, 5 << 30, &[], &mut |_done, _total| ())?;
//! let written = Checkpoint::open(&target)?;
//! assert!(written.tensor("model.layers.0.self_attn.q_proj.weight").is_some());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod average;
mod cast;
pub mod composed;
mod dcp;
pub mod dequantize;
mod diff;
mod error;
pub mod experts;
mod fresh;
pub mod hugging_face;
pub mod litgpt;
pub mod omitted;
mod pieces;
pub mod reader;
mod safetensors;
mod torch;
mod views;
mod weight_files;

use crate::checkpoint::Checkpoint;
use crate::dtype::Dtype;
use crate::region::Region;
use crate::value::{Segment, Value};

pub use average::{Average, average};
pub use cast::{Cast, cast};
pub use dcp::{to_dcp, to_dcp_with};
pub use diff::{Difference, diff};
pub use error::Error;
pub use fresh::write_files;
pub use pieces::digests;
pub use reader::{ReadFn, Reader, Stream, read_ahead};
pub use safetensors::{to_safetensors, to_safetensors_folder};
pub use torch::{TorchFile, to_torch, to_torch_folder};
pub use views::Views;
pub use weight_files::WeightFiles;

/// A tensor of a [`Source`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tensor {
    /// The key.
    pub fqn: String,
    /// Its path in the nested state dict.
    pub path: Vec<Segment>,
    /// Element type.
    pub dtype: Dtype,
    /// Shape.
    pub shape: Vec<u64>,
}

impl Tensor {
    /// Bytes of all elements.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        Region::whole(&self.shape).elements().saturating_mul(self.dtype.size() as u64)
    }
}

/// An object of a [`Source`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The key.
    pub fqn: String,
    /// Its path in the nested state dict.
    pub path: Vec<Segment>,
}

/// Something that holds a state dict.
pub trait Source {
    /// All tensors, in order of their keys.
    fn tensors(&self) -> Vec<Tensor>;

    /// Reads a region of a tensor: elements in C order, little-endian.
    ///
    /// # Errors
    /// As [`Checkpoint::read`].
    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error>;

    /// [`read`](Self::read) for several threads at once. Without it, conversions read one piece
    /// at a time, and check only the shards that one piece covers.
    fn reader(&self) -> Option<Reader<'_>> {
        None
    }

    /// All objects, in order of their keys.
    fn objects(&self) -> Vec<Object> {
        Vec::new()
    }

    /// An object's value, opaque for what is no plain data.
    ///
    /// # Errors
    /// When there is no such object, or its bytes are damaged.
    fn value(&self, object: &Object) -> Result<Value, Error> {
        Err(Error::Name {
            fqn: object.fqn.clone(),
            detail: "is not an object in this checkpoint".to_owned(),
        })
    }

    /// An object as PyTorch wrote it, where that is kept.
    ///
    /// # Errors
    /// As [`value`](Self::value).
    fn archive(&self, _object: &Object) -> Result<Option<Vec<u8>>, Error> {
        Ok(None)
    }
}

/// What a conversion wrote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Tensors.
    pub tensors: usize,
    /// Bytes of their elements.
    pub bytes: u64,
    /// Objects.
    pub objects: usize,
    /// Keys that the target cannot hold.
    pub skipped: Vec<String>,
}

impl Report {
    /// Of tensors alone.
    fn of(tensors: &[Tensor]) -> Self {
        let bytes = tensors.iter().map(Tensor::bytes).sum();
        Self { tensors: tensors.len(), bytes, ..Self::default() }
    }
}

/// Told after every piece: bytes done, and bytes in all.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

impl Source for Checkpoint {
    fn tensors(&self) -> Vec<Tensor> {
        let tensors = Self::tensors(self).map(|tensor| Tensor {
            fqn: tensor.fqn.to_owned(),
            path: path_of(self, tensor.fqn),
            dtype: tensor.dtype,
            shape: tensor.shape.to_vec(),
        });
        tensors.collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        Ok(Self::read(self, &tensor.fqn, region, into)?)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        Some(Reader::of(self))
    }

    fn objects(&self) -> Vec<Object> {
        let object = |fqn: &str| Object { fqn: fqn.to_owned(), path: path_of(self, fqn) };
        Self::objects(self).map(object).collect()
    }

    fn value(&self, object: &Object) -> Result<Value, Error> {
        Ok(self.object(&object.fqn)?)
    }

    fn archive(&self, object: &Object) -> Result<Option<Vec<u8>>, Error> {
        Ok(Some(self.object_archive(&object.fqn)?))
    }
}

fn path_of(checkpoint: &Checkpoint, fqn: &str) -> Vec<Segment> {
    checkpoint.path(fqn).map_or_else(|| vec![fqn.into()], <[Segment]>::to_vec)
}
