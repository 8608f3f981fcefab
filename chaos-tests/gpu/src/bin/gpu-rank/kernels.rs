//! Runs the engine's PTX kernels and its CPU optimizer on the same values.

use engine::model::{Declaration, Initial, Split};
use serde_json::{Value, json};
use shards::{
    layout::{BLOCK_ELEMENTS, Layout},
    optimizer::{
        adamw::{AdamW, Update},
        clip,
        sgd::Sgd,
    },
};
use tch::{Device, Kind, Tensor};
use transport::collective::{Gpu, Module};

use crate::Result;

const PTX: &str = include_str!("../../../../../engine/shards/src/kernels.ptx");

/// Elements of one launch: odd, so that shards start at every alignment.
const SHARD: usize = 10_007;

const UPDATE: Update = Update { lr: 3e-3, number: 1, scale: 0.7, clip: 0.9, decay: true };
const DECAY: f64 = 0.1;

/// For each kernel, the number of results whose bits differ.
pub(crate) fn compare(gpu: usize, length: usize) -> Result<Value> {
    let module = Gpu::open(gpu as u32)?.load_module(PTX, &["adam", "sgd", "block_squares"])?;
    let kernels = Kernels { module, device: Device::Cuda(gpu), length };
    tch::manual_seed(0);
    Ok(json!({
        "adamw": kernels.adam(true)?,
        "adam": kernels.adam(false)?,
        "sgd": kernels.sgd()?,
        "block_squares": kernels.block_squares()?,
    }))
}

struct Kernels {
    module: Module,
    device: Device,
    length: usize,
}

impl Kernels {
    /// Values of both signs, from zeros and subnormals up to thousands.
    fn random(&self) -> Result<Vec<f32>> {
        let (shape, options) = ([self.length as i64], (Kind::Double, Device::Cpu));
        let exponents = Tensor::rand(shape, options).pow_tensor_scalar(4) * -160.0 + 8.0;
        Ok((Tensor::randn(shape, options) * exponents.exp2()).to_kind(Kind::Float).try_into()?)
    }

    fn adam(&self, decoupled: bool) -> Result<usize> {
        let (beta1, beta2, eps, lr) = (0.9, 0.95, 1e-8, UPDATE.lr);
        let squares = self.random()?.iter().map(|value| value.abs()).collect();
        let mut state = [self.random()?, self.random()?, squares, self.random()?];
        let (weight1, weight2): (f64, f64) = (1.0 - beta1, 1.0 - beta2);
        let constants =
            [1.0 - lr * DECAY, DECAY, weight1, beta2, weight2, weight2.sqrt(), eps, -lr / weight1];
        let on_gpu = self.update("adam", &state, &[decoupled.into()], &constants)?;
        let [weights, exp_avg, exp_avg_sq, gradient] = &mut state;
        let adam = AdamW { beta1, beta2, eps, weight_decay: DECAY, decoupled };
        adam.apply(UPDATE, weights, exp_avg, exp_avg_sq, gradient);
        Ok(differences(&on_gpu, &state.concat()))
    }

    fn sgd(&self) -> Result<usize> {
        let sgd = Sgd { momentum: 0.9, weight_decay: DECAY };
        let mut state = [self.random()?, self.random()?, self.random()?];
        let on_gpu = self.update("sgd", &state, &[], &[DECAY, sgd.momentum, -UPDATE.lr])?;
        let [weights, momentum, gradient] = &mut state;
        sgd.apply(UPDATE, weights, momentum, gradient);
        Ok(differences(&on_gpu, &state.concat()))
    }

    /// Runs an optimizer kernel shard by shard, and returns its buffers concatenated.
    fn update(
        &self,
        kernel: &str,
        buffers: &[Vec<f32>],
        flags: &[u64],
        constants: &[f64],
    ) -> Result<Vec<f32>> {
        let state = Tensor::from_slice(&buffers.concat()).to_device(self.device);
        for start in (0..self.length).step_by(SHARD) {
            let length = SHARD.min(self.length - start);
            let offsets = (0..buffers.len()).map(|buffer| 4 * (buffer * self.length + start));
            let mut arguments: Vec<_> =
                offsets.map(|offset| state.data_ptr() as u64 + offset as u64).collect();
            arguments.push(length as u64);
            arguments.extend(flags);
            let rounded = constants.iter().map(|constant| *constant as f32);
            let floats = [UPDATE.scale, UPDATE.clip].into_iter().chain(rounded);
            arguments.extend(floats.map(|float| u64::from(float.to_bits())));
            // SAFETY: the arguments follow kernels.cu, and each buffer has `length` more elements.
            unsafe { self.module.launch(kernel, length, &arguments)? };
        }
        Ok(state.to_device(Device::Cpu).try_into()?)
    }

    fn block_squares(&self) -> Result<usize> {
        let mut values = self.random()?;
        let blocks = self.length.div_ceil(BLOCK_ELEMENTS);
        let input = Tensor::from_slice(&values).to_device(self.device);
        let output = Tensor::empty([blocks as i64], (Kind::Double, self.device));
        let (to, from) = (output.data_ptr() as u64, input.data_ptr() as u64);
        let arguments = [to, from, self.length as u64, BLOCK_ELEMENTS as u64];
        // SAFETY: the arguments follow kernels.cu, and the tensors have these sizes.
        unsafe { self.module.launch("block_squares", 8 * blocks, &arguments)? };
        let on_gpu: Vec<f64> = output.to_device(Device::Cpu).try_into()?;

        let parameter = Declaration::new("values", &[self.length], Split::Copied, Initial::Zeros);
        let layout = Layout::new([parameter])?;
        values.resize(layout.elements(), 0.0);
        let ranges = (0..layout.blocks()).map(|block| layout.block(block));
        let sums = ranges.flat_map(|at| clip::norm_partials(&layout, &at, &values[at.clone()]));
        Ok(differences(&on_gpu, &sums.map(|(_, sum)| sum).collect::<Vec<_>>()))
    }
}

fn differences<F: Copy + Into<f64>>(left: &[F], right: &[F]) -> usize {
    assert_eq!(left.len(), right.len());
    let bits = |value: &F| (*value).into().to_bits();
    left.iter().zip(right).filter(|(left, right)| bits(left) != bits(right)).count()
}
