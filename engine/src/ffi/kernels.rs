//! Functions of a model on f32 in host memory, in one pass each: for libtorch they are
//! several operations. Their code is in `kernels/`, once for each instruction set; the best
//! that the processor has is taken, so that equal bits need processors of one type.

use crate::device::threads;

/// Sizes of attention: queries are `[batch, time, heads, dim]`, keys and values have
/// `groups` heads, each for as many of the queries'.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heads {
    pub(crate) batch: i64,
    pub(crate) time: i64,
    pub(crate) heads: i64,
    pub(crate) groups: i64,
    pub(crate) dim: i64,
    /// Whether two elements of a head that are one number are one of each half, or neighbours.
    pub(crate) halves: i64,
}

type In = *const f32;
type Out = *mut f32;

/// `TABLE` of `kernels/kernels.cpp`.
#[repr(C)]
struct Table {
    attend: unsafe extern "C" fn(*const Heads, In, In, In, In, Out, Out, i64, i64),
    attend_back:
        unsafe extern "C" fn(*const Heads, In, In, In, In, In, In, In, Out, Out, Out, i64, i64),
    gate: unsafe extern "C" fn(i64, In, In, Out),
    gate_back: unsafe extern "C" fn(i64, In, In, In, Out, Out),
    norm: unsafe extern "C" fn(i64, i64, f32, In, In, Out, Out),
    norm_back: unsafe extern "C" fn(i64, i64, In, In, In, In, Out, Out),
    cross_entropy: unsafe extern "C" fn(i64, i64, In, *const i64, f32, Out) -> f64,
}

unsafe extern "C" {
    static elastic_kernels: Table;
    #[cfg(target_arch = "x86_64")]
    static elastic_kernels_v3: Table;
    #[cfg(target_arch = "x86_64")]
    static elastic_kernels_v4: Table;
}

fn table() -> &'static Table {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::is_x86_feature_detected as has;
        let v3 = has!("avx2") && has!("fma");
        let v4 = has!("avx512f") && has!("avx512bw") && has!("avx512cd");
        if v3 && v4 && has!("avx512dq") && has!("avx512vl") {
            // SAFETY: a constant table, and the processor has its instructions.
            return unsafe { &elastic_kernels_v4 };
        }
        if v3 {
            // SAFETY: as above.
            return unsafe { &elastic_kernels_v3 };
        }
    }
    // SAFETY: a constant table, for every processor.
    unsafe { &elastic_kernels }
}

impl Heads {
    fn check(&self, [query, key, value]: [&[f32]; 3], logs: &[f32]) {
        let Self { batch, time, heads, groups, dim, .. } = *self;
        assert!(groups > 0 && heads % groups == 0, "{self:?}");
        let queries = (batch * time * heads * dim) as usize;
        let keys = (batch * time * groups * dim) as usize;
        assert_eq!([query.len(), key.len(), value.len()], [queries, keys, keys], "{self:?}");
        assert_eq!(logs.len(), (batch * heads * time) as usize, "{self:?}");
    }

    /// Calls `kernel` on each thread with the outputs and that thread's range of the batch's groups.
    fn in_parallel<const N: usize>(
        &self,
        outputs: [&mut [f32]; N],
        kernel: impl Fn([Out; N], i64, i64) + Sync,
    ) {
        let outputs = outputs.map(|out| out.as_mut_ptr().expose_provenance());
        let count = self.batch * self.groups;
        let length = threads::part_len(count as usize, (self.time * self.time) as usize);
        shards::for_each((0..count).step_by(length), |begin| {
            kernel(
                outputs.map(std::ptr::with_exposed_provenance_mut),
                begin,
                count.min(begin + length as i64),
            );
        });
    }

    /// Where the angles begin, if there are any.
    fn angles(&self, angles: Option<&[f32]>) -> In {
        let Some(angles) = angles else { return std::ptr::null() };
        assert!(self.dim % 2 == 0 && angles.len() as i64 >= self.time * self.dim, "{self:?}");
        angles.as_ptr()
    }

    /// Causal attention of queries to keys and values, into `out`; `logs` `[batch, heads,
    /// time]` is for the way back. Queries and keys are turned before by `angles` `[time,
    /// dim / 2]`, complex numbers that lie as the elements of a head do.
    pub(crate) fn attend(
        &self,
        from: [&[f32]; 3],
        angles: Option<&[f32]>,
        out: &mut [f32],
        logs: &mut [f32],
    ) {
        self.check(from, logs);
        assert_eq!(out.len(), from[0].len());
        self.in_parallel([out, logs], |[out, logs], begin, end| {
            let ([query, key, value], angles) = (from.map(<[f32]>::as_ptr), self.angles(angles));
            // SAFETY: all are as long as the sizes say, and groups share no output element.
            unsafe { (table().attend)(self, query, key, value, angles, out, logs, begin, end) };
        });
    }

    /// The gradients of queries, keys and values, from that of `out`.
    pub(crate) fn attend_back(
        &self,
        from: [&[f32]; 3],
        angles: Option<&[f32]>,
        out: &[f32],
        logs: &[f32],
        gradient: &[f32],
        to: [&mut [f32]; 3],
    ) {
        self.check(from, logs);
        self.check(to.each_ref().map(|to| &**to), logs);
        assert_eq!([out.len(), gradient.len()], [from[0].len(); 2]);
        self.in_parallel(to, |[to_query, to_key, to_value], begin, end| {
            let ([query, key, value], angles) = (from.map(<[f32]>::as_ptr), self.angles(angles));
            let (out, logs, gradient) = (out.as_ptr(), logs.as_ptr(), gradient.as_ptr());
            // SAFETY: as above.
            unsafe {
                (table().attend_back)(
                    self, query, key, value, angles, out, logs, gradient, to_query, to_key,
                    to_value, begin, end,
                );
            }
        });
    }
}

/// `out = silu(gate) · value`.
pub(crate) fn gate(gate: &[f32], value: &[f32], out: &mut [f32]) {
    assert_eq!([value.len(), out.len()], [gate.len(); 2]);
    // SAFETY: all are as long as said.
    unsafe {
        (table().gate)(gate.len() as i64, gate.as_ptr(), value.as_ptr(), out.as_mut_ptr());
    }
}

/// The gradients of gate and value, from that of the product.
pub(crate) fn gate_back(gate: &[f32], value: &[f32], gradient: &[f32], to: [&mut [f32]; 2]) {
    let lengths = [value.len(), gradient.len(), to[0].len(), to[1].len()];
    assert_eq!(lengths, [gate.len(); 4]);
    let [to_gate, to_value] = to.map(<[f32]>::as_mut_ptr);
    let (length, gradient) = (gate.len() as i64, gradient.as_ptr());
    // SAFETY: all are as long as said.
    unsafe {
        (table().gate_back)(length, gate.as_ptr(), value.as_ptr(), gradient, to_gate, to_value);
    }
}

/// Each row of `x`, as long as `weight`, divided by the root of its mean square, and times
/// the weight. The inverse `roots` are for the way back.
pub(crate) fn norm(x: &[f32], weight: &[f32], eps: f64, out: &mut [f32], roots: &mut [f32]) {
    assert_eq!([roots.len() * weight.len(), out.len()], [x.len(); 2]);
    let (rows, width) = (roots.len() as i64, weight.len() as i64);
    let (out, roots) = (out.as_mut_ptr(), roots.as_mut_ptr());
    // SAFETY: all are as long as said.
    unsafe { (table().norm)(rows, width, eps as f32, x.as_ptr(), weight.as_ptr(), out, roots) };
}

/// The gradients of the rows and of the weight, from that of the result.
pub(crate) fn norm_back(
    x: &[f32],
    weight: &[f32],
    roots: &[f32],
    gradient: &[f32],
    [to_x, to_weight]: [&mut [f32]; 2],
) {
    assert_eq!([roots.len() * weight.len(), gradient.len(), to_x.len()], [x.len(); 3]);
    assert_eq!(to_weight.len(), weight.len());
    let (rows, width) = (roots.len() as i64, weight.len() as i64);
    let (roots, gradient) = (roots.as_ptr(), gradient.as_ptr());
    let (to_x, to_weight) = (to_x.as_mut_ptr(), to_weight.as_mut_ptr());
    // SAFETY: all are as long as said.
    unsafe {
        let (x, weight) = (x.as_ptr(), weight.as_ptr());
        (table().norm_back)(rows, width, x, weight, roots, gradient, to_x, to_weight);
    }
}

/// The sum of the cross entropies of rows of logits with their targets; a negative target
/// does not count. `to_logits`, if there is any, gets `factor` times the gradient of the sum.
pub(crate) fn cross_entropy(
    logits: &[f32],
    targets: &[i64],
    factor: f32,
    to_logits: Option<&mut [f32]>,
) -> f64 {
    let (rows, classes) = (targets.len() as i64, (logits.len() / targets.len().max(1)) as i64);
    assert_eq!(classes * rows, logits.len() as i64);
    assert!(targets.iter().all(|target| *target < classes), "a target beyond {classes} classes");
    assert!(to_logits.as_ref().is_none_or(|to| to.len() == logits.len()));
    let to_logits = to_logits.map_or(std::ptr::null_mut(), <[f32]>::as_mut_ptr);
    // SAFETY: all are as long as said, and every target is a class.
    unsafe {
        let (logits, targets) = (logits.as_ptr(), targets.as_ptr());
        (table().cross_entropy)(rows, classes, logits, targets, factor, to_logits)
    }
}
