//! Resharding: any boxes out of any boxes (CKPT-2), reading the bytes that are
//! needed and no others, by all cores at once.
//!
//! A target's memory is cut into bands along its outermost dimension, so that
//! threads fill parts of it without sharing any. Every shard that a target needs
//! whole is checked against its CRC-32 on the way, which PyTorch never does.

pub mod check;
pub mod convert;
mod copy;
mod plan;
pub mod prefetch;
pub(crate) mod session;

use std::sync::atomic::{AtomicU64, Ordering};

use crate::checkpoint::Checkpoint;
use crate::dtype::Dtype;
use crate::error::Error;
use crate::index::{Chunk, Form};
use crate::region::Region;
use crate::storage::Object as _;
use crate::threads::in_parallel;
pub(crate) use copy::check_tensor;
use plan::Plan;
use session::Session;

/// Below this, starting threads takes longer than the copy.
const ALONE: u64 = 1 << 20;

/// Where a part of a tensor goes: the caller's memory.
#[derive(Debug)]
pub struct Target<'a> {
    fqn: &'a str,
    region: Region,
    bytes: &'a mut [u8],
    strides: Option<Vec<u64>>,
    dtype: Option<Dtype>,
}

impl<'a> Target<'a> {
    /// The region of a tensor in C order, little-endian, in the tensor's own
    /// type; `bytes` has exactly its size.
    #[must_use]
    pub fn new(fqn: &'a str, region: Region, bytes: &'a mut [u8]) -> Self {
        Self { fqn, region, bytes, strides: None, dtype: None }
    }

    /// The same with other distances, in elements, between neighbours along each
    /// dimension. Elements may not share memory; bytes between them stay as
    /// they are.
    #[must_use]
    pub fn with_strides(self, strides: Vec<u64>) -> Self {
        Self { strides: Some(strides), ..self }
    }

    /// The same in another type, as PyTorch's `copy_` converts.
    #[must_use]
    pub fn convert_to(self, dtype: Dtype) -> Self {
        Self { dtype: Some(dtype), ..self }
    }
}

/// What a load did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    /// Bytes of the elements that were asked for, as they are saved.
    pub needed: u64,
    /// Bytes read for them: these, the descriptions, and gaps too short to skip.
    pub read: u64,
}

impl Checkpoint {
    /// Fills every target. The saved shards may be cut in any other way.
    ///
    /// ```
    /// use dcp::{Checkpoint, Dtype, Region, Target};
    ///
    /// let checkpoint = Checkpoint::open("tests/golden/fsdp2".as_ref())?;
    /// let (name, shape) = ("model.w1.weight", [10, 6]);
    /// // What rank 2 of 3 needs of it, as it lies in the files …
    /// let part = Region::whole(&shape).shard(0, 2, 3);
    /// let mut own = vec![0; part.elements() as usize * Dtype::F32.size()];
    /// // … and all of it, transposed and in another type.
    /// let mut all = vec![0; 10 * 6 * Dtype::BF16.size()];
    /// let report = checkpoint.load(vec![
    ///     Target::new(name, part, &mut own),
    ///     Target::new(name, Region::whole(&shape), &mut all)
    ///         .with_strides(vec![1, 10])
    ///         .convert_to(Dtype::BF16),
    /// ])?;
    /// assert_eq!(report.needed, (2 + 10) * 6 * 4);
    /// # Ok::<(), dcp::Error>(())
    /// ```
    ///
    /// # Errors
    /// When a tensor does not exist, a region does not fit it or its memory, a
    /// conversion is not possible, the shards leave a hole in a region or
    /// overlap in it, or bytes are damaged. The memory is then undefined.
    pub fn load(&self, targets: Vec<Target<'_>>) -> Result<LoadReport, Error> {
        self.load_in(None, self.threads(), targets)
    }

    fn load_in(
        &self,
        session: Option<&Session<'_>>,
        threads: usize,
        targets: Vec<Target<'_>>,
    ) -> Result<LoadReport, Error> {
        let read = AtomicU64::new(0);
        let (mut plans, mut memories) = (Vec::new(), Vec::new());
        for Target { fqn, region, bytes, strides, dtype } in targets {
            plans.push(Plan::new(self, session, fqn, region, strides, dtype, bytes.len())?);
            memories.push(bytes);
        }
        let needed: u64 = plans.iter().map(Plan::bytes).sum();
        let threads = if needed <= ALONE { 1 } else { threads };
        let parts = || plans.iter().flat_map(|plan| &plan.parts);
        // To find the elements of a compressed shard is to decode it: that waits.
        let plain = parts().filter(|part| part.chunk.place.form != Form::Zstd);
        in_parallel(threads, plain.collect(), |part| {
            let item = part.open(self)?;
            part.locate(self, &item)?;
            read.fetch_add(item.take_read(), Ordering::Relaxed);
            Ok(())
        })?;
        let mut jobs: Vec<_> =
            plans.iter().zip(memories).flat_map(|(plan, memory)| plan.bands(memory)).collect();
        // Front to back through each file.
        jobs.sort_by_key(copy::Job::position);
        in_parallel(threads, jobs, |job| job.run(self, &read))?;
        for part in parts() {
            if let (true, Some(session)) = (part.check(self)?, session) {
                session.close(part);
            }
        }
        Ok(LoadReport { needed, read: read.into_inner() })
    }

    /// Reads a region of a tensor into `into`, as elements in C order,
    /// little-endian, in the tensor's own type.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn read(&self, fqn: &str, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        self.load(vec![Target::new(fqn, region.clone(), into)]).map(|_| ())
    }

    /// Reads a region of a tensor into fresh memory.
    ///
    /// # Errors
    /// As [`load`](Self::load). The memory is taken only when the files are
    /// large enough to hold the region.
    pub fn read_vec(&self, fqn: &str, region: &Region) -> Result<Vec<u8>, Error> {
        let size = self.entry(fqn)?.dtype.size();
        let mut into = vec![0; self.check_held(fqn, region)? as usize * size];
        self.read(fqn, region, &mut into)?;
        Ok(into)
    }

    /// Reads a region of a tensor of any real type as `f32`, in C order.
    ///
    /// # Errors
    /// As [`read_vec`](Self::read_vec).
    pub fn read_f32(&self, fqn: &str, region: &Region) -> Result<Vec<f32>, Error> {
        let mut into = vec![0.0; self.check_held(fqn, region)? as usize];
        let bytes = bytemuck::cast_slice_mut(&mut into);
        self.load(vec![Target::new(fqn, region.clone(), bytes).convert_to(Dtype::F32)])?;
        into.iter_mut().for_each(|x: &mut f32| *x = f32::from_bits(u32::from_le(x.to_bits())));
        Ok(into)
    }

    /// The number of elements of a region, if the files can hold as many.
    fn check_held(&self, fqn: &str, region: &Region) -> Result<u64, Error> {
        let entry = self.entry(fqn)?;
        check_fits(fqn, region, &entry.shape)?;
        let bytes = region.elements().saturating_mul(entry.dtype.size() as u64);
        let mut slices = Vec::new();
        for chunk @ Chunk { region: saved, place } in &entry.chunks {
            if saved.intersect(region).is_some() {
                let item = self.item(fqn, *place, chunk.bytes(entry.dtype))?;
                let times = item.len().div_ceil(place.length.max(1));
                slices.push((place.file, place.offset, place.offset + place.length, times));
                self.put_back(*place, item);
            }
        }
        slices.sort_unstable();
        // Bytes that shards share count once: together they hold no more.
        let (mut held, mut reached) = (0u64, (0, 0));
        for (file, start, end, times) in slices {
            let begin = if reached.0 == file { start.max(reached.1) } else { start };
            held = held.saturating_add(end.saturating_sub(begin).saturating_mul(times));
            reached = (file, begin.max(end));
        }
        if bytes > held {
            let detail =
                format!("{region} has {bytes} bytes, the shards in the files at most {held}");
            return Err(self.bad_cover(fqn, detail));
        }
        Ok(region.elements())
    }
}

fn check_fits(fqn: &str, region: &Region, shape: &[u64]) -> Result<(), Error> {
    if region.fits(shape) {
        return Ok(());
    }
    let detail = format!("{region} is not a region of shape {shape:?}");
    Err(Error::Request { fqn: fqn.to_owned(), detail })
}
