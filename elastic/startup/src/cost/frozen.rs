//! Splits the cost of a LoRA job into that of the adapters and that of the frozen weights.

use anyhow::Result;
use layouts::{
    cost::Frozen,
    estimate::Estimator,
    mesh::Mesh,
    model::{BaseFormat, Footprint, Outline, Split},
};
use settings::Config;

use crate::model;

/// The bytes of a checkpoint, and the peak memory of a rank on a CPU.
pub fn planned_bytes(config: &Config, mesh: Mesh) -> Result<(f64, f64)> {
    let model = super::model(config, mesh)?;
    Ok((model.run.checkpoint_bytes(), model.memory_of_ranks(mesh, 1).total()))
}

/// [`Config::cost`] without the frozen weights.
pub fn trained_cost(config: &Config, mesh: Mesh) -> Result<Estimator> {
    let run = config.cost(mesh)?;
    if !config.uses_lora() {
        return Ok(run);
    }
    let adapters = model::trained_outline(config)?;
    let mut run = with_parameters(config, run, &adapters);
    if config.lora.dropout > 0.0 {
        count_dropout(&mut run, &adapters);
    }
    Ok(run)
}

/// The cost of a LoRA job's frozen weights. The engine packs them into 4-byte words and shards
/// those like float32 weights, so each word counts as one parameter. The sequence length is 0
/// because [`trained_cost`] already counts the activations.
pub(crate) fn frozen_weights(config: &Config, mesh: Mesh) -> Option<Frozen> {
    let run = config.uses_lora().then(|| config.cost(mesh))?.ok()?;
    let (whole, lora) = (config.outline().ok()?, model::lora_settings(config).ok()?);
    let (mut packed, mut dequantized) = (whole.clone(), 0);
    let packed_params = packed
        .embedding
        .iter_mut()
        .chain(packed.blocks.iter_mut().flatten())
        .chain(&mut packed.head);
    for (packed_param, param) in packed_params.zip(whole.parameters()) {
        let (format, elements) = (lora.format(&param), param.shape.iter().product::<usize>());
        // A record is the smallest run of elements that sharding keeps together.
        let (record_elements, record_bytes) = format.record(run.compute_bytes as usize);
        packed_param.shape = vec![elements.div_ceil(record_elements), record_bytes / 4];
        if format != BaseFormat::Plain {
            dequantized = dequantized.max(size_of::<f32>() * elements / mesh.tensor as usize);
        }
    }
    let run = Estimator { compute_bytes: 4, seq_len: 0, ..with_parameters(config, run, &packed) };
    Some(Frozen { run, dequantized: dequantized as f64 })
}

/// `run` with the parameters of `outline`, adjusted for expert parallelism. Activations stay.
fn with_parameters(config: &Config, run: Estimator, outline: &Outline) -> Estimator {
    let Footprint { parameters, embedding, block, head, .. } =
        config.spread(Footprint::of(outline), Some(outline));
    Estimator { model: Footprint { parameters, embedding, block, head, ..run.model }, ..run }
}

/// Each adapter keeps its own copy of its input, and a mask with a byte for each element. In return,
/// nothing keeps the original inputs, which are the `cheap` activations.
fn count_dropout(run: &mut Estimator, adapters: &Outline) {
    let (bytes, blocks) = (run.compute_bytes as usize, adapters.blocks.len().max(1));
    let inputs = |are_divided: bool| {
        let factors = adapters.blocks.iter().flatten().filter(|it| it.name.contains(".lora_A."));
        let factors = factors.filter(|it| (it.split == Split::Columns) == are_divided);
        factors.map(|it| it.shape[1]).sum::<usize>() * (bytes + 1) / bytes / blocks
    };
    let facts = &mut run.model.facts;
    facts.kept.copied += inputs(false).saturating_sub(2 * facts.dim);
    let gate = (facts.cheap.copied + facts.cheap.divided).saturating_sub(2 * facts.dim);
    facts.kept.divided += inputs(true).saturating_sub(gate);
}
