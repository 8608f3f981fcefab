//! This rank's contribution to the gradient norm. Squares are summed within each block of the
//! layout, and then along a fixed binary tree over the blocks, so sharding changes no bit.

use std::time::Instant;

use job_types::shares::{TreeNode, cover};
use trajectory::norms;
use transport::collective::Communicator;

use crate::{Buffer, Result, Sharded, layout::Layout, optimizer::clip, placement::Portion};

/// The most bytes of partial sums that a rank sends: enough for about 10,000 units.
const NORMS_LIMIT: usize = 4 << 20;

/// The nodes of the norm tree that cover `portion`, and their float64 sums of squares on
/// `device`. A GPU gives the bits of [`clip::norm_partials`].
pub fn partials<B: Buffer>(
    layout: &Layout,
    gradient: &Sharded<B>,
    portion: &Portion,
    device: B::Device,
) -> Result<(Vec<TreeNode>, B)> {
    let ranges = portion.ranges().iter().filter(|range| !range.is_empty());
    let Some(kernels) = B::kernels(device)? else {
        let mut partials = (Vec::new(), Vec::<f64>::new());
        for range in ranges {
            let part = gradient.at(range)?;
            partials.extend(clip::norm_partials(layout, range, part.view()?.typed()?));
        }
        let mut sums = B::empty(partials.1.len(), B::F64, B::HOST)?;
        sums.view_mut()?.typed()?.copy_from_slice(&partials.1);
        return Ok((partials.0, sums));
    };
    // Adding zero to a sum of squares is exact, so the tree can be padded to a full one.
    let width = (layout.blocks() as usize).next_power_of_two();
    let mut levels = vec![B::empty(width, B::F64, device)?.zeroed()?];
    for (param, slice) in portion.slices(layout).filter(|(param, _)| param.is_in_norm()) {
        let blocks = layout.blocks_of(&slice.elements);
        let out = levels[0].slice(blocks.start as usize..blocks.end as usize)?;
        kernels.block_squares(&out, &gradient.at(&slice.elements)?, param.block_elements())?;
    }
    let nodes: Vec<_> =
        ranges.flat_map(|range| cover(layout.blocks_of(range), layout.blocks())).collect();
    for below in 0..nodes.iter().map(|node| node.level as usize).max().unwrap_or(0) {
        levels.push(levels[below].pair_sums()?);
    }
    let sum = |node: &TreeNode| {
        levels[node.level as usize].slice(node.index as usize..node.index as usize + 1)
    };
    let sums = nodes.iter().map(sum).collect::<Result<Vec<_>, _>>()?;
    Ok((nodes, B::concat(&sums, B::F64, device)?))
}

/// Returns the partial sums for this rank's ballot. In a large mesh, the ranks first merge their
/// `own` sums in an all-to-all. All ranks call it together, while they prepare (ST-1).
pub fn share(
    own: Vec<(TreeNode, f64)>,
    blocks: u32,
    comm: &mut dyn Communicator,
    deadline: Instant,
) -> Result<Vec<(TreeNode, f64)>> {
    if comm.size() <= norms::DIRECT_RANKS {
        return Ok(own);
    }
    let parts = norms::scatter(&own, blocks, comm.size());
    Ok(norms::merge(&comm.all_to_all_bytes(&parts, NORMS_LIMIT, deadline)?, blocks)?)
}
