//! GPUs round differently from CPUs, but they train the same model.

use engine::{
    Config, Device,
    config::{Dtype, OptimizerName, Sharding},
    model::Boundary,
};
use gpu_tests::{
    Ranks,
    protocol::{Options, Request},
};

use job::model::{Local, Lora};

use crate::support::{DEFAULTS, Mesh, config, shape};

const DTYPES: [Dtype; 3] = [Dtype::Float32, Dtype::Bfloat16, Dtype::Float16];

/// Compares the losses on each mesh and in each dtype with those of one CPU rank in float32.
fn check(ranks: &mut Ranks, mut base: Config, options: Options, meshes: &[Mesh]) {
    // Adam and clipping would hide a gradient that is off by a factor.
    (base.optimizer.name, base.optimizer.lr) = (OptimizerName::Sgd, 0.1);
    (base.training.steps, base.training.max_norm) = (3, 1e6);
    (base.training.dtype, base.training.local_batch_size) = (Dtype::Float32, 2);
    let cpu = ranks.train(&Config { device: Device::Host, ..base.clone() }, DEFAULTS, 1).losses;
    assert!(cpu[2] < cpu[0] - 0.1, "{cpu:?}");
    for mesh in meshes {
        for (dtype, tolerance) in DTYPES.into_iter().zip([1e-4, 2e-2, 4e-3]) {
            base.training.dtype = dtype;
            eprintln!("{} in {dtype:?} on {mesh:?}", base.model.name);
            let gpu = ranks.train(&mesh.apply(&base), options, mesh.ranks()).losses;
            let close = gpu.iter().zip(&cpu).all(|(gpu, cpu)| (gpu - cpu).abs() < tolerance);
            assert!(close, "{gpu:?} on the GPU, {cpu:?} on the CPU");
        }
    }
}

fn with_documents() -> Config {
    let mut config = config();
    config.training.documents = Some(Boundary::After(b' '.into()));
    config
}

fn families() -> [Config; 3] {
    ["llama3", "qwen3", "gpt2"].map(|family| Config { model: shape(family), ..config() })
}

#[test]
fn one_gpu_has_the_losses_of_a_cpu_also_with_lora_windows_and_sinks() {
    let mut ranks = Ranks::spawn(1);
    for config in families().into_iter().chain([with_documents()]) {
        check(&mut ranks, config, DEFAULTS, &[Mesh::SOLO]);
    }

    for dropout in [0.0, 0.1] {
        let mut lora = Lora::default();
        (lora.r, lora.alpha, lora.dropout) = (4, 64.0, dropout);
        lora.target_modules = ["wq", "wv", "w2", "output"].map(String::from).into();
        ranks.extensions.lora = Some(lora);
        check(&mut ranks, config(), DEFAULTS, &[Mesh::SOLO]);
    }

    ranks.extensions.lora = None;
    ranks.extensions.attention.local = Some((Local::Window(2), [0].into()));
    ranks.extensions.attention.sinks = true;
    check(&mut ranks, with_documents(), DEFAULTS, &[Mesh::SOLO]);
}

/// A window of 5 reaches from one chunk of 6 tokens into the next, and one of 9 beyond it.
#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_local_attention_under_context_parallelism_has_the_losses_of_a_cpu() {
    let mut ranks = Ranks::spawn(2);
    for (local, mut config) in [
        (Local::Window(5), with_documents()),
        (Local::Window(9), config()),
        (Local::Chunks(8), config()),
    ] {
        ranks.extensions.attention.local = Some((local, [0].into()));
        ranks.extensions.attention.sinks = matches!(local, Local::Window(5));
        config.training.global_batch_size = 2;
        check(&mut ranks, config, DEFAULTS, &[Mesh::CP]);
    }
}

#[test]
fn plain_and_async_tensor_parallelism_has_the_losses_of_a_cpu() {
    let mut ranks = Ranks::spawn(2);
    for config in families() {
        check(&mut ranks, config, DEFAULTS, &[Mesh::TP]);
    }

    ranks.run(&Request::AsyncTensorParallel(true));
    ranks.extensions.attention.bias = true;
    check(&mut ranks, config(), DEFAULTS, &[Mesh::TP]);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_context_parallelism_has_the_losses_of_a_cpu() {
    let mut ranks = Ranks::spawn(2);
    for config in [config(), with_documents()] {
        check(&mut ranks, config, DEFAULTS, &[Mesh::CP, Mesh::RING]);
    }
}

#[test]
fn fast_reduction_has_the_losses_of_a_cpu() {
    let meshes = [Mesh::fsdp(2), Mesh::data(Sharding::Replicated, 2), Mesh::TP, Mesh::CP];
    check(&mut Ranks::spawn(2), config(), Options { fast: true, ..DEFAULTS }, &meshes);
}
