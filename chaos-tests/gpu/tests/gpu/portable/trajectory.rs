//! TRAJ-1 on GPUs: at given tensor- and context-parallel degrees, every mesh has one digest.

use std::collections::BTreeMap;

use engine::config::{
    PipelineSchedule::{GPipe, Interleaved, OneForwardOneBackward, ZeroBubble},
    Recompute,
    Sharding::{Replicated, Zero1, Zero2, Zero3},
};
use gpu_tests::{
    Ranks, machine,
    protocol::{Options, Request},
};
use settings::schema::{Algorithm, ComputePrecision};

use crate::support::{DEFAULTS, Mesh, config};

fn spawn(most: usize) -> Ranks {
    Ranks::spawn(machine::gpus().min(most))
}

fn check(ranks: &mut Ranks, dtype: ComputePrecision, meshes: &[Mesh]) {
    let largest = |size: fn(&Mesh) -> u32| meshes.iter().map(size).max().unwrap_or(1) as usize;
    let mut base = config();
    base.model.n_layers = 2 * largest(|mesh| mesh.pipeline.unwrap_or_default().chunks());
    // Ranks get unequal shares, and each pipeline at least two micro-batches.
    base.training.global_batch_size = 9.min(2 * largest(|mesh| mesh.data) + 1);
    base.training.dtype = dtype;
    let (meshes, skipped): (Vec<Mesh>, _) =
        meshes.iter().partition(|mesh| mesh.ranks() <= machine::gpus());
    let mut expected = BTreeMap::new();
    let recomputes = [Recompute::Never, Recompute::Cheap, Recompute::Every(1)];
    for (mesh, recompute) in meshes.iter().zip(recomputes.into_iter().cycle()) {
        eprintln!("{mesh:?}, {recompute:?}");
        let Mesh { tensor, context, .. } = *mesh;
        let expected = expected.entry((tensor, context)).or_insert_with(|| {
            let smallest = Mesh { tensor, context, ..Mesh::data(Replicated, 1) };
            ranks.train(&smallest.apply(&base), DEFAULTS, smallest.ranks())
        });
        assert!(expected.losses[1] < expected.losses[0], "{expected:?}");
        let mut config = mesh.apply(&base);
        config.training.activation_checkpoint = recompute;
        assert_eq!(&ranks.train(&config, DEFAULTS, mesh.ranks()), expected);
    }
    eprintln!("{} meshes agree; {} skipped for lack of GPUs", meshes.len(), skipped.len());
}

#[test]
fn traj_1_rank_counts_shardings_and_schedules_have_one_digest() {
    let meshes = [
        Mesh::SOLO,
        Mesh::data(Zero2, 2),
        Mesh::data(Replicated, 3),
        Mesh::data(Zero1, 3),
        Mesh::fsdp(3),
        Mesh::HSDP,
    ];
    let pipelines = [
        Mesh { data: 2, ..Mesh::PP },
        Mesh { pipeline: Some(GPipe), ..Mesh::data(Zero1, 2) },
        Mesh { pipeline: Some(Interleaved), ..Mesh::SOLO },
        Mesh { pipeline: Some(ZeroBubble), ..Mesh::data(Replicated, 1) },
    ];
    let mut ranks = spawn(4);
    check(&mut ranks, ComputePrecision::Bfloat16, &meshes);
    check(&mut ranks, ComputePrecision::Bfloat16, &pipelines);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_traj_1_seven_and_eight_ranks_have_one_digest() {
    check(&mut spawn(8), ComputePrecision::Bfloat16, &[Mesh::fsdp(7), Mesh::fsdp(8)]);
}

#[test]
fn traj_1_each_tensor_and_context_degree_has_one_digest() {
    let meshes = [
        Mesh { data: 2, ..Mesh::TP },
        Mesh { tensor: 2, ..Mesh::PP },
        Mesh { data: 2, ..Mesh::CP },
        Mesh::RING,
        Mesh { tensor: 2, ..Mesh::RING },
    ];
    assert!(machine::gpus() >= 2, "no mesh fits on one GPU");
    check(&mut spawn(4), ComputePrecision::Bfloat16, &meshes);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_traj_1_rounds_and_sums_within_nodes_keep_the_digest() {
    let (mut config, count) = (config(), machine::gpus().min(4));
    config.training.global_batch_size = 11;
    let mut ranks = Ranks::spawn(count);
    for bfloat16_sums in [false, true] {
        let options = Options { bfloat16_sums, ..DEFAULTS };
        let expected = ranks.train(&config, options, 1).digests;
        for sharding in [Zero3, Replicated, Zero1] {
            ranks.begin(&engine::Config { sharding, ..config.clone() }, options, count);
            ranks.run(&Request::Arrange(2, 4));
            ranks.step();
            ranks.step();
            assert_eq!(ranks.digests(), expected, "{sharding:?}, {options:?}");
        }
    }
}

fn check_async(meshes: &[(Mesh, Recompute)]) {
    let mut ranks =
        Ranks::spawn(meshes.iter().map(|(mesh, _)| mesh.ranks()).max().expect("a mesh"));
    ranks.run(&Request::AsyncTensorParallel(true));
    let expected = ranks.train(&Mesh::TP.apply(&config()), DEFAULTS, 2);
    for &(mesh, recompute) in meshes {
        let mut config = mesh.apply(&config());
        config.training.activation_checkpoint = recompute;
        assert_eq!(ranks.train(&config, DEFAULTS, mesh.ranks()), expected, "{mesh:?}");
    }
}

#[test]
fn traj_1_async_tensor_parallelism_has_one_digest() {
    check_async(&[(Mesh::TP, Recompute::Every(1))]);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_traj_1_async_tensor_parallelism_has_one_digest_on_four_gpus() {
    check_async(&[
        (Mesh { data: 2, ..Mesh::TP }, Recompute::Cheap),
        (Mesh { pipeline: Some(ZeroBubble), ..Mesh::TP }, Recompute::Every(1)),
    ]);
}

#[test]
#[ignore = "campaign: other dtypes"]
fn campaign_traj_1_holds_in_float32_and_float16() {
    let mut ranks = spawn(3);
    for dtype in [ComputePrecision::Float32, ComputePrecision::Float16] {
        check(&mut ranks, dtype, &[Mesh::fsdp(3), Mesh::data(Replicated, 2), Mesh::PP]);
    }
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_traj_1_cpu_offload_and_growing_keep_the_digest() {
    let mut ranks = Ranks::spawn(2);
    for (name, sharding) in
        [(Algorithm::AdamW, Zero3), (Algorithm::Adam, Zero1), (Algorithm::Sgd, Replicated)]
    {
        let mut config = config();
        (config.optimizer.name, config.sharding) = (name, sharding);
        config.model.enable_weight_tying = true;
        let expected = ranks.train(&config, DEFAULTS, 1).digests;
        for cpu_offload in [false, true] {
            ranks.begin(&config, Options { cpu_offload, ..DEFAULTS }, 1);
            ranks.step();
            ranks.grow(&config, 2);
            ranks.step();
            assert_eq!(ranks.digests(), expected, "{name:?}, {sharding:?}, offload {cpu_offload}");
        }
    }
}

/// Every mesh of up to eight ranks with the tensor and context degrees of `of`.
fn check_every_mesh(of: Mesh) {
    assert!(of.ranks() <= machine::gpus(), "too few GPUs for {of:?}");
    let mut ranks = spawn(8);
    let one_chunk = [None, Some(GPipe), Some(OneForwardOneBackward), Some(ZeroBubble)];
    let shardings = [(Replicated, 0), (Zero1, 0), (Zero2, 0), (Zero3, 0), (Zero3, 2)];
    for data in [1, 2, 3, 4, 7, 8] {
        for pipelines in [&one_chunk[..], &[Some(Interleaved)]] {
            let mut meshes = Vec::new();
            for &pipeline in pipelines {
                let mesh = |(sharding, replicas)| Mesh { sharding, data, replicas, pipeline, ..of };
                meshes.extend(shardings.map(mesh));
            }
            meshes.retain(|mesh| mesh.ranks() <= 8 && (mesh.replicas == 0 || data % 2 == 0));
            check(&mut ranks, ComputePrecision::Bfloat16, &meshes);
        }
    }
}

#[test]
#[ignore = "campaign: 99 meshes"]
fn campaign_every_data_and_pipeline_mesh_has_one_digest() {
    check_every_mesh(Mesh::SOLO);
}

#[test]
#[ignore = "campaign: 54 meshes"]
fn campaign_every_tensor_parallel_mesh_has_one_digest() {
    check_every_mesh(Mesh::TP);
}

#[test]
#[ignore = "campaign: 54 meshes"]
fn campaign_every_context_parallel_mesh_has_one_digest() {
    check_every_mesh(Mesh::CP);
}

#[test]
#[ignore = "campaign: 25 meshes"]
fn campaign_every_tensor_parallel_ring_has_one_digest() {
    check_every_mesh(Mesh { tensor: 2, ..Mesh::RING });
}
