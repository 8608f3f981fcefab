//! Matches the tensors of a PEFT adapter (LoRA factors `A` and `B`, and rows of trained tokens) to
//! the weights of its base model, and checks their shapes. `update.rs` does the arithmetic.
//! `A` is `[rank, inputs]`, `B` is `[outputs, rank]`, and `experts.*` stacks a layer's experts.

use std::{collections::BTreeMap, rc::Rc};

use anyhow::{Context, Result, bail, ensure};
use common::error::describe;
use dcp::{
    Dtype, Region,
    convert::{Error, Reader, Source, Tensor},
    load::convert::is_possible as can_convert,
};

use super::{
    USE_PEFT,
    keys::{self, Part},
    settings::Settings,
    update::{Dora, Experts, Inputs, LowRank, Update, floats},
};
use crate::{merged::Read, published::Names};

/// The model types whose experts transformers marks as `is_transposed`, as PEFT's factors then are.
const TURNED_EXPERTS: [&str; 4] = ["aria", "aria_text", "ergo", "gpt_oss"];

/// A view of the base model that merges the adapter on each read. Changed tensors are float32.
pub(super) struct Adapted {
    base: Box<dyn Source>,
    file: Rc<dyn Source + Sync>,
    changes: Changes,
}

struct Changes {
    /// Each tensor of the base model, and its updates.
    tensors: BTreeMap<String, (Tensor, Vec<Update>)>,
    /// Set if the base model has its published names, and any architecture.
    published: Option<Names>,
    /// The layers with GPT-2's names are `[inputs, outputs]`. Other models give them to linear ones.
    has_conv1d: bool,
    has_turned_experts: bool,
}

/// The tensors that an adapter has for one module.
pub(super) type Parts = BTreeMap<Part, Tensor>;

impl Adapted {
    /// Fails if a tensor of the adapter does not fit the model. With a `model_type`, the model has
    /// transformers' tensors instead of the engine's.
    pub(super) fn new(
        base: Box<dyn Source>,
        file: Rc<dyn Source + Sync>,
        modules: &BTreeMap<String, Parts>,
        settings: &Settings,
        model_type: Option<&str>,
    ) -> Result<Self> {
        let entry = |tensor: Tensor| (tensor.fqn.clone(), (tensor, Vec::new()));
        let tensors = BTreeMap::from_iter(base.tensors().into_iter().map(entry));
        let published = model_type.map(|_| Names::new(tensors.keys()));
        let has_turned_experts = model_type.is_some_and(|it| TURNED_EXPERTS.contains(&it));
        // PEFT's `fan_in_fan_out` only describes the last layer that it has adapted.
        let has_conv1d = tensors.iter().any(|(name, (tensor, _))| {
            name.ends_with(".c_attn.weight") && tensor.shape.first() < tensor.shape.last()
        });
        let mut changes = Changes { tensors, published, has_conv1d, has_turned_experts };
        for (module, parts) in modules {
            let module = keys::unwrapped(module);
            if let Err(error) = changes.add(&module, parts, settings) {
                bail!("the adapter of {} {}", module.escape_debug(), describe(error));
            }
        }
        Ok(Self { base, file, changes })
    }
}

impl Changes {
    fn add(&mut self, module: &str, parts: &Parts, settings: &Settings) -> Result<()> {
        if parts.values().any(|tensor| !can_convert(tensor.dtype, Dtype::F32)) {
            bail!("is not real-valued");
        }
        if let Some(rows) = parts.get(&Part::Tokens) {
            self.add_tokens(module, rows, settings)?;
            if parts.len() == 1 {
                return Ok(());
            }
            if parts.contains_key(&Part::Magnitude) {
                bail!("has both DoRA and trained tokens: {USE_PEFT}");
            }
        }
        let (Some(a), Some(b)) = (parts.get(&Part::A), parts.get(&Part::B)) else {
            bail!("lacks lora_A or lora_B");
        };
        let shapes = (&a.shape[..], &b.shape[..]);
        if !matches!(shapes, ([rank @ (1..), (1..)], [(1..), inner]) if rank == inner) {
            bail!("has factors of the shapes {:?} and {:?}", a.shape, b.shape);
        }
        if module.ends_with(".experts") {
            return self.add_stacked(module, a, b, settings);
        }
        let parameter = format!("{module}.weight");
        let (weight, expert) = match self.published {
            Some(_) => (parameter.clone(), None),
            None => weight_of(module),
        };
        let is_parameter = settings.lists("target_parameters", &parameter);
        let scale = settings.scale(if is_parameter { &parameter } else { module }, a.shape[0])?;
        let is_transposed = match self.published {
            Some(_) if a.fqn.ends_with("lora_embedding_A") => true,
            Some(_) if !self.has_conv1d && !settings.is_on("fan_in_fan_out") => false,
            _ => keys::is_transposed(module),
        };
        let mut product = vec![b.shape[0], a.shape[1]];
        if is_transposed {
            product.reverse();
        }
        let magnitude = parts.get(&Part::Magnitude);
        if settings.is_on("use_dora") != magnitude.is_some() {
            bail!("must have a lora_magnitude_vector if, and only if, use_dora is set");
        }
        let mut vectors = magnitude.into_iter().chain(parts.get(&Part::Bias));
        if let Some(vector) = vectors.find(|vector| vector.shape != b.shape[..1]) {
            bail!("has {} outputs, but a vector of {:?}", b.shape[0], vector.shape);
        }
        let (stored, updates) = self.find(&weight)?;
        let matrix = match (expert, &stored.shape[..]) {
            (Some(expert), [count, matrix @ ..]) if expert < *count => matrix,
            (_, shape) => shape,
        };
        ensure!(matrix == product, shape_mismatch(&product, &stored.shape));
        updates.push(Update::LowRank(Box::new(LowRank {
            a: a.clone(),
            b: b.clone(),
            scale,
            experts: Experts::One(expert.unwrap_or(0)),
            is_transposed,
            first_row: 0,
            dora: magnitude.cloned().map(|magnitude| Dora { magnitude, scales: None.into() }),
        })));
        if let Some(bias) = parts.get(&Part::Bias) {
            let found = self.find(&format!("{module}.bias")).ok();
            let found = found.filter(|(stored, _)| stored.shape == bias.shape);
            let (_, updates) =
                found.context("has a lora_bias, but the model has no bias to add it to")?;
            updates.push(Update::Bias { bias: bias.clone(), scale });
        }
        Ok(())
    }

    /// Adds an adapter that covers all experts. Its shape tells `gate_up_proj` from `down_proj`.
    fn add_stacked(
        &mut self,
        module: &str,
        a: &Tensor,
        b: &Tensor,
        settings: &Settings,
    ) -> Result<()> {
        let is_published = self.published.is_some();
        let weight = |projection: &str| match is_published {
            true => format!("{module}.{projection}"),
            false => format!("{module}.*.{projection}.weight"),
        };
        let &[count @ (1..), dim, hidden] = &self.find(&weight("down_proj"))?.0.shape[..] else {
            bail!("is for experts, but the base model has none there");
        };
        let product = [b.shape[0], a.shape[1]];
        let mut kinds = vec![("down_proj", [dim, hidden])];
        if is_published {
            for name in ["gate_up_proj", "up_proj", "gate_proj"] {
                let shape = self.find(&weight(name)).ok().and_then(|it| it.0.shape.last_chunk());
                kinds.extend(shape.map(|shape| (name, *shape)));
            }
        } else {
            kinds.push(("gate_up_proj", [2 * hidden, dim]));
        }
        let fitting = |is_transposed: bool| {
            let shape = if is_transposed { [product[1], product[0]] } else { product };
            let all = kinds.iter().filter(|(_, expected)| *expected == shape);
            let all = Vec::from_iter(all.map(|(parameter, _)| (*parameter, shape, is_transposed)));
            (!all.is_empty()).then_some(all)
        };
        // Either orientation may fit. The engine has transposed Llama 4's experts.
        let is_turned = match is_published {
            true => self.has_turned_experts,
            false => module.ends_with(".feed_forward.experts"),
        };
        let mut found = fitting(is_turned).or_else(|| fitting(!is_turned)).unwrap_or_default();
        if found.len() > 1 {
            found.retain(|it| settings.lists("target_parameters", &format!("{module}.{}", it.0)));
            ensure!(found.len() == 1, "fits several weights of the experts: {USE_PEFT}");
        }
        let found = if a.shape[0].is_multiple_of(count) { found.pop() } else { None };
        let Some((parameter, [rows, columns], is_transposed)) = found else {
            bail!(
                "has factors of the shapes {:?} and {:?}, which do not fit {count} experts with a \
                 down_proj of [{dim}, {hidden}]: is this its base model?",
                a.shape,
                b.shape
            );
        };
        let scale = settings.scale(&format!("{module}.{parameter}"), a.shape[0] / count)?;
        // The base model may store `gate_up_proj` as two halves, each with its first row in `B A`.
        let targets = match self.find(&weight(parameter)) {
            Ok(_) => vec![(parameter, 0)],
            Err(_) => vec![("gate_proj", 0), ("up_proj", hidden)],
        };
        let expected = [count, rows / targets.len() as u64, columns];
        for (projection, first_row) in targets {
            let (stored, updates) = self.find(&weight(projection))?;
            ensure!(stored.shape == expected, shape_mismatch(&expected, &stored.shape));
            updates.push(Update::LowRank(Box::new(LowRank {
                a: a.clone(),
                b: b.clone(),
                scale,
                experts: Experts::All(count),
                is_transposed,
                first_row,
                dora: None,
            })));
        }
        Ok(())
    }

    fn add_tokens(&mut self, module: &str, rows: &Tensor, settings: &Settings) -> Result<()> {
        let ids = settings.tokens(module);
        let ids = ids.context("has trained tokens, which trainable_token_indices does not list")?;
        let (stored, updates) = self.find(&format!("{module}.weight"))?;
        if !matches!(stored.shape[..], [_, dim] if rows.shape == [ids.len() as u64, dim]) {
            bail!(
                "has rows of the shape {:?} for {} tokens, and the base model's weight has {:?}",
                rows.shape,
                ids.len(),
                stored.shape
            );
        }
        if let Some(id) = ids.iter().find(|id| u64::from(**id) >= stored.shape[0]) {
            bail!("has trained token {id}, but the base model has {} tokens", stored.shape[0]);
        }
        updates.push(Update::Tokens { rows: rows.clone(), ids: ids.to_vec() });
        Ok(())
    }

    /// The base model's tensor for a name in transformers, and its updates.
    fn find(&mut self, name: &str) -> Result<&mut (Tensor, Vec<Update>)> {
        let stored = match &self.published {
            Some(names) => names.find(name).cloned(),
            None => keys::stored_names(name).into_iter().find(|it| self.tensors.contains_key(it)),
        };
        let found = stored.and_then(|stored| self.tensors.get_mut(&stored));
        found.filter(|(tensor, _)| can_convert(tensor.dtype, Dtype::F32)).with_context(|| {
            format!("has no place in the base model, which lacks {}", name.escape_debug())
        })
    }

    fn read(
        &self,
        base: Read,
        adapter: &dyn Source,
        name: &str,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let (stored, updates) =
            self.tensors.get(name).ok_or_else(|| Error::Missing(name.into()))?;
        if updates.is_empty() {
            return base(stored, region, into);
        }
        if region.is_empty() {
            return Ok(());
        }
        let mut values = floats(base, stored, region)?;
        let inputs = Inputs { adapter, read_base: base, stored };
        updates.iter().try_for_each(|update| update.apply(&inputs, region, &mut values))?;
        into.copy_from_slice(values.as_flattened());
        Ok(())
    }
}

/// The name of a module's weight and, for an expert, its index in that stacked weight.
fn weight_of(module: &str) -> (String, Option<u64>) {
    let of_expert = module.split_once(".experts.").and_then(|(block, rest)| {
        let (index, projection) = rest.split_once('.')?;
        Some((format!("{block}.experts.*.{projection}.weight"), Some(index.parse().ok()?)))
    });
    of_expert.unwrap_or_else(|| (format!("{module}.weight"), None))
}

fn shape_mismatch(adapter: &[u64], model: &[u64]) -> String {
    format!("is for a weight of the shape {adapter:?}, not {model:?}: is this its base model?")
}

impl Source for Adapted {
    fn tensors(&self) -> Vec<Tensor> {
        let tensor = |(stored, updates): &(Tensor, Vec<Update>)| Tensor {
            dtype: if updates.is_empty() { stored.dtype } else { Dtype::F32 },
            ..stored.clone()
        };
        self.changes.tensors.values().map(tensor).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let base = |stored: &_, region: &_, into: &mut _| self.base.read(stored, region, into);
        self.changes.read(&base, &*self.file, &tensor.fqn, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let changes = &self.changes;
        let file = &*self.file;
        let reader = self.base.reader()?;
        Some(reader.map(|base, it, region, into| changes.read(base, file, &it.fqn, region, into)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A test double: each value is a function of its tensor's name and its position.
    struct Pattern(Vec<Tensor>);

    impl Pattern {
        fn new(tensors: &[(&str, &[u64])]) -> Self {
            let tensor = |(name, shape): &(&str, &[u64])| Tensor {
                fqn: (*name).into(),
                path: Vec::new(),
                dtype: Dtype::F32,
                shape: shape.to_vec(),
            };
            Self(tensors.iter().map(tensor).collect())
        }
    }

    impl Source for Pattern {
        fn tensors(&self) -> Vec<Tensor> {
            self.0.clone()
        }

        fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
            assert!(region.fits(&tensor.shape));
            let seed = tensor.fqn.bytes().map(u64::from).sum::<u64>();
            for (position, into) in positions(region).iter().zip(into.as_chunks_mut().0) {
                let hash = position.iter().fold(seed, |hash, index| hash * 31 + index);
                *into = ((hash % 61) as f32 - 30.5).to_le_bytes();
            }
            Ok(())
        }
    }

    fn positions(region: &Region) -> Vec<Vec<u64>> {
        let mut all = vec![Vec::new()];
        for (offset, size) in region.offsets.iter().zip(&region.sizes) {
            let extended = |start: Vec<u64>| {
                (*offset..offset + size).map(move |index| [&start[..], &[index]].concat())
            };
            all = all.into_iter().flat_map(extended).collect();
        }
        all
    }

    fn adapted(adapter: &[(&str, &[u64])], uses_dora: bool) -> Result<Adapted> {
        let base = Pattern::new(&[
            ("embed_tokens.weight", &[5, 3]),
            ("mlp.experts.*.down_proj.weight", &[2, 3, 4]),
            ("mlp.experts.*.gate_proj.weight", &[2, 4, 3]),
            ("mlp.experts.*.up_proj.weight", &[2, 4, 3]),
        ]);
        let file = Pattern::new(adapter);
        let mut modules = BTreeMap::<String, Parts>::new();
        for tensor in &file.0 {
            let (module, part) = keys::parse(&tensor.fqn).unwrap();
            modules.entry(module.into()).or_default().insert(part, tensor.clone());
        }
        let config = json!({
                    "peft_type": "LORA",
                    "r": 2,
                    "lora_alpha": 3,
                    "use_dora": uses_dora,
                    "trainable_token_indices": [3, 1],
        });
        let settings = Settings::parse(config.to_string().as_bytes())?;
        Adapted::new(Box::new(base), Rc::new(file), &modules, &settings, None)
    }

    /// Ranks read their own shards of a large model.
    #[test]
    fn single_elements_give_the_values_of_whole_tensors() {
        let stacked: &[(&str, &[u64])] = &[
            ("embed_tokens.token_adapter.trainable_tokens_delta", &[2, 3]),
            ("mlp.experts.base_layer.lora_A.weight", &[4, 3]),
            ("mlp.experts.base_layer.lora_B.weight", &[8, 4]),
            ("mlp.experts.lora_A.weight", &[4, 3]),
            ("mlp.experts.lora_B.weight", &[4, 4]),
        ];
        let dora: &[(&str, &[u64])] = &[
            ("embed_tokens.lora_embedding_A", &[2, 5]),
            ("embed_tokens.lora_embedding_B", &[3, 2]),
            ("embed_tokens.lora_magnitude_vector", &[3]),
            ("mlp.experts.1.up_proj.lora_A.weight", &[2, 3]),
            ("mlp.experts.1.up_proj.lora_B.weight", &[4, 2]),
            ("mlp.experts.1.up_proj.lora_magnitude_vector", &[4]),
        ];
        for (adapter, uses_dora, changed) in [(stacked, false, 4), (dora, true, 2)] {
            let model = adapted(adapter, uses_dora).unwrap();
            let read = |source: &dyn Source, tensor: &Tensor, region: &Region| {
                floats(&|tensor, region, into| source.read(tensor, region, into), tensor, region)
                    .unwrap()
            };
            let is_changed = |tensor: &Tensor| {
                let whole = Region::whole(&tensor.shape);
                let element = |offsets: Vec<u64>| {
                    read(&model, tensor, &Region { sizes: vec![1; offsets.len()], offsets })
                };
                let elements = Vec::from_iter(positions(&whole).into_iter().flat_map(element));
                assert_eq!(elements, read(&model, tensor, &whole), "{}", tensor.fqn);
                elements != read(&*model.base, tensor, &whole)
            };
            assert_eq!(model.tensors().into_iter().filter(is_changed).count(), changed);
        }
    }

    #[test]
    fn a_misfit_is_named_as_in_transformers() {
        for (module, inputs, reason) in [
            ("mlp.experts.0.up_proj", 5, "is for a weight of the shape [4, 5], not [2, 4, 3]"),
            ("mlp.experts.2.up_proj", 3, "is for a weight of the shape"),
            ("mlp.experts", 5, "do not fit 2 experts"),
            ("self_attn.q_proj", 3, "which lacks self_attn.q_proj.weight"),
        ] {
            let [a, b] = ["A", "B"].map(|factor| format!("{module}.lora_{factor}.weight"));
            let result = adapted(&[(&a, &[2, inputs]), (&b, &[4, 2])], false);
            let error = describe(result.err().unwrap());
            assert!(error.starts_with(&format!("the adapter of {module} ")), "{error}");
            assert!(error.contains(reason), "{error}");
        }
    }
}
