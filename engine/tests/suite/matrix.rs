//! The equivalence matrix (TRAJ-1): every sharding × pipeline × schedule × kept
//! or recomputed activations ends with the bits of one process. Context and tensor
//! parallelism have bits of their own, the same for all of these. `make test` runs a sample,
//! the campaigns every mesh.

use std::path::Path;

use engine::{
    Config, Digests,
    config::{Deal, Parallel, Parallelism, PipelineSchedule, Recompute, Sharding},
};
use settings::schema::{ComputePrecision, Reshard};

use crate::{
    support::{config, dataset},
    trajectory::quiet_for,
};

const SCHEDULES: [PipelineSchedule; 4] = [
    PipelineSchedule::OneForwardOneBackward,
    PipelineSchedule::GPipe,
    PipelineSchedule::Interleaved,
    PipelineSchedule::ZeroBubble,
];

/// One cell: a sharding with (replicas) × (shards), stages, schedule, what is
/// recomputed, and the degrees of context and tensor parallelism.
#[derive(Clone, Copy, Debug)]
struct Cell {
    context: u32,
    tensor: u32,
    sharding: Sharding,
    replicas: u32,
    degree: u32,
    stages: u32,
    schedule: PipelineSchedule,
    recompute: Recompute,
}

impl Cell {
    fn config(self, plain: &Config) -> Config {
        let Self { sharding, replicas, stages, schedule, context, tensor, .. } = self;
        let chunks = if stages > 1 { schedule.chunks() } else { 1 };
        let mesh = Parallel {
            stages,
            chunks,
            layers: 4,
            replicas,
            context,
            tensor,
            ..Parallel::default()
        };
        let mut config = plain.clone();
        config.sharding = sharding;
        // The model is so small that all of it would stay.
        let reshard_after_forward = Reshard::Always;
        config.parallelism =
            Parallelism { mesh, schedule, reshard_after_forward, ..Parallelism::default() };
        config.training.activation_checkpoint = self.recompute;
        config
    }

    fn ranks(self) -> usize {
        (self.stages * self.degree * self.context * self.tensor) as usize
    }
}

fn four_layers(folder: &Path) -> Config {
    dataset(folder, 20_000);
    let mut plain = config(folder);
    (plain.model.n_layers, plain.training.seq_len) = (4, 16);
    plain
}

/// The second step meets whatever the first one left behind.
fn quiet(config: &Config, ranks: usize) -> (Digests, f64, Vec<f32>) {
    quiet_for(config, ranks, 2)
}

fn cells() -> Vec<Cell> {
    let kinds = [
        (Sharding::Replicated, 0),
        (Sharding::Zero1, 0),
        (Sharding::Zero2, 0),
        (Sharding::Zero3, 0),
        (Sharding::Zero3, 2),
    ];
    let recomputes = [
        Recompute::Never,
        Recompute::Every(2),
        Recompute::Every(1),
        Recompute::Cheap,
        Recompute::Budget(0.5),
    ];
    let mut cells = Vec::new();
    for (sharding, replicas) in kinds {
        for degree in [1, 2, 3, 4] {
            for stages in [1, 2, 4] {
                for schedule in SCHEDULES {
                    for recompute in recomputes {
                        let parts = stages * if stages > 1 { schedule.chunks() } else { 1 };
                        let even = replicas == 0 || degree % replicas == 0;
                        let said = stages == 1 && schedule != SCHEDULES[0];
                        if parts <= 4 && even && !said {
                            cells.push(Cell {
                                context: 1,
                                tensor: 1,
                                sharding,
                                replicas,
                                degree,
                                stages,
                                schedule,
                                recompute,
                            });
                        }
                    }
                }
            }
        }
    }
    cells
}

#[test]
fn every_mesh_gives_the_bits_of_one_process() {
    // A stride that shares no factor with the sizes meets every value of each.
    check_meshes(cells().into_iter().step_by(47));
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_all_meshes_without_fsdp() {
    check_meshes(
        cells()
            .into_iter()
            .filter(|cell| matches!(cell.sharding, Sharding::Replicated | Sharding::Zero1)),
    );
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_all_meshes_with_fsdp() {
    check_meshes(
        cells()
            .into_iter()
            .filter(|cell| matches!(cell.sharding, Sharding::Zero2 | Sharding::Zero3)),
    );
}

fn check_meshes(chosen: impl Iterator<Item = Cell>) {
    let folder = tempfile::tempdir().unwrap();
    let plain = four_layers(folder.path());
    let expected = quiet(&plain, 1);
    let mut compared = 0;
    for cell in chosen {
        assert_eq!(quiet(&cell.config(&plain), cell.ranks()), expected, "{cell:?}");
        compared += 1;
    }
    println!("{compared} of {} meshes have the bits of one process", cells().len());
    assert!(compared >= 15);
}

#[test]
fn fixed_degrees_have_the_same_bits_on_every_mesh() {
    let checked = check_fixed_degrees(264);
    let sharded =
        checked.iter().filter(|cell| cell.sharding == Sharding::Zero3 && cell.degree == 2);
    assert_eq!(sharded.count(), 3, "choose a stride that meets ZeRO-3 on two ranks: {checked:?}");
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_all_meshes_with_fixed_degrees() {
    // Together the three degrees meet every mesh, which has five cells in a row.
    check_fixed_degrees(9);
}

/// Returns the meshes that it has checked.
fn check_fixed_degrees(every: usize) -> Vec<Cell> {
    let mut checked = Vec::new();
    let folder = tempfile::tempdir().unwrap();
    let plain = four_layers(folder.path());
    let one = quiet(&plain, 1);
    for (number, (context, tensor)) in [(1, 2), (2, 1), (2, 2)].into_iter().enumerate() {
        let with = |cell: Cell| Cell { context, tensor, ..cell };
        // More ranks than that are threads that wait for each other.
        let few = |cell: &Cell| cell.degree * cell.stages <= 4;
        let all: Vec<Cell> = cells().into_iter().filter(few).map(with).collect();
        let expected = quiet(&all[0].config(&plain), all[0].ranks());
        assert_ne!(expected.0, one.0);
        // Each degree meets other cells.
        for cell in all.into_iter().skip(1 + 7 * number).step_by(every) {
            assert_eq!(quiet(&cell.config(&plain), cell.ranks()), expected, "{cell:?}");
            checked.push(cell);
        }
    }
    checked
}

#[test]
fn parts_that_are_dealt_by_hand_change_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let plain = four_layers(folder.path());
    let expected = quiet(&plain, 1);
    for parts in [vec![3, 1], vec![0, 4], vec![4, 0]] {
        let mut config = plain.clone();
        config.parallelism.mesh = Parallel { stages: 2, layers: 4, ..Parallel::default() };
        config.parallelism.deal = Deal { parts: parts.clone(), ..Deal::default() };
        assert_eq!(quiet(&config, 2), expected, "{parts:?}");
    }
}

#[test]
fn weights_that_stay_and_half_precision_change_nothing_between_meshes() {
    let folder = tempfile::tempdir().unwrap();
    let mut plain = four_layers(folder.path());
    plain.training.dtype = ComputePrecision::Bfloat16;
    let expected = quiet(&plain, 1);
    for reshard in [Reshard::Default, Reshard::Always, Reshard::Never] {
        for stages in [1, 2] {
            let cell = Cell {
                context: 1,
                tensor: 1,
                sharding: Sharding::Zero3,
                replicas: 0,
                degree: 2,
                stages,
                schedule: SCHEDULES[0],
                recompute: Recompute::Never,
            };
            let mut config = cell.config(&plain);
            config.parallelism.reshard_after_forward = reshard;
            assert_eq!(quiet(&config, cell.ranks()), expected, "{reshard:?} {stages}");
        }
    }
}
