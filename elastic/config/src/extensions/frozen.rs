//! Splits the cost of a LoRA job into that of the adapters and that of the frozen weights.

use job::{
    estimate::{Memory, Run},
    mesh::Mesh,
    model::{BaseFormat, Footprint, Outline},
    spec::Sharding,
};

use super::Config;

/// Bytes of frozen weights; all zero without LoRA.
#[derive(Clone, Copy, Debug, Default)]
pub struct Frozen {
    /// Of the whole model.
    pub total: f64,
    /// Of a rank's shard.
    pub shard: f64,
    /// On a rank's device, with gathered and dequantized copies.
    device: f64,
    /// That a rank sends in the all-gathers of a step.
    pub gathered: f64,
    /// The part of those that goes to other nodes.
    pub to_other_nodes: f64,
}

impl Frozen {
    /// The `memory` of so many ranks, with their frozen weights.
    pub fn added_to(&self, memory: Memory, ranks: u32) -> Memory {
        Memory { weights: memory.weights + self.device * f64::from(ranks), ..memory }
    }
}

impl Config {
    /// The bytes of a checkpoint, and the peak memory of a rank on a CPU.
    ///
    /// # Errors
    /// As [`Self::cost`].
    pub fn planned_bytes(&self, mesh: Mesh) -> Result<(f64, f64), String> {
        let run = self.trained_cost(mesh)?;
        Ok((run.checkpoint_bytes(), self.frozen(mesh).added_to(run.memory(mesh), 1).total()))
    }

    /// [`Self::cost`] without the frozen weights.
    pub fn trained_cost(&self, mesh: Mesh) -> Result<Run, String> {
        let run = self.cost(mesh)?;
        Ok(if self.uses_lora() { self.with_parameters(run, &self.trained_outline()?) } else { run })
    }

    /// The engine shards and gathers packed weights like float32 ones, so they cost what the
    /// weights of a model with that many words do.
    pub fn frozen(&self, mesh: Mesh) -> Frozen {
        self.frozen_in_rounds(mesh, 1)
    }

    /// [`Self::frozen`], when `size` micro-batches share each all-gather.
    pub fn frozen_in_rounds(&self, mesh: Mesh, size: u32) -> Frozen {
        let Some((run, dequantized)) = self.frozen_run(mesh) else { return Frozen::default() };
        let memory = if self.uses_gpus() {
            run.gpu_memory(mesh, self.gpu_options())
        } else {
            run.memory(mesh)
        };
        // They never change, so they are gathered again only if they were released.
        let traffic = run.traffic_in_rounds(mesh, size);
        let gathered =
            if run.sharding == Sharding::Zero3 && run.reshards { traffic.gather } else { 0.0 };
        let replica = run.traffic(Mesh { replicas: 1, ..mesh });
        Frozen {
            total: 4.0 * run.model.parameters as f64,
            shard: run.offloaded_bytes(mesh) / 3.0,
            device: memory.weights + dequantized as f64,
            gathered,
            to_other_nodes: gathered * replica.to_other_nodes / replica.total().max(1.0),
        }
    }

    /// The packed weights as a model, and the bytes of the largest dequantized one.
    pub(crate) fn frozen_run(&self, mesh: Mesh) -> Option<(Run, usize)> {
        let run = self.uses_lora().then(|| self.cost(mesh))?.ok()?;
        let (whole, lora) = (self.outline().ok()?, self.lora_settings().ok()?);
        let (mut packed, mut dequantized) = (whole.clone(), 0);
        let words = packed
            .embedding
            .iter_mut()
            .chain(packed.blocks.iter_mut().flatten())
            .chain(&mut packed.head);
        for (words, param) in words.zip(whole.parameters()) {
            let (format, elements) = (lora.format(&param), param.shape.iter().product::<usize>());
            let (record, bytes) = format.record(run.compute_bytes as usize);
            words.shape = vec![elements.div_ceil(record), bytes / 4];
            if format != BaseFormat::Plain {
                dequantized = dequantized.max(4 * elements / mesh.tensor as usize);
            }
        }
        let run = Run { compute_bytes: 4, seq_len: 0, ..self.with_parameters(run, &packed) };
        Some((run, dequantized))
    }

    /// The same activations, with other parameters.
    fn with_parameters(&self, run: Run, outline: &Outline) -> Run {
        let Footprint { parameters, embedding, block, head, .. } =
            self.spread(Footprint::of(outline), Some(outline));
        Run { model: Footprint { parameters, embedding, block, head, ..run.model }, ..run }
    }
}
