//! GPU kernels that accumulate gradients in float32 or bfloat16. They match libtorch's bits.

use tch::{Kind, Tensor};

use super::{Argument, Kernels, Result, is_dense, typed};

impl Kernels {
    /// The maximum number of rows that [`Self::sum_tree`] adds.
    pub(crate) const MOST_ROWS: u32 = 1024;

    /// Whether [`Self::sum_tree`] supports this input. It loads aligned groups of 4 elements.
    pub(crate) fn sums(rows: &Tensor) -> bool {
        let (&[_, length], &[stride, 1]) = (&rows.size()[..], &rows.stride()[..]) else {
            return false;
        };
        rows.device().is_cuda()
            && matches!(rows.kind(), Kind::BFloat16 | Kind::Half | Kind::Float)
            && (length > 0 && length % 4 == 0 && stride % 4 == 0)
            && rows.data_ptr().addr().is_multiple_of(4 * rows.kind().elt_size_in_bytes())
    }

    /// Whether [`Self::sum_tree`] supports this input and this output.
    pub(crate) fn sums_into(out: &Tensor, rows: &Tensor) -> bool {
        Self::sums(rows)
            && matches!(
                (out.kind(), rows.kind()),
                (Kind::Float, _) | (Kind::BFloat16, Kind::BFloat16)
            )
            && out.device() == rows.device()
            && is_dense(out)
            && out.numel() as i64 == rows.size()[1]
    }

    /// Sums the rows of a matrix in tree order (TRAJ-1). The sum is added to `out` if `adds`, and
    /// otherwise overwrites it. Every addition rounds to the dtype of `out`.
    pub(crate) fn sum_tree(&self, out: &Tensor, rows: &Tensor, adds: bool) -> Result<()> {
        assert!(Self::sums_into(out, rows));
        let (first, length, adds) = (rows.f_get(0)?, out.numel(), usize::from(adds));
        let (count, stride) = (rows.size()[0] as usize, rows.stride()[0] as usize);
        assert!(count <= Self::MOST_ROWS as usize);
        if count == 1 && rows.kind() != out.kind() {
            let (name, threads) = (typed("widen", rows), length.div_ceil(8));
            // SAFETY: checked above.
            return unsafe { self.launch(&name, threads, &[out, &first, &length, &adds]) };
        }
        let arguments: [&dyn Argument; _] = [out, &first, &length, &stride, &count, &adds];
        let name = if out.kind() == Kind::Float { "sum_tree" } else { "narrow_tree" };
        // SAFETY: checked above.
        unsafe { self.launch(&typed(name, rows), length / 4, &arguments) }
    }
}
