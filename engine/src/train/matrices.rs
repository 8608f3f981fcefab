//! Computes Muon's update directions: runs each [`MatrixRule`] on whole, gathered matrices.

use layouts::{mesh::Mesh, peers};
use shards::{
    matrices::{Directions, Piece, Plan},
    optimizer::adamw::Update,
    policy::Context,
};
use tch::{Device, Kind, Tensor};

use super::update::buffers;
use crate::{
    Engine, Error,
    device::Flat,
    model,
    optimizer::rules::{MatrixRule, Optimizers},
    parallel::sharding::Placement,
    params::sharded::Sharded,
};

/// Plans which rank gathers each matrix. `None` unless an optimizer needs whole matrices.
pub(super) fn plan(
    optimizers: &Optimizers,
    placement: &Placement,
    mesh_and_rank: (Mesh, usize),
    device: Device,
) -> Option<Plan<Flat>> {
    let has_rule = |param| optimizers.of(param).optimizer.matrix_rule().is_some();
    Plan::new(has_rule, placement, mesh_and_rank, (Kind::BFloat16, device))
}

impl Engine {
    /// Computes the directions. All ranks call it together. `partners` are for the peer copies.
    pub(super) fn directions(
        &mut self,
        (update, gradient): (Update, &Sharded),
        partners: &[peers::Round],
        cx: Context,
    ) -> Result<Directions<Flat>, Error> {
        let rule = |piece: &Piece| {
            let (param, ..) = piece.matrix;
            let rule = self.optimizers.of(param).optimizer.matrix_rule();
            rule.ok_or_else(|| model::Error::torch("a matrix has no rule"))
        };
        Ok(self.matrices.as_ref().ok_or(Error::NotEntered)?.directions(
            (&mut self.state.store, gradient),
            partners,
            |piece, state, gradient, part| {
                let state = buffers(state, &piece.elements)?;
                Ok(part.copy_from(&rule(piece)?.input(update, &state, &gradient)?)?)
            },
            |parts| Ok(transform(rule(parts[0].0)?, parts)?),
            cx,
        )?)
    }
}

/// Assembles a matrix from `parts`, computes its direction, and writes that back into `parts`.
fn transform(rule: &dyn MatrixRule, parts: &[(&Piece, Flat)]) -> Result<(), model::Error> {
    let within = |Piece { rows, columns, .. }: &Piece, matrix: &Tensor| {
        let rows = matrix.f_narrow(0, rows.start as i64, rows.len() as i64)?;
        rows.f_narrow(1, columns.start as i64, columns.len() as i64)
    };
    let shaped = |piece: &Piece, part: &Flat| part.shaped(&[piece.rows.len(), piece.columns.len()]);
    let (first, options) = (parts[0].0, (Kind::BFloat16, parts[0].1.device()));
    let matrix = Tensor::f_empty(first.shape.map(|size| size as i64), options)?;
    for (piece, part) in parts {
        within(piece, &matrix)?.f_copy_(&shaped(piece, part)?)?;
    }
    let direction = rule.direction(&matrix)?;
    for (piece, part) in parts {
        shaped(piece, part)?.f_copy_(&within(piece, &direction)?)?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use settings::schema;

    use layouts::{Sharding, mesh::Parallel, model::find};
    use shards::layout::Layout;

    use super::*;
    use crate::train::build::units;

    #[test]
    fn a_rank_of_1024_gathers_few_matrices_of_llama_70b() {
        let outline = find("llama3", "70B").unwrap().outline().unwrap();
        let layout = std::sync::Arc::new(Layout::new(outline.parameters()).unwrap());
        let muon = schema::Optimizer { name: schema::Algorithm::Muon, ..Default::default() };
        let optimizers = Optimizers::new(&muon, &layout).unwrap();
        let units = units(&layout, &outline);
        let placement = Placement::new(layout, units, 0, (1, Default::default()));
        let mesh = Parallel::default().over(Sharding::Zero3, 1, 1024);
        for rank in [0, 100, 500] {
            let plan = plan(&optimizers, &placement, (mesh, rank), Device::Cpu).unwrap();
            let (rounds, taken) = (plan.gathered().count(), plan.gathered().flatten());
            let matrices: std::collections::BTreeSet<_> = taken.map(|(_, of)| of.matrix).collect();
            assert!(rounds <= 2 && matrices.len() <= 4, "{rounds} {matrices:?}");
        }
    }
}
