//! SwiGLU's GPU kernels. The backward pass recomputes the sigmoid, so only the inputs are kept.

use tch::{Kind, Tensor};

use super::{Argument, Kernels, Result, VECTOR, dense, like, suits, typed};

impl Kernels {
    /// The shape of `peaks`: three zeroed bfloat16 matrices of 4096 bytes. In them the kernels
    /// record the largest magnitudes of the gate's gradient, the value's gradient and the output,
    /// so that float8 scaling need not read those tensors again.
    pub(crate) const PEAKS: [i64; 3] = [3, 8, 256];

    /// `silu(gate) · value`.
    pub(crate) fn swiglu(
        &self,
        gate: &Tensor,
        value: &Tensor,
        peaks: Option<&Tensor>,
    ) -> Result<Tensor> {
        assert!(suits(gate) && are_alike(gate, value));
        let (gate, value, out) = (dense(gate)?, dense(value)?, like(gate, gate.kind())?);
        let (name, length) = (typed("swiglu", &out), out.numel());
        let [.., peaks] = peak_addresses(peaks, &out);
        // SAFETY: three tensors of this length, and null or 1,024 words.
        unsafe { self.launch(&name, length / VECTOR, &[&out, &gate, &value, &length, &peaks]) }?;
        Ok(out)
    }

    /// The gradients of `gate` and `value`.
    pub(crate) fn swiglu_backward(
        &self,
        gate: &Tensor,
        value: &Tensor,
        gradient: &Tensor,
        peaks: Option<&Tensor>,
    ) -> Result<[Tensor; 2]> {
        assert!(suits(gate) && are_alike(gate, value) && are_alike(gate, gradient));
        let (gate, value, gradient) = (dense(gate)?, dense(value)?, dense(gradient)?);
        let (out, length) = ([like(&gate, gate.kind())?, like(&gate, gate.kind())?], gate.numel());
        let [gate_peaks, value_peaks, _] = peak_addresses(peaks, &gate);
        let arguments: [&dyn Argument; _] =
            [&out[0], &out[1], &gate, &value, &gradient, &length, &gate_peaks, &value_peaks];
        // SAFETY: five tensors of this length, and null or 1,024 words twice.
        unsafe { self.launch(&typed("swiglu_backward", &gate), length / VECTOR, &arguments) }?;
        Ok(out)
    }
}

fn peak_addresses(peaks: Option<&Tensor>, result: &Tensor) -> [usize; 3] {
    let Some(peaks) = peaks else { return [0; 3] };
    assert!(peaks.size() == Kernels::PEAKS && [peaks.kind(), result.kind()] == [Kind::BFloat16; 2]);
    [0, 1, 2].map(|matrix| peaks.word() as usize + 4096 * matrix)
}

fn are_alike(a: &Tensor, b: &Tensor) -> bool {
    (a.kind(), a.size()) == (b.kind(), b.size())
}
