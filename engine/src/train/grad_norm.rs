//! This rank's contribution to the gradient norm, computed where the gradient is.

use job::shares::{TreeNode, cover};
use tch::{Device, Kind, Tensor};

use crate::{
    device::{Flat, cuda},
    layout::Layout,
    model::Error,
    optimizer::clip,
    parallel::sharding::Portion,
    params::sharded::Sharded,
};

/// The nodes of the norm tree that cover `portion`, and their float64 sums of squares on
/// `device`. A GPU gives the bits of [`clip::norm_partials`].
pub(super) fn partials(
    layout: &Layout,
    gradient: &Sharded,
    portion: &Portion,
    device: Device,
) -> Result<(Vec<TreeNode>, Flat), Error> {
    let ranges = portion.ranges().iter().filter(|range| !range.is_empty());
    let Device::Cuda(index) = device else {
        let mut partials = (Vec::new(), Vec::new());
        for range in ranges {
            partials.extend(clip::norm_partials(layout, range, gradient.at(range)?.values()));
        }
        return Ok((partials.0, Flat::of(&Tensor::f_from_slice::<f64>(&partials.1)?)?));
    };
    // Adding zero to a sum of squares is exact, so the tree can be padded to a full one.
    let width = (layout.blocks() as usize).next_power_of_two();
    let mut levels = vec![Flat::empty(width, Kind::Double, device)?.filled(0.0)?];
    let context = cuda::context(index)?;
    for (param, slice) in portion.slices(layout).filter(|(param, _)| param.is_in_norm()) {
        let blocks = layout.blocks_of(&slice.elements);
        let out = levels[0].slice(blocks.start as usize..blocks.end as usize)?;
        context.block_squares(&out, &gradient.at(&slice.elements)?, param.block_elements())?;
    }
    let nodes: Vec<_> =
        ranges.flat_map(|range| cover(layout.blocks_of(range), layout.blocks())).collect();
    for below in 0..nodes.iter().map(|node| node.level as usize).max().unwrap_or(0) {
        let pairs = levels[below].tensor().f_view([-1, 2])?;
        levels.push(Flat::of(&pairs.f_select(1, 0)?.f_add(&pairs.f_select(1, 1)?)?)?);
    }
    let sum = |node: &TreeNode| {
        levels[node.level as usize].slice(node.index as usize..node.index as usize + 1)
    };
    let sums = nodes.iter().map(sum).collect::<Result<Vec<_>, _>>()?;
    Ok((nodes, Flat::concat(&sums, Kind::Double, device)?))
}
