//! From the configuration to the cost model that prices its layouts.

use common::machine;
use job::{
    estimate::{Rates, Run},
    mesh::Mesh,
    unstable::cost::{Costs, Machine, Model, Profile},
};

use super::{
    Config,
    schema::{PeerCopies, Reshard, Strategy},
};

/// The turns over which the time of one is averaged, so that the optimizer hardly counts.
const SAMPLE_TURNS: u32 = 64;
/// How much faster a GPU's largest matmul is than those of a training step. It is an assumption.
const PEAK_OVER_SUSTAINED: f64 = 1.25;

impl Config {
    /// Whether the job chooses its layout.
    pub fn shards_automatically(&self) -> bool {
        self.parallelism.sharding == Strategy::Auto
    }

    /// The job's cost model. Without a global batch, it has that of `mesh`.
    ///
    /// # Errors
    /// When the model cannot be described.
    pub fn cost_model(&self, mesh: Mesh) -> Result<Model, String> {
        let (keys, is_script) = (&self.parallelism, self.is_script());
        let (run, frozen) = match is_script {
            true => self.script_sizes()?.runs(self),
            false => (self.trained_cost(mesh)?, self.frozen_run(mesh).map(|(run, _)| run)),
        };
        let has_copies = self.elastic.peer_copies != PeerCopies::Off;
        Ok(Model {
            turn: (!is_script).then(|| self.turn_seconds(&run)).flatten(),
            run,
            frozen,
            gpu: self.uses_gpus().then(|| self.gpu_options()),
            auto: self.shards_automatically(),
            is_script,
            always_reshards: is_script || keys.fsdp_reshard_after_forward == Reshard::Always,
            max_round: if is_script { 1 } else { keys.fsdp_max_micro_batches.unwrap_or(u32::MAX) },
            max_copies: if has_copies { self.elastic.max_peer_copies } else { 0 },
            checkpoints: self.checkpoint.enable,
        })
    }

    /// Prices the job on such machines. Without a global batch, it has that of `mesh`.
    ///
    /// # Errors
    /// As [`Self::cost_model`].
    pub fn costs(&self, mesh: Mesh, machine: Machine) -> Result<Costs, String> {
        let model = self.cost_model(mesh)?;
        let micro_batches = Some(model.run.micro_batches);
        Ok(Costs::new(model, machine, self.parallel(), micro_batches))
    }

    /// What a worker tells the leader. `gpu` is the memory that is free on its GPU before NCCL
    /// starts, and `peak_flops` what its device has reached in a matmul.
    pub fn profile(&self, gpu: Option<u64>, peak_flops: Option<f64>) -> Option<Profile> {
        let one = self.one_pipeline();
        let mut model = self.cost_model(one).ok()?;
        let Rates { matmul, float32, .. } = Rates::H100;
        let h100 =
            PEAK_OVER_SUSTAINED * if model.run.compute_bytes == 4 { float32 } else { matmul };
        model.turn = model.turn.zip(peak_flops).map(|(turn, own)| turn * h100 / own.max(1.0));
        // Replicas of whole nodes need the most buffers.
        let nccl =
            self.nccl_bytes(Mesh { replicas: 2, shards: self.elastic.nproc_per_node, ..one });
        Some(Profile {
            model,
            gpu_bytes: gpu.map(|free| free.saturating_sub(nccl as u64)),
            host_bytes: machine::memory().unwrap_or(0),
            machine: super::peers::machine_name(),
            zone: self.elastic.failure_domain.clone(),
        })
    }

    fn one_pipeline(&self) -> Mesh {
        let parallel = self.parallel();
        parallel.over(self.sharding(), parallel.stages() * parallel.team(), 1)
    }

    /// One micro-batch on H100s.
    fn turn_seconds(&self, run: &Run) -> Option<f64> {
        let run = Run { micro_batches: SAMPLE_TURNS, ..run.clone() };
        let step = self.step_time(&run, self.one_pipeline())?;
        Some(
            (step.total() - step.bubble - step.host_optimizer - step.muon)
                / f64::from(SAMPLE_TURNS),
        )
    }
}
