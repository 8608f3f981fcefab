//! The GPU kernel that dequantizes 4-bit NormalFloat weights. It matches libtorch's bits.

use tch::{Kind, Tensor};

use super::{Argument, Kernels, Result, VECTOR, typed};

impl Kernels {
    /// Decodes `length` values from the bytes `[records, record size]`. A record has 64 values in
    /// 36 bytes or, with double quantization, 256 · 64 values in 8456 bytes.
    ///
    /// `tables` has the two values of each of the 256 bytes, then each byte's value as a scale.
    pub(crate) fn dequantize_nf4(
        &self,
        records: &Tensor,
        tables: &Tensor,
        length: usize,
        kind: Kind,
    ) -> Result<Tensor> {
        let (count, bytes) = records.size2()?;
        let is_double = bytes == 8456;
        let capacity = count as usize * if is_double { 256 * 64 } else { 64 };
        assert!((is_double || bytes == 36) && length <= capacity);
        assert!(records.kind() == Kind::Uint8 && records.data_ptr().addr().is_multiple_of(4));
        assert!(tables.kind() == Kind::Float && tables.numel() == 768);
        let threads = length.div_ceil(VECTOR);
        let out = Tensor::f_empty([(threads * VECTOR) as i64], (kind, records.device()))?;
        let arguments: [&dyn Argument; _] =
            [&out, records, tables, &length, &usize::from(is_double)];
        if threads > 0 {
            // SAFETY: checked above, and `out` has a whole vector for each thread.
            unsafe { self.launch(&typed("dequantize_nf4", &out), threads, &arguments) }?;
        }
        out.f_narrow(0, 0, length as i64)
    }
}
