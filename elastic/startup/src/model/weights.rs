//! How a job's tensors map to those of a Hugging Face model.

use anyhow::Result;
use dcp::convert::{Source, Tensor, Views};
use hub::{
    merged::{Changes, VOCABULARY},
    weights::{Names, lost_bias_warning},
};
use layouts::model::{Family, Moe};
use settings::Config;

/// The tensor names of a job's model.
pub fn names(config: &Config) -> Result<Names> {
    let shape = config.shape()?;
    let family = Family::named(&shape.name)?;
    Ok(Names { family, heads: shape.n_heads as u64, tied: shape.enable_weight_tying })
}

/// Calls `read` with a Hugging Face model under the job's names.
pub fn with_imported<T>(
    config: &Config,
    model: &dyn Source,
    read: impl FnOnce(&dyn Source) -> T,
) -> Result<T> {
    let imported = names(config)?.import(model)?;
    Ok(read(&fitted(&imported, config)?))
}

/// Adapts the weights in `source` to the job's model. It grows the vocabulary to `model.vocab_size`,
/// and adds zeros for the experts' load-balancing biases if transformers' model has none.
pub fn fitted<'a>(source: &'a dyn Source, config: &Config) -> Result<Views<'a>> {
    let checkpoint = &config.checkpoint;
    let vocab_size = config.model.vocab_size.unwrap_or(0).into();
    let [embedding, _head] = VOCABULARY;
    let lacks_rows = |tensor: &Tensor| {
        tensor.fqn == embedding && tensor.shape.first().is_none_or(|rows| *rows < vocab_size)
    };
    // An optimizer's state cannot grow.
    let is_model_only = checkpoint.initial_load_in_hf
        || (checkpoint.initial_load_model_only && checkpoint.initial_load_path.is_some());
    let mut views = Views::of(source);
    if is_model_only && source.tensors().iter().any(lacks_rows) {
        views = Views::of(Changes { vocab_size, ..Changes::default() }.apply(Box::new(source))?);
    }
    // Only its worker program knows the parameters of a custom model.
    let lacks_biases = !config.is_foreign() && lost_bias_warning(names(config)?.family).is_some();
    if lacks_biases {
        let parameters = config.outline()?.parameters();
        for bias in parameters.iter().filter(|param| Moe::is_balance_bias(&param.name)) {
            views.or_zeros(&bias.name, vec![bias.shape[0] as u64]);
        }
    }
    Ok(views)
}
