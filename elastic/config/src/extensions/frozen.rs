//! Splits the cost of a LoRA job into that of the adapters and that of the frozen weights.

use anyhow::Result;
use job::{
    estimate::Run,
    mesh::Mesh,
    model::{BaseFormat, Footprint, Outline},
    unstable::cost::Frozen,
};

use super::Config;

impl Config {
    /// The bytes of a checkpoint, and the peak memory of a rank on a CPU.
    pub fn planned_bytes(&self, mesh: Mesh) -> Result<(f64, f64)> {
        let model = self.cost_model(mesh)?;
        Ok((model.run.checkpoint_bytes(), model.memory_of_ranks(mesh, 1).total()))
    }

    /// [`Self::cost`] without the frozen weights.
    pub fn trained_cost(&self, mesh: Mesh) -> Result<Run> {
        let run = self.cost(mesh)?;
        Ok(if self.uses_lora() { self.with_parameters(run, &self.trained_outline()?) } else { run })
    }

    /// The cost of a LoRA job's frozen weights. The engine packs them into 4-byte words and shards
    /// those like float32 weights, so each word counts as one parameter. The sequence length is 0
    /// because [`Self::trained_cost`] already counts the activations.
    pub(crate) fn frozen(&self, mesh: Mesh) -> Option<Frozen> {
        let run = self.uses_lora().then(|| self.cost(mesh))?.ok()?;
        let (whole, lora) = (self.outline().ok()?, self.lora_settings().ok()?);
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
        let run = Run { compute_bytes: 4, seq_len: 0, ..self.with_parameters(run, &packed) };
        Some(Frozen { run: run.into(), dequantized: dequantized as f64 })
    }

    /// `run` with the parameters of `outline`, adjusted for expert parallelism. Activations stay.
    fn with_parameters(&self, run: Run, outline: &Outline) -> Run {
        let Footprint { parameters, embedding, block, head, .. } =
            self.spread(Footprint::of(outline), Some(outline));
        Run { model: Footprint { parameters, embedding, block, head, ..run.model }, ..run }
    }
}
