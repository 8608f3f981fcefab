//! LoRA, float8 and experts on GPUs.

#[path = "../../../../../engine/tests/suite/extensions/cases.rs"]
mod cases;

use engine::Device;
use gpu_tests::{Ranks, machine};
use job::model::{BaseFormat, Extensions, Float8Recipe};

use crate::support::{DEFAULTS, Mesh, config};

/// The digest survives a doubling of the mesh, and the losses are those of CPUs.
fn check(all: impl IntoIterator<Item = (Extensions, Mesh)>) {
    let mut ranks = Ranks::spawn(machine::gpus().min(4));
    for (extensions, mesh) in
        all.into_iter().filter(|(_, mesh)| 2 * mesh.ranks() <= machine::gpus())
    {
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
fn traj_1_lora() {
    let formats = [(BaseFormat::Plain, Mesh::TP), (BaseFormat::Nf4Double, Mesh::SOLO)];
    check(formats.map(|(base, mesh)| (cases::lora(Extensions::default(), base), mesh)));
}

#[test]
fn traj_1_float8() {
    check([
        (cases::float8(Float8Recipe::Tensorwise, false), Mesh::SOLO),
        (cases::float8(Float8Recipe::Rowwise, true), Mesh::TP),
    ]);
}

#[test]
fn traj_1_experts() {
    check([
        (cases::deepseek(true), Mesh::TP),
        (cases::gpt_oss(), Mesh::SOLO),
        (cases::llama4(), Mesh::SOLO),
    ]);
}
