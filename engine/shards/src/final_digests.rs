//! The digests of the final state, computed with bounded memory.
//!
//! SHA-256 is sequential, and a large state takes longer than a mesh of spot nodes lasts. So after
//! each chunk, rank 0 gives all ranks its [`PartialHash`], from which any later mesh continues.

use std::{ops::Range, thread};

use job_types::{Step, finish::FinalDigests, shard::Shard};
use layouts::mesh::Mesh;
use serde::{Deserialize, Serialize};
use trajectory::Hasher;

use crate::{
    Buffer, CHUNK, Error, Result, Sharded, Store, digest, placement::Portion, policy::Context,
};

/// What the console calls the computation of SHA-256 digests.
pub const TASK: &str = "computing sha256";
/// A state with fewer bytes is hashed in seconds, so its progress is not worth showing.
pub const SHOWN_BYTES: u64 = 1 << 30;

/// Which digests to compute.
pub struct Request<'a> {
    /// SHA-256, which rank 0 computes.
    pub sha256: bool,
    /// Checksums, to which each rank adds its shard.
    pub checksums: bool,
    /// The most elements that rank 0 gathers and hashes at a time. It keeps ranks from waiting long
    /// in a collective, and from going long without polling `abort`.
    pub chunk: usize,
    /// Called on rank 0 with the bytes hashed so far and their total. For a state below
    /// [`SHOWN_BYTES`], it is called only if both `sha256` and `checksums` are set.
    pub progress: &'a dyn Fn(u64, u64),
}

impl<'a> Request<'a> {
    /// Creates a request with the default chunk size.
    pub fn new(sha256: bool, checksums: bool, progress: &'a dyn Fn(u64, u64)) -> Self {
        Self { sha256, checksums, chunk: CHUNK, progress }
    }
}

/// How far the SHA-256 digests have come. A trainer keeps it across generations.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PartialHash {
    /// The checksum of the state that is being hashed. A rollback may lead to another state.
    checksum: u64,
    /// The number of bytes hashed so far. Chunks end at the same offsets on every mesh.
    done: usize,
    /// The hasher of the weights, and the hasher of the whole state.
    hashers: [Hasher; 2],
}

/// Computes the requested digests of `store`. All ranks call it together. `extra` is the SHA-256 of
/// any state outside the store.
pub fn compute<B: Buffer, P: Copy>(
    store: &Store<B, P>,
    mesh_step: (Mesh, Step),
    extra: Option<[u8; 32]>,
    request: &Request,
    partial: &mut PartialHash,
    cx: &mut Context,
) -> Result<FinalDigests> {
    let mut digests = FinalDigests::default();
    let sums = store.checksums(cx.comm, mesh_step, cx.abort, cx.deadline)?;
    if request.checksums {
        let extra = extra.map_or(0, |sha| u64::from_le_bytes(std::array::from_fn(|at| sha[at])));
        let sums = [sums.weights, sums.state.wrapping_add(extra)];
        digests.checksums = Some(sums.map(|sum| format!("{sum:016x}")));
    }
    if request.sha256 {
        if partial.checksum != sums.state {
            *partial = PartialHash { checksum: sums.state, ..PartialHash::default() };
        }
        let [weights, mut state] = sha256(store, mesh_step, request, Some(partial), cx)?;
        if let Some(extra) = extra {
            let mut hash = Hasher::default();
            hash.update([state, extra].concat());
            state = hash.finalize();
        }
        digests.sha256 = Some([weights, state].map(hex::encode));
    }
    Ok(digests)
}

/// Hashes the weights and the whole state. Without `partial`, an unsharded rank works alone.
pub(crate) fn sha256<B: Buffer, P: Copy>(
    store: &Store<B, P>,
    (mesh, step): (Mesh, Step),
    &Request { checksums, chunk, progress, .. }: &Request,
    mut partial: Option<&mut PartialHash>,
    cx: &mut Context,
) -> Result<[[u8; 32]; 2]> {
    // NCCL connects rank 0 to all others now, outside the allocator's cache.
    B::release_cached_memory(store.compute)?;
    let is_unsharded = store.shard == Shard::WHOLE;
    let is_alone = is_unsharded && partial.is_none();
    let is_hasher = is_alone || cx.comm.rank() == 0;
    let mut gather = store.start_gather(cx.comm, mesh, /* frozen */ false, cx.deadline);
    let layout = store.placement.layout();
    let params = digest::hash_order(layout);
    let elements: usize =
        params.iter().map(|(_, param)| param.declared_shape().iter().product::<usize>()).sum();
    let total = elements * store.tensors.all().count() * size_of::<f32>();
    let mut resumed = PartialHash::default();
    if let Some(own) = partial.as_deref_mut() {
        let all = gather.transfer.all_gather(&*own)?;
        resumed = all.into_iter().max_by_key(|other| other.done).unwrap_or_default();
        own.clone_from(&resumed);
    }
    let [mut weights, mut state] = resumed.hashers;
    let mut done = 0; // The walk starts over, and skips the bytes that `resumed` has hashed.
    for (index, param) in params {
        if done >= resumed.done {
            digest::update_header(&mut weights, param);
            digest::update_header(&mut state, param);
        }
        let chunks = chunks(layout.whole(index), chunk);
        for (number, tensor) in store.tensors.all().enumerate() {
            for runs in &chunks {
                done += runs.iter().map(Range::len).sum::<usize>() * size_of::<f32>();
                if done <= resumed.done {
                    continue;
                }
                Error::poll(cx.abort)?;
                let gathered = if is_unsharded {
                    None
                } else {
                    gather.run(tensor, &union(runs), /* receivers */ 1, B::HOST)?
                };
                if is_hasher {
                    let source = gathered.as_ref().unwrap_or(tensor);
                    hash_chunk(source, runs, &mut state, (number == 0).then_some(&mut weights))?;
                }
                if let Some(partial) = &mut partial {
                    let own = is_hasher.then(|| [weights.clone(), state.clone()]);
                    if let Some(hashers) = gather.transfer.all_gather(&own)?.swap_remove(0) {
                        partial.hashers = hashers;
                        partial.done = done;
                    }
                }
                if is_hasher && (checksums || total as u64 >= SHOWN_BYTES) {
                    progress(done as u64, total as u64);
                }
            }
        }
    }
    let digests = [weights.finalize(), digest::finish_state(state, step)];
    Ok(if is_alone { digests } else { gather.transfer.all_gather(&digests)?[0] })
}

/// Adds the `runs` of `source` to `state`, and on a second thread to `weights` if they are weights.
fn hash_chunk<B: Buffer>(
    source: &Sharded<B>,
    runs: &[Range<usize>],
    state: &mut Hasher,
    weights: Option<&mut Hasher>,
) -> Result<()> {
    let buffers = runs.iter().map(|run| source.at(run)?.to_device(B::HOST));
    let buffers: Vec<B> = buffers.collect::<Result<_>>()?;
    let values = buffers.iter().map(|buffer| Ok(buffer.view()?.typed()?));
    let values: Vec<&[f32]> = values.collect::<Result<_>>()?;
    let update = |hash: &mut Hasher| values.iter().for_each(|run| digest::update_f32(hash, run));
    thread::scope(|scope| {
        if let Some(weights) = weights {
            scope.spawn(|| update(weights));
        }
        update(state);
    });
    Ok(())
}

/// Splits and groups `runs`, in order, into chunks of at most `limit` elements.
fn chunks(runs: impl Iterator<Item = Range<usize>>, limit: usize) -> Vec<Vec<Range<usize>>> {
    let (mut chunks, mut room) = (Vec::<Vec<_>>::new(), 0);
    for mut run in runs {
        while !run.is_empty() {
            if room == 0 {
                chunks.push(Vec::new());
                room = limit.max(1);
            }
            let (length, last) = (run.len().min(room), chunks.len() - 1);
            chunks[last].push(run.start..run.start + length);
            (run.start, room) = (run.start + length, room - length);
        }
    }
    chunks
}

/// Merges adjacent runs, so that the rows of a column-parallel matrix move in one piece per shard.
fn union(runs: &[Range<usize>]) -> Portion {
    let mut ranges = runs.to_vec();
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let is_adjacent = last.end == next.start;
        if is_adjacent {
            last.end = next.end;
        }
        is_adjacent
    });
    Portion::new(ranges)
}
