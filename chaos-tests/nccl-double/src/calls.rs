//! What the calls of a group count, touch and compute.

use crate::{
    comm::Comm,
    counters::Counter,
    links::{Failure, Message},
    memory::{Range, is_dry},
    reduce::{is_float_sum, reduce},
    stream::Stream,
};

/// An operation of a group.
#[derive(Clone, Copy, Debug)]
pub enum Call {
    AllReduce { from: Range, to: Range, dtype: i32, how: i32 },
    Reduce { from: Range, to: Option<Range>, dtype: i32, how: i32, root: usize },
    ReduceScatter { from: Range, to: Range, dtype: i32, how: i32 },
    AllGather { from: Range, to: Range },
    Broadcast { buffer: Range, root: usize },
    Send { part: Range, to: usize },
    Receive { part: Range, from: usize },
}

impl Call {
    /// What a rank reads and writes.
    fn buffers(self, rank: usize) -> (Option<Range>, Option<Range>) {
        match self {
            Self::AllReduce { from, to, .. }
            | Self::ReduceScatter { from, to, .. }
            | Self::AllGather { from, to } => (Some(from), Some(to)),
            Self::Reduce { from, to, .. } => (Some(from), to),
            Self::Broadcast { buffer, root } if root == rank => (Some(buffer), None),
            Self::Send { part, .. } => (Some(part), None),
            Self::Broadcast { buffer: part, .. } | Self::Receive { part, .. } => (None, Some(part)),
        }
    }

    /// Bytes that a rank sends and receives with NCCL's ring algorithms.
    fn traffic(self, rank: usize, size: usize) -> [usize; 2] {
        let chain = |bytes, first: usize| {
            [first + size - 1, first].map(|end| if end % size == rank { 0 } else { bytes })
        };
        match self {
            Self::AllReduce { from, .. } => [2 * from.bytes * (size - 1) / size; 2],
            Self::ReduceScatter { to: part, .. } | Self::AllGather { from: part, .. } => {
                [part.bytes * (size - 1); 2]
            }
            Self::Reduce { from, root, .. } => chain(from.bytes, root + 1),
            Self::Broadcast { buffer, root } => chain(buffer.bytes, root),
            Self::Send { part, .. } => [part.bytes, 0],
            Self::Receive { part, .. } => [0, part.bytes],
        }
    }

    /// The other rank of a transfer.
    fn peer(self) -> Option<usize> {
        match self {
            Self::Send { to: peer, .. } | Self::Receive { from: peer, .. } => Some(peer),
            _ => None,
        }
    }

    /// The type and the operator of a reduction.
    fn reduction(self) -> Option<(i32, i32)> {
        match self {
            Self::AllReduce { dtype, how, .. }
            | Self::Reduce { dtype, how, .. }
            | Self::ReduceScatter { dtype, how, .. } => Some((dtype, how)),
            _ => None,
        }
    }

    /// What ranks must agree on.
    fn label(self) -> String {
        let (name, part) = match self {
            Self::AllReduce { from, .. } => ("all-reduce".into(), from),
            Self::Reduce { from, root, .. } => (format!("reduce to {root}"), from),
            Self::ReduceScatter { from, .. } => ("reduce-scatter".into(), from),
            Self::AllGather { to, .. } => ("all-gather".into(), to),
            Self::Broadcast { buffer, root } => (format!("broadcast from {root}"), buffer),
            Self::Send { part, .. } | Self::Receive { part, .. } => ("transfer".into(), part),
        };
        let how = self.reduction().map(|(dtype, how)| format!(" (type {dtype}, op {how})"));
        format!("{name} of {} B{}", part.bytes, how.unwrap_or_default())
    }
}

/// Counts a group and declares its memory accesses, when it is launched.
pub fn account(comm: &Comm, calls: &[Call], stream: &Stream) {
    Counter::NcclGroups.add(1);
    let (mut reads, mut writes) = (Vec::new(), Vec::new());
    for call in calls {
        let (read, written) = call.buffers(comm.rank);
        reads.extend(read);
        writes.extend(written);
        let [sent, received] = call.traffic(comm.rank, comm.size);
        Counter::NcclSent.add(sent as u64);
        Counter::NcclReceived.add(received as u64);
        let adds_floats = call.reduction().is_some_and(|(dtype, how)| is_float_sum(dtype, how));
        Counter::NcclFloatSums.add(adds_floats.into());
    }
    crate::trace::start(comm.rank);
    let traffic: Vec<_> = calls.iter().map(|call| call.traffic(comm.rank, comm.size)).collect();
    let peers: Vec<_> =
        calls.iter().map(|call| call.peer().map_or(-1, |peer| peer as i64)).collect();
    crate::trace::event("nccl", stream, format_args!(r#""traffic":{traffic:?},"peers":{peers:?}"#));
    stream.declare("NCCL group", &reads, &writes);
    if calls.iter().any(|call| matches!(call, Call::AllGather { .. })) {
        stream.declare_gather();
    }
}

/// Runs a group, on its stream.
pub fn perform(comm: &Comm, calls: &[Call]) -> Result<(), Failure> {
    let (mut sends, mut receives, mut targets) = (Vec::new(), Vec::new(), Vec::new());
    for &call in calls {
        let label = call.label();
        match call {
            Call::Send { part, to } => sends.push(comm.message(to, &label, load(part))),
            Call::Receive { part, from } => {
                receives.push(comm.message(from, &label, room(part)));
                targets.push(part);
            }
            Call::AllGather { from, to } => {
                store(to, &comm.all_to_all(&label, |_| load(from))?.concat())
            }
            Call::AllReduce { from, to, dtype, how } => {
                store(to, &reduce(dtype, how, &comm.all_to_all(&label, |_| load(from))?));
            }
            Call::Reduce { from, to, dtype, how, .. } => {
                let inputs = comm.all_to_all(&label, |_| load(from))?;
                if let Some(to) = to {
                    store(to, &reduce(dtype, how, &inputs));
                }
            }
            Call::ReduceScatter { from, to, dtype, how } => {
                let part = |rank| Range { address: from.address + (rank * to.bytes) as u64, ..to };
                store(to, &reduce(dtype, how, &comm.all_to_all(&label, |rank| load(part(rank)))?));
            }
            Call::Broadcast { buffer, root } if root == comm.rank => {
                let copies = comm.peers().map(|peer| comm.message(peer, &label, load(buffer)));
                comm.exchange(&copies.collect::<Vec<_>>(), &mut [], false)?;
            }
            Call::Broadcast { buffer, root } => {
                let mut copy = [comm.message(root, &label, room(buffer))];
                comm.exchange(&[], &mut copy, false)?;
                store(buffer, &copy[0].payload);
            }
        }
    }
    comm.exchange(&sends, &mut receives, true)?;
    for (part, Message { payload, .. }) in targets.into_iter().zip(receives) {
        store(part, &payload);
    }
    Ok(())
}

// In a dry run messages have labels, but no payload.

fn load(range: Range) -> Vec<u8> {
    if is_dry() { Vec::new() } else { range.read() }
}

fn room(range: Range) -> Vec<u8> {
    vec![0; if is_dry() { 0 } else { range.bytes }]
}

fn store(range: Range, bytes: &[u8]) {
    if !is_dry() {
        range.write(bytes);
    }
}
