//! GPUs round differently from CPUs, but they train the same model.

use std::iter::repeat;

use engine::{Config, Device, config::Sharding, model::Boundary};
use gpu_tests::{
    Ranks,
    protocol::{Options, Request},
};
use layouts::model::{Local, Lora};
use settings::schema::{Algorithm, ComputePrecision};

use crate::support::{DEFAULTS, Mesh, config, shape};

const FLOAT32: (ComputePrecision, f32) = (ComputePrecision::Float32, 1e-4);
const BFLOAT16: (ComputePrecision, f32) = (ComputePrecision::Bfloat16, 2e-2);
const FLOAT16: (ComputePrecision, f32) = (ComputePrecision::Float16, 4e-3);

/// For each case in turn, its dtypes with their tolerances.
type Dtypes = dyn Iterator<Item = Vec<(ComputePrecision, f32)>>;

fn all_dtypes() -> Box<Dtypes> {
    Box::new(repeat(vec![FLOAT32, BFLOAT16, FLOAT16]))
}

/// Float32, which has the tightest tolerance, in every case, and each other dtype once.
fn some_dtypes() -> Box<Dtypes> {
    let first = [vec![FLOAT32, BFLOAT16], vec![FLOAT32, FLOAT16]];
    Box::new(first.into_iter().chain(repeat(vec![FLOAT32])))
}

/// Compares the losses on each mesh and in its dtypes with those of one CPU rank in float32.
fn check(
    ranks: &mut Ranks,
    mut base: Config,
    options: Options,
    meshes: &[Mesh],
    dtypes: &mut Dtypes,
) {
    // Adam and clipping would hide a gradient that is off by a factor.
    (base.optimizer.name, base.optimizer.lr) = (Algorithm::Sgd, 0.1);
    (base.training.steps, base.training.max_norm) = (3, 1e6);
    (base.training.dtype, base.training.local_batch_size) = (ComputePrecision::Float32, 2);
    let cpu = ranks.train(&Config { device: Device::Host, ..base.clone() }, DEFAULTS, 1).losses;
    assert!(cpu[2] < cpu[0] - 0.1, "{cpu:?}");
    for (mesh, dtypes) in meshes.iter().zip(dtypes) {
        for (dtype, tolerance) in dtypes {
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
    check_one_gpu(&mut *some_dtypes());
}

fn check_one_gpu(dtypes: &mut Dtypes) {
    let mut ranks = Ranks::spawn(1);
    for config in families().into_iter().chain([with_documents()]) {
        check(&mut ranks, config, DEFAULTS, &[Mesh::SOLO], dtypes);
    }

    for dropout in [0.0, 0.1] {
        let mut lora = Lora::default();
        (lora.r, lora.alpha, lora.dropout) = (4, 64.0, dropout);
        lora.target_modules = ["wq", "wv", "w2", "output"].map(String::from).into();
        ranks.extensions.lora = Some(lora);
        check(&mut ranks, config(), DEFAULTS, &[Mesh::SOLO], dtypes);
    }

    ranks.extensions.lora = None;
    ranks.extensions.attention.local = Some((Local::Window(2), [0].into()));
    ranks.extensions.attention.sinks = true;
    check(&mut ranks, with_documents(), DEFAULTS, &[Mesh::SOLO], dtypes);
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
        check(&mut ranks, config, DEFAULTS, &[Mesh::CP], &mut *all_dtypes());
    }
}

#[test]
fn plain_and_async_tensor_parallelism_has_the_losses_of_a_cpu() {
    check_tensor_parallelism(&mut *some_dtypes());
}

fn check_tensor_parallelism(dtypes: &mut Dtypes) {
    let mut ranks = Ranks::spawn(2);
    for config in families() {
        check(&mut ranks, config, DEFAULTS, &[Mesh::TP], dtypes);
    }

    ranks.run(&Request::AsyncTensorParallel(true));
    ranks.extensions.attention.bias = true;
    check(&mut ranks, config(), DEFAULTS, &[Mesh::TP], dtypes);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_context_parallelism_has_the_losses_of_a_cpu() {
    let mut ranks = Ranks::spawn(2);
    for config in [config(), with_documents()] {
        check(&mut ranks, config, DEFAULTS, &[Mesh::CP, Mesh::RING], &mut *all_dtypes());
    }
}

#[test]
fn fast_reduction_has_the_losses_of_a_cpu() {
    check_fast_reduction(&mut *some_dtypes());
}

fn check_fast_reduction(dtypes: &mut Dtypes) {
    let meshes = [Mesh::fsdp(2), Mesh::data(Sharding::Replicated, 2), Mesh::TP, Mesh::CP];
    check(&mut Ranks::spawn(2), config(), Options { fast: true, ..DEFAULTS }, &meshes, dtypes);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_every_dtype_has_the_losses_of_a_cpu_on_one_gpu() {
    check_one_gpu(&mut *all_dtypes());
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_every_dtype_has_the_losses_of_a_cpu_on_two_gpus() {
    check_tensor_parallelism(&mut *all_dtypes());
    check_fast_reduction(&mut *all_dtypes());
}
