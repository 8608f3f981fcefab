//! The fused kernels, alone and in training.

use engine::{Config, Device};
use gpu_tests::{
    Ranks,
    protocol::{Options, Request},
};
use layouts::model::{Float8, Float8Recipe};
use settings::schema::Algorithm;

use crate::support::{DEFAULTS, config};

#[test]
fn one_gpu_has_the_results_of_libtorch_in_each_fused_kernel() {
    let mut ranks = Ranks::spawn(1);
    for group in ["float8", "sums", "rope", "swiglu", "loss", "nf4"] {
        ranks.run(&Request::CheckFused(group.into()));
    }
}

#[test]
fn one_gpu_has_the_float8_gradients_of_a_cpu() {
    let (mut ranks, mut config) = (Ranks::spawn(1), config());
    // Adam and clipping would hide a gradient that is off by a factor.
    (config.optimizer.name, config.optimizer.lr) = (Algorithm::Sgd, 0.1);
    (config.training.steps, config.training.max_norm) = (3, 1e6);
    (config.training.local_batch_size, config.model.n_kv_heads) = (2, 4);
    for recipe in [Float8Recipe::Tensorwise, Float8Recipe::Rowwise, Float8Recipe::RowwiseWithGwHp] {
        let float8 = Float8 { recipe, ..Default::default() };
        ranks.extensions.float8 = Some(float8);
        let gpu = ranks.train(&config, DEFAULTS, 1).losses;
        let cpu =
            ranks.train(&Config { device: Device::Host, ..config.clone() }, DEFAULTS, 1).losses;
        let close = gpu.iter().zip(&cpu).all(|(gpu, cpu)| (gpu - cpu).abs() < 2e-2);
        assert!(
            close && cpu[2] < cpu[0] - 0.1,
            "{recipe:?}: {gpu:?} on the GPU, {cpu:?} on the CPU"
        );
    }
}

#[test]
fn one_gpu_has_the_z_loss_and_the_muon_updates_of_a_cpu() {
    let (mut ranks, mut config) = (Ranks::spawn(1), config());
    (config.optimizer.name, config.optimizer.lr) = (Algorithm::Sgd, 0.02);
    (config.training.steps, config.training.max_norm) = (3, 1e6);
    let on_cpu = Config { device: Device::Host, ..config.clone() };
    let plain = ranks.train(&on_cpu, DEFAULTS, 1).losses[2];
    for options in [Options { z_loss: 0.5, ..DEFAULTS }, Options { muon: true, ..DEFAULTS }] {
        let [gpu, cpu] = [&config, &on_cpu].map(|of| ranks.train(of, options, 1).losses[2]);
        assert!((gpu - cpu).abs() < (plain - cpu).abs() / 5.0, "{gpu}, {cpu} and {plain} without");
    }
}
