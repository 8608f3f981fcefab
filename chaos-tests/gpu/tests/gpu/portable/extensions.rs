//! LoRA, float8 and experts on GPUs.

#[path = "../../../../../engine/tests/suite/extensions/cases.rs"]
mod cases;

use engine::{
    Device,
    config::{PipelineSchedule, Recompute},
};
use gpu_tests::Ranks;
use layouts::model::{BaseFormat, Extensions, Float8Recipe};

use crate::support::{DEFAULTS, Mesh, config};

/// The digest survives a doubling of the mesh, and the losses are those of CPUs.
fn check(mesh: Mesh, all: impl IntoIterator<Item = Extensions>) {
    let mut ranks = Ranks::spawn(2 * mesh.ranks());
    for extensions in all {
        eprintln!("{extensions:?}");
        let mut config = mesh.apply(&config());
        (config.model.n_kv_heads, config.training.local_batch_size) = (4, 2);
        ranks.extensions = extensions;
        let expected = ranks.train(&config, DEFAULTS, mesh.ranks());
        ranks.begin(&config, DEFAULTS, mesh.ranks());
        ranks.step();
        ranks.grow(&config, 2 * mesh.ranks());
        ranks.step();
        assert_eq!(ranks.digests(), expected.digests);
        config.device = Device::Host;
        for (cpu, gpu) in
            ranks.train(&config, DEFAULTS, mesh.ranks()).losses.iter().zip(expected.losses)
        {
            assert!((gpu / cpu - 1.0).abs() < 1e-2, "{gpu} and {cpu}");
        }
    }
}

#[test]
fn traj_1_lora_float8_and_experts() {
    let lora = cases::lora(Extensions::default(), BaseFormat::Nf4Double);
    let float8 = cases::float8(Float8Recipe::Tensorwise, false);
    check(Mesh::SOLO, [lora, float8, cases::gpt_oss(), cases::llama4()]);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_traj_1_lora_float8_and_experts_with_tensor_parallelism_on_four_gpus() {
    let lora = cases::lora(Extensions::default(), BaseFormat::Plain);
    check(Mesh::TP, [lora, cases::float8(Float8Recipe::Rowwise, true), cases::deepseek(true)]);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_traj_1_lora_has_one_digest_in_every_backward_pass() {
    let mut ranks = Ranks::spawn(2);
    ranks.extensions = cases::lora(Extensions::default(), BaseFormat::Nf4);
    ranks.extensions.lora.as_mut().expect("adapters").dropout = 0.0;
    let mut config = config();
    let expected = ranks.train(&config, DEFAULTS, 1).digests;
    let split = Mesh { pipeline: Some(PipelineSchedule::ZeroBubble), ..Mesh::SOLO };
    for (mesh, recompute) in
        [(split, Recompute::Never), (split, Recompute::Cheap), (Mesh::fsdp(2), Recompute::Every(1))]
    {
        config.training.activation_checkpoint = recompute;
        let found = ranks.train(&mesh.apply(&config), DEFAULTS, mesh.ranks()).digests;
        assert_eq!(found, expected, "{mesh:?}, {recompute:?}");
    }
}
