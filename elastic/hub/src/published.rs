//! A model as it was published: all of its tensors under their stored names, and its other files.
//!
//! Changes are applied by tensor name, so they need no knowledge of the architecture.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::{Context, Result, bail, ensure};
use dcp::{
    Dtype, Region,
    convert::{Source, Tensor, Views},
    load::convert::{convert, is_possible},
    unstable::{Composed, Dequantized, Origin},
};
use serde_json::Value;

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
        Ok(Self { config, weights, dtypes })
    }

    /// Fails if a tensor does not begin with its `samples`, apart from rounding to 16 bits.
    pub fn check_frozen(&self, samples: &BTreeMap<String, Vec<f32>>) -> Result<()> {
        let tensors = self.weights.tensors();
        let tensors = BTreeMap::from_iter(tensors.iter().map(|it| (&it.fqn, it)));
        let names = Names::new(tensors.keys().copied());
        for (name, expected) in samples {
            let Some(tensor) = names.find(name).map(|name| tensors[name]) else { continue };
            let mut region = Region::whole(&tensor.shape);
            let Some((columns, others)) = region.sizes.split_last_mut() else { continue };
            let is_stored = self.dtypes.get(&tensor.fqn) == Some(&tensor.dtype);
            if !is_stored || !is_possible(tensor.dtype, Dtype::F32) || tensor.shape.contains(&0) {
                continue;
            }
            *columns = (*columns).min(expected.len() as u64);
            others.fill(1);
            let count = *columns as usize;
            let (mut stored, mut wide) = (vec![0; count * tensor.dtype.size()], vec![0; 4 * count]);
            self.weights.read(tensor, &region, &mut stored)?;
            convert(tensor.dtype, &stored, Dtype::F32, &mut wide);
            let values = wide.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes));
            // Half a unit in the last place of bfloat16, and the smallest float16.
            let differs = |(own, it): (f32, &f32)| (own - it).abs() > own.abs() / 256.0 + 6e-8;
            ensure!(
                !values.zip(expected).any(differs),
                "the job's frozen weight {} is not that of the model's files",
                tensor.fqn.escape_debug()
            );
        }
        Ok(())
    }

    /// Replaces tensors by those of `trained`, which `name_of` gives their names in the loaded
    /// model, or else leaves out. The stored tensors of the `tied` names are dropped.
    pub fn replace(
        self,
        trained: Box<dyn Source>,
        name_of: impl Fn(&str) -> Option<String>,
        tied: &[String],
    ) -> Result<Self> {
        let own = |stored: Tensor| {
            (stored.fqn.clone(), (stored.clone(), Origin { source: 0, stored, within: None }))
        };
        let mut tensors = BTreeMap::from_iter(self.weights.tensors().into_iter().map(own));
        let names = Names::new(tensors.keys());
        for name in tied.iter().filter_map(|name| names.find(name)) {
            tensors.remove(name);
        }
        for stored in trained.tensors() {
            let Some(name) = name_of(&stored.fqn) else { continue };
            let parts = match names.find(&name) {
                Some(_) => None,
                None => experts(&name, &stored.shape),
            };
            for (part, shape, within) in
                parts.unwrap_or(vec![(name.clone(), stored.shape.clone(), None)])
            {
                let found = names.find(&part).and_then(|name| tensors.get_mut(name));
                let (tensor, origin) = found.with_context(|| {
                    format!("the model's files have no tensor for {}", name.escape_debug())
                })?;
                ensure!(
                    tensor.shape == shape && is_possible(stored.dtype, tensor.dtype),
                    "{} is {} {shape:?} after training, but {} {:?} in the model's files",
                    part.escape_debug(),
                    stored.dtype.torch_name(),
                    tensor.dtype.torch_name(),
                    tensor.shape
                );
                tensor.dtype = stored.dtype;
                *origin = Origin { source: 1, stored: stored.clone(), within };
            }
        }
        let weights = Box::new(Composed::new(vec![self.weights, trained], tensors.into_values()));
        Ok(Self { weights, ..self })
    }

    /// Merges the PEFT adapter in a local folder.
    pub fn merge(self, adapter: &Path) -> Result<Self> {
        super::peft::merge_by_name(self, adapter)
    }

    /// The tensors in their stored dtypes, or all floating-point ones in `dtype`.
    pub fn tensors(self, dtype: Option<Dtype>) -> impl Source {
        let cast = |stored: Tensor| {
            let own = self.dtypes.get(&stored.fqn).copied().unwrap_or(stored.dtype);
            // Rounding the expert bias would change the routing.
            let is_cast = own.torch_name().contains("float")
                && is_possible(own, Dtype::F32)
                && !stored.fqn.ends_with(".e_score_correction_bias");
            let dtype = dtype.filter(|_| is_cast).unwrap_or(own);
            (Tensor { dtype, ..stored.clone() }, Origin { source: 0, stored, within: None })
        };
        let tensors = Vec::from_iter(self.weights.tensors().into_iter().map(cast));
        Composed::new(vec![self.weights], tensors)
    }
}

/// A tensor's name and shape, and its [`Origin::within`].
type Part = (String, Vec<u64>, Option<[u64; 2]>);

/// The matrices of single experts, which transformers stacks to the tensor `name` as it loads them.
fn experts(name: &str, shape: &[u64]) -> Option<Vec<Part>> {
    let (module, projection) = name.rsplit_once('.').filter(|it| it.0.ends_with(".experts"))?;
    let &[count @ 1..=65_536, rows, columns] = shape else { return None };
    let halves = match projection {
        "gate_up_proj" => vec![("gate_proj", 0), ("up_proj", rows / 2)],
        whole => vec![(whole, 0)],
    };
    let shape = vec![rows / halves.len() as u64, columns];
    let parts = (0..count).flat_map(|expert| halves.iter().map(move |half| (expert, *half)));
    let part = |(expert, (half, first_row))| {
        (format!("{module}.{expert}.{half}.weight"), shape.clone(), Some([expert, first_row]))
    };
    Some(parts.map(part).collect())
}

/// A test for whether a name is one of `names`, apart from its wrappers.
pub fn selector(names: &[String]) -> impl Fn(&str) -> bool {
    let stems = BTreeSet::from_iter(names.iter().map(|name| stem(name)));
    move |name| stems.contains(stem(name))
}
