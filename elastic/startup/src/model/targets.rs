//! Resolves `lora.target_modules` to the engine's layers, and notes where PEFT would choose others.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use hub::peft::is_selected;
use layouts::model::{Declaration, Moe};
use settings::Config;

use super::weights;

/// All linear layers but the output head.
const ALL_LINEAR: &str = "all-linear";

/// transformers' usual names of linear layers, and ours. They hold for every family.
const MODULES: [(&str, &str); 14] = [
    ("qkv_proj", "wq wk wv"),
    ("gate_up_proj", "w1 w3"),
    ("q_proj", "wq"),
    ("k_proj", "wk"),
    ("v_proj", "wv"),
    ("o_proj", "wo"),
    ("gate_proj", "w1"),
    ("down_proj", "w2"),
    ("up_proj", "w3"),
    ("q_a_proj", "wq_a"),
    ("q_b_proj", "wq_b"),
    ("kv_a_proj_with_mqa", "wkv_a"),
    ("kv_b_proj", "wkv_b"),
    ("lm_head", "output"),
];

/// What `lora.target_modules` means for a model.
#[derive(Default)]
pub(crate) struct Targets {
    /// Suffixes of the engine's names for the layers that get adapters.
    pub(crate) modules: BTreeSet<String>,
    /// The layers that only PEFT would adapt, and those that only we adapt, by transformers' names.
    left_out: BTreeSet<String>,
    added: BTreeSet<String>,
    /// A name of which no layer gets an adapter.
    pub(crate) idle: Option<String>,
}

/// A weight matrix, or the stacked matrices of routed experts.
struct Layer {
    /// Our name, if it can have an adapter.
    ours: Option<String>,
    /// transformers' names, without the block's prefix. `*` stands for the index of an expert.
    theirs: Vec<String>,
    is_in_block: bool,
}

pub(crate) fn lora_targets(config: &Config) -> Result<Targets> {
    let layers = layers(config)?;
    let mut targets = Targets::default();
    let mut in_peft = BTreeSet::new();
    for name in &config.lora.target_modules.0 {
        let selected = Vec::from_iter(layers.iter().filter(|layer| layer.peft_selects(name)));
        let usual = usual_modules(config, name);
        let exists = |suffix: &String| layers.iter().any(|layer| layer.is_adapted_by(suffix));
        // Prefer the usual translation. If the model lacks those layers, select as PEFT does.
        if usual.iter().all(exists) {
            // torchtitan's names mean nothing to PEFT.
            if usual_name(name).is_none() {
                let own = layers.iter().filter(|layer| layer.is_adapted_by(name));
                in_peft.extend(own.map(Layer::title));
            }
            targets.modules.extend(usual);
        } else if selected.is_empty() {
            bail!("lora.target_modules has {name:?}: {}", choices(&layers));
        } else {
            targets.modules.extend(selected.iter().filter_map(|layer| layer.ours.clone()));
            if selected.iter().all(|layer| layer.ours.is_none()) {
                targets.idle = Some(name.clone());
            }
        }
        in_peft.extend(selected.into_iter().map(Layer::title));
    }
    let is_adapted =
        |layer: &&Layer| targets.modules.iter().any(|suffix| layer.is_adapted_by(suffix));
    let adapted = BTreeSet::from_iter(layers.iter().filter(is_adapted).map(Layer::title));
    if adapted.is_empty() {
        let names = &config.lora.target_modules.0;
        bail!("lora.target_modules = {names:?}: {}", choices(&layers));
    }
    targets.left_out = &in_peft - &adapted;
    targets.added = &adapted - &in_peft;
    Ok(targets)
}

/// Translates a name in [`MODULES`] to the engine's names. Any other name is taken as ours.
fn usual_modules(config: &Config, name: &str) -> Vec<String> {
    let latent = config.architecture().ok().and_then(|model| model.attention.latent);
    // Latent attention computes queries, keys and values in these layers.
    let module = |ours| match (ours, &latent) {
        ("wq", Some(latent)) if latent.q_lora_rank > 0 => "wq_b",
        ("wk" | "wv", Some(_)) => "wkv_b",
        _ => ours,
    };
    usual_name(name).unwrap_or(name).split(' ').map(module).map(String::from).collect()
}

/// The layers of the embedding, the head, and each kind of block.
fn layers(config: &Config) -> Result<Vec<Layer>> {
    let model = config.outline()?;
    let names = weights::names(config)?;
    let is_matrix =
        |param: &&Declaration| param.shape.len() == if Moe::is_expert(&param.name) { 3 } else { 2 };
    let mut seen = BTreeSet::new();
    let mut layers = Vec::new();
    for (index, unit) in model.units().enumerate() {
        let is_in_block = (1..=model.blocks.len()).contains(&index);
        for param in unit.iter().filter(is_matrix) {
            let ours = if is_in_block { strip_block(&param.name) } else { &param.name };
            if !seen.insert(ours.to_owned()) {
                continue;
            }
            let module = |weight: &String| {
                let weight = if is_in_block { strip_block(weight) } else { weight };
                weight.trim_end_matches(".weight").to_owned()
            };
            let is_linear = index > 0 && param.linear_module().is_some();
            layers.push(Layer {
                ours: is_linear.then(|| module(&param.name)),
                theirs: names.in_transformers(&param.name).iter().map(module).collect(),
                is_in_block,
            });
        }
    }
    Ok(layers)
}

impl Targets {
    /// Notes for the user on the differences from PEFT.
    pub(crate) fn notes(&self) -> Vec<String> {
        let list = |names: &BTreeSet<String>| Vec::from_iter(names.iter().cloned()).join(", ");
        let mut notes = Vec::new();
        if !self.left_out.is_empty() {
            notes.push(format!(
                "lora.target_modules leaves out {}: routed experts, routers and embeddings get no \
                 adapters, although PEFT can adapt them",
                list(&self.left_out)
            ));
        }
        if !self.added.is_empty() {
            notes.push(format!(
                "lora.target_modules also adapts {}, which these names do not select in PEFT",
                list(&self.added)
            ));
        }
        notes
    }
}

impl Layer {
    fn peft_selects(&self, target: &str) -> bool {
        if target == ALL_LINEAR {
            return self.is_in_block;
        }
        let selects = |name: &str| is_selected(name, target);
        self.theirs.iter().any(|name| selects(name) || selects(&name.replace(".*.", ".")))
    }

    fn is_adapted_by(&self, suffix: &str) -> bool {
        self.ours.as_ref().is_some_and(|ours| is_selected(ours, suffix))
    }

    /// Its name in messages. All matrices of routed experts share one.
    fn title(&self) -> String {
        let name = self.theirs.last().or(self.ours.as_ref()).map_or("", String::as_str);
        name.split(".*.").next().unwrap_or_default().to_owned()
    }
}

fn usual_name(name: &str) -> Option<&'static str> {
    let bare = name.trim_start_matches("self_attn.").trim_start_matches("mlp.");
    MODULES.iter().find(|(theirs, _)| *theirs == bare).map(|(_, ours)| *ours)
}

/// A name without the prefix of its block, such as `layers.3.`.
fn strip_block(name: &str) -> &str {
    let index = name.split('.').find(|part| part.parse::<u32>().is_ok());
    index.and_then(|index| name.split_once(&format!(".{index}."))).map_or(name, |(_, rest)| rest)
}

fn choices(layers: &[Layer]) -> String {
    let linear = layers.iter().filter(|layer| layer.ours.is_some());
    let names = Vec::from_iter(BTreeSet::from_iter(linear.map(Layer::title))).join(", ");
    format!(
        "the model's linear layers are {names}; give the ends of such names, or \
         {ALL_LINEAR}. Regular expressions, single blocks and embeddings are not supported"
    )
}
