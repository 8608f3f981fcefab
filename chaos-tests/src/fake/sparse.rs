//! Plays a trainer whose tensors do not need the host mesh to be full.

use std::time::Instant;

use job_types::{
    codec,
    shares::{Shares, TreeNode},
    tree::combine,
};
use transport::collective::Communicator;

use super::{TrainerError, fatal};

const LIMIT: usize = 1 << 20;

/// `all_reduce_tree` with the two collectives of the engine's vote, which connect no more ranks.
pub(super) fn all_reduce(
    mesh: &mut dyn Communicator,
    shares: &Shares,
    pieces: &[Vec<f32>],
    out: &mut [f32],
    deadline: Instant,
) -> Result<(), TrainerError> {
    let (nodes, splits) = (shares.pieces(mesh.rank()), mesh.even_splits(out.len()));
    let parts = splits.into_iter().map(|split| {
        let pieces = pieces.iter().map(|piece| &piece[split.clone()]);
        codec::encode(&Vec::from_iter(nodes.iter().zip(pieces)))
    });
    let mut received: Vec<(TreeNode, Vec<f32>)> = Vec::new();
    for part in mesh.all_to_all_bytes(&Vec::from_iter(parts), LIMIT, deadline)? {
        received.extend(codec::decode::<Vec<_>>(&part).map_err(|error| fatal(error.to_string()))?);
    }
    let add = |a: Vec<f32>, b: Vec<f32>| a.iter().zip(b).map(|(a, b)| a + b).collect();
    let own = combine(shares.total(), received, add).map_err(|error| fatal(error.to_string()))?;
    let own: Vec<u8> = own.iter().flatten().flat_map(|value| value.to_le_bytes()).collect();
    let all = mesh.all_gather_bytes(&own, LIMIT, deadline)?.concat();
    for (out, bytes) in out.iter_mut().zip(all.as_chunks().0) {
        *out = f32::from_le_bytes(*bytes);
    }
    Ok(())
}
