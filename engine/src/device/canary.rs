//! The canary: a fixed training step whose digest nodes compare before they train together (CG).
//! Mixed CPU or GPU models would otherwise break TRAJ-1 silently. It also loads the GPU kernels
//! before any collective can block that.

use layouts::model::Declaration;
use settings::schema::ComputePrecision;
use sha2::{Digest, Sha256};
use shards::optimizer::{
    adamw::{AdamW, Update},
    element_wise::ElementWise,
};
use tch::{Kind, Tensor};

use super::{Flat, cuda};
use crate::{
    Device,
    config::{Reduction, kind_of},
    ffi,
    model::{Chain, Error, MicroBatch, Recompute, Shape},
    random::Stream,
};

/// Long enough to run both the vectorized loop and the remainder of every kernel.
const SEQ_LEN: usize = 67;

/// SHA-256 of the loss and the updated weights after one forward, backward and optimizer step of
/// a small model in `dtype`, with a loss divisor of 1. It costs tens of milliseconds.
///
/// A GPU's digest also covers its model, its number of SMs and the versions of cuBLAS and torch,
/// by which kernels for larger matrices are chosen. Call it before creating an engine: it switches
/// the process to deterministic kernels.
pub fn canary_digest(device: Device, dtype: ComputePrecision) -> Result<[u8; 32], Error> {
    device.select(Reduction::Ordered)?;
    let (n_heads, n_kv_heads, multiple_of) = (4, 2, 32);
    let shape =
        Shape { dim: 96, n_layers: 1, n_heads, n_kv_heads, multiple_of, ..Shape::default() };
    let parameters = shape.outline()?.parameters();
    let model = |kind| {
        let tensors = parameters.iter().map(|param| initial(param)?.shaped(&param.shape));
        let tensors = tensors.collect::<Result<_, _>>()?;
        Ok::<_, Error>(Chain::new(&shape, tensors, SEQ_LEN, kind, Recompute::Never)?.on(device))
    };
    let draws = Stream::generate(0);
    let tokens = 2 * (SEQ_LEN as u64 + 1);
    let ids: Vec<i64> = (0..tokens).map(|i| (draws.bits(i) % 256) as i64).collect();
    let batch = || MicroBatch::new(&ids, SEQ_LEN, shape.vocab_size);
    let no_abort = || false;

    let mut updated = vec![Vec::new(); parameters.len()];
    let mut take = |param: usize, gradient: &Tensor| {
        updated[param] = update(&initial(&parameters[param])?, &Flat::of(gradient)?)?;
        Ok(())
    };
    let loss = model(kind_of(dtype))?.forward_backward(batch()?, 1.0, &no_abort, &mut take)?;
    let mut hash = Sha256::new().chain_update(loss.to_le_bytes());
    updated.iter().flatten().for_each(|weight| hash.update(weight.to_le_bytes()));
    if let Device::Gpu(index) = device {
        let gpu = &cuda::context(index)?.properties;
        let cublas = ffi::cuda::cublas_version();
        let identity = (&gpu.name, gpu.multiprocessors, gpu.capability, cublas);
        hash.update(job_types::codec::encode(&identity));
        // Existing jobs stored a digest of 2.11 without its version.
        let torch = ffi::cuda::torch_version();
        if !torch.starts_with(b"2.11.") {
            hash.update(torch);
        }
        if dtype != ComputePrecision::Float32 {
            // Versions how attention is split into calls, which this short step cannot show.
            hash.update(b"attention 2");
        }
    } else {
        // Existing jobs stored a digest that includes this bfloat16 loss.
        hash.update(model(Kind::BFloat16)?.loss(batch()?, 1.0, &no_abort)?.to_le_bytes());
    }
    Ok(hash.finalize().into())
}

fn initial(param: &Declaration) -> Result<Flat, Error> {
    let mut values = Flat::empty(param.shape.iter().product(), Kind::Float, tch::Device::Cpu)?;
    Stream::parameter(0, &param.name).fill_normal(0, 0.0, /* std */ 0.1, values.values_mut());
    Ok(values)
}

/// The weights after a first AdamW step on the gradient's device.
fn update(weights: &Flat, gradient: &Flat) -> Result<Vec<f32>, Error> {
    let adamw = AdamW { beta1: 0.9, beta2: 0.95, eps: 1e-8, weight_decay: 0.1, decoupled: true };
    let update = Update { lr: 1e-3, number: 1, scale: 0.5, clip: 0.25, decay: true };
    let zeros = || Flat::empty(weights.len(), Kind::Float, gradient.device())?.filled(0.0);
    let mut state = [weights.to_device(gradient.device())?, zeros()?, zeros()?];
    ElementWise::Adam(adamw).apply(update, &mut state, gradient, usize::MAX)?; // On one thread.
    Ok(state[0].to_device(tch::Device::Cpu)?.values().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_agrees_with_itself_on_any_thread() {
        let digest =
            || canary_digest(Device::Host, ComputePrecision::Float32).expect("libtorch computes");
        assert_eq!(digest(), std::thread::spawn(digest).join().expect("no panic"));
    }

    #[test]
    fn the_canary_trains_in_the_dtype_of_the_job() {
        let [single, brain, half] =
            [ComputePrecision::Float32, ComputePrecision::Bfloat16, ComputePrecision::Float16]
                .map(|dtype| canary_digest(Device::Host, dtype).expect("libtorch computes"));
        assert!(single != brain && brain != half && half != single);
    }
}
