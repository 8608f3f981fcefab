//! Reads and writes `config.json` with the meanings and defaults of transformers. A key that
//! changes the computation is either honored or refused by name.

mod rope;
pub mod tying;

use serde_json::{Value, json};

pub(super) use self::rope::rope_scaling;
use super::{FAMILIES, Family, Features, PRETRAINED, Shape, layers};

/// As many as `model.n_layers` allows.
const MAX_LAYERS: u64 = 1 << 16;

pub(super) type Row = (&'static str, &'static [&'static str], bool);

/// A family's format in transformers.
#[derive(Debug)]
pub struct Format {
    /// `model_type`.
    pub model_type: &'static str,
    /// The causal language model's class.
    pub architecture: &'static str,
    /// Tensors of a layer beyond those of the family's [`Block`](super::Block): the name in
    /// transformers, the parameters that it concatenates, and whether it is transposed.
    pub layer_tensors: &'static [Row],
    /// The values of absent keys.
    pub(super) defaults: fn() -> Value,
    pub(super) read: fn(&Keys) -> Result<Pretrained, String>,
    pub(super) write: fn(&Pretrained) -> Value,
}

/// What a `config.json` says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pretrained {
    /// The architecture and its sizes.
    pub shape: Shape,
    /// Its experts and attention variants.
    pub features: Features,
    /// The token whose embedding gets no gradient.
    pub padding_idx: Option<usize>,
    /// Dropout probabilities other than zero, as `key = value`.
    pub dropout: Vec<String>,
    /// transformers loads the file as a multimodal model, whose layers have other names.
    pub is_nested: bool,
}

impl Pretrained {
    /// A model without padding token and dropout.
    #[must_use]
    pub fn new(shape: Shape, features: Features) -> Self {
        Self { shape, features, ..Self::default() }
    }

    /// The factor on the attention logits.
    pub(super) fn attention_multiplier(&self) -> f64 {
        match self.features.attention_multiplier {
            0.0 => (self.shape.head_dim() as f64).powf(-0.5),
            given => given,
        }
    }

    pub(super) fn set_attention_multiplier(&mut self, factor: f64) {
        self.features.attention_multiplier = 0.0;
        if factor != self.attention_multiplier() {
            self.features.attention_multiplier = factor;
        }
    }

    /// The RoPE base of the layers with a sliding window.
    pub(super) fn sliding_rope_theta(&self) -> f64 {
        match self.features.sliding_rope_theta {
            0.0 => self.shape.rope_theta.unwrap_or_default(),
            given => given,
        }
    }

    /// Reads the sliding window and its layers, which are `default` if `layer_types` is absent.
    pub(super) fn read_sliding_layers(
        &mut self,
        keys: &Keys,
        default: String,
    ) -> Result<(), String> {
        let sliding =
            keys.layer_types("sliding_attention", self.shape.n_layers)?.unwrap_or(default);
        if !sliding.is_empty() {
            self.features.sliding_window = keys.size("sliding_window")?;
            self.features.sliding_layers = sliding;
        }
        Ok(())
    }
}

/// The `config.json` of what is imported: the dequantized language model, without multi-token
/// prediction.
#[must_use]
pub fn imported(config: &Value) -> Value {
    let mut config = if config["model_type"] == "llama4" {
        let text = merged(json!({}), config["text_config"].clone());
        merged(text, json!({"model_type": "llama4_text", "architectures": ["Llama4ForCausalLM"]}))
    } else if config["model_type"] == "gemma3" {
        let shared = ["bos_token_id", "eos_token_id", "pad_token_id", "torch_dtype", "dtype"];
        let shared = shared.into_iter().filter_map(|key| Some((key, config.get(key)?.clone())));
        let text = merged(shared.collect(), config["text_config"].clone());
        merged(text, json!({"model_type": "gemma3_text", "architectures": ["Gemma3ForCausalLM"]}))
    } else {
        config.clone()
    };
    if let Some(keys) = config.as_object_mut() {
        keys.remove("quantization_config");
        // `auto_map` names Python files of the repository, which an import does not copy.
        if keys.get("model_type").is_some_and(|kind| kind == "deepseek_v3" || kind == "phi3") {
            keys.remove("auto_map");
            keys.entry("num_nextn_predict_layers").and_modify(|count| *count = json!(0));
        }
        // The first Llama 4 files have an integer, which transformers now rejects.
        if let Some(tuning) = keys.get_mut("attn_temperature_tuning").filter(|it| it.is_number()) {
            *tuning = json!(tuning.as_f64() != Some(0.0));
        }
    }
    config
}

/// Checks that the weights are unquantized, or can be dequantized.
pub fn check_quantization(config: &Value) -> Result<(), String> {
    let settings = &config["quantization_config"];
    let method = &settings["quant_method"];
    let is_block_fp8 = method == "fp8" && settings["weight_block_size"] == json!([128, 128]);
    if settings.is_null() || is_block_fp8 || method == "mxfp4" {
        return Ok(());
    }
    Err(format!(
        "quantization_config has quant_method = {method}, but only mxfp4 and fp8 with 128 × 128 \
         blocks can be imported: use the unquantized model"
    ))
}

/// The family of a `config.json`. Fails if no family has its `model_type`.
pub fn family(config: &Value) -> Result<&'static Family, String> {
    let kind = &imported(config)["model_type"];
    let found = FAMILIES.iter().copied().find(|family| kind == family.hugging_face.model_type);
    found.ok_or_else(|| {
        let mut types: Vec<_> = FAMILIES.iter().map(|it| it.hugging_face.model_type).collect();
        // `imported` takes the text model out of these.
        types.extend(["gemma3", "llama4"]);
        types.sort_unstable();
        types.dedup();
        format!("model_type = {kind}: the supported types are {}", types.join(", "))
    })
}

/// Reads a `config.json`. Fails at the first key that is invalid or not implemented.
pub fn read(config: &Value) -> Result<Pretrained, String> {
    let family = family(config)?;
    let keys = Keys(merged((family.hugging_face.defaults)(), imported(config)));
    check_quantization(config)?;
    if keys.get("num_hidden_layers").as_u64() > Some(MAX_LAYERS) {
        return Err(keys.refuse("num_hidden_layers", &format!("must be at most {MAX_LAYERS}")));
    }
    keys.only("is_causal", &[json!(true)])?;
    keys.only("per_layer_config", &[Value::Null, json!({})])?;
    keys.only("pruned_heads", &[Value::Null, json!({})])?;
    let mut model = (family.hugging_face.read)(&keys)?;
    model.shape = Shape {
        name: family.name.into(),
        flavor: PRETRAINED.into(),
        vocab_size: keys.size("vocab_size")?,
        enable_weight_tying: keys.flag("tie_word_embeddings")?,
        ..model.shape
    };
    model.shape.validate().map_err(|error| error.to_string())?;
    Ok(Pretrained { is_nested: config["model_type"] == "gemma3", ..model })
}

impl Format {
    /// `config` with the keys that describe `model`.
    #[must_use]
    pub fn describe(&self, model: &Pretrained, config: Value) -> Value {
        let shape = &model.shape;
        let common = json!({
            "architectures": [self.architecture],
            "model_type": self.model_type,
            "vocab_size": shape.vocab_size,
            "tie_word_embeddings": shape.enable_weight_tying,
        });
        let mut config = merged(merged(config, common), (self.write)(model));
        // The family's default may lie outside this vocabulary.
        if config.get("pad_token_id").is_none() && (self.defaults)()["pad_token_id"].is_number() {
            config["pad_token_id"] = json!(model.padding_idx);
        }
        config
    }
}

/// The keys of `over`, and those of `base` that it lacks.
pub(super) fn merged(mut base: Value, over: Value) -> Value {
    if let (Value::Object(base), Value::Object(over)) = (&mut base, over) {
        base.extend(over);
    }
    base
}

/// Typed access to a JSON object.
pub(super) struct Keys(Value);

impl Keys {
    /// Null if the key is absent.
    pub(super) fn get(&self, key: &str) -> &Value {
        &self.0[key]
    }

    pub(super) fn refuse(&self, key: &str, why: &str) -> String {
        format!("{key} = {}: {why}", self.get(key))
    }

    pub(super) fn size(&self, key: &str) -> Result<usize, String> {
        let size = self.get(key).as_u64().filter(|size| (1..=1 << 31).contains(size));
        let why = "must be an integer from 1 to 2147483648";
        size.map(|size| size as usize).ok_or_else(|| self.refuse(key, why))
    }

    pub(super) fn optional_size(&self, key: &str) -> Result<Option<usize>, String> {
        (!self.get(key).is_null()).then(|| self.size(key)).transpose()
    }

    /// A size that may be 0 or null.
    pub(super) fn count(&self, key: &str) -> Result<usize, String> {
        if self.get(key) == 0 { Ok(0) } else { Ok(self.optional_size(key)?.unwrap_or(0)) }
    }

    /// A number that has a `default` for 0 and null.
    pub(super) fn number_or(&self, key: &str, default: f64) -> Result<f64, String> {
        let value = self.get(key);
        if value.is_null() || value.as_f64() == Some(0.0) { Ok(default) } else { self.number(key) }
    }

    pub(super) fn indexes(&self, key: &str) -> Result<Option<Vec<usize>>, String> {
        serde_json::from_value(self.get(key).clone())
            .map_err(|_| self.refuse(key, "must be a list of non-negative integers"))
    }

    /// The layers that `layer_types` lists as `kind`, in the syntax of [`layers`]. `None` if unset.
    pub(super) fn layer_types(&self, kind: &str, count: usize) -> Result<Option<String>, String> {
        let is_known = |given: &Value| given == "full_attention" || given == kind;
        match self.get("layer_types") {
            Value::Null => Ok(None),
            Value::Array(kinds) if kinds.len() == count && kinds.iter().all(is_known) => {
                Ok(Some(layers::text(count, |layer| kinds[layer] == kind)))
            }
            _ => Err(self.refuse(
                "layer_types",
                &format!("must list full_attention or {kind} for {count} layers"),
            )),
        }
    }

    /// The size under `alias` if there is one, and otherwise under `key`.
    pub(super) fn aliased_size(&self, key: &str, alias: &str) -> Result<usize, String> {
        self.optional_size(alias)?.map_or_else(|| self.size(key), Ok)
    }

    /// transformers adds the auxiliary loss only if it returns the router's logits.
    pub(super) fn aux_loss_coeff(&self) -> Result<f64, String> {
        if self.flag("output_router_logits")? {
            self.number_or("router_aux_loss_coef", 0.0)
        } else {
            Ok(0.0)
        }
    }

    /// A copy in which `key` has a `default` for null.
    pub(super) fn or(&self, key: &str, default: Value) -> Self {
        self.with(key, if self.get(key).is_null() { default } else { self.get(key).clone() })
    }

    /// A copy in which `key` has this value.
    pub(super) fn with(&self, key: &str, value: Value) -> Self {
        Self(merged(self.0.clone(), json!({key: value})))
    }

    /// Reads a list of positive numbers, and joins them with commas.
    pub(super) fn numbers(&self, key: &str) -> Result<String, String> {
        let numbers = serde_json::from_value::<Vec<f64>>(self.get(key).clone()).ok();
        let numbers = numbers.filter(|all| !all.is_empty() && all.iter().all(|it| *it > 0.0));
        let text = numbers.map(|all| Vec::from_iter(all.iter().map(f64::to_string)).join(","));
        text.ok_or_else(|| self.refuse(key, "must be a list of positive numbers"))
    }

    /// For each of `count` layers, whether it has RoPE.
    pub(super) fn rotating_layers(&self, count: usize) -> Result<Vec<bool>, String> {
        // Despite its name, the list has a 1 for each layer with RoPE.
        match self.indexes("no_rope_layers")?.unwrap_or_default() {
            listed if listed.len() >= count => {
                Ok(listed[..count].iter().map(|it| *it != 0).collect())
            }
            listed if listed.is_empty() => {
                let interval = self.size("no_rope_layer_interval")?;
                Ok((1..=count).map(|number| !number.is_multiple_of(interval)).collect())
            }
            _ => Err(self.refuse("no_rope_layers", &format!("must list all {count} layers"))),
        }
    }

    pub(super) fn number(&self, key: &str) -> Result<f64, String> {
        let number = self.get(key).as_f64().filter(|number| *number > 0.0);
        number.ok_or_else(|| self.refuse(key, "must be a positive number"))
    }

    pub(super) fn flag(&self, key: &str) -> Result<bool, String> {
        match self.get(key) {
            Value::Null => Ok(false),
            value => value.as_bool().ok_or_else(|| self.refuse(key, "must be true or false")),
        }
    }

    /// Requires that the key is absent, or has one of several equivalent values.
    pub(super) fn only(&self, key: &str, values: &[Value]) -> Result<(), String> {
        if self.0.get(key).is_none_or(|value| values.contains(value)) {
            return Ok(());
        }
        Err(self.refuse(key, &format!("only {} is supported", values[0])))
    }

    pub(super) fn dropout(&self, keys: &[&str]) -> Vec<String> {
        let values = keys.iter().map(|key| (key, self.get(key)));
        let active = values.filter(|(_, value)| !value.is_null() && value.as_f64() != Some(0.0));
        active.map(|(key, value)| format!("{key} = {value}")).collect()
    }

    /// `pad_token_id`, which counts from the end if it is negative.
    pub(super) fn padding_idx(&self) -> Result<Option<usize>, String> {
        let (value, size) = (self.get("pad_token_id"), self.size("vocab_size")? as i64);
        match value.as_i64() {
            Some(id) if (-size..size).contains(&id) => Ok(Some(id.rem_euclid(size) as usize)),
            _ if value.is_null() => Ok(None),
            _ => Err(self.refuse("pad_token_id", "must be a token of the vocabulary")),
        }
    }
}

/// Null for 0.
pub(super) fn nonzero<T: Default + PartialEq>(number: T) -> Option<T> {
    (number != T::default()).then_some(number)
}

/// The value of `layer_types` for a model with sliding windows.
pub(super) fn layer_types(Pretrained { shape, features, .. }: &Pretrained) -> Vec<&'static str> {
    let sliding = layers::parse(&features.sliding_layers, shape.n_layers);
    let sliding = sliding.filter(|_| features.sliding_window > 0).unwrap_or_default();
    let kind =
        |layer| if sliding.contains(&layer) { "sliding_attention" } else { "full_attention" };
    (0..shape.n_layers).map(kind).collect()
}
