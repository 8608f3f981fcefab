//! What the worker uses beyond the stable API. It may change in any release.

use job_types::finish::FinalDigests;
pub use shards::transfer::all_gather;
pub use shards::unstable::{
    OutOfMemory,
    digests::{PartialHash, Request, TASK},
    policy,
};

use transport::collective::Gpu;

use crate::{Device, Engine, Error, device::cuda};
pub use crate::{
    device::cuda::check_kernels,
    error::{catch_out_of_memory, out_of_memory},
    model::unit::flash::wide::wide_attention_falls_back,
    parallel::fsdp::rounds::{all_reduce_in_one_hop, keep_weights_gathered, recompute_activations},
    resilience::integrity::flip_gradient_bits,
    state::cursor::last_loss,
};

/// Queries of an engine for benchmarks.
pub mod bench {
    pub use crate::bench::*;
}

/// The digests for the final report. All ranks call it together.
pub fn final_digests(
    engine: &mut Engine,
    request: &Request,
    partial: &mut PartialHash,
    cx: &mut policy::Context,
) -> Result<FinalDigests, Error> {
    let (mesh, progress) = engine.trim(cx.comm)?;
    let (store, place) = (&engine.state.store, (mesh, progress.step));
    Ok(shards::unstable::digests::compute(store, place, None, request, partial, cx)?)
}

/// Empties libtorch's cache, so that a link probe's communicator has memory, and returns the GPU.
#[must_use]
pub fn gpu_without_cache(device: Device) -> Option<Gpu> {
    let Device::Gpu(index) = device else { return None };
    // A GPU that fails here also fails the probe, which then names it.
    let _ = device.release_cached_memory();
    Some(Gpu::clone(&cuda::context(index).ok()?.gpu))
}
