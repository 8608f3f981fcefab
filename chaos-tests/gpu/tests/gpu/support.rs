//! Tiny models, meshes and jobs.

use std::{env, fs, os::unix::fs::symlink, path::Path, process::Command, time::Duration};

use chaos_tests::harness::{Run, Setup, dataset, program};
use engine::{
    Config, Device,
    config::{Parallel, Parallelism, PipelineSchedule, Recompute, Sharding, Training},
    model::{Shape, registry},
};
use gpu_tests::{machine, protocol::Options};
use layouts::model::Footprint;
use settings::schema::{ComputePrecision, LrScheduler, Optimizer, Reshard};

pub(crate) const DEFAULTS: Options = Options {
    fast: false,
    cpu_offload: false,
    pinned_staging: false,
    muon: false,
    z_loss: 0.0,
    bfloat16_sums: false,
};

/// The longest time for which a job may make no progress.
pub(crate) const LIMIT: Duration = Duration::from_secs(240);

/// A model of the family with two layers.
pub(crate) fn shape(family: &str) -> Shape {
    Shape {
        dim: 32,
        n_layers: 2,
        n_heads: 4,
        n_kv_heads: if family == "gpt2" { 4 } else { 2 },
        head_dim: Some(8),
        hidden_dim: Some(96),
        ..registry::find(family, "byte-1M").expect("a known family")
    }
}

/// Two steps of a tiny Llama in bf16, with FULL_SHARD.
pub(crate) fn config() -> Config {
    Config {
        model: shape("llama3"),
        optimizer: Optimizer { lr: 3e-3, ..Optimizer::default() },
        lr_scheduler: LrScheduler { warmup_steps: 1, min_lr_factor: 1.0, ..LrScheduler::default() },
        training: Training {
            seq_len: 24,
            local_batch_size: 1,
            global_batch_size: 4,
            steps: 2,
            max_norm: 1.0,
            seed: 42,
            dtype: ComputePrecision::Bfloat16,
            activation_checkpoint: Recompute::Never,
            documents: None,
        },
        sharding: Sharding::Zero3,
        // By default, a model this small would stay gathered.
        parallelism: Parallelism { reshard_after_forward: Reshard::Always, ..Default::default() },
        device: Device::Gpu(0),
        dataset: dataset().to_owned(),
        ..Config::default()
    }
}

/// The same with a million parameters, so that state outweighs padding and activations.
pub(crate) fn million() -> Config {
    Config { model: Shape::default(), ..config() }
}

pub(crate) fn parameters(config: &Config) -> i64 {
    Footprint::of(&config.model.outline().expect("a valid shape")).parameters as i64
}

/// A way to spread a model over ranks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mesh {
    pub(crate) sharding: Sharding,
    pub(crate) data: u32,
    /// HSDP's replicas, or 0.
    pub(crate) replicas: u32,
    /// The schedule of a pipeline of two stages.
    pub(crate) pipeline: Option<PipelineSchedule>,
    pub(crate) tensor: u32,
    pub(crate) context: u32,
    pub(crate) rotates: bool,
}

impl Mesh {
    pub(crate) const SOLO: Self = Self::fsdp(1);
    pub(crate) const HSDP: Self = Self { replicas: 2, ..Self::fsdp(4) };
    pub(crate) const TP: Self = Self { tensor: 2, ..Self::SOLO };
    pub(crate) const CP: Self = Self { context: 2, ..Self::SOLO };
    pub(crate) const RING: Self = Self { rotates: true, ..Self::CP };
    pub(crate) const PP: Self =
        Self { pipeline: Some(PipelineSchedule::OneForwardOneBackward), ..Self::SOLO };

    /// Each kind of parallelism once, on at most four ranks.
    pub(crate) const KINDS: [Self; 9] = [
        Self::fsdp(2),
        Self::data(Sharding::Replicated, 2),
        Self::data(Sharding::Zero1, 2),
        Self::data(Sharding::Zero2, 2),
        Self::HSDP,
        Self::PP,
        Self::TP,
        Self::CP,
        Self::RING,
    ];

    pub(crate) const fn data(sharding: Sharding, data: u32) -> Self {
        Self { sharding, data, replicas: 0, pipeline: None, tensor: 1, context: 1, rotates: false }
    }

    pub(crate) const fn fsdp(data: u32) -> Self {
        Self::data(Sharding::Zero3, data)
    }

    pub(crate) fn stages(self) -> u32 {
        1 + u32::from(self.pipeline.is_some())
    }

    pub(crate) fn ranks(self) -> usize {
        (self.data * self.stages() * self.tensor * self.context) as usize
    }

    pub(crate) fn apply(self, base: &Config) -> Config {
        let Self { sharding, replicas, tensor, context, .. } = self;
        let (schedule, stages) = (self.pipeline.unwrap_or_default(), self.stages());
        let (chunks, layers) = (schedule.chunks(), base.model.n_layers as u32);
        let parallelism = Parallelism {
            mesh: Parallel { stages, chunks, layers, replicas, shards: 0, context, tensor },
            schedule,
            rotates_context: self.rotates,
            ..base.parallelism.clone()
        };
        Config { sharding, parallelism, ..base.clone() }
    }
}

/// `elastic run --standalone` with a tiny Llama on GPUs.
pub(crate) fn job(name: &'static str, nodes: u32, steps: u64, counters: &Path) -> Setup {
    let arguments = [
        "--elastic.device=cuda",
        "--parallelism.sharding=FULL_SHARD",
        "--training.mixed_precision_param=bfloat16",
        "--model.dim=32",
        "--model.hidden_dim=32",
        "--model.n_layers=1",
        "--model.n_heads=4",
        "--model.n_kv_heads=2",
    ];
    Setup {
        name,
        nodes,
        min_nodes: 1,
        steps,
        micro_batches: 3,
        seq_len: 16,
        seed: 42,
        checkpoint_interval: 5,
        fake: None,
        arguments: arguments.map(String::from).into(),
        environment: machine::environment(counters),
    }
}

/// A file in the folder of a job.
pub(crate) fn read(run: &Run, name: &str) -> String {
    fs::read_to_string(run.folder().join(name)).expect(name)
}

/// Installs the Python package into the folder `site`, and returns the environment of its scripts.
pub(crate) fn python_environment(site: &Path) -> [(&'static str, String); 2] {
    const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../elastic/python/package/.");
    let copy = Command::new("cp").args(["-r", PACKAGE]).arg(site).status();
    assert!(copy.expect("cp starts").success());
    let module = site.join("_elastic/native.abi3.so");
    symlink(program("libelastic_native.so"), module).expect("a link");
    let python = env::var("ELASTIC_TEST_PYTHON").expect("make sets ELASTIC_TEST_PYTHON");
    [("ELASTIC_PYTHON", python), ("PYTHONPATH", site.display().to_string())]
}
