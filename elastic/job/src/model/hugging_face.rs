//! Reads and writes `config.json` with the meanings and defaults of transformers. A key that
//! changes the computation is either honored or refused by name.

use serde_json::{Value, json};

use super::{FAMILIES, Family, LLAMA_3_1, PRETRAINED, RopeScaling, Shape};

/// A family's format in transformers.
#[derive(Debug)]
pub struct Format {
    /// `model_type`.
    pub model_type: &'static str,
    /// The causal language model's class.
    pub architecture: &'static str,
    /// Tensors of a layer beyond those of the family's [`Block`](super::Block): the name in
    /// transformers, the parameters that it concatenates, and whether it is transposed.
    pub layer_tensors: &'static [(&'static str, &'static [&'static str], bool)],
    /// The values of absent keys.
    pub(super) defaults: fn() -> Value,
    pub(super) read: fn(&Keys) -> Result<Pretrained, String>,
    pub(super) write: fn(&Shape) -> Value,
}

/// What a `config.json` says.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Pretrained {
    /// The architecture and its sizes.
    pub shape: Shape,
    /// The attention window, if any layer has one.
    pub sliding_window: Option<usize>,
    /// The token whose embedding gets no gradient.
    pub padding_idx: Option<usize>,
    /// Dropout probabilities other than zero, as `key = value`.
    pub dropout: Vec<String>,
}

/// The family of a `config.json`.
///
/// # Errors
/// Names a `model_type` that no family has.
pub fn family(config: &Value) -> Result<&'static Family, String> {
    let kind = &config["model_type"];
    let types = FAMILIES.iter().map(|family| family.hugging_face.model_type);
    FAMILIES.iter().copied().find(|family| kind == family.hugging_face.model_type).ok_or_else(
        || {
            let mut types: Vec<_> = types.collect();
            types.sort_unstable();
            types.dedup();
            format!("model_type = {kind}: the supported types are {}", types.join(", "))
        },
    )
}

/// Reads a `config.json`.
///
/// # Errors
/// Names the first key that is invalid or not implemented.
pub fn read(config: &Value) -> Result<Pretrained, String> {
    let family = family(config)?;
    let keys = Keys(merged((family.hugging_face.defaults)(), config.clone()));
    if !keys.get("quantization_config").is_null() {
        return Err("quantization_config is set: use the unquantized model".into());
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
    Ok(model)
}

impl Format {
    /// `config` with the keys that describe `shape`.
    #[must_use]
    pub fn describe(&self, shape: &Shape, config: Value) -> Value {
        let common = json!({
            "architectures": [self.architecture],
            "model_type": self.model_type,
            "vocab_size": shape.vocab_size,
            "tie_word_embeddings": shape.enable_weight_tying,
        });
        merged(merged(config, common), (self.write)(shape))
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

    /// Base and scaling of RoPE, in the spelling of transformers 4 or 5.
    pub(super) fn rope(&self) -> Result<(f64, Option<RopeScaling>), String> {
        const ORIGINAL: &str = "original_max_position_embeddings";
        let is_set = |key: &&str| ![Value::Null, json!({})].contains(self.get(key));
        let section = ["rope_scaling", "rope_parameters"].into_iter().find(is_set);
        let given = section.map_or(json!({}), |key| self.get(key).clone());
        let section = section.unwrap_or_default();
        if given.as_object().is_none_or(|keys| keys.values().any(Value::is_object)) {
            return Err(self.refuse(section, "must be one set of parameters for all layers"));
        }
        let inherited = json!({
            "rope_type": given.get("type").unwrap_or(&json!("default")),
            "rope_theta": self.get("rope_theta"),
            "partial_rotary_factor": self.get("partial_rotary_factor"),
            ORIGINAL: self.get("max_position_embeddings"),
        });
        let rope = Self(merged(inherited, given));
        rope.only("partial_rotary_factor", &[json!(1.0), json!(1), Value::Null])?;
        let scaling = || match rope.get("rope_type").as_str() {
            Some("default") => Ok(None),
            Some("linear") => Ok(Some(RopeScaling {
                factor: rope.number("factor")?,
                original_context: 0,
                ..LLAMA_3_1
            })),
            Some("llama3") => Ok(Some(RopeScaling {
                factor: rope.number("factor")?,
                low_freq_factor: rope.number("low_freq_factor")?,
                high_freq_factor: rope.number("high_freq_factor")?,
                original_context: self.optional_size(ORIGINAL)?.unwrap_or(rope.size(ORIGINAL)?),
            })),
            _ => Err(rope.refuse("rope_type", "only default, linear and llama3 are supported")),
        };
        let scaling = scaling().map_err(|why: String| format!("{section}.{why}"))?;
        Ok((rope.number("rope_theta")?, scaling.filter(|scaling| scaling.factor != 1.0)))
    }
}

/// The value of `rope_scaling`.
pub(super) fn rope_scaling(scaling: RopeScaling) -> Value {
    if scaling.original_context == 0 {
        return json!({"rope_type": "linear", "factor": scaling.factor});
    }
    json!({
        "rope_type": "llama3",
        "factor": scaling.factor,
        "low_freq_factor": scaling.low_freq_factor,
        "high_freq_factor": scaling.high_freq_factor,
        "original_max_position_embeddings": scaling.original_context,
    })
}
