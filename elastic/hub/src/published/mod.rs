//! A model as it was published: all of its tensors under their stored names, and its other files.
//!
//! Changes are applied by tensor name, so they need no knowledge of the architecture.

mod frozen;
mod layout;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::{Context, Result, bail, ensure};
use dcp::{
    Dtype,
    convert::{
        Source, Tensor, Views,
        composed::{Composed, Origin},
        dequantize::Dequantized,
    },
    load::convert::is_possible,
};
use serde_json::Value;

pub use self::layout::Layout;
use self::layout::Place;
use super::{
    CONFIG_FILE,
    assets::{self, Assets},
    left_out::say_once,
    weights,
};

/// Leading parts of a name that transformers adds, drops or reorders when it loads a model.
const WRAPPERS: [&str; 4] = ["model.", "language_model.", "transformer.", "backbone."];
/// The ends of the names of weight files in any format, and of archives.
const WEIGHTS: &str = ".safetensors .bin .pt .pth .ckpt .gguf .h5 .msgpack .onnx .onnx_data .ot \
                       .tflite .nemo .npz .index.json .zip .tar .gz";
/// The most bytes of files beyond the assets that are copied.
pub(super) const MAX_OTHER_BYTES: u64 = 256 << 20;

/// Whether a result gets a copy of this file from its source.
pub(super) fn is_copied(name: &str) -> bool {
    let is_weights = WEIGHTS.split_whitespace().any(|end| name.ends_with(end));
    assets::is_asset(name) || !(is_weights || name.contains('/') || name.starts_with('.'))
}

/// The files in a local folder, apart from weights.
pub fn files(folder: &Path) -> Result<Assets> {
    let mut files = assets::stored(folder)?;
    let mut room = MAX_OTHER_BYTES;
    let names = BTreeSet::from_iter(dcp::Dir::at(folder)?.list()?);
    for name in names.into_iter().filter(|name| is_copied(name) && !assets::is_asset(name)) {
        let path = folder.join(&name);
        let Some(file) = path.metadata().ok().filter(|it| it.is_file()) else { continue };
        match room.checked_sub(file.len()) {
            Some(rest) => room = rest,
            None => {
                say_once(format!("warning: {} is too large to be copied", path.display()));
                continue;
            }
        }
        files.insert(name, assets::read_file(&path)?);
    }
    Ok(files)
}

/// A name without [`WRAPPERS`].
fn stem(mut name: &str) -> &str {
    while let Some(rest) = WRAPPERS.iter().find_map(|wrapper| name.strip_prefix(wrapper)) {
        name = rest;
    }
    name
}

/// Finds the stored name of a tensor from its name in a loaded model.
pub(super) struct Names(BTreeMap<String, Vec<String>>);

impl Names {
    pub(super) fn new<'a>(names: impl IntoIterator<Item = &'a String>) -> Self {
        let mut by_stem = BTreeMap::<String, Vec<String>>::new();
        for name in names {
            by_stem.entry(stem(name).into()).or_default().push(name.clone());
        }
        Self(by_stem)
    }

    /// The same name, or else the only one that differs in its wrappers alone.
    pub(super) fn find(&self, name: &str) -> Option<&String> {
        match &self.0.get(stem(name))?[..] {
            [only] => Some(only),
            all => all.iter().find(|other| *other == name),
        }
    }
}

/// The weights of a published model, with any changes.
pub struct Model {
    pub(super) config: Value,
    pub(super) weights: Box<dyn Source>,
    /// The dtype in which each tensor is written.
    dtypes: BTreeMap<String, Dtype>,
    /// The shape of each tensor that has its loaded name, and where it is stored.
    places: BTreeMap<String, (Vec<u64>, Vec<Place>)>,
    /// For each further name of a tied tensor, its first name. `None` if that is unknown.
    pub(super) ties: Option<BTreeMap<String, String>>,
    /// The model's configuration must no longer tie any tensors.
    pub is_untied: bool,
}

impl Model {
    /// Opens a local model. FP8 weights are dequantized to the dtype in its configuration.
    pub fn open(folder: &Path) -> Result<Self> {
        let config = super::read_json(&folder.join(CONFIG_FILE))?;
        let mut stored = Views::of(weights::files(folder)?);
        let mut dtypes =
            BTreeMap::from_iter(stored.tensors().into_iter().map(|it| (it.fqn, it.dtype)));
        let quantization = &config["quantization_config"];
        let weights: Box<dyn Source> = match quantization["quant_method"].as_str() {
            _ if quantization.is_null() => Box::new(stored),
            Some("fp8") => {
                let block = match quantization.get("weight_block_size") {
                    None => [128; 2],
                    // One scale covers each matrix.
                    Some(Value::Null) => [u64::MAX; 2],
                    Some(sizes) => serde_json::from_value(sizes.clone()).unwrap_or([0; 2]),
                };
                ensure!(!block.contains(&0), "weight_block_size must be two positive integers");
                let name = config["dtype"].as_str().or(config["torch_dtype"].as_str());
                let wide = name.and_then(Dtype::from_torch_name).unwrap_or(Dtype::BF16);
                dtypes.values_mut().filter(|it| **it == Dtype::F8E4M3Fn).for_each(|it| *it = wide);
                stored.retain(|name| !name.ends_with(".activation_scale"));
                Box::new(Dequantized::new(stored, block)?)
            }
            method => bail!("it is quantized with {}", method.unwrap_or("an unknown method")),
        };
        if let Some(tensor) = weights.tensors().iter().find(|it| it.dtype == Dtype::F8E4M3Fn) {
            bail!("its FP8 tensor {} has no weight_scale_inv", tensor.fqn.escape_debug());
        }
        Ok(Self { config, weights, dtypes, places: BTreeMap::new(), ties: None, is_untied: false })
    }

    /// Those of a job's tensors that must replace the model's: the trained ones, and the frozen ones
    /// that differ. `tensors` has them by their names in the loaded model.
    pub fn changes(
        &self,
        saved: &dyn Source,
        tensors: BTreeMap<String, Tensor>,
        is_trained: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, Tensor>> {
        let own = self.by_name();
        let mut changes = BTreeMap::new();
        let names = Names::new(own.keys());
        for (name, tensor) in tensors.into_iter().filter(|(name, _)| !self.is_alias(name)) {
            let is_changed = match names.find(&name) {
                _ if is_trained(&name) => true,
                Some(found) => self.differs(&own[found], saved, &tensor)?,
                None => self.places.contains_key(&name),
            };
            changes.extend(is_changed.then_some((name, tensor)));
        }
        Ok(changes)
    }

    /// Replaces tensors by those of `saved`, which `changes` has by their names in the loaded model.
    pub fn replace(
        self,
        saved: Box<dyn Source>,
        changes: BTreeMap<String, Tensor>,
    ) -> Result<Self> {
        let model = self.stack_experts(changes.keys().cloned())?;
        let mut tensors =
            BTreeMap::from_iter(model.by_name().into_iter().map(|(name, it)| (name, whole(it))));
        let names = Names::new(tensors.keys().chain(model.places.keys()).collect::<BTreeSet<_>>());
        for (name, stored) in changes.into_iter().filter(|(name, _)| !model.is_alias(name)) {
            let shown = name.escape_debug();
            let name = names.find(&name).with_context(|| {
                format!(
                    "the model's files have no tensor for {shown}. If the script has added a \
                     head, use the model that it saves, or `elastic ckpt dcp-to-torch`"
                )
            })?;
            let (dtype, shape) = match tensors.get(name) {
                Some((tensor, _)) => (tensor.dtype, &tensor.shape),
                None => (stored.dtype, model.places.get(name).map_or(&stored.shape, |it| &it.0)),
            };
            ensure!(
                *shape == stored.shape && is_possible(stored.dtype, dtype),
                "{shown} is {} {:?} after training, but {} {shape:?} in the model's files",
                stored.dtype.torch_name(),
                stored.shape,
                dtype.torch_name(),
            );
            // transformers unties a stored copy that differs.
            for (alias, _) in model.ties.iter().flatten().filter(|(_, first)| *first == name) {
                tensors.remove(alias);
            }
            let tensor = named(name, stored.dtype, &stored.shape);
            tensors.insert(name.clone(), (tensor, Origin { source: 1, stored, within: None }));
        }
        let weights = Box::new(Composed::new(vec![model.weights, saved], tensors.into_values()));
        Ok(Self { weights, ..model })
    }

    /// Drops tensors, if it has them.
    #[must_use]
    pub fn without(self, dropped: &[String]) -> Self {
        let mut tensors = self.by_name();
        let names = Names::new(tensors.keys());
        dropped
            .iter()
            .filter_map(|name| names.find(name))
            .for_each(|name| drop(tensors.remove(name)));
        let weights = Box::new(Composed::new(vec![self.weights], tensors.into_values().map(whole)));
        Self { weights, ..self }
    }

    /// Gives each name of a tied tensor its own copy.
    pub(super) fn untie(mut self) -> Self {
        let tensors = self.by_name();
        let ties = self.ties.replace(BTreeMap::new()).unwrap_or_default();
        let copy = |(to, from): (&String, &String)| {
            let stored = tensors.get(from)?;
            Some((named(to, stored.dtype, &stored.shape), whole(stored.clone()).1))
        };
        // The files may have either name.
        let pairs = ties.iter().flat_map(|(a, b)| [(a, b), (b, a)]);
        let copies = pairs.filter(|(to, _)| !tensors.contains_key(*to)).filter_map(copy);
        let all = tensors.values().cloned().map(whole).chain(copies);
        Self { weights: Box::new(Composed::new(vec![self.weights], all)), is_untied: true, ..self }
    }

    /// Merges the PEFT adapter in a local folder.
    pub fn merge(self, adapter: &Path) -> Result<Self> {
        super::peft::merge_by_name(self, adapter)
    }

    /// The tensors in their stored dtypes, or all floating-point ones in `dtype`.
    pub fn tensors(self, dtype: Option<Dtype>) -> Result<impl Source> {
        let mut tensors = self.stored()?;
        // A new tensor gets the dtype of the largest one that the source has.
        let stored = tensors.iter().filter_map(|(it, _)| Some((it, *self.dtypes.get(&it.fqn)?)));
        let largest =
            stored.filter(|it| is_float(it.1)).max_by_key(|it| it.0.shape.iter().product::<u64>());
        let usual = largest.map(|it| it.1);
        for (tensor, _) in &mut tensors {
            let own = self.dtypes.get(&tensor.fqn).copied();
            let is_cast = is_float(own.unwrap_or(tensor.dtype))
                && !crate::weights::keeps_its_dtype(&tensor.fqn);
            let wanted = if is_cast { dtype.or(own).or(usual) } else { own };
            tensor.dtype = wanted.unwrap_or(tensor.dtype);
        }
        Ok(Composed::new(vec![self.weights], tensors))
    }

    pub(super) fn by_name(&self) -> BTreeMap<String, Tensor> {
        self.weights.tensors().into_iter().map(|it| (it.fqn.clone(), it)).collect()
    }

    fn is_alias(&self, name: &str) -> bool {
        self.ties.as_ref().is_some_and(|ties| ties.contains_key(name))
    }
}

fn is_float(dtype: Dtype) -> bool {
    dtype.torch_name().contains("float") && is_possible(dtype, Dtype::F32)
}

fn named(name: &str, dtype: Dtype, shape: &[u64]) -> Tensor {
    Tensor { fqn: name.into(), path: vec![name.into()], dtype, shape: shape.to_vec() }
}

fn whole(stored: Tensor) -> (Tensor, Origin) {
    (stored.clone(), Origin { source: 0, stored, within: None })
}

/// A test for whether a name is one of `names`, apart from its wrappers.
pub fn selector(names: &[String]) -> impl Fn(&str) -> bool {
    let stems = BTreeSet::from_iter(names.iter().map(|name| stem(name)));
    move |name| stems.contains(stem(name))
}
