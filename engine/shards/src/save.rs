//! Copies a rank's part of a checkpoint into a reusable host staging buffer (CKPT-1, CKPT-2).
//!
//! A CPU rank waits for the copy. A GPU copies on a side stream, and only the next optimizer step
//! waits for that. Weights have their parameter's name, and the optimizer's tensors are
//! `optimizer.state.PARAMETER.NAME`, as in torchtitan.

use std::{fmt, io, ops::Range};

use dcp::{
    Dtype, Region, Segment,
    staging::{Buffers, Policy, Snapshot},
};
use transport::collective::{self, CopyGuard, CopyStream};

use crate::{Buffer, Error, Kernels, Result, Store, layout::Param, placement::Portion};

/// A rectangular region of a tensor to save.
#[derive(Debug)]
pub struct Piece<B> {
    /// The tensor's key, and its path in the state dict.
    pub key: (String, Vec<Segment>),
    /// The tensor's dtype.
    pub dtype: Dtype,
    /// The tensor's shape.
    pub shape: Vec<u64>,
    /// The piece's position and size within the tensor.
    pub region: Region,
    /// The buffer with the piece's values.
    pub source: B,
}

impl<B> Piece<B> {
    /// Creates a piece whose key is at the top level of the state dict.
    pub fn new(name: &str, dtype: Dtype, shape: Vec<u64>, region: Region, source: B) -> Self {
        Self { key: (name.into(), vec![name.into()]), dtype, shape, region, source }
    }
}

/// A [`Snapshot`] that a GPU may still be writing to.
pub struct PendingSnapshot {
    // Dropped first, which waits for the download.
    stream: Option<CopyStream>,
    snapshot: Snapshot,
}

/// A download of the state. Dropping it orders later compute after it.
#[derive(Debug)]
pub struct Download<B> {
    _guard: CopyGuard,
    /// Keeps the source memory allocated during the download, even if the state is dropped.
    _sources: Vec<B>,
}

impl PendingSnapshot {
    /// Waits for the download. Any thread may call it, whatever training does meanwhile.
    /// Returns [`Error::Device`] if the GPU has failed.
    pub fn wait(self) -> Result<Snapshot> {
        self.stream.as_ref().map_or(Ok(()), CopyStream::synchronize).map_err(download_failed)?;
        Ok(self.snapshot)
    }
}

impl fmt::Debug for PendingSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PendingSnapshot({} bytes)", self.snapshot.bytes())
    }
}

impl<B: Buffer, P: Copy> Store<B, P> {
    /// The pieces of weights and optimizer state in `portion`, a part of [`Self::held`].
    pub fn pieces(&self, portion: &Portion) -> Result<Vec<Piece<B>>> {
        let mut pieces = Vec::new();
        let slices = portion.slices(self.placement.layout());
        for (param, slice) in slices.filter(|(param, _)| !param.is_copy()) {
            let own = (param.name.clone(), vec![param.name.as_str().into()]);
            let slots = self.slots.iter().map(|slot| state_key(&param.name, slot));
            let keys = [own].into_iter().chain(slots.map(|(fqn, path)| (fqn, path.into())));
            for (key, tensor) in keys.zip(self.tensors.all()) {
                for (elements, region) in regions(param, slice.rows.clone()) {
                    let (key, shape) = (key.clone(), shape(param));
                    let source = tensor.at(&elements)?;
                    pieces.push(Piece { key, dtype: Dtype::F32, shape, region, source });
                }
            }
        }
        Ok(pieces)
    }

    /// Makes the next change of the state wait for a download of it, on the GPU.
    pub fn hold(&mut self, download: Option<Download<B>>) {
        self.download = download;
    }
}

/// Starts to copy `pieces` from `device` to `staging`, which is reallocated if it has another size
/// or is in use. `write` runs first, and may add objects and `extra` bytes of tensors. The caller
/// must wait for the snapshot, or drop the download, before a source changes.
pub fn stage<B: Buffer, E: From<Error>>(
    pieces: Vec<Piece<B>>,
    extra: usize,
    staging: &mut Option<Buffers>,
    (device, must_pin): (B::Device, bool),
    write: impl FnOnce(&mut Snapshot) -> Result<(), E>,
) -> Result<(PendingSnapshot, Option<Download<B>>), E> {
    let bytes = |piece: &Piece<B>| room(piece.region.elements() as usize * piece.dtype.size());
    let bytes = extra + pieces.iter().map(bytes).sum::<usize>();
    let kernels = B::kernels(device)?;
    let mut snapshot = begin(staging, bytes, kernels.as_deref(), must_pin)?;
    write(&mut snapshot)?;
    Ok(download(pieces, snapshot, kernels.as_deref())?)
}

fn download<B: Buffer>(
    pieces: Vec<Piece<B>>,
    mut snapshot: Snapshot,
    kernels: Option<&Kernels>,
) -> Result<(PendingSnapshot, Option<Download<B>>)> {
    // After an error, the stream is dropped before the snapshot that it writes to.
    let stream = kernels.map(|of| of.gpu.copy_stream()).transpose().map_err(download_failed)?;
    stream.as_ref().map_or(Ok(()), CopyStream::follow_compute).map_err(download_failed)?;
    for Piece { key: (fqn, path), dtype, shape, region, source } in &pieces {
        let target = snapshot.room(fqn, path, *dtype, shape, region)?;
        match stream.as_ref().filter(|_| source.device() != B::HOST) {
            None => target.copy_from_slice(source.view()?.host()?),
            Some(stream) => {
                // SAFETY: the snapshot is reached and dropped only after a wait for the stream.
                // Before a source changes, the host waits or drops `Download`.
                unsafe { stream.download(source.view()?, target) }.map_err(download_failed)?
            }
        }
    }
    let guard = stream.as_ref().map(CopyStream::guard).transpose().map_err(download_failed)?;
    let sources = pieces.into_iter().map(|piece| piece.source).collect();
    let download = guard.map(|guard| Download { _guard: guard, _sources: sources });
    Ok((PendingSnapshot { stream, snapshot }, download))
}

/// A failure of this rank's own GPU, which a new mesh would not cure.
fn download_failed(error: collective::Error) -> Error {
    Error::Device(format!("cannot download the state for a checkpoint: {error}"))
}

/// The space that a tensor of so many bytes takes in a staging buffer.
pub fn room(bytes: usize) -> usize {
    bytes.next_multiple_of(64)
}

/// Reuses `staging` if it is free now and has this size. A new one is pinned for a GPU if possible.
fn begin(
    staging: &mut Option<Buffers>,
    bytes: usize,
    kernels: Option<&Kernels>,
    must_pin: bool,
) -> Result<Snapshot> {
    let fitting = staging.take().filter(|buffers| buffers.bytes() == bytes);
    if let Some(snapshot) = fitting.as_ref().and_then(|buffers| buffers.begin(Policy::Skip)) {
        *staging = fitting;
        return Ok(snapshot);
    }
    drop(fitting);
    let buffers = staging.insert(match kernels {
        None => Buffers::new(/* count */ 1, bytes, /* lock */ false)?,
        Some(kernels) => Buffers::pinned(1, bytes, |memory| {
            // SAFETY: the pool drops the guard before it unmaps the memory.
            match unsafe { kernels.gpu.pin(memory) } {
                Err(error) if !must_pin => {
                    tracing::warn!(%error, "cannot pin checkpoint staging, so saves stall training");
                    Ok(None)
                }
                pinned => pinned.map(Some).map_err(io::Error::other),
            }
        })?,
    });
    // PANIC: nobody else has it yet.
    Ok(buffers.begin(Policy::Skip).expect("a new buffer is free"))
}

/// Key and path of an optimizer state tensor.
pub fn state_key(param: &str, what: &str) -> (String, [Segment; 2]) {
    let inner = format!("state.{param}.{what}");
    (format!("optimizer.{inner}"), ["optimizer".into(), Segment::Key(inner)])
}

/// Sizes of the whole parameter.
pub fn shape(param: &Param) -> Vec<u64> {
    param.declared_shape().iter().map(|&size| size as u64).collect()
}

/// The regions of the saved tensor that `rows` cover, each with its range in the flat buffer.
/// Stacked experts give up to three: the end of one expert, whole experts, and the start of one.
pub fn regions(param: &Param, rows: Range<usize>) -> impl Iterator<Item = (Range<usize>, Region)> {
    // The number of rows of one expert.
    let height = param.experts.map(|experts| param.whole[0] / experts);
    let first = height.map_or(rows.start, |n| rows.start.next_multiple_of(n).min(rows.end));
    let last = height.map_or(rows.end, |n| (rows.end / n * n).max(first));
    [rows.start..first, first..last, last..rows.end]
        .into_iter()
        .filter(|rows| !rows.is_empty())
        .map(move |rows| {
            let mut region = region(param, &rows);
            if let Some(height) = height.map(|height| height as u64) {
                let (start, count) = (region.offsets[0], region.sizes[0]);
                region = Region {
                    offsets: vec![start / height, start % height, 0],
                    sizes: vec![count.div_ceil(height), count.min(height), region.sizes[1]],
                };
            }
            let element = |row| param.offset + row * param.row_elements();
            (element(rows.start)..element(rows.end), region)
        })
}

/// The region of the whole parameter that these rows of a lane's part cover.
fn region(param: &Param, rows: &Range<usize>) -> Region {
    let count = |sizes: &[usize]| sizes.iter().map(|&size| size as u64).collect();
    let mut region = Region { offsets: count(&param.origin), sizes: count(&param.shape) };
    if let (Some(offset), Some(size)) = (region.offsets.first_mut(), region.sizes.first_mut()) {
        *offset += rows.start as u64;
        *size = rows.len() as u64;
    }
    region
}
