//! GPU kernels that scale and cast for float8 matmuls. On finite values they match libtorch's bits.

use tch::{Kind, Tensor};

use super::{Argument, Kernels, Result, VECTOR, dense, is_dense, like, size2, suits};

/// A block of 256 threads of `float8_cast` handles this many rows and columns.
const TILE: usize = 128;

/// A thread of `amax_columns` handles this many rows.
const STRIP: usize = 64;

impl Kernels {
    /// Whether [`Self::amax`] and the casts take this matrix and its transpose.
    pub(crate) fn casts(matrix: &Tensor) -> bool {
        matrix.kind() == Kind::BFloat16
            && suits(matrix)
            && size2(matrix).is_ok_and(|(rows, _)| rows.is_multiple_of(VECTOR))
    }

    /// The largest magnitude of each row, `[rows, 1]`, or of all, `[1, 1]`. NaN counts as infinity.
    pub(crate) fn amax(&self, matrix: &Tensor, by_row: bool) -> Result<Tensor> {
        let count = if by_row { matrix.size()[0] } else { 1 };
        let out = Tensor::f_zeros([count, 1], (Kind::Float, matrix.device()))?;
        let (x, is_transposed) = stored(matrix)?;
        let (rows, width) = size2(&x)?;
        // SAFETY: `out` has an element for each row or column that is asked for.
        unsafe {
            if by_row && is_transposed {
                let threads = width / VECTOR * rows.div_ceil(STRIP);
                self.launch("amax_columns", threads, &[&out, &x, &rows, &width])?;
            } else {
                let step = usize::from(by_row); // A warp of 32 threads updates `out[row * step]`.
                self.launch("amax_rows", 32 * rows, &[&out, &x, &rows, &width, &step])?;
            }
        }
        Ok(out)
    }

    /// The factors that scale `amax` to `largest`, and their reciprocals. With `power_of_two`, the
    /// factors are rounded down to powers of two.
    pub(crate) fn scales(
        &self,
        amax: &Tensor,
        largest: f32,
        power_of_two: bool,
    ) -> Result<[Tensor; 2]> {
        assert_eq!(amax.kind(), Kind::Float);
        let (scale, inverse) = (like(amax, Kind::Float)?, like(amax, Kind::Float)?);
        let count = amax.numel();
        let mask = if power_of_two { 0xff80_0000 } else { usize::MAX }; // Clears the mantissa.
        // SAFETY: three float32 tensors of this length.
        unsafe {
            self.launch("float8_scales", count, &[&scale, &inverse, amax, &count, &largest, &mask])
        }?;
        Ok([scale, inverse])
    }

    /// Casts `matrix · scale` to a contiguous tensor of `kind`. `scale` is one factor or one for
    /// each row, and must bring the values into range.
    pub(crate) fn cast(&self, matrix: &Tensor, kind: Kind, scale: &Tensor) -> Result<Tensor> {
        let out = like(matrix, kind)?;
        self.cast_into(matrix, kind, [Some((&out, scale)), None])?;
        Ok(out)
    }

    /// [`Self::cast`] of a matrix and of its transpose, in one pass.
    pub(crate) fn cast_both(
        &self,
        matrix: &Tensor,
        kind: Kind,
        [first, second]: [&Tensor; 2],
    ) -> Result<[Tensor; 2]> {
        let out = [like(matrix, kind)?, like(&matrix.f_tr()?, kind)?];
        self.cast_into(matrix, kind, [Some((&out[0], first)), Some((&out[1], second))])?;
        Ok(out)
    }

    /// `outputs` has `(out, scale)` for the matrix and for its transpose. The kernel gets their
    /// addresses (null to skip one), and a step between scales, which is 0 for a single scale.
    fn cast_into(
        &self,
        matrix: &Tensor,
        kind: Kind,
        mut outputs: [Option<(&Tensor, &Tensor)>; 2],
    ) -> Result<()> {
        let (x, is_transposed) = stored(matrix)?;
        if is_transposed {
            outputs.reverse();
        }
        let [[straight, row_scales, row_step], [transposed, column_scales, column_step]] = outputs
            .map(|output| {
                let Some((out, scale)) = output else { return [0; 3] };
                let step = usize::from(scale.numel() > 1);
                assert!(step == 0 || scale.numel() as i64 == out.size()[0]);
                assert_eq!(scale.kind(), Kind::Float);
                [out.word() as usize, scale.word() as usize, step]
            });
        let (rows, width) = size2(&x)?;
        let mantissa_bits: usize = if kind == Kind::Float8e5m2 { 2 } else { 3 };
        let arguments: [&dyn Argument; _] = [
            &straight,
            &transposed,
            &x,
            &rows,
            &width,
            &row_scales,
            &row_step,
            &column_scales,
            &column_step,
            &mantissa_bits,
        ];
        let threads = 256 * rows.div_ceil(TILE) * width.div_ceil(TILE);
        // SAFETY: an output is null or as large as `x`, and its scales were checked.
        unsafe { self.launch("float8_cast", threads, &arguments) }
    }

    /// The contiguous transpose of a float8 matrix.
    pub(crate) fn transpose(&self, matrix: &Tensor) -> Result<Tensor> {
        let (rows, width) = size2(matrix)?;
        assert!(matrix.kind().elt_size_in_bytes() == 1 && (rows | width).is_multiple_of(VECTOR));
        let (x, out) = (dense(matrix)?, like(&matrix.f_tr()?, matrix.kind())?);
        let threads = 256 * rows.div_ceil(TILE) * width.div_ceil(TILE);
        // SAFETY: checked above.
        unsafe { self.launch("float8_transpose", threads, &[&out, &x, &rows, &width]) }?;
        Ok(out)
    }

    /// Whether [`Self::pack`] supports these tensors.
    pub(crate) fn packs(out: &Tensor, master: &Tensor) -> bool {
        (out.kind(), master.kind()) == (Kind::Float8e4m3fn, Kind::Float)
            && [out, master].iter().all(|x| x.device().is_cuda() && is_dense(x))
            && out.numel() == master.numel()
            && out.numel().is_multiple_of(VECTOR)
    }

    /// Rounds float32 weights to bfloat16, and writes [`Self::cast`] of them to `out`.
    pub(crate) fn pack(&self, out: &Tensor, master: &Tensor, scale: &Tensor) -> Result<()> {
        assert!(Self::packs(out, master) && (scale.kind(), scale.numel()) == (Kind::Float, 1));
        let length = out.numel();
        // SAFETY: checked above.
        unsafe { self.launch("float8_pack", length / VECTOR, &[out, master, &length, scale]) }
    }

    /// `x · rows · columns` in bfloat16, from float32 `[m, n]`, `[m or 1, 1]` and `[1, n or 1]`.
    pub(crate) fn rescale(&self, x: &Tensor, rows: &Tensor, columns: &Tensor) -> Result<Tensor> {
        let (out, (m, n)) = (like(x, Kind::BFloat16)?, x.size2()?);
        assert!(suits(&out) && [x, rows, columns].iter().all(|x| x.kind() == Kind::Float));
        let (x, length, width) = (dense(x)?, x.numel(), n as usize);
        let rows = dense(&rows.f_expand([m, 1], false)?)?;
        let columns = dense(&columns.f_expand([1, n], false)?)?;
        let arguments: [&dyn Argument; _] = [&out, &x, &length, &width, &rows, &columns];
        // SAFETY: the factors were expanded to the shape of `x`.
        unsafe { self.launch("float8_rescale", length / VECTOR, &arguments) }?;
        Ok(out)
    }
}

/// The contiguous storage of `matrix`, and whether `matrix` is a transposed view of it.
fn stored(matrix: &Tensor) -> Result<(Tensor, bool)> {
    assert!(Kernels::casts(matrix));
    let transpose = matrix.f_tr()?;
    Ok(if is_dense(&transpose) { (transpose, true) } else { (dense(matrix)?, false) })
}
