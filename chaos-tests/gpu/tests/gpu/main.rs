//! GPU training, checked by digests and counts.

/// Jobs on the real `libtorch_cuda.so`, over the null CUDA runtime.
mod null {
    mod job;
    mod kernels;
    mod machines;
    mod matrix;
    mod memory;
    mod rules;
}

/// Tests that also run on real GPUs (`make test-gpu`).
mod portable {
    mod accuracy;
    mod extensions;
    mod fused;
    mod jobs;
    mod kernels;
    mod old_drivers;
    mod trajectory;
}

/// Jobs on the real NCCL, under faults.
mod real_nccl {
    mod campaign;
    mod conformance;
    mod garbage;
    mod job;
    mod links;
    mod network;
}

/// Tests that need the counters or the fault injection of the doubles.
mod simulated {
    mod attention;
    mod dry_run;
    mod faults;
    mod kernel_check;
    mod memory;
    mod peer_copies;
    mod planning;
    mod retreat;
    mod speed;
    mod streams;
    mod transfers;
    mod unfit_mesh;
}

/// The job of examples/pretrain-8b-spot.toml on the real NCCL, through silent deaths, pauses and
/// GPU errors.
mod spot {
    mod campaign;
    mod fleet;
    mod invariants;
    mod pinned;
    mod scenario;
    mod trial;
}

mod support;
