//! Converts between the tensors of LitGPT's `lit_model.pth` and Hugging Face's, for models with
//! Llama's layers. LitGPT stacks the query, key and value projections into one matrix.

use std::collections::BTreeMap;
use std::ops::Range;

use super::hugging_face::odd;
use super::reader::{Read, plain, read_stacked};
use super::views::named;
use super::{Error, Reader, Source, Tensor};
use crate::Region;

/// The columns of the name tables below.
const LITGPT: usize = 0;
const HF: usize = 1;
/// The prefixes of the layers.
const LAYERS: [&str; 2] = ["transformer.h.", "model.layers."];
/// Modules outside of the layers.
const OUTER: [[&str; 2]; 3] = [
    ["transformer.wte", "model.embed_tokens"],
    ["transformer.ln_f", "model.norm"],
    ["lm_head", "lm_head"],
];
/// Modules of a layer.
const INNER: [[&str; 2]; 6] = [
    ["norm_1", "input_layernorm"],
    ["norm_2", "post_attention_layernorm"],
    ["attn.proj", "self_attn.o_proj"],
    ["attn.norm_q", "self_attn.q_norm"],
    ["attn.norm_k", "self_attn.k_norm"],
    ["mlp.gate", "mlp.gate"],
];
/// Modules of an MLP or of an expert.
const MLP: [[&str; 2]; 3] = [["fc_1", "gate_proj"], ["fc_2", "up_proj"], ["proj", "down_proj"]];
const QKV: [&str; 3] = ["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"];

/// A source whose tensors are assembled from row ranges of another source's tensors.
pub struct Restacked<'a> {
    source: Box<dyn Source + 'a>,
    table: Table,
}

/// The row ranges that are concatenated into one tensor.
type Parts = Vec<(Tensor, Range<u64>)>;

#[derive(Default)]
struct Table(BTreeMap<String, (Tensor, Parts)>);

/// The model of a `lit_model.pth` under Hugging Face's names, without any training state. Older
/// files interleave queries, keys and values by their `groups`, the number of key/value heads.
/// Fails with [`Error::Name`] for a tensor of another architecture or of an adapter.
pub fn from_litgpt<'a>(source: impl Source + 'a, groups: u64) -> Result<Restacked<'a>, Error> {
    let all = source.tensors();
    let has_training_state = all.iter().any(|tensor| tensor.fqn.starts_with("model."));
    let model = all.iter().filter_map(|tensor| {
        let name = tensor.fqn.strip_prefix(if has_training_state { "model." } else { "" })?;
        Some((name.replace("_orig_mod.", ""), tensor))
    });
    let (model, mut table) = (BTreeMap::from_iter(model), Table::default());
    for (name, stored) in &model {
        let fused = in_layer(name, LAYERS[LITGPT])
            .filter(|(_, module, _)| matches!(*module, "attn.qkv" | "attn.attn"));
        let Some((layer, module, kind)) = fused else {
            let renamed = rename(name, LITGPT).ok_or_else(|| unsupported(stored))?;
            table.add(&renamed, vec![whole(stored)])?;
            continue;
        };
        // The output projection has a column for each query row. Keys and values share the rest.
        let output = format!("{}{layer}.attn.proj.weight", LAYERS[LITGPT]);
        let queries = model.get(&output).and_then(|output| output.shape.get(1).copied());
        let queries = queries.ok_or(Error::Missing(output))?;
        let rows = whole(stored).1.end;
        let keys = rows.saturating_sub(queries) / 2;
        let groups = if module == "attn.qkv" { 1 } else { groups }; // `attn.attn` is interleaved.
        let sizes = [queries, keys, keys];
        let fits = |size: &u64| *size > 0 && size.is_multiple_of(groups);
        if queries + 2 * keys != rows || !sizes.iter().all(fits) {
            return Err(odd(stored, "does not split into queries, keys and values"));
        }
        let mut first = 0;
        for (part, size) in QKV.into_iter().zip(sizes.map(|size| size / groups)) {
            let starts = (0..groups).map(|group| group * (rows / groups) + first);
            let parts = starts.map(|start| (Tensor::clone(stored), start..start + size)).collect();
            table.add(&format!("{}{layer}.{part}.{kind}", LAYERS[HF]), parts)?;
            first += size;
        }
    }
    Ok(Restacked { source: Box::new(source), table })
}

/// A Hugging Face model under LitGPT's names. LitGPT always stores the output projection. Fails
/// with [`Error::Name`] for a tensor that LitGPT has no place for, and [`Error::Missing`] for an
/// incomplete layer.
pub fn to_litgpt<'a>(source: impl Source + 'a) -> Result<Restacked<'a>, Error> {
    let all = source.tensors();
    let model = BTreeMap::from_iter(all.iter().map(|tensor| (tensor.fqn.as_str(), tensor)));
    let find = |name: String| model.get(&*name).map(|it| whole(it)).ok_or(Error::Missing(name));
    let mut table = Table::default();
    for stored in &all {
        match in_layer(&stored.fqn, LAYERS[HF]).filter(|it| QKV.contains(&it.1)) {
            Some((layer, module, kind)) if module == QKV[0] => {
                let parts = QKV.map(|part| find(format!("{}{layer}.{part}.{kind}", LAYERS[HF])));
                let parts = parts.into_iter().collect::<Result<_, _>>()?;
                table.add(&format!("{}{layer}.attn.qkv.{kind}", LAYERS[LITGPT]), parts)?;
            }
            Some(_) => {} // Keys and values are added with their queries.
            None => {
                let name = rename(&stored.fqn, HF).ok_or_else(|| unsupported(stored))?;
                table.add(&name, vec![whole(stored)])?;
            }
        }
    }
    if !model.contains_key("lm_head.weight") {
        table.add("lm_head.weight", vec![find("model.embed_tokens.weight".into())?])?;
    }
    Ok(Restacked { source: Box::new(source), table })
}

/// Splits a tensor name into its layer number, its module, and `weight` or `bias`.
fn in_layer<'n>(name: &'n str, prefix: &str) -> Option<(u32, &'n str, &'n str)> {
    let (layer, rest) = name.strip_prefix(prefix)?.split_once('.')?;
    let (module, kind) = rest.rsplit_once('.')?;
    Some((layer.parse().ok()?, module, kind))
}

/// Translates a weight's name from one column of the tables to the other.
fn rename(name: &str, from: usize) -> Option<String> {
    let translate = |rows: &[[&'static str; 2]], module: &str| {
        rows.iter().find(|row| row[from] == module).map(|row| row[1 - from])
    };
    if let Some(outer) = translate(&OUTER, name.strip_suffix(".weight")?) {
        return Some(format!("{outer}.weight"));
    }
    let (layer, module, _) = in_layer(name, LAYERS[from])?;
    let module = translate(&INNER, module).map(str::to_owned).or_else(|| {
        let (mlp, last) = module.rsplit_once('.')?;
        let is_expert = mlp.strip_prefix("mlp.experts.").is_some_and(|n| n.parse::<u32>().is_ok());
        let last = translate(&MLP, last).filter(|_| mlp == "mlp" || is_expert)?;
        Some(format!("{mlp}.{last}"))
    })?;
    Some(format!("{}{layer}.{module}.weight", LAYERS[1 - from]))
}

fn whole(tensor: &Tensor) -> (Tensor, Range<u64>) {
    (tensor.clone(), 0..tensor.shape.first().copied().unwrap_or(0))
}

fn unsupported(tensor: &Tensor) -> Error {
    let detail = "is not a tensor of a LitGPT model with Llama's layers and without adapters";
    Error::Name { fqn: tensor.fqn.clone(), detail: detail.into() }
}

impl Table {
    fn add(&mut self, fqn: &str, parts: Parts) -> Result<(), Error> {
        let first = &parts[0].0;
        let fits = |stored: &Tensor| {
            !stored.shape.is_empty()
                && stored.dtype == first.dtype
                && stored.shape.get(1..) == first.shape.get(1..)
        };
        if let Some((stored, _)) = parts.iter().find(|(stored, _)| !fits(stored)) {
            return Err(odd(stored, &format!("cannot be a part of {fqn}")));
        }
        let mut tensor = named(fqn, first.dtype, first.shape.clone());
        tensor.shape[0] = parts.iter().map(|(_, rows)| rows.end - rows.start).sum();
        match self.0.insert(fqn.into(), (tensor, parts)) {
            None => Ok(()),
            Some(_) => Err(Error::Name { fqn: fqn.into(), detail: "is stored twice".into() }),
        }
    }

    fn read(
        &self,
        read: Read<'_>,
        tensor: &Tensor,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let found = self.0.get(&tensor.fqn).ok_or_else(|| Error::Missing(tensor.fqn.clone()))?;
        if region.is_empty() {
            return Ok(());
        }
        let parts = found.1.iter().map(|(stored, rows)| (stored, rows.clone()));
        read_stacked(read, parts, region, into)
    }
}

impl Source for Restacked<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.table.0.values().map(|(tensor, _)| tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        self.table.read(&plain(&*self.source), tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let (table, reader) = (&self.table, self.source.reader()?);
        Some(reader.map(|read, tensor, region, into| table.read(read, tensor, region, into)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tensors of bytes, each of which holds the number of its row.
    struct Numbered(&'static [(&'static str, [u64; 2])]);

    impl Source for Numbered {
        fn tensors(&self) -> Vec<Tensor> {
            self.0.iter().map(|(fqn, shape)| named(fqn, crate::Dtype::U8, shape.into())).collect()
        }

        fn read(&self, _: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
            let rows = into.chunks_mut(region.sizes[1] as usize).zip(region.offsets[0]..);
            rows.for_each(|(row, number)| row.fill(number as u8));
            Ok(())
        }
    }

    fn rows(source: &dyn Source, fqn: &str, rows: Range<u64>) -> Vec<u8> {
        let tensor = source.tensors().into_iter().find(|tensor| tensor.fqn == fqn).expect(fqn);
        let region = Region { offsets: vec![rows.start, 0], sizes: vec![rows.end - rows.start, 1] };
        super::super::reader::read_bytes(&plain(source), &tensor, &region).expect("its rows")
    }

    #[test]
    fn interleaved_projections_of_a_training_checkpoint_are_split_and_stacked() {
        let file = Numbered(&[
            ("model.transformer.h.0.attn.attn.weight", [8, 3]),
            ("model.transformer.h.0.attn.proj.weight", [3, 4]),
            ("model.transformer.h.0.mlp.experts.7.fc_2.weight", [5, 3]),
            ("model.transformer.wte.weight", [6, 3]),
            ("optimizer.state.0.exp_avg", [8, 3]),
        ]);
        let model = from_litgpt(file, 2).expect("a model");
        assert_eq!(rows(&model, "model.layers.0.self_attn.q_proj.weight", 1..4), [1, 4, 5]);
        assert_eq!(rows(&model, "model.layers.0.mlp.experts.7.up_proj.weight", 3..5), [3, 4]);
        let file = to_litgpt(model).expect("a model");
        assert_eq!(rows(&file, "transformer.h.0.attn.qkv.weight", 0..8), [0, 1, 4, 5, 2, 6, 3, 7]);
        assert_eq!(rows(&file, "lm_head.weight", 5..6), [5]);
        let model = from_litgpt(file, 2).expect("a model");
        assert_eq!(rows(&model, "model.layers.0.self_attn.v_proj.weight", 0..2), [3, 7]);
    }

    #[test]
    fn adapters_are_refused_by_name() {
        let file = Numbered(&[("transformer.h.0.attn.qkv.lora_A", [8, 3])]);
        assert!(from_litgpt(file, 1).is_err());
        let file = Numbered(&[("transformer.h.0.attn.proj.linear.weight", [8, 3])]);
        let error = from_litgpt(file, 1).err().expect("an error").to_string();
        assert!(error.contains("proj.linear.weight: is not a tensor of a LitGPT model"), "{error}");
    }
}
