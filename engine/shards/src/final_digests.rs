//! The digests of the final state, computed with bounded memory.

use std::ops::Range;

use job_types::{Step, finish::FinalDigests, shard::Shard};
use layouts::mesh::Mesh;

use crate::policy::Context;
use crate::{
    Buffer, CHUNK, Error, Result, Store,
    digest::{self, Sha256},
    placement::Portion,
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
    /// Called on rank 0 with the bytes of state that it has hashed, and their total. Below
    /// [`SHOWN_BYTES`], only if both kinds are requested.
    pub progress: &'a dyn Fn(u64, u64),
}

impl<'a> Request<'a> {
    /// With the default chunk size.
    pub fn new(sha256: bool, checksums: bool, progress: &'a dyn Fn(u64, u64)) -> Self {
        Self { sha256, checksums, chunk: CHUNK, progress }
    }
}

/// The digests of `store` at `step`, for rank 0. All ranks call it together. `rest` is the SHA-256
/// of any state outside the store.
pub fn compute<B: Buffer, P: Copy>(
    store: &Store<B, P>,
    place: (Mesh, Step),
    rest: Option<[u8; 32]>,
    request: &Request,
    cx: &mut Context,
) -> Result<FinalDigests> {
    let mut digests = FinalDigests::default();
    if request.checksums {
        let sums = store.checksums(cx.comm, place, cx.abort, cx.deadline)?;
        let rest = rest.map_or(0, |rest| u64::from_le_bytes(std::array::from_fn(|at| rest[at])));
        let sums = [sums.weights, sums.state.wrapping_add(rest)];
        digests.checksums = Some(sums.map(|sum| format!("{sum:016x}")));
    }
    // As a replica, rank 0 needs no other rank.
    if request.sha256 && (cx.comm.rank() == 0 || store.shard != Shard::WHOLE) {
        let [weights, mut state] = sha256(store, place, request, cx)?;
        if let Some(rest) = rest {
            let mut hash = Sha256::new();
            hash.update([state, rest].concat());
            state = hash.finalize();
        }
        digests.sha256 = Some([weights, state].map(hex::encode));
    }
    Ok(digests)
}

/// See [`Store::digests`].
pub(crate) fn sha256<B: Buffer, P: Copy>(
    store: &Store<B, P>,
    (mesh, step): (Mesh, Step),
    &Request { checksums, chunk, progress, .. }: &Request,
    cx: &mut Context,
) -> Result<[[u8; 32]; 2]> {
    // NCCL connects rank 0 to all others now, outside the allocator's cache.
    B::release_cached_memory(store.compute)?;
    let mut gather = store.start_gather(cx.comm, mesh, false, cx.deadline);
    let (layout, is_replica) = (store.placement.layout(), store.shard == Shard::WHOLE);
    let params = digest::hash_order(layout);
    let elements: usize =
        params.iter().map(|(_, param)| param.declared_shape().iter().product::<usize>()).sum();
    let (mut done, total) = (0, elements * store.tensors.all().count() * size_of::<f32>());
    let (mut weights, mut state) = (Sha256::new(), Sha256::new());
    for (index, param) in params {
        digest::update_header(&mut weights, param);
        digest::update_header(&mut state, param);
        let chunks = chunks(layout.whole(index), chunk);
        for (number, tensor) in store.tensors.all().enumerate() {
            for runs in &chunks {
                Error::poll(cx.abort)?;
                let gathered =
                    if is_replica { None } else { gather.run(tensor, &union(runs), 1, B::HOST)? };
                let Some(source) = gathered.as_ref().or(is_replica.then_some(tensor)) else {
                    continue;
                };
                for run in runs {
                    let run = source.at(run)?.to_device(B::HOST)?;
                    let values = run.view()?.typed()?;
                    digest::update_f32(&mut state, values);
                    if number == 0 {
                        digest::update_f32(&mut weights, values);
                    }
                    done += size_of_val(values);
                }
                if checksums || total as u64 >= SHOWN_BYTES {
                    progress(done as u64, total as u64);
                }
            }
        }
    }
    let digests = [weights.finalize(), digest::finish_state(state, step)];
    Ok(if is_replica { digests } else { gather.transfer.all_gather(&digests)?[0] })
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
