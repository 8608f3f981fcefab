//! The layout of a counter file. The tests that read such files compile this module too.

macro_rules! counters {
    ($($(#[$doc:meta])* $counter:ident = $name:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Counter { $($(#[$doc])* $counter,)* }

        /// The counters' names, in the order of their values in a counter file.
        pub const NAMES: &[&str] = &[$($name,)*];
    };
}

counters! {
    /// Bytes copied from host to device.
    Uploaded = "uploaded",
    /// Bytes copied from device to host.
    Downloaded = "downloaded",
    /// Bytes copied from or to host memory that is not pinned.
    Pageable = "pageable",
    /// Calls that block the host until a stream is done. Polling an event is not one.
    HostWaits = "host_waits",
    /// Operators, PTX kernels, and copies within the device.
    Launches = "launches",
    Matmuls = "matmuls",
    /// Attention backward passes that a real GPU would not compute deterministically.
    Nondeterministic = "nondeterministic",
    Allocations = "allocations",
    /// Bytes of device memory in use.
    Allocated = "allocated",
    PeakAllocated = "peak_allocated",
    /// Bytes of host memory that are pinned.
    Pinned = "pinned",
    /// Calls of `cuStreamWaitEvent`.
    StreamWaits = "stream_waits",
    /// Conflicting memory accesses that nothing orders.
    Races = "races",
    Gathers = "gathers",
    /// All-gathers with a matmul queued between their start and the wait for them.
    OverlappedGathers = "overlapped_gathers",
    NcclGroups = "nccl_groups",
    /// Bytes that NCCL would send from this rank.
    NcclSent = "nccl_sent",
    NcclReceived = "nccl_received",
    /// Floating-point sums whose order NCCL chooses.
    NcclFloatSums = "nccl_float_sums",
    /// Launches from a second thread, or in another order than on the other ranks.
    NcclMisuses = "nccl_misuses",
    /// Peers that a communicator has connected for sends.
    NcclPeers = "nccl_peers",
    /// Communicators that are alive.
    Communicators = "communicators",
}
