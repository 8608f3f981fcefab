//! Hugging Face's names for our models, and how their tensors lie, in both directions.
//!
//! A tensor of one side may be several of the other, one behind the other, and may be
//! transposed. Of Llama 3 the two sides rotate queries and keys over different pairs of
//! rows: torchtitan over neighbours, Hugging Face over the two halves of a head. Row `2 i + p`
//! of a head there is row `p hd/2 + i` here, for `hd` rows in a head.

use std::collections::BTreeMap;

use crate::region::Region;

use super::reader::{Read, plain, read_stacked};
use super::{Error, Reader, Source, Tensor};

/// Whose names they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// Llama 3, with so many query heads.
    Llama3 {
        /// `num_attention_heads`.
        heads: u64,
    },
    /// Qwen 3, and other models with Llama's names whose rows need no permutation.
    Qwen3,
    /// GPT-2.
    Gpt2,
}

/// A source under other names.
pub struct Renamed<'a> {
    source: &'a dyn Source,
    names: Names,
}

struct Names {
    /// In order of the new names, which are all different.
    tensors: Vec<Found>,
    direction: Direction,
}

struct Found {
    tensor: Tensor,
    /// What it is made of, one behind the other along the first dimension.
    own: Vec<Tensor>,
    /// Of that, the first row that is in it; counted after it was transposed.
    first: u64,
    transposed: bool,
    /// Rows of a head, where rows are permuted.
    head: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToHf,
    FromHf,
}

/// A name of Hugging Face's, what it is made of here, and whether it lies transposed.
pub type Row = (&'static str, &'static [&'static str], bool);

impl Family {
    /// That of a model name, such as `qwen3`.
    #[must_use]
    pub fn named(name: &str, heads: u64) -> Option<Self> {
        match name {
            "llama3" => Some(Self::Llama3 { heads }),
            "qwen3" => Some(Self::Qwen3),
            "gpt2" => Some(Self::Gpt2),
            _ => None,
        }
    }

    /// Outside of layers, and in a layer, whose names there begin as said.
    fn rows(self) -> (&'static [Row], &'static [Row], &'static str) {
        match self {
            Self::Llama3 { .. } | Self::Qwen3 => (&OUTER, &INNER, "model.layers."),
            Self::Gpt2 => (&GPT2_OUTER, &GPT2_INNER, "transformer.h."),
        }
    }

    /// Rows of a head in queries and keys whose rows are permuted.
    fn head(self, query: Option<&Tensor>) -> Result<Option<u64>, Error> {
        let Self::Llama3 { heads } = self else { return Ok(None) };
        let query = query.ok_or_else(|| Error::Missing("layers.0.attention.wq.weight".into()))?;
        let rows = query.shape.first().copied().unwrap_or_default();
        match rows.checked_div(heads) {
            Some(head) if head > 0 && head % 2 == 0 && head * heads == rows => Ok(Some(head)),
            _ => {
                let detail =
                    format!("has {rows} rows, which {heads} heads of even size do not divide");
                Err(Error::Name { fqn: query.fqn.clone(), detail })
            }
        }
    }

    /// Hugging Face's name for one of ours, which of its parts it is, and the row.
    pub(crate) fn hf_name(
        self,
        own: &str,
        extra: &'static [Row],
    ) -> Option<(String, usize, &'static Row)> {
        let (outer, inner, layers) = self.rows();
        let find = |rows: &'static [Row], name: &str| {
            rows.iter().find_map(|row| Some((row, row.1.iter().position(|own| *own == name)?)))
        };
        if let Some((row, part)) = find(outer, own) {
            return Some((row.0.to_owned(), part, row));
        }
        let (layer, rest) = own.strip_prefix("layers.")?.split_once('.')?;
        let layer: u32 = layer.parse().ok()?;
        let (row, part) = find(extra, rest).or_else(|| find(inner, rest))?;
        Some((format!("{layers}{layer}.{}", row.0), part, row))
    }

    /// Our names for the parts of one of Hugging Face's.
    fn own_names(self, hf: &str, extra: &[Row]) -> Option<(Vec<String>, bool)> {
        let (outer, inner, layers) = self.rows();
        // OpenAI's own files are without it.
        let bare = layers.strip_prefix("transformer.").filter(|_| !hf.starts_with("transformer."));
        let is = |row: &&Row| row.0 == hf || row.0.strip_prefix("transformer.") == Some(hf);
        if let Some((_, own, transposed)) = outer.iter().find(is) {
            return Some((own.iter().map(ToString::to_string).collect(), *transposed));
        }
        let (layer, rest) = hf.strip_prefix(bare.unwrap_or(layers))?.split_once('.')?;
        let layer: u32 = layer.parse().ok()?;
        let (_, own, transposed) = extra.iter().chain(inner).find(|row| row.0 == rest)?;
        Some((own.iter().map(|own| format!("layers.{layer}.{own}")).collect(), *transposed))
    }
}

/// The model of a torchtitan or elastic checkpoint under Hugging Face's names;
/// everything else in it, such as the optimizer's state, is left out.
///
/// # Errors
/// [`Error::Missing`] without a model or a part of one, [`Error::Name`] for a layer's tensor
/// of another architecture or a shape that its heads do not divide.
pub fn to_hf(source: &dyn Source, family: Family) -> Result<Renamed<'_>, Error> {
    to_hf_with(source, family, &[])
}

/// [`to_hf`] for an architecture whose layers have `extra` tensors.
///
/// # Errors
/// As [`to_hf`].
pub fn to_hf_with<'a>(
    source: &'a dyn Source,
    family: Family,
    extra: &'static [Row],
) -> Result<Renamed<'a>, Error> {
    let all = source.tensors();
    let model = |fqn: &str| fqn.strip_prefix("model.").unwrap_or(fqn).to_owned();
    let head = family.head(all.iter().find(|tensor| tensor.fqn.ends_with(".wq.weight")))?;
    let mut parts: BTreeMap<String, (&Row, Vec<Option<Tensor>>)> = BTreeMap::new();
    for own in all {
        let fqn = model(&own.fqn);
        if ["optimizer.", "optim.", "lr_scheduler.", "dataloader.", "train_state."]
            .iter()
            .any(|prefix| fqn.starts_with(prefix))
        {
            continue;
        }
        let (name, part, row) =
            family.hf_name(&fqn, extra).ok_or_else(|| foreign(&own.fqn, family))?;
        let (_, known) = parts.entry(name.clone()).or_insert((row, vec![None; row.1.len()]));
        if let Some(other) = known[part].replace(own.clone()) {
            let detail = format!("becomes {name}, as {} does", other.fqn);
            return Err(Error::Name { fqn: own.fqn, detail });
        }
    }
    let mut tensors = Vec::new();
    for (name, (row, own)) in parts {
        let missing = || Error::Missing(format!("one of {} for {name}", row.1.join(", ")));
        let own = own.into_iter().collect::<Option<Vec<_>>>().ok_or_else(missing)?;
        tensors.push(Found::joined(name, own, row.2, head)?);
    }
    Ok(Renamed { source, names: Names { tensors, direction: Direction::ToHf } })
}

/// A Hugging Face model under our names. With `tied`, its output projection is left out:
/// it is the embedding. Without, it is written out where it is missing, as torchtitan has it.
///
/// # Errors
/// As [`to_hf`].
pub fn from_hf(source: &dyn Source, family: Family, tied: bool) -> Result<Renamed<'_>, Error> {
    from_hf_with(source, family, &[], tied)
}

/// [`from_hf`] for an architecture whose layers have `extra` tensors.
///
/// # Errors
/// As [`to_hf`].
pub fn from_hf_with<'a>(
    source: &'a dyn Source,
    family: Family,
    extra: &[Row],
    tied: bool,
) -> Result<Renamed<'a>, Error> {
    let all = source.tensors();
    let query = all.iter().find(|tensor| tensor.fqn.ends_with(".self_attn.q_proj.weight"));
    let head = family.head(query)?;
    let mut tensors = Vec::new();
    // What is computed, and not learned.
    let buffers = ["rotary_emb.inv_freq", ".attn.bias", ".attn.masked_bias"];
    for own in &all {
        if buffers.iter().any(|buffer| own.fqn.ends_with(buffer)) {
            continue;
        }
        let found = family.own_names(&own.fqn, extra);
        let (names, transposed) = found.ok_or_else(|| foreign(&own.fqn, family))?;
        if tied && names == ["output.weight"] {
            continue;
        }
        // With grouped heads there are more queries than keys: as many as the output projection takes.
        let output = own.fqn.strip_suffix("qkv_proj.weight").map(|it| format!("{it}o_proj.weight"));
        let queries = output.map(|name| {
            let found = all.iter().find(|tensor| tensor.fqn == name);
            found.and_then(|tensor| tensor.shape.get(1).copied()).ok_or(Error::Missing(name))
        });
        let (parts, queries) = (names.len() as u64, queries.transpose()?);
        for (part, name) in (0..).zip(names) {
            tensors.push(Found::part(name, own, (part, parts, queries), transposed, head)?);
        }
    }
    let has = |name: &str| tensors.iter().find(|found: &&Found| found.tensor.fqn == name);
    if !tied && has("output.weight").is_none() {
        let embedding = has("tok_embeddings.weight");
        let embedding = embedding.ok_or_else(|| Error::Missing("the embedding".to_owned()))?;
        let own = embedding.own[0].clone();
        tensors.push(Found::part("output.weight".to_owned(), &own, (0, 1, None), false, head)?);
    }
    tensors.sort_by(|a, b| a.tensor.fqn.cmp(&b.tensor.fqn));
    let twice = tensors.windows(2).find(|pair| pair[0].tensor.fqn == pair[1].tensor.fqn);
    if let Some([one, other]) = twice {
        let detail = format!("becomes {}, as {} does", one.tensor.fqn, other.own[0].fqn);
        return Err(Error::Name { fqn: one.own[0].fqn.clone(), detail });
    }
    Ok(Renamed { source, names: Names { tensors, direction: Direction::FromHf } })
}

impl Source for Renamed<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.names.tensors.iter().map(|found| found.tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        self.names.read(&plain(self.source), tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let (names, reader) = (&self.names, self.source.reader()?);
        Some(reader.map(|read, tensor, region, into| names.read(read, tensor, region, into)))
    }
}

impl Names {
    fn read(
        &self,
        read: Read<'_>,
        tensor: &Tensor,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let at = self.tensors.binary_search_by(|found| found.tensor.fqn.cmp(&tensor.fqn));
        let found = at.map_or(None, |at| self.tensors.get(at));
        let found = found.ok_or_else(|| Error::Missing(tensor.fqn.clone()))?;
        if region.is_empty() {
            return Ok(());
        }
        if let Some(head) = found.head {
            return self.permuted(read, &found.own[0], head, region, into);
        }
        let mut own = region.clone();
        own.offsets.iter_mut().take(1).for_each(|offset| *offset += found.first);
        if !found.transposed {
            return Self::stacked(read, &found.own, &own, into);
        }
        own.offsets.swap(0, 1);
        own.sizes.swap(0, 1);
        let mut bytes = vec![0; into.len()];
        Self::stacked(read, &found.own, &own, &mut bytes)?;
        let (rows, columns) = (own.sizes[0] as usize, own.sizes[1] as usize);
        let item = into.len() / (rows * columns);
        for (index, value) in into.chunks_exact_mut(item).enumerate() {
            let at = (index % rows * columns + index / rows) * item;
            value.copy_from_slice(&bytes[at..at + item]);
        }
        Ok(())
    }

    /// Reads a region of tensors that follow each other along the first dimension.
    fn stacked(
        read: Read<'_>,
        all: &[Tensor],
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        if let [one] = all {
            return read(one, region, into);
        }
        read_stacked(read, all.iter().map(|own| (own, 0..own.shape[0])), region, into)
    }

    /// Reads the heads that the rows are of, whole; then gives the rows in their order.
    fn permuted(
        &self,
        read: Read<'_>,
        own: &Tensor,
        head: u64,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let (start, rows) = (region.offsets[0], region.sizes[0]);
        let first = start / head * head;
        let last = (start + rows).next_multiple_of(head);
        let mut heads = region.clone();
        (heads.offsets[0], heads.sizes[0]) = (first, last - first);
        let row = into.len() / rows as usize;
        let mut bytes = vec![0; row * (last - first) as usize];
        read(own, &heads, &mut bytes)?;
        for (n, into) in (start..).zip(into.chunks_exact_mut(row.max(1))) {
            let from =
                (n / head * head + permuted(self.direction, n % head, head) - first) as usize;
            into.copy_from_slice(&bytes[from * row..][..row]);
        }
        Ok(())
    }
}

/// The source's row for a row of a head.
fn permuted(direction: Direction, row: u64, head: u64) -> u64 {
    match direction {
        // Row p hd/2 + i is torchtitan's 2 i + p.
        Direction::ToHf => 2 * (row % (head / 2)) + row / (head / 2),
        Direction::FromHf => row % 2 * (head / 2) + row / 2,
    }
}

impl Found {
    /// A tensor out of others, one behind the other.
    fn joined(
        name: String,
        own: Vec<Tensor>,
        transposed: bool,
        head: Option<u64>,
    ) -> Result<Self, Error> {
        let mut shape = own[0].shape.clone();
        let alike = |other: &&Tensor| {
            other.dtype == own[0].dtype && other.shape.get(1..) == own[0].shape.get(1..)
        };
        if own.len() > 1 {
            if shape.is_empty() || !own.iter().all(|other| alike(&other)) {
                return Err(odd(&own[0], "does not match the other tensors of its layer"));
            }
            shape[0] = own.iter().map(|own| own.shape[0]).sum();
        }
        let permuted = name.ends_with(".q_proj.weight") || name.ends_with(".k_proj.weight");
        Self::new(name, own, (shape, 0), transposed, head.filter(|_| permuted))
    }

    /// One of several parts, along its rows, of what may be transposed first. They are equal, unless
    /// the first one has so many `leading` rows.
    fn part(
        name: String,
        own: &Tensor,
        (part, parts, leading): (u64, u64, Option<u64>),
        transposed: bool,
        head: Option<u64>,
    ) -> Result<Self, Error> {
        let mut shape = own.shape.clone();
        // Of a matrix that lies transposed, the rows are the second dimension.
        let rows = shape.get_mut(usize::from(transposed && own.shape.len() == 2));
        let first = match (rows, leading) {
            (Some(rows), Some(leading))
                if parts > 1 && *rows > leading && (*rows - leading).is_multiple_of(parts - 1) =>
            {
                let each = (*rows - leading) / (parts - 1);
                *rows = if part == 0 { leading } else { each };
                part.checked_sub(1).map_or(0, |before| leading + before * each)
            }
            (Some(rows), None) if rows.is_multiple_of(parts) => {
                *rows /= parts;
                part * *rows
            }
            (None, _) if parts == 1 => 0,
            _ => return Err(odd(own, "does not split into the projections that it fuses")),
        };
        let permuted = name.ends_with(".wq.weight") || name.ends_with(".wk.weight");
        Self::new(name, vec![own.clone()], (shape, first), transposed, head.filter(|_| permuted))
    }

    /// `shape` is that before it is transposed.
    fn new(
        name: String,
        own: Vec<Tensor>,
        (mut shape, first): (Vec<u64>, u64),
        transposed: bool,
        head: Option<u64>,
    ) -> Result<Self, Error> {
        if transposed {
            if shape.len() != 2 {
                return Err(odd(&own[0], "is not a matrix"));
            }
            shape.swap(0, 1);
        }
        let rows = shape.first().copied().unwrap_or_default();
        if let Some(head) = head.filter(|head| shape.len() != 2 || !rows.is_multiple_of(*head)) {
            return Err(odd(&own[0], &format!("is not made of heads of {head} rows")));
        }
        let (path, dtype) = (vec![name.as_str().into()], own[0].dtype);
        let tensor = Tensor { fqn: name, path, dtype, shape };
        Ok(Self { tensor, own, first, transposed, head })
    }
}

pub(super) fn odd(own: &Tensor, why: &str) -> Error {
    Error::Name { fqn: own.fqn.clone(), detail: format!("of shape {:?} {why}", own.shape) }
}

fn foreign(fqn: &str, family: Family) -> Error {
    let model = match family {
        Family::Llama3 { .. } => "a Llama-style",
        Family::Qwen3 => "this kind of",
        Family::Gpt2 => "a GPT-2",
    };
    Error::Name { fqn: fqn.to_owned(), detail: format!("is not a tensor of {model} model") }
}

const OUTER: [Row; 4] = [
    ("model.embed_tokens.weight", &["tok_embeddings.weight"], false),
    ("model.norm.weight", &["norm.weight"], false),
    ("lm_head.weight", &["output.weight"], false),
    // torchtitan since 2026.
    ("lm_head.weight", &["lm_head.weight"], false),
];

/// In a layer; the names of 2026 come last.
const INNER: [Row; 14] = [
    ("self_attn.q_proj.weight", &["attention.wq.weight"], false),
    ("self_attn.k_proj.weight", &["attention.wk.weight"], false),
    ("self_attn.v_proj.weight", &["attention.wv.weight"], false),
    ("self_attn.o_proj.weight", &["attention.wo.weight"], false),
    ("self_attn.q_norm.weight", &["attention.q_norm.weight"], false),
    ("self_attn.k_norm.weight", &["attention.k_norm.weight"], false),
    ("mlp.gate_proj.weight", &["feed_forward.w1.weight"], false),
    ("mlp.up_proj.weight", &["feed_forward.w3.weight"], false),
    ("mlp.down_proj.weight", &["feed_forward.w2.weight"], false),
    ("input_layernorm.weight", &["attention_norm.weight"], false),
    ("post_attention_layernorm.weight", &["ffn_norm.weight"], false),
    ("self_attn.q_proj.weight", &["attention.qkv_linear.wq.weight"], false),
    ("self_attn.k_proj.weight", &["attention.qkv_linear.wk.weight"], false),
    ("self_attn.v_proj.weight", &["attention.qkv_linear.wv.weight"], false),
];

const GPT2_OUTER: [Row; 5] = [
    ("transformer.wte.weight", &["tok_embeddings.weight"], false),
    ("transformer.wpe.weight", &["pos_embeddings.weight"], false),
    ("transformer.ln_f.weight", &["norm.weight"], false),
    ("transformer.ln_f.bias", &["norm.bias"], false),
    ("lm_head.weight", &["output.weight"], false),
];

/// Its matrices map from rows to columns, and queries, keys and values are one.
const GPT2_INNER: [Row; 12] = [
    ("ln_1.weight", &["attention_norm.weight"], false),
    ("ln_1.bias", &["attention_norm.bias"], false),
    (
        "attn.c_attn.weight",
        &["attention.wq.weight", "attention.wk.weight", "attention.wv.weight"],
        true,
    ),
    ("attn.c_attn.bias", &["attention.wq.bias", "attention.wk.bias", "attention.wv.bias"], false),
    ("attn.c_proj.weight", &["attention.wo.weight"], true),
    ("attn.c_proj.bias", &["attention.wo.bias"], false),
    ("ln_2.weight", &["ffn_norm.weight"], false),
    ("ln_2.bias", &["ffn_norm.bias"], false),
    ("mlp.c_fc.weight", &["feed_forward.w1.weight"], true),
    ("mlp.c_fc.bias", &["feed_forward.w1.bias"], false),
    ("mlp.c_proj.weight", &["feed_forward.w2.weight"], true),
    ("mlp.c_proj.bias", &["feed_forward.w2.bias"], false),
];

/// Translates the parameter name `own` to Hugging Face's. `extra` maps further tensors of a layer.
#[must_use]
pub fn hugging_face_name(family: Family, own: &str, extra: &'static [Row]) -> Option<String> {
    family.hf_name(own, extra).map(|(name, ..)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(family: Family, hf: &str, own: &[&str]) {
        let names = family.own_names(hf, &[]).map(|(names, _)| names).unwrap_or_default();
        assert_eq!(names, own);
        for (index, name) in own.iter().enumerate() {
            let found = family.hf_name(name, &[]).map(|(name, part, _)| (name, part));
            assert_eq!(found, Some((hf.to_owned(), index)));
        }
    }

    #[test]
    fn names_go_both_ways() {
        let llama = Family::Llama3 { heads: 8 };
        check(llama, "lm_head.weight", &["output.weight"]);
        check(llama, "model.layers.7.mlp.up_proj.weight", &["layers.7.feed_forward.w3.weight"]);
        let norm = "model.layers.7.self_attn.q_norm.weight";
        check(Family::Qwen3, norm, &["layers.7.attention.q_norm.weight"]);
        let parts = ["wq", "wk", "wv"].map(|part| format!("layers.0.attention.{part}.weight"));
        let parts = parts.each_ref().map(String::as_str);
        check(Family::Gpt2, "transformer.h.0.attn.c_attn.weight", &parts);
        let bare = Family::Gpt2.own_names("h.11.ln_1.bias", &[]).map(|(names, _)| names);
        assert_eq!(bare, Some(vec!["layers.11.attention_norm.bias".to_owned()]));
        // Of two names, we write the older one, which both read.
        let new =
            llama.hf_name("layers.2.attention.qkv_linear.wk.weight", &[]).map(|found| found.0);
        assert_eq!(new.as_deref(), Some("model.layers.2.self_attn.k_proj.weight"));
        assert!(llama.hf_name("layers.0.moe.router.gate.weight", &[]).is_none());
        assert!(llama.own_names("model.layers.x.mlp.up_proj.weight", &[]).is_none());
    }

    #[test]
    fn rows_of_a_head_move_and_return() {
        let to_hf: Vec<u64> = (0..8).map(|row| permuted(Direction::ToHf, row, 8)).collect();
        assert_eq!(to_hf, [0, 2, 4, 6, 1, 3, 5, 7]);
        for row in 0..8 {
            assert_eq!(to_hf[permuted(Direction::FromHf, row, 8) as usize], row);
        }
    }
}
