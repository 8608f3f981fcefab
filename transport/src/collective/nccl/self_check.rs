//! Compares the reduction kernels with the CPU's reductions, which give the same bits.

use half::{bf16, f16};

use super::{Gpu, gpu::Context, kernels::Inputs, memory::Allocation};
use crate::collective::{
    Cuda, Element, Error, Reduce,
    reduce::kernels::{Operands, Part},
};

/// More than one block of threads, and a last block that is not full.
const LENGTH: usize = 300;
const RANKS: usize = 3;

/// Returns the name of the first reduction kernel that computes a wrong value on `gpu`.
pub fn wrong_reduction_kernel(gpu: &Gpu) -> Result<Option<&'static str>, Error> {
    let context = &gpu.context;
    let results = [
        ("elastic_add", adds(context)?),
        ("elastic_sum_f32", sums(context, |value| value)?),
        ("elastic_sum_bf16", sums(context, bf16::from_f32)?),
        ("elastic_sum_f16", sums(context, f16::from_f32)?),
        ("elastic_sum_f64", sums(context, |value| f64::from(value) / 7.0)?),
    ];
    Ok(results.into_iter().find(|(_, is_right)| !is_right).map(|(name, _)| name))
}

fn adds(context: &Context) -> Result<bool, Error> {
    let [left, right] = [0, 1].map(|row| values(row, |value| value));
    let expected = Vec::from_iter(left.iter().zip(&right).map(|(left, right)| left + right));
    let [left, right] = [upload(context, &left)?, upload(context, &right)?];
    writes(context, &expected, |to| {
        context.kernels.add(&context.compute, to, left.view(), right.view())
    })
}

fn sums<T: Element>(context: &Context, cast: fn(f32) -> T) -> Result<bool, Error> {
    let rows = Vec::from_iter((0..RANKS).map(|row| values(row, cast)));
    // The kernel must read this rank's row from `own`, so the other copy has other values.
    let own = upload(context, &rows[1])?;
    let received = upload(context, &[&rows[0][..], &values(RANKS, cast), &rows[2]].concat())?;
    let inputs =
        Inputs { dtype: T::DTYPE, rows: received.view(), own: own.view(), rank: 1, ranks: RANKS };
    let mut is_right = true;
    for (how, divisor) in [(Reduce::Sum, 1), (Reduce::Mean, RANKS)] {
        let mut expected = rows[0].clone();
        let mut operands = Operands::default();
        operands.lend(Part::Both, bytemuck::cast_slice_mut(&mut expected));
        rows[1..].iter().for_each(|row| operands.read(bytemuck::cast_slice(row)));
        operands.reduce(how, T::DTYPE);
        is_right &= writes(context, &expected, |to| {
            context.kernels.sum(&context.compute, to, &inputs, divisor)
        })?;
    }
    Ok(is_right)
}

/// Values of both signs and of many magnitudes, so that another order of sums rounds differently.
fn values<T>(row: usize, cast: fn(f32) -> T) -> Vec<T> {
    let value = |at: usize| cast((at as f32).sin() * 3_f32.powi(at as i32 % 7 - 3));
    (row * LENGTH..(row + 1) * LENGTH).map(value).collect()
}

/// Whether `launch` writes the `expected` bits.
fn writes<T: Element>(
    context: &Context,
    expected: &[T],
    launch: impl FnOnce(Cuda) -> Result<(), Error>,
) -> Result<bool, Error> {
    let zeros = vec![0_u8; size_of_val(expected)];
    let memory = upload(context, &zeros)?;
    launch(memory.view())?;
    let mut found = zeros.clone();
    context.compute.read(memory.view(), &mut found)?;
    let is_waived = context.device.is_double_of_zeros();
    Ok(found == if is_waived { &zeros[..] } else { bytemuck::cast_slice(expected) })
}

fn upload<T: Element>(context: &Context, values: &[T]) -> Result<Allocation, Error> {
    let memory = Allocation::new(context, size_of_val(values))?;
    context.compute.write(memory.view(), bytemuck::cast_slice(values))?;
    Ok(memory)
}
