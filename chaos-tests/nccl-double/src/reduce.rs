//! Sums and the like, from the last rank to the first and rounded at each step: NCCL's order
//! is not the host backend's.

use half::{bf16, f16};

/// NCCL's numbers for types, as far as they are used.
const U8: i32 = 1;
const I32: i32 = 2;
const I64: i32 = 4;
const F16: i32 = 6;
const F32: i32 = 7;
const F64: i32 = 8;
const BF16: i32 = 9;

pub fn size(dtype: i32) -> Option<usize> {
    Some(match dtype {
        U8 => 1,
        F16 | BF16 => 2,
        I32 | F32 => 4,
        I64 | F64 => 8,
        _ => return None,
    })
}

/// Whether the result depends on the order: `ncclSum` or `ncclAvg` of a floating-point type.
pub fn is_float_sum(dtype: i32, how: i32) -> bool {
    matches!((dtype, how), (F16 | F32 | F64 | BF16, 0 | 4))
}

macro_rules! fold {
    ($type:ty, $inputs:expr, $add:expr, $how:expr, $mean:expr) => {{
        const SIZE: usize = size_of::<$type>();
        let value = |input: &Vec<u8>, at: usize| {
            let bytes = input[at * SIZE..][..SIZE].try_into().unwrap_or([0; SIZE]);
            <$type>::from_le_bytes(bytes)
        };
        let count = $inputs[0].len() / SIZE;
        let of = |at: usize| {
            let values = $inputs.iter().rev().map(|input| value(input, at));
            let folded = values.reduce(|one, two| match $how {
                // ncclSum, ncclMax, ncclMin, ncclAvg
                2 => {
                    if two > one {
                        two
                    } else {
                        one
                    }
                }
                3 => {
                    if two < one {
                        two
                    } else {
                        one
                    }
                }
                _ => $add(one, two),
            });
            let folded = folded.unwrap_or_default();
            if $how == 4 { $mean(folded, $inputs.len()) } else { folded }
        };
        (0..count).flat_map(|at| of(at).to_le_bytes()).collect()
    }};
}

/// `how` is NCCL's number of an operator.
pub fn reduce(dtype: i32, how: i32, inputs: &[Vec<u8>]) -> Vec<u8> {
    match dtype {
        U8 => fold!(u8, inputs, u8::wrapping_add, how, |sum, _| sum),
        I32 => fold!(i32, inputs, i32::wrapping_add, how, |sum, _| sum),
        I64 => fold!(i64, inputs, i64::wrapping_add, how, |sum, _| sum),
        F32 => fold!(f32, inputs, |a, b| a + b, how, |sum: f32, of| sum / of as f32),
        F64 => fold!(f64, inputs, |a, b| a + b, how, |sum: f64, of| sum / of as f64),
        BF16 => fold!(bf16, inputs, |a, b| a + b, how, |sum: bf16, of| {
            bf16::from_f32(sum.to_f32() / of as f32)
        }),
        _ => fold!(f16, inputs, |a, b| a + b, how, |sum: f16, of| {
            f16::from_f32(sum.to_f32() / of as f32)
        }),
    }
}
