//! A vectorized [`Stream::normal`] with the same bits. The constants are [`inverse_normal`]'s
//! (algorithm AS 241). Each Philox counter yields two uniform values of 53 bits.

use super::{CENTRE, MIDDLE, Stream, inverse_normal, ln, philox, ratio};

const BLOCK: usize = 512;

/// Draws uniform values in `range`, from element `first` on. Writes `map` of each normal quantile.
pub(super) fn fill(
    stream: &Stream,
    first: u64,
    range: (f64, f64),
    out: &mut [f32],
    map: impl Fn(f64) -> f64,
) {
    let mut values = [0.0; BLOCK + 2];
    for (out, first) in out.chunks_mut(BLOCK).zip((first..).step_by(BLOCK)) {
        let skipped = (first % 2) as usize; // An odd element is the second of its counter.
        let values = &mut values[..(skipped + out.len()).next_multiple_of(2)];
        quantiles_simd(stream.key, first / 2, range, values);
        out.iter_mut().zip(&values[skipped..]).for_each(|(out, value)| *out = map(*value) as f32);
    }
}

fn quantiles_simd(key: [u32; 2], counter: u64, range: (f64, f64), out: &mut [f64]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        #[target_feature(enable = "avx2")]
        fn avx2(key: [u32; 2], counter: u64, range: (f64, f64), out: &mut [f64]) {
            quantiles(key, counter, range, out);
        }
        // SAFETY: the CPU has these instructions.
        return unsafe { avx2(key, counter, range, out) };
    }
    quantiles(key, counter, range, out);
}

#[inline(always)]
fn quantiles(key: [u32; 2], counter: u64, (from, to): (f64, f64), out: &mut [f64]) {
    let probability = |low: u32, high: u32| {
        let bits = f64::from(high) * f64::from(1 << 21) + f64::from(low >> 11);
        from + (to - from) * ((bits + 0.5) * (1.0 / (1u64 << 53) as f64))
    };
    let pairs = out.as_chunks_mut::<2>().0;
    for (index, pair) in (0..pairs.len()).zip(pairs) {
        let counter = counter.wrapping_add(index as u64);
        let [a, b, c, d] = philox([counter as u32, (counter >> 32) as u32, 0, 0], key);
        *pair = [probability(a, b), probability(c, d)];
    }
    // One value in seven is in a tail. Collecting them avoids a branch that cannot be predicted.
    let mut indices = [0; BLOCK + 2];
    let mut tails = [0.0; BLOCK + 2];
    let mut count = 0;
    for (index, &p) in out.iter().enumerate() {
        (indices[count], tails[count]) = (index, p);
        count += usize::from((p - 0.5).abs() > 0.425);
    }
    for value in out.iter_mut() {
        let q = *value - 0.5;
        *value = q * ratio(&CENTRE, 0.180_625 - q * q);
    }
    let mut roots = [0.0; BLOCK + 2];
    for (root, &p) in roots.iter_mut().zip(&tails[..count]) {
        *root = (-ln(p.min(1.0 - p))).sqrt();
    }
    for ((&index, &p), &root) in indices.iter().zip(&tails[..count]).zip(&roots) {
        out[index] = if root <= 5.0 {
            ratio(&MIDDLE, root - 1.6).copysign(p - 0.5)
        } else {
            inverse_normal(p)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_has_the_bits_of_single_values() {
        let (stream, mut out) = (Stream::generate(3), vec![0.0; 20_001]);
        for (first, (from, to)) in
            [(0, (0.0, 1.0)), ((1 << 33) - 7, (0.02, 0.99)), (1, (0.0, 1e-10))]
        {
            fill(&stream, first, (from, to), &mut out, |normal| normal);
            for (element, value) in (first..).zip(&out) {
                assert_eq!(
                    *value,
                    inverse_normal(from + (to - from) * stream.uniform(element)) as f32
                );
            }
        }
    }
}
