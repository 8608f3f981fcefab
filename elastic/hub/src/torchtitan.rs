//! Converts checkpoints to and from torchtitan 0.4.0, which fuses the Q/K/V and gate/up projections
//! that 0.2.2 and elastic keep apart. An `fqn` is a tensor's full dotted name.
//!
//! Both directions are views that reorder rows on each read, so no whole tensor is held in memory.
//! Optimizer state is converted like its parameter. Both versions rotate the same pairs of rows, so
//! RoPE needs no permutation.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use dcp::{
    Region, Segment, Value,
    convert::{Error, Object, Reader, Source, Tensor},
    titan::canonical,
};

use crate::weights::Names;

/// The families that both programs have.
const FAMILIES: [&str; 5] = ["llama3", "qwen3", "qwen3_moe", "deepseek_v3", "gpt_oss"];

/// A name in 0.4.0, the names of its parts in elastic, and how they are packed.
type Rule = (&'static str, &'static [&'static str], Packing);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Packing {
    Renamed,
    /// For each key/value head: its query heads, the key and the value.
    Heads,
    /// `[…, 2, rows, columns]`: the gate, then the up projection.
    Stacked,
    /// Like `Stacked`, but elastic has one tensor in which gate and up rows alternate.
    Alternating,
}

#[rustfmt::skip]
const RULES: [Rule; 10] = [
    ("lm_head", &["output"], Packing::Renamed),
    ("attention.qkv_linear.wqkv", &["attention.wq", "attention.wk", "attention.wv"], Packing::Heads),
    ("attention.inner_attention.wkv_b", &["attention.wkv_b"], Packing::Renamed),
    ("feed_forward.w13", &["feed_forward.w1", "feed_forward.w3"], Packing::Stacked),
    ("feed_forward.router", &["moe.router"], Packing::Renamed),
    ("feed_forward.expert_bias_E", &["moe.expert_bias"], Packing::Renamed),
    ("feed_forward.routed_experts.w13.weight", &["moe.experts.w1", "moe.experts.w3"], Packing::Stacked),
    ("feed_forward.routed_experts.w2.weight", &["moe.experts.w2"], Packing::Renamed),
    ("feed_forward.shared_experts.w13", &["moe.shared_experts.w1", "moe.shared_experts.w3"], Packing::Stacked),
    ("feed_forward.shared_experts.w2", &["moe.shared_experts.w2"], Packing::Renamed),
];

const GPT_OSS: [Rule; 4] = [
    ("feed_forward.routed_experts.w13.weight", &["moe.experts.mlp1_weight"], Packing::Alternating),
    ("feed_forward.routed_experts.w13.bias", &["moe.experts.mlp1_bias"], Packing::Alternating),
    ("feed_forward.routed_experts.w2.weight", &["moe.experts.mlp2_weight"], Packing::Renamed),
    ("feed_forward.routed_experts.w2.bias", &["moe.experts.mlp2_bias"], Packing::Renamed),
];

/// Whether a checkpoint has fused projections.
#[must_use]
pub fn is_fused(source: &dyn Source) -> bool {
    // Other models use `wqkv` and `w13` too.
    let marks = [".qkv_linear.wqkv.", ".inner_attention.wkv_b."];
    source.tensors().iter().any(|it| marks.iter().any(|mark| it.fqn.contains(mark)))
}

/// A checkpoint of 0.4.0 under our keys, without its moving averages of the weights.
pub fn split<'a>(source: &'a dyn Source, names: &Names) -> Result<Repacked<'a>> {
    let rules = rules(names)?;
    let all = by_name(source);
    let mut new = Repacked::empty(source);
    let parts = |fqn: &str| {
        let found = rules.iter().find_map(|rule| Some((rule, split_around(fqn, rule.0)?)));
        let Some((&(_, parts, packing), (before, after))) = found else {
            return (vec![canonical(fqn).into_owned()], Packing::Renamed);
        };
        (parts.iter().map(|part| format!("{before}{part}{after}")).collect(), packing)
    };
    for fused in source.tensors().iter().filter(|it| !it.fqn.starts_with("ema.")) {
        let (parts, packing) = parts(&fused.fqn);
        for (part, name) in parts.into_iter().enumerate() {
            let groups = || head_groups(&all, &fused.fqn, fused.shape[0], names.heads);
            let view = View::part(fused, part, packing, groups);
            new.add(name, view.with_context(|| shape_mismatch(fused, names))?)?;
        }
    }
    for object in source.objects().iter().filter(|it| !it.fqn.starts_with("ema.")) {
        new.objects.extend(parts(&object.fqn).0.into_iter().map(|name| (name, object.clone())));
    }
    Ok(new)
}

/// One of our checkpoints under the keys of 0.4.0.
pub fn fuse<'a>(source: &'a dyn Source, names: &Names) -> Result<Repacked<'a>> {
    let rules = rules(names)?;
    let all = by_name(source);
    let mut new = Repacked::empty(source);
    let fused_name_and_parts = |fqn: &str| {
        let find = |(_, parts, _): &Rule| parts.iter().find_map(|part| split_around(fqn, part));
        let found = rules.iter().find_map(|rule| Some((rule, find(rule)?)));
        let Some(((fused, parts, packing), (before, after))) = found else {
            return (fqn.to_owned(), vec![fqn.to_owned()], Packing::Renamed);
        };
        let full = |name: &&str| format!("{before}{name}{after}");
        (full(fused), parts.iter().map(full).collect(), *packing)
    };
    let get = |name: &str| all.get(name).cloned().with_context(|| format!("it has no {name}"));
    let embedding = get("tok_embeddings.weight")?;
    // torchtitan loads tied weights under both names.
    if !all.contains_key("output.weight") {
        new.add("lm_head.weight".into(), View::same(&embedding))?;
    }
    for (fqn, tensor) in &all {
        let (name, keys, packing) = fused_name_and_parts(fqn);
        let parts = keys.iter().map(|key| get(key)).collect::<Result<Vec<_>, _>>()?;
        if *fqn == keys[0] {
            let view =
                View::fused(parts, packing, |rows| head_groups(&all, fqn, rows, names.heads));
            new.add(name, view.with_context(|| shape_mismatch(tensor, names))?)?;
        }
    }
    for object in source.objects() {
        new.objects.entry(fused_name_and_parts(&canonical(&object.fqn)).0).or_insert(object);
    }
    Ok(new)
}

fn rules(names: &Names) -> Result<Vec<Rule>> {
    match names.family.name {
        "gpt_oss" => Ok([&GPT_OSS[..], &RULES].concat()),
        // Latent attention has a `wq` that stays apart.
        "deepseek_v3" => Ok(RULES.into_iter().filter(|(.., how)| *how != Packing::Heads).collect()),
        name if FAMILIES.contains(&name) => Ok(RULES.into()),
        name => bail!(
            "torchtitan 0.4.0 has no {name} model: the model's name must be one of {}",
            FAMILIES.join(", ")
        ),
    }
}

fn by_name(source: &dyn Source) -> BTreeMap<String, Tensor> {
    source.tensors().into_iter().map(|it| (canonical(&it.fqn).into_owned(), it)).collect()
}

/// What a key has before and after the dotted words `name`.
fn split_around<'a>(fqn: &'a str, name: &str) -> Option<(&'a str, &'a str)> {
    fqn.split_once(name).filter(|(before, after)| {
        (before.is_empty() || before.ends_with('.')) && (after.is_empty() || after.starts_with('.'))
    })
}

/// The number of key/value heads, and each one's rows of queries, keys and values.
type Groups = (u64, [u64; 3]);

/// Infers the [`Groups`] of the layer of `fqn` from the `rows` of its fused QKV projection.
fn head_groups(all: &BTreeMap<String, Tensor>, fqn: &str, rows: u64, heads: u64) -> Option<Groups> {
    let (layer, _) = fqn.trim_start_matches("optimizer.state.").split_once(".attention.")?;
    let queries = *all.get(&format!("{layer}.attention.wo.weight"))?.shape.get(1)?;
    let head_dim = exact_div(queries, heads)?;
    let groups = exact_div(exact_div(rows.checked_sub(queries)?, 2)?, head_dim)?;
    Some((groups, [exact_div(heads, groups)? * head_dim, head_dim, head_dim]))
}

fn exact_div(whole: u64, by: u64) -> Option<u64> {
    whole.checked_div(by).filter(|part| part * by == whole)
}

fn shape_mismatch(
    Tensor { fqn, shape, .. }: &Tensor,
    Names { family, heads, .. }: &Names,
) -> String {
    format!(
        "{fqn} of shape {shape:?} does not fit torchtitan 0.4.0's {} with {heads} attention heads: \
         name the model that saved it",
        family.name
    )
}

/// A checkpoint under the other version's keys.
pub struct Repacked<'a> {
    source: &'a dyn Source,
    views: BTreeMap<String, View>,
    objects: BTreeMap<String, Object>,
}

struct View {
    shape: Vec<u64>,
    sources: Vec<Tensor>,
    /// `None` if the tensor is only renamed.
    order: Option<Order>,
}

/// Maps a view's rows to its sources' rows, with all leading dimensions flattened.
enum Order {
    /// Takes `run` rows at offset `start` out of every `period` rows.
    Part { start: u64, run: u64, period: u64 },
    /// Cycles through the sources, and takes the given number of rows from each.
    Fused(Vec<u64>),
    /// Blocks of `[outer, inner]` rows from blocks of `[inner, outer]`.
    Transposed { outer: u64, inner: u64 },
}

impl Order {
    /// Returns the index of the source that has `row`, and the row's index in that source.
    fn locate(&self, row: u64) -> (usize, u64) {
        match self {
            Self::Part { start, run, period } => (0, row / run * period + start + row % run),
            Self::Fused(runs) => {
                let period: u64 = runs.iter().sum();
                let (mut part, mut at) = (0, row % period);
                while at >= runs[part] {
                    (part, at) = (part + 1, at - runs[part]);
                }
                (part, row / period * runs[part] + at)
            }
            Self::Transposed { outer, inner } => {
                let at = row % (outer * inner);
                (0, row - at + at % inner * outer + at / inner)
            }
        }
    }
}

/// The dimension of a tensor's rows. Each element of a bias is a row.
fn row_dim(tensor: &Tensor) -> Option<usize> {
    tensor.shape.len().checked_sub(if tensor.fqn.contains("bias") { 1 } else { 2 })
}

impl View {
    fn same(source: &Tensor) -> Self {
        Self { shape: source.shape.clone(), sources: vec![source.clone()], order: None }
    }

    /// Views one `part` of a fused tensor, such as 1 for the keys. `None` if the shape is wrong.
    fn part(
        fused: &Tensor,
        part: usize,
        packing: Packing,
        groups: impl Fn() -> Option<Groups>,
    ) -> Option<Self> {
        // A scalar is the optimizer's step.
        if packing == Packing::Renamed || fused.shape.is_empty() {
            return Some(Self::same(fused));
        }
        let (mut shape, dim) = (fused.shape.clone(), row_dim(fused)?);
        let rows = shape[dim];
        let order = if packing == Packing::Heads {
            let (groups, runs) = groups().filter(|_| dim == 0)?;
            shape[0] = groups * runs[part];
            Order::Part { start: runs[..part].iter().sum(), run: runs[part], period: rows / groups }
        } else if shape.remove(dim.checked_sub(1)?) != 2 {
            return None;
        } else if packing == Packing::Stacked {
            Order::Part { start: part as u64 * rows, run: rows, period: 2 * rows }
        } else {
            shape[dim - 1] *= 2;
            Order::Transposed { outer: rows, inner: 2 }
        };
        Some(Self { shape, sources: vec![fused.clone()], order: Some(order) })
    }

    fn fused(
        parts: Vec<Tensor>,
        packing: Packing,
        groups: impl Fn(u64) -> Option<Groups>,
    ) -> Option<Self> {
        let first = &parts[0];
        if packing == Packing::Renamed || first.shape.is_empty() {
            return Some(Self::same(first));
        }
        let (mut shape, dim) = (first.shape.clone(), row_dim(first)?);
        let order = if packing == Packing::Heads {
            shape[0] = parts.iter().filter_map(|part| part.shape.first()).sum();
            Order::Fused(groups(shape[0])?.1.into())
        } else if packing == Packing::Stacked {
            shape.insert(dim, 2);
            Order::Fused(vec![first.shape[dim]; 2])
        } else {
            shape[dim] /= 2;
            shape.insert(dim, 2);
            Order::Transposed { outer: 2, inner: shape[dim + 1] }
        };
        let fused = Tensor { shape, ..first.clone() };
        let round_trips = parts.iter().enumerate().all(|(index, part)| {
            let again = Self::part(&fused, index, packing, || groups(fused.shape[0]));
            part.dtype == fused.dtype && again.is_some_and(|again| again.shape == part.shape)
        });
        round_trips.then_some(Self { shape: fused.shape, sources: parts, order: Some(order) })
    }

    fn read(
        &self,
        read: impl Fn(&Tensor, &Region, &mut [u8]) -> Result<(), Error>,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let first = &self.sources[0];
        let Some((order, dim)) = self.order.as_ref().zip(row_dim(first)) else {
            return read(first, region, into);
        };
        // The `leading` dimensions are all but the columns. Flatten them to list the region's rows.
        let leading = self.shape.len() + dim + 1 - first.shape.len();
        let rows = (0..leading).fold(vec![0_u64], |outer, d| {
            let starts = outer.iter().map(|outer| outer * self.shape[d] + region.offsets[d]);
            starts.flat_map(|start| start..start + region.sizes[d]).collect::<Vec<u64>>()
        });
        let row_bytes = into.len() / rows.len().max(1);
        // Each entry is `((source, row in the source), row in the output)`.
        let mut rows: Vec<_> =
            rows.into_iter().map(|row| order.locate(row)).zip(0_usize..).collect();
        rows.sort_unstable();
        let matrix = |(part, row): (usize, u64)| (part, row / self.sources[part].shape[dim]);
        // Read nearby rows of one matrix together. A distance of 2 covers alternating rows.
        for run in rows.chunk_by(|(a, _), (b, _)| matrix(*a) == matrix(*b) && b.1 - a.1 <= 2) {
            let ((part, start), (_, last)) = (run[0].0, run[run.len() - 1].0);
            let (source, count) = (&self.sources[part], last + 1 - start);
            // Turn the flat row `start` back into an index in each of the source's dimensions.
            let stride = |d: usize| source.shape[d + 1..=dim].iter().product::<u64>();
            let index: Vec<_> = (0..=dim).map(|d| start / stride(d) % source.shape[d]).collect();
            let offsets = [&index[..], &region.offsets[leading..]].concat();
            let sizes = [&vec![1; dim][..], &[count], &region.sizes[leading..]].concat();
            let mut bytes = vec![0; count as usize * row_bytes];
            read(source, &Region { offsets, sizes }, &mut bytes)?;
            for &((_, row), to) in run {
                let from = &bytes[(row - start) as usize * row_bytes..][..row_bytes];
                into[to * row_bytes..][..row_bytes].copy_from_slice(from);
            }
        }
        Ok(())
    }
}

impl<'a> Repacked<'a> {
    fn empty(source: &'a dyn Source) -> Self {
        Self { source, views: BTreeMap::new(), objects: BTreeMap::new() }
    }

    fn add(&mut self, name: String, view: View) -> Result<()> {
        if let Some(other) = self.views.get(&name) {
            let [one, other] = [&view, other].map(|view| &view.sources[0].fqn);
            bail!("it has both {one} and {other}, which become {name}");
        }
        self.views.insert(name, view);
        Ok(())
    }
}

fn entry<'a, T>(all: &'a BTreeMap<String, T>, fqn: &str) -> Result<&'a T, Error> {
    all.get(fqn).ok_or_else(|| Error::Missing(fqn.into()))
}

/// The path in the nested state dict for `fqn`, which was named `old` and stored at `path`.
fn new_path(fqn: &str, old: &str, path: &[Segment]) -> Vec<Segment> {
    match fqn.strip_prefix("optimizer.") {
        _ if fqn == old => path.into(),
        Some(rest) => vec!["optimizer".into(), rest.into()],
        None => vec![fqn.into()],
    }
}

impl Source for Repacked<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        let tensors = self.views.iter().map(|(fqn, View { shape, sources, .. })| Tensor {
            fqn: fqn.clone(),
            path: new_path(fqn, &sources[0].fqn, &sources[0].path),
            dtype: sources[0].dtype,
            shape: shape.clone(),
        });
        tensors.collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let view = entry(&self.views, &tensor.fqn)?;
        view.read(|tensor, region, into| self.source.read(tensor, region, into), region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let (views, reader) = (&self.views, self.source.reader()?);
        Some(reader.map(|read, it, region, into| entry(views, &it.fqn)?.read(read, region, into)))
    }

    fn objects(&self) -> Vec<Object> {
        let all = self.objects.iter();
        all.map(|(fqn, old)| Object { fqn: fqn.clone(), path: new_path(fqn, &old.fqn, &old.path) })
            .collect()
    }

    fn value(&self, object: &Object) -> Result<Value, Error> {
        self.source.value(entry(&self.objects, &object.fqn)?)
    }

    fn archive(&self, object: &Object) -> Result<Option<Vec<u8>>, Error> {
        self.source.archive(entry(&self.objects, &object.fqn)?)
    }
}

#[cfg(test)]
mod tests;
