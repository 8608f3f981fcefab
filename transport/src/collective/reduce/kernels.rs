//! Element-wise reductions over the ranks' inputs, in rank order.
//!
//! One pass: a few lines of every input are read, reduced in registers, and
//! written wherever the result belongs, which may be where inputs lie.

use std::{marker::PhantomData, ops::Range};

use half::{bf16, f16};

use crate::collective::{Dtype, Element, Error, Reduce, host::shm::Mapping};

/// Elements reduced at a time: they stay in registers.
const STEP: usize = 32;

/// Bytes between what is reduced and what is asked for.
const AHEAD: usize = 2048;

/// What may be reduced how.
pub(crate) fn check(how: Reduce, dtype: Dtype) -> Result<(), Error> {
    if how == Reduce::Mean && !dtype.is_float() {
        return Err(Error::refused(format!("a mean of {dtype}, which has no fractions; sum it")));
    }
    Ok(())
}

/// What is reduced how, for ranks to compare; never zero.
pub(crate) fn code(how: Reduce, dtype: Dtype) -> u8 {
    1 + how as u8 + 4 * dtype as u8
}

/// Whether a peer reduces the same in the same way.
pub(crate) fn compare(theirs: u8, own: u8) -> Result<(), String> {
    if theirs == own {
        return Ok(());
    }
    Err(format!("{} instead of {}", name(theirs), name(own)))
}

fn name(code: u8) -> String {
    let hows = [Reduce::Sum, Reduce::Max, Reduce::Min, Reduce::Mean].into_iter();
    let mut all = hows.flat_map(|how| Dtype::ALL.map(|dtype| (how, dtype)));
    match all.find(|(how, dtype)| self::code(*how, *dtype) == code) {
        Some((how, dtype)) => format!("{how:?} of {dtype}"),
        None => "no reduction".to_owned(),
    }
}

/// The inputs of a reduction in their order, and where its result goes. All have
/// one length, a whole number of aligned elements.
#[derive(Debug, Default)]
pub(crate) struct Operands<'a> {
    inputs: Vec<*const u8>,
    outputs: Vec<*mut u8>,
    length: Option<usize>,
    borrowed: PhantomData<&'a mut [u8]>,
}

/// What an operand is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The next input.
    Input,
    /// It gets the result.
    Output,
    /// The next input, which gets the result as well.
    Both,
}

impl<'a> Operands<'a> {
    /// The next input.
    pub(crate) fn read(&mut self, input: &'a [u8]) {
        self.add(Part::Input, input.as_ptr().cast_mut(), input.len());
    }

    /// Memory of this process.
    pub(crate) fn lend(&mut self, part: Part, memory: &'a mut [u8]) {
        self.add(part, memory.as_mut_ptr(), memory.len());
    }

    /// A range of memory that ranks share. By the protocol of the operation nobody
    /// writes there meanwhile, nor reads what this rank writes.
    pub(crate) fn share(&mut self, part: Part, memory: &'a Mapping, range: Range<usize>) {
        self.add(part, memory.pointer(&range), range.len());
    }

    fn add(&mut self, part: Part, start: *mut u8, length: usize) {
        let expected = *self.length.get_or_insert(length);
        assert_eq!(length, expected, "inputs and results of a reduction have one length");
        if part != Part::Output {
            self.inputs.push(start);
        }
        if part != Part::Input {
            self.outputs.push(start);
        }
    }

    /// Reduces.
    pub(crate) fn reduce(&self, how: Reduce, dtype: Dtype) {
        match dtype {
            Dtype::F32 => self.reduce_as::<f32>(how),
            Dtype::F64 => self.reduce_as::<f64>(how),
            Dtype::I64 => self.reduce_as::<i64>(how),
            Dtype::I32 => self.reduce_as::<i32>(how),
            Dtype::U8 => self.reduce_as::<u8>(how),
            Dtype::Bf16 => self.reduce_as::<bf16>(how),
            Dtype::F16 => self.reduce_as::<f16>(how),
        }
    }

    fn reduce_as<T: Number>(&self, how: Reduce) {
        let outputs = self.outputs.iter().map(|output| output.cast_const());
        let mut all = self.inputs.iter().copied().chain(outputs);
        assert!(all.all(|start| start.cast::<T>().is_aligned()), "elements are aligned");
        match how {
            Reduce::Sum => widest::<T>(self, T::Wide::plus, 1),
            Reduce::Mean => widest::<T>(self, T::Wide::plus, self.inputs.len()),
            Reduce::Max => widest::<T>(self, T::Wide::larger, 1),
            Reduce::Min => widest::<T>(self, T::Wide::smaller, 1),
        }
    }
}

/// An element, and what it is computed with as: short types as `f32`, rounded
/// once at the end.
trait Number: Element {
    type Wide: Arithmetic;
    fn widen(self) -> Self::Wide;
    fn narrow(value: Self::Wide) -> Self;
}

trait Arithmetic: Copy + Default {
    fn plus(self, other: Self) -> Self;
    fn larger(self, other: Self) -> Self;
    fn smaller(self, other: Self) -> Self;
    fn over(self, ranks: usize) -> Self;
}

/// [`sweep`], compiled for the processor at hand.
fn widest<T: Number>(
    operands: &Operands,
    fold: impl Fn(T::Wide, T::Wide) -> T::Wide,
    divisor: usize,
) {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx2")]
        fn wide<T: Number>(
            operands: &Operands,
            fold: impl Fn(T::Wide, T::Wide) -> T::Wide,
            divisor: usize,
        ) {
            sweep::<T>(operands, fold, divisor);
        }
        if std::arch::is_x86_feature_detected!("avx2") {
            // SAFETY: the processor has these instructions.
            return unsafe { wide::<T>(operands, fold, divisor) };
        }
    }
    sweep::<T>(operands, fold, divisor);
}

/// One pass over the elements.
#[inline(always)]
fn sweep<T: Number>(
    operands: &Operands,
    fold: impl Fn(T::Wide, T::Wide) -> T::Wide,
    divisor: usize,
) {
    let elements = operands.length.unwrap_or(0) / size_of::<T>();
    let whole = elements / STEP * STEP;
    for at in (0..whole).step_by(STEP) {
        operands.inputs.iter().for_each(|input| ahead(input.wrapping_add(at * size_of::<T>())));
        // SAFETY: every operand has these elements, and is aligned for them.
        unsafe { step::<T, STEP>(operands, at, &fold, divisor) };
    }
    for at in whole..elements {
        // SAFETY: as above.
        unsafe { step::<T, 1>(operands, at, &fold, divisor) };
    }
}

/// Asks for what comes soon: processors look ahead by themselves only up to the end of
/// a page.
#[inline(always)]
fn ahead(at: *const u8) {
    #[cfg(target_arch = "x86_64")]
    for line in [0, 64] {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: every processor of this kind has the instruction, which may name any place.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(at.wrapping_add(AHEAD + line).cast()) };
    }
}

/// Reduces `N` elements.
///
/// # Safety
/// Every operand has `at + N` elements, and is aligned for them.
#[inline(always)]
unsafe fn step<T: Number, const N: usize>(
    operands: &Operands,
    at: usize,
    fold: &impl Fn(T::Wide, T::Wide) -> T::Wide,
    divisor: usize,
) {
    // Loops over indices, since compilers keep them in vector registers.
    // SAFETY: inside and aligned, as promised. The memory is borrowed for as long as the
    // operands, or of this rank alone by the protocol of its operation.
    unsafe {
        let Some((first, others)) = operands.inputs.split_first() else { return };
        let first = first.cast::<T>().add(at);
        let mut sum = [T::Wide::default(); N];
        for (index, sum) in sum.iter_mut().enumerate() {
            *sum = (*first.add(index)).widen();
        }
        for input in others {
            let input = input.cast::<T>().add(at);
            for (index, sum) in sum.iter_mut().enumerate() {
                *sum = fold(*sum, (*input.add(index)).widen());
            }
        }
        if divisor > 1 {
            for sum in &mut sum {
                *sum = sum.over(divisor);
            }
        }
        for output in &operands.outputs {
            let output = output.cast::<T>().add(at);
            for (index, sum) in sum.iter().enumerate() {
                *output.add(index) = T::narrow(*sum);
            }
        }
    }
}

macro_rules! floats {
    ($($type:ty),*) => {$(
        impl Arithmetic for $type {
            #[inline(always)]
            fn plus(self, other: Self) -> Self {
                self + other
            }
            #[inline(always)]
            fn larger(self, other: Self) -> Self {
                if other > self || other.is_nan() { other } else { self }
            }
            #[inline(always)]
            fn smaller(self, other: Self) -> Self {
                if other < self || other.is_nan() { other } else { self }
            }
            #[inline(always)]
            fn over(self, ranks: usize) -> Self {
                self / ranks as Self
            }
        }
    )*};
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Arithmetic for $type {
            #[inline(always)]
            fn plus(self, other: Self) -> Self {
                self.wrapping_add(other)
            }
            #[inline(always)]
            fn larger(self, other: Self) -> Self {
                self.max(other)
            }
            #[inline(always)]
            fn smaller(self, other: Self) -> Self {
                self.min(other)
            }
            #[inline(always)]
            fn over(self, _: usize) -> Self {
                // `check` refuses means of integers.
                self
            }
        }
    )*};
}

macro_rules! exact {
    ($($type:ty),*) => {$(
        impl Number for $type {
            type Wide = Self;
            #[inline(always)]
            fn widen(self) -> Self {
                self
            }
            #[inline(always)]
            fn narrow(value: Self) -> Self {
                value
            }
        }
    )*};
}

floats!(f32, f64);
integers!(i64, i32, u8);
exact!(f32, f64, i64, i32, u8);

impl Number for bf16 {
    type Wide = f32;

    #[inline(always)]
    fn widen(self) -> f32 {
        f32::from_bits(u32::from(self.to_bits()) << 16)
    }

    #[inline(always)]
    fn narrow(value: f32) -> Self {
        // To nearest, ties to even, without a branch for vectors' sake: a NaN
        // keeps its upper bits and is quiet.
        let bits = value.to_bits();
        let rounded = (bits.wrapping_add(0x7fff + (bits >> 16 & 1)) >> 16) as u16;
        let nan = (bits >> 16) as u16 | 0x0040;
        Self::from_bits(if value.is_nan() { nan } else { rounded })
    }
}

impl Number for f16 {
    type Wide = f32;

    #[inline(always)]
    fn widen(self) -> f32 {
        self.to_f32()
    }

    #[inline(always)]
    fn narrow(value: f32) -> Self {
        Self::from_f32(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The inputs reduced into another place, and into each of their own.
    fn reduced<T: Element>(how: Reduce, inputs: &[Vec<T>]) -> Vec<Vec<T>> {
        let mut out = vec![T::zeroed(); inputs[0].len()];
        let mut places = inputs.to_vec();
        let mut operands = Operands::default();
        for place in &mut places {
            operands.lend(Part::Both, bytemuck::cast_slice_mut(place));
        }
        operands.lend(Part::Output, bytemuck::cast_slice_mut(&mut out));
        operands.reduce(how, T::DTYPE);
        places.push(out);
        places
    }

    #[track_caller]
    fn check<T: Element + PartialEq + std::fmt::Debug>(how: Reduce, inputs: &[T], expected: T) {
        // Whole steps and a rest, and the rest alone.
        for length in [3 * STEP + 5, 5] {
            let inputs: Vec<_> = inputs.iter().map(|&value| vec![value; length]).collect();
            for result in reduced(how, &inputs) {
                assert!(
                    result.iter().all(|&value| value == expected),
                    "{how:?} {:?}, not {expected:?}",
                    result[0]
                );
            }
        }
    }

    #[test]
    fn every_type_reduces() {
        check(Reduce::Sum, &[1.5_f32, 2.5, -1.0], 3.0);
        check(Reduce::Mean, &[1.0_f64, 2.0], 1.5);
        check(Reduce::Max, &[-3_i64, -9, -4], -3);
        check(Reduce::Min, &[3_i32, -9, 4], -9);
        check(Reduce::Sum, &[i64::MAX, 1], i64::MIN);
        check(Reduce::Sum, &[250_u8, 10], 4);
        check(Reduce::Sum, &[f16::from_f32(0.5); 5], f16::from_f32(2.5));
        check(Reduce::Max, &[bf16::from_f32(-1.0), bf16::from_f32(2.0)], bf16::from_f32(2.0));
    }

    #[test]
    fn short_types_are_rounded_once() {
        // 256 + 1 is 256 in bf16, so that step by step nothing would be added.
        let mut inputs = vec![bf16::from_f32(1.0); 9];
        inputs[0] = bf16::from_f32(256.0);
        check(Reduce::Sum, &inputs, bf16::from_f32(264.0));
    }

    #[test]
    fn narrowing_to_bf16_is_that_of_half() {
        for bits in (0..=u32::MAX).step_by(65_521).chain([0x7f80_0001, 0xff80_0000, 0x7f7f_ffff]) {
            let value = f32::from_bits(bits);
            let (own, theirs) = (<bf16 as Number>::narrow(value), bf16::from_f32(value));
            assert_eq!(own.to_bits(), theirs.to_bits(), "{bits:#x}");
        }
    }

    #[test]
    fn a_nan_of_any_rank_is_in_the_result() {
        for how in [Reduce::Sum, Reduce::Mean, Reduce::Max, Reduce::Min] {
            for at in 0..3 {
                let mut inputs = [1.0_f32; 3];
                inputs[at] = f32::NAN;
                let out = reduced(how, &inputs.map(|input| vec![input]));
                assert!(out[0][0].is_nan(), "{how:?} with a NaN of rank {at}");
            }
        }
    }

    #[test]
    fn a_mean_of_integers_is_refused() {
        assert!(super::check(Reduce::Mean, Dtype::I32).is_err());
        assert!(super::check(Reduce::Mean, Dtype::F16).is_ok());
        assert!(super::check(Reduce::Sum, Dtype::I32).is_ok());
    }
}
