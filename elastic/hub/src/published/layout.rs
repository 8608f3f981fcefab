//! Where the tensors of a model that transformers has loaded lie in the model's files.
//!
//! transformers renames, stacks, splits and transposes tensors as it loads them. A [`Model`] is
//! changed under the loaded names, and gets the stored ones back when it is written.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use dcp::{
    Dtype, Region,
    convert::{
        Tensor,
        composed::{Block, Composed, Origin},
    },
};
use serde::Deserialize;

use super::{Model, Names, named, say_once, whole};

/// Bounds the pieces that are made for a description with absurd shapes.
const MAX_EXPERTS: u64 = 1 << 16;

/// What `_model/layout.py` records of a script's model. It is empty up to 0.5.0.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Layout {
    /// The tensors that the job's configuration gives the model, by their names without adapters.
    pub tensors: BTreeMap<String, Loaded>,
    /// For each further name that the configuration gives a tensor, its first name.
    ties: BTreeMap<String, String>,
    /// The stored tensors that only the source's configuration has.
    removed: Vec<String>,
}

/// A tensor of the loaded model.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Loaded {
    /// Its name in the checkpoint, unless it is quantized or the script has deleted it.
    pub key: Option<String>,
    pub(super) shape: Vec<u64>,
    /// The source's configuration lacks it, or gives it another shape.
    pub(super) is_new: bool,
    /// The rows that an adapter's trained tokens replace, and the checksum with zeros in them.
    pub(super) tokens: Option<(Vec<u64>, String)>,
    /// Empty if transformers does more to it than to move blocks.
    pieces: Vec<Piece>,
}

/// A block that a stored tensor and a loaded one have in common.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Piece {
    /// The stored tensor. With a `*`, there is one for each matrix of the loaded stack.
    name: String,
    shape: Vec<u64>,
    /// The block in the stored tensor.
    offsets: Vec<u64>,
    sizes: Vec<u64>,
    /// Its offsets in the loaded tensor, which may have a further first dimension.
    at: Vec<u64>,
    is_transposed: bool,
}

/// A stored tensor's name and shape, and its block of a loaded one.
pub(super) type Place = (String, Vec<u64>, Block);

impl Loaded {
    fn places(&self) -> Result<Vec<Place>> {
        let mut places = Vec::new();
        for Piece { name, shape, offsets, sizes, at, is_transposed } in self.pieces.clone() {
            let mut loaded = Region { offsets: at, sizes: sizes.clone() };
            loaded.sizes.splice(..0, (sizes.len() < self.shape.len()).then_some(1));
            let is_transposed = is_transposed && sizes.len() > 1 && swap_last(&mut loaded.sizes);
            let own = Region { offsets, sizes };
            let count = if name.contains('*') { *self.shape.first().unwrap_or(&1) } else { 1 };
            let fits = own.fits(&shape) && loaded.fits(&self.shape) && count <= MAX_EXPERTS;
            ensure!(fits, "the description of {} is invalid", name.escape_debug());
            for index in 0..count {
                let mut block = Block { own: own.clone(), stored: loaded.clone(), is_transposed };
                block.stored.offsets.iter_mut().take(1).for_each(|first| *first += index);
                places.push((name.replace('*', &index.to_string()), shape.clone(), block));
            }
        }
        Ok(places)
    }
}

impl Model {
    /// Gives the model the tensors of a script's. Those that its files lack are matched by name.
    pub fn load(mut self, layout: &Layout) -> Result<Self> {
        if layout.tensors.is_empty() && layout.removed.is_empty() {
            return Ok(self);
        }
        self = self.without(&layout.removed).rearrange(&layout.tensors, &layout.ties)?;
        self.ties = (!layout.tensors.is_empty()).then(|| layout.ties.clone());
        let key = |name| layout.tensors.get(name).and_then(|it: &Loaded| it.key.as_ref());
        let is_split = |(alias, first)| key(alias).zip(key(first)).is_some_and(|(a, b)| a != b);
        Ok(if layout.ties.iter().any(is_split) { self.untie() } else { self })
    }

    /// Stacks the matrices of single experts as transformers does for most models, to those of
    /// `names` that the model lacks.
    pub(crate) fn stack_experts(self, names: impl IntoIterator<Item = String>) -> Result<Self> {
        let tensors = self.by_name();
        let stored = Names::new(tensors.keys());
        let stack = |name: String| {
            let (module, projection) = name.rsplit_once('.')?;
            (module.ends_with(".experts") && stored.find(&name).is_none()).then_some(())?;
            let halves = match projection {
                "gate_up_proj" => vec!["gate_proj", "up_proj"],
                whole => vec![whole],
            };
            let find = |index: u64| stored.find(&format!("{module}.{index}.{}.weight", halves[0]));
            let &[rows, columns] = &tensors[find(0)?].shape[..] else { return None };
            let piece = |(half, index)| Piece {
                name: format!("{module}.*.{half}.weight"),
                shape: vec![rows, columns],
                offsets: vec![0, 0],
                sizes: vec![rows, columns],
                at: vec![0, index * rows, 0],
                is_transposed: false,
            };
            let shape =
                vec![(0..).map_while(find).count() as u64, halves.len() as u64 * rows, columns];
            let pieces = halves.iter().zip(0..).map(piece).collect();
            Some((name.clone(), Loaded { shape, pieces, ..Loaded::default() }))
        };
        let stacks = BTreeMap::from_iter(names.into_iter().filter_map(stack));
        self.rearrange(&stacks, &BTreeMap::new())
    }

    fn rearrange(
        mut self,
        loaded: &BTreeMap<String, Loaded>,
        ties: &BTreeMap<String, String>,
    ) -> Result<Self> {
        let files = self.by_name();
        let names = Names::new(files.keys());
        let mut tensors = Vec::new();
        let mut used = BTreeSet::new();
        let mut unknown = None;
        for (name, it) in loaded {
            let mut places = it.places()?;
            let mut origins = Vec::new();
            for (own, shape, block) in &mut places {
                let Some(stored) = names.find(own).map(|name| &files[name]) else { continue };
                own.clone_from(&stored.fqn);
                // transformers takes Qwen3-VL's experts in either orientation.
                let mut turned = shape.clone();
                let is_whole = shape.len() == 3 && *shape == it.shape && *shape == block.own.sizes;
                if is_whole
                    && *shape != stored.shape
                    && swap_last(&mut turned)
                    && turned == stored.shape
                {
                    block.own = Region::whole(&turned);
                    block.is_transposed = true;
                    *shape = turned;
                }
                if *shape == stored.shape {
                    let within = Some(block.reversed());
                    origins.push(Origin { source: 0, stored: stored.clone(), within });
                }
            }
            if !origins.is_empty() && origins.len() == places.len() {
                let dtype = origins[0].stored.dtype;
                let is_mixed = origins.iter().any(|it| it.stored.dtype != dtype);
                let tensor = named(name, if is_mixed { Dtype::F32 } else { dtype }, &it.shape);
                tensors.extend(origins.into_iter().map(|origin| (tensor.clone(), origin)));
            } else if places.is_empty() || !(it.is_new || ties.contains_key(name)) {
                if names.find(name).is_none() {
                    unknown = unknown.or(it.key.as_ref());
                }
                continue;
            }
            used.extend(places.iter().map(|place| place.0.clone()).chain([name.clone()]));
            self.places.insert(name.clone(), (it.shape.clone(), places));
        }
        if let Some(key) = unknown.map(|it| it.escape_debug()) {
            say_once(format!("warning: cannot compare the job's {key} with the model's files"));
        }
        tensors.extend(files.into_values().filter(|it| !used.contains(&it.fqn)).map(whole));
        Ok(Self { weights: Box::new(Composed::new(vec![self.weights], tensors)), ..self })
    }

    /// The tensors under their stored names, and where they are in the loaded ones.
    pub(super) fn stored(&self) -> Result<Vec<(Tensor, Origin)>> {
        let mut all = Vec::new();
        let mut lacking = BTreeMap::new();
        for loaded in self.weights.tensors() {
            let Some((_, places)) = self.places.get(&loaded.fqn) else {
                all.push(whole(loaded));
                continue;
            };
            for (name, shape, block) in places {
                let rest = lacking.entry(name).or_insert(Region::whole(shape).elements());
                *rest = rest.wrapping_sub(block.own.elements());
                let origin =
                    Origin { source: 0, stored: loaded.clone(), within: Some(block.clone()) };
                all.push((named(name, loaded.dtype, shape), origin));
            }
        }
        if let Some((name, _)) = lacking.iter().find(|(_, rest)| **rest != 0) {
            bail!(
                "the job's tensors do not add up to {} of the model's files",
                name.escape_debug()
            );
        }
        Ok(all)
    }
}

/// Swaps the last two values, if there are two.
fn swap_last(values: &mut [u64]) -> bool {
    values.last_chunk_mut::<2>().map(|last| last.reverse()).is_some()
}
