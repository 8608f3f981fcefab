//! Converts between the ways in which Hugging Face models store experts and one *stacked* form:
//! `MODULE.experts.*.PROJECTION.weight`, of shape `[experts, outputs, inputs]`.
//!
//! | Model | Tensors below `experts` |
//! |---|---|
//! | Qwen 3, DeepSeek-V3 | A matrix `N.PROJECTION.weight` for each expert |
//! | The same as a state dict of transformers 5 | `gate_up_proj`, with the gate's rows first, and `down_proj` |
//! | Llama 4, in `feed_forward` | Those two, transposed |
//! | GPT-OSS, with biases | Those two, transposed; gate and up are interleaved and stay together |

use std::collections::BTreeMap;

use super::dequantize::{Dequantized, FP8_BLOCK};
use super::hugging_face::odd;
use super::omitted::omitted;
use super::views::{Matrix, View, Views};
use super::{Error, Source, Tensor};

const EXPERTS: &str = ".experts.";
/// Bounds the views that are built for a file with absurd shapes.
const MAX_EXPERTS: u64 = 1 << 16;

/// The language model of a Hugging Face repository, dequantized and with stacked experts. Vision
/// encoders and multi-token prediction layers are left out. Fails if an expert or a scale is
/// missing, or has the wrong shape.
pub fn stack<'a>(source: impl Source + 'a) -> Result<Views<'a>, Error> {
    let mut views = Views::of(Dequantized::new(language_model(source)?, FP8_BLOCK)?);
    let mut expert_counts: BTreeMap<(String, String), usize> = BTreeMap::new();
    for tensor in views.tensors() {
        let Some((module, name)) = tensor.fqn.split_once(EXPERTS) else { continue };
        let numbered = name.split_once('.').filter(|(index, _)| index.parse::<u32>().is_ok());
        if let Some((_, rest)) = numbered {
            *expert_counts.entry((module.into(), rest.into())).or_default() += 1;
        } else if ["gate_up_proj", "down_proj"].contains(&name) {
            split(&mut views, module, name)?;
        }
    }
    for ((module, name), count) in expert_counts {
        let all = (0..count).map(|index| views.take(&format!("{module}{EXPERTS}{index}.{name}")));
        let all = all.collect::<Result<Vec<_>, _>>()?;
        let [rows, columns] = common_shape(&all)?;
        let dtype = all[0].dtype;
        let matrix = |tensor| vec![Matrix { tensor, index: None, transposed: false, first_row: 0 }];
        let view = View::Stack(all.into_iter().map(matrix).collect());
        let shape = vec![count as u64, rows, columns];
        views.add(&format!("{module}{EXPERTS}*.{name}"), dtype, shape, view)?;
    }
    Ok(views)
}

/// Stores stacked experts as the model's published files do. Fails if a projection is missing, or
/// has the wrong shape.
pub fn unstack<'a>(source: impl Source + 'a) -> Result<Views<'a>, Error> {
    let mut views = Views::of(source);
    for Tensor { fqn, dtype, .. } in views.tensors() {
        let found = fqn.strip_suffix(".weight").and_then(|name| name.split_once(".experts.*."));
        // A fused `up_proj` is already gone: it was taken together with its `gate_proj`.
        let Some((module, mut name)) = found.filter(|_| views.contains(&fqn)) else { continue };
        let transposed = is_transposed(&views, module);
        let mut parts = vec![views.take(&fqn)?];
        if transposed && name == "gate_proj" {
            parts.push(views.take(&stacked_name(module, "up_proj"))?);
            name = "gate_up_proj";
        }
        let [experts, rows, columns] = common_shape(&parts)?;
        let matrices = |index: u64| -> Vec<Matrix> {
            let matrix = |tensor| Matrix { tensor, index: Some(index), transposed, first_row: 0 };
            parts.iter().cloned().map(matrix).collect()
        };
        if transposed {
            let shape = vec![experts, columns, rows * parts.len() as u64];
            let view = View::Stack((0..experts).map(matrices).collect());
            views.add(&format!("{module}{EXPERTS}{name}"), dtype, shape, view)?;
        } else {
            for index in 0..experts {
                let fqn = format!("{module}{EXPERTS}{index}.{name}.weight");
                views.add(&fqn, dtype, vec![rows, columns], View::Stack(vec![matrices(index)]))?;
            }
        }
    }
    Ok(views)
}

pub(super) fn stacked_name(module: &str, projection: &str) -> String {
    format!("{module}{EXPERTS}*.{projection}.weight")
}

fn language_model<'a>(source: impl Source + 'a) -> Result<Views<'a>, Error> {
    let mut views = Views::of(source);
    let omitted = omitted(&views);
    views.retain(|fqn| !omitted.iter().any(|part| fqn.starts_with(part)));
    for own in views.tensors() {
        // transformers has `language_model.` in files, and `model.language_model.` in memory.
        let inner = own.fqn.strip_prefix("model.language_model.").map(|it| format!("model.{it}"));
        if let Some(name) = own.fqn.strip_prefix("language_model.").or(inner.as_deref()) {
            let view = View::Whole(views.take(&own.fqn)?);
            views.add(name, own.dtype, own.shape.clone(), view)?;
        }
    }
    Ok(views)
}

/// Replaces a fused `gate_up_proj` or `down_proj` tensor by its projections in stacked form.
fn split(views: &mut Views<'_>, module: &str, name: &str) -> Result<(), Error> {
    let tensor = views.take(&format!("{module}{EXPERTS}{name}"))?;
    let transposed = is_transposed(views, module);
    let [experts, rows, columns] = common_shape(std::slice::from_ref(&tensor))?;
    let (rows, columns) = if transposed { (columns, rows) } else { (rows, columns) };
    let is_pair = name == "gate_up_proj" && !is_gpt_oss(views, module);
    if is_pair && !rows.is_multiple_of(2) {
        return Err(odd(&tensor, "does not split into gate and up projections"));
    }
    let (names, rows) =
        if is_pair { (vec!["gate_proj", "up_proj"], rows / 2) } else { (vec![name], rows) };
    for (name, first_row) in names.into_iter().zip([0, rows]) {
        let matrix = |index| {
            vec![Matrix { tensor: tensor.clone(), index: Some(index), transposed, first_row }]
        };
        let view = View::Stack((0..experts).map(matrix).collect());
        views.add(&stacked_name(module, name), tensor.dtype, vec![experts, rows, columns], view)?;
    }
    Ok(())
}

fn is_gpt_oss(views: &Views<'_>, module: &str) -> bool {
    views.contains(&format!("{module}{EXPERTS}down_proj_bias"))
}

fn is_transposed(views: &Views<'_>, module: &str) -> bool {
    module.ends_with(".feed_forward") || is_gpt_oss(views, module)
}

/// The shape that all tensors must share. `N` is 2 for one expert's matrix, and 3 for a stack.
fn common_shape<const N: usize>(all: &[Tensor]) -> Result<[u64; N], Error> {
    let first = &all[0];
    if let Some(other) = all.iter().find(|it| it.dtype != first.dtype || it.shape != first.shape) {
        return Err(odd(other, &format!("differs from {} in shape or dtype", first.fqn)));
    }
    let shape = <[u64; N]>::try_from(&first.shape[..]).ok();
    shape
        .filter(|shape| N == 2 || shape[0] <= MAX_EXPERTS)
        .ok_or_else(|| odd(first, "is not a weight of experts"))
}

#[cfg(test)]
mod tests {
    use super::super::{Reader, pieces::split, read_ahead, views::named};
    use super::*;
    use crate::{Dtype, Region};

    /// A test double: each byte is a function of its tensor's name and its position.
    struct Pattern(Vec<Tensor>);

    impl Source for Pattern {
        fn tensors(&self) -> Vec<Tensor> {
            self.0.clone()
        }

        fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
            assert!(region.fits(&tensor.shape));
            let (item, seed) =
                (tensor.dtype.size(), tensor.fqn.bytes().map(u64::from).sum::<u64>());
            for (element, into) in split(region, 1, 1).zip(into.chunks_exact_mut(item)) {
                into.fill(
                    (element.offsets.iter().fold(seed, |hash, at| hash * 31 + at) % 61 + 50) as u8,
                );
            }
            Ok(())
        }

        fn reader(&self) -> Option<Reader<'_>> {
            Some(Reader::new(3, |tensor, region, into| self.read(tensor, region, into)))
        }
    }

    /// The bytes of all tensors, read in pieces of `limit` elements.
    fn contents(source: &dyn Source, limit: u64) -> Vec<u8> {
        let tensors = source.tensors();
        let pieces = tensors.iter().flat_map(|tensor| {
            split(&Region::whole(&tensor.shape), 1, limit).map(move |piece| (tensor, piece))
        });
        read_ahead(source, pieces, |stream| stream.flat_map(|piece| piece.expect("read")).collect())
    }

    #[test]
    fn pieces_of_any_size_give_the_same_tensors() {
        let plain = Pattern(vec![
            named("0.feed_forward.experts.down_proj", Dtype::BF16, vec![3, 4, 5]),
            named("0.feed_forward.experts.gate_up_proj", Dtype::BF16, vec![3, 5, 8]),
            named("1.mlp.experts.0.up_proj.weight", Dtype::F32, vec![4, 5]),
            named("1.mlp.experts.1.up_proj.weight", Dtype::F32, vec![4, 5]),
        ]);
        let quantized = Pattern(vec![
            named("2.weight", Dtype::F8E4M3Fn, vec![130, 131]),
            named("2.weight_scale_inv", Dtype::F32, vec![2, 2]),
            named("3.mlp.experts.down_proj_blocks", Dtype::U8, vec![2, 3, 2, 16]),
            named("3.mlp.experts.down_proj_scales", Dtype::U8, vec![2, 3, 2]),
        ]);
        let stacked = stack(Pattern([plain.tensors(), quantized.0].concat())).expect("a model");
        let back = stack(Pattern(plain.tensors())).and_then(unstack).expect("a model");
        assert_eq!(back.tensors(), plain.tensors());
        for limit in [3, 11, 45, 400] {
            assert!(contents(&stacked, limit) == contents(&stacked, u64::MAX), "{limit}");
            assert!(contents(&back, limit) == contents(&plain, u64::MAX), "{limit}");
        }
    }

    #[test]
    fn missing_and_misshapen_tensors_are_named() {
        let expert =
            |index: u32, rows| named(&format!("mlp.experts.{index}.w"), Dtype::F32, vec![rows, 2]);
        let fp8 = |name| named(name, Dtype::F8E4M3Fn, vec![128, 128]);
        let scales = |size| named("a_scale_inv", Dtype::F32, vec![size, size]);
        for (tensors, expected) in [
            (vec![expert(0, 2), expert(2, 2)], "no mlp.experts.1.w"),
            (vec![expert(0, 2), expert(1, 3)], "differs from mlp.experts.0.w"),
            (vec![fp8("a"), scales(2)], "128 × 128"),
            (vec![fp8("a"), scales(1), fp8("b")], "no b_scale_inv"),
            (vec![named("mlp.experts.a_blocks", Dtype::U8, vec![1])], "no mlp.experts.a_scales"),
        ] {
            let error = stack(Pattern(tensors)).err().expect("a refusal").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
