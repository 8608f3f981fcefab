//! Refuses a job that cannot fit into host or GPU memory, and finds the keys that make it fit.

use common::{
    machine,
    print::{bytes, counted},
};
use job::{
    estimate::{GpuOptions, Memory, Run},
    mesh::Mesh,
    model::{BaseFormat, Float8Recipe},
    spec::Sharding,
    unstable::cost::HEADROOM,
};

use super::{
    Config,
    schema::{ComputePrecision, PeerCopies, RecomputeMode, Reduction, ShardingMode},
};

/// Available bytes; infinite where unknown.
#[derive(Clone, Copy)]
struct Capacity {
    host: f64,
    gpu: f64,
}

/// A setting that saves memory, and the function that applies it.
type Remedy = (&'static str, fn(&mut Config));

/// Cheapest first. The last three change the results, and so make a different job.
const REMEDIES: [Remedy; 8] = [
    ("elastic.peer_copies = \"auto\"", |config| config.elastic.peer_copies = PeerCopies::Auto),
    ("activation_checkpoint.mode = \"full\"", |config| {
        config.activation_checkpoint.mode = RecomputeMode::Full;
    }),
    ("parallelism.sharding = \"FULL_SHARD\"", |config| {
        config.parallelism.sharding = ShardingMode::Zero3.into();
    }),
    ("training.enable_cpu_offload = false", |config| config.training.enable_cpu_offload = false),
    ("training.enable_cpu_offload = true", |config| config.training.enable_cpu_offload = true),
    ("training.local_batch_size = 1", |config| config.training.local_batch_size = 1),
    ("training.mixed_precision_param = \"bfloat16\"", |config| {
        config.training.mixed_precision_param = ComputePrecision::Bfloat16;
    }),
    ("quantize.base = \"nf4\"", |config| config.quantize.base = BaseFormat::Nf4),
];

impl Config {
    /// Checks that the workers on this machine fit into its memory when `nodes` nodes train,
    /// `here` of them on this machine. With `elastic.device = "cuda"` it checks the GPUs too.
    ///
    /// # Errors
    /// One line with the sizes and the keys that help.
    pub fn check_memory(&self, nodes: u32, here: u32) -> Result<(), String> {
        let workers = here.saturating_mul(self.elastic.nproc_per_node);
        let gpu = if self.uses_gpus() { machine::gpu_memory(workers) } else { None };
        let [host, gpu] =
            [machine::memory(), gpu].map(|size| size.map_or(f64::INFINITY, |size| size as f64));
        self.fits(Capacity { host, gpu }, nodes, here)
    }

    /// Checks that a rank of `mesh` fits into the `usable` bytes that are left of its GPU once NCCL
    /// is connected.
    ///
    /// # Errors
    /// One line with the sizes and the keys that help.
    pub fn check_usable_gpu_memory(&self, mesh: Mesh, usable: u64) -> Result<(), String> {
        let nodes = mesh.ranks().div_ceil(self.elastic.nproc_per_node);
        let capacity = Capacity { host: f64::INFINITY, gpu: usable as f64 };
        let Some(needs) = excess(&memory_parts(self.least_memory(mesh)?), capacity.gpu, nodes)
        else {
            return Ok(());
        };
        Err(format!(
            "not enough GPU memory: the CUDA context, NCCL's buffers and other processes leave {}, \
             but a rank needs {needs}: {}",
            bytes(usable),
            self.remedy(capacity, nodes, 1)?
        ))
    }

    /// The bytes of its device that a rank of `mesh` can give to an uneven workload. `gpu` is the
    /// usable memory of its GPU, if it has one.
    ///
    /// # Errors
    /// When the model cannot be described.
    pub fn spare_memory(&self, mesh: Mesh, gpu: Option<u64>) -> Result<u64, String> {
        let copy = self.copy_cost(&self.trained_cost(mesh)?, mesh).unwrap_or_default();
        let workers = f64::from(self.elastic.nproc_per_node);
        let host =
            machine::memory().map_or(f64::INFINITY, |size| size as f64 / workers - copy.memory);
        let available = gpu.map_or(host, |size| size as f64);
        Ok((available - HEADROOM * self.rank_memory(mesh)?.total()) as u64)
    }

    /// The peak of the fullest rank on its device.
    pub(super) fn rank_memory(&self, mesh: Mesh) -> Result<Memory, String> {
        let run = self.trained_cost(mesh)?;
        let trained = if self.uses_gpus() {
            run.gpu_memory(mesh, self.gpu_options())
        } else {
            run.memory(mesh)
        };
        Ok(self.whole_memory(&run, mesh, trained))
    }

    /// Corrects the memory of the `trained` weights for float8, Muon and the frozen weights.
    pub(super) fn whole_memory(&self, run: &Run, mesh: Mesh, mut trained: Memory) -> Memory {
        // With resharding, only two blocks are gathered at a time.
        if mesh.cuts() > 1 && !(run.sharding == Sharding::Zero3 && run.reshards) {
            let elements = self.gathered_in_float8().unwrap_or(0.0);
            let saved = f64::from(run.compute_bytes - 1) * elements;
            trained.weights -= saved / f64::from(mesh.stages * mesh.tensor);
        }
        self.frozen(mesh).added_to(self.with_muon(run, mesh, trained), 1)
    }

    /// The elements that stay in one byte each after their all-gather.
    fn gathered_in_float8(&self) -> Option<f64> {
        let extensions = self.extensions().ok()?;
        // Expert parallelism may shard the dense matrices, which then travel in the compute dtype.
        let float8 = extensions.float8.filter(|_| self.uses_gpus() && extensions.moe.is_none())?;
        let packs = float8.all_gather && float8.recipe == Float8Recipe::Tensorwise;
        let params = packs.then(|| self.trained_outline())?.ok()?.parameters();
        let converted = params.iter().filter(|param| float8.converts(param));
        Some(converted.map(|param| param.shape.iter().product::<usize>() as f64).sum())
    }

    /// What a rank needs on any GPU and with any documents. Only this may refuse a job.
    fn least_memory(&self, mesh: Mesh) -> Result<Memory, String> {
        let run = self.trained_cost(mesh)?;
        let trained = run.least_gpu_memory(mesh, self.gpu_options());
        Ok(self.whole_memory(&run, mesh, trained))
    }

    fn fits(&self, capacity: Capacity, nodes: u32, here: u32) -> Result<(), String> {
        match self.shortage(capacity, nodes, here)? {
            Some(shortage) => Err(format!("{shortage}: {}", self.remedy(capacity, nodes, here)?)),
            None => Ok(()),
        }
    }

    /// Describes the memory that is too small, if any.
    fn shortage(
        &self,
        capacity: Capacity,
        nodes: u32,
        here: u32,
    ) -> Result<Option<String>, String> {
        let per_node = self.elastic.nproc_per_node;
        let (ranks, workers) = (nodes.saturating_mul(per_node), here.saturating_mul(per_node));
        let Some(mesh) = self.parallel().fit(self.sharding(), ranks, self.micro_batches()) else {
            return Ok(None);
        };
        let (run, frozen) = (self.trained_cost(mesh)?, self.frozen(mesh));
        let required = self.elastic.peer_copies == PeerCopies::On;
        let copy = required.then(|| self.copy_cost(&run, mesh)).flatten().unwrap_or_default();
        let first = copy.peak / f64::from(copy.copies.max(1));
        let copies = [("peer copies", first * f64::from(workers.min(mesh.ranks())))];
        let on_host = |needs: &[(&str, f64)]| {
            let size = bytes(capacity.host as u64);
            let needs = excess(&[needs, &copies].concat(), capacity.host, nodes)?;
            Some(format!(
                "not enough host memory: this machine has {size}, but its workers need {needs}"
            ))
        };
        if !self.uses_gpus() {
            let memory =
                frozen.added_to(run.memory_of_ranks(mesh, workers), workers.min(mesh.ranks()));
            return Ok(on_host(&memory_parts(memory)));
        }
        let on_gpu = memory_parts(self.least_memory(mesh)?);
        if let Some(needs) = excess(&on_gpu, capacity.gpu, nodes) {
            let size = bytes(capacity.gpu as u64);
            return Ok(Some(format!(
                "not enough GPU memory: a GPU has {size}, but a rank needs {needs}"
            )));
        }
        let workers = f64::from(workers.min(mesh.ranks()));
        Ok(on_host(&self.host_parts(&run, mesh).map(|(name, size)| (name, size * workers))))
    }

    /// The settings that change the GPU memory estimate.
    pub fn gpu_options(&self) -> GpuOptions {
        GpuOptions {
            cpu_offload: self.training.enable_cpu_offload,
            fast_reduction: self.elastic.reduction == Reduction::Fast,
        }
    }

    /// The host memory that a rank on a GPU needs, by purpose.
    pub fn host_parts(&self, run: &Run, mesh: Mesh) -> [(&'static str, f64); 2] {
        let offloaded = if self.training.enable_cpu_offload {
            run.offloaded_bytes(mesh) + self.frozen(mesh).shard
        } else {
            0.0
        };
        let staged = if self.checkpoint.enable { run.staging_bytes(mesh) } else { 0.0 };
        [("CPU offload", offloaded), ("checkpoint staging", staged)]
    }

    /// The cheapest change with which the job fits.
    fn remedy(&self, capacity: Capacity, nodes: u32, here: u32) -> Result<String, String> {
        // More nodes on the same machine bring no more memory.
        let most = if here < nodes || here == 1 { self.elastic.max_nodes } else { nodes };
        let doubled = (0..u32::BITS).map(|power| nodes.saturating_mul(1 << power));
        for count in doubled.take_while(|count| *count <= most.max(nodes)) {
            // Counting up tries each set after all of its subsets, so no key is superfluous.
            for set in 0..1_u32 << REMEDIES.len() {
                let (mut changed, mut settings) = (self.clone(), Vec::new());
                if count > nodes {
                    settings.push(format!("elastic.min_nodes = {count}"));
                }
                for (_, (text, apply)) in (0..).zip(REMEDIES).filter(|(bit, _)| set >> bit & 1 == 1)
                {
                    apply(&mut changed);
                    settings.push(text.into());
                }
                if changed.shortage(capacity, count, here)?.is_none() {
                    return Ok(format!("set {}", settings.join(" and ")));
                }
            }
        }
        let host = match capacity.host.is_finite() {
            true => format!(" ({} of host memory)", bytes(capacity.host as u64)),
            false => String::new(),
        };
        Ok(format!(
            "parallelism.sharding, activation_checkpoint.mode and training.local_batch_size do not \
             save enough for this machine{host}; use more or larger machines, a \
             shorter training.seq_len or a smaller model; `elastic plan` estimates other layouts"
        ))
    }
}

/// The parts of `memory` with their names.
pub fn memory_parts(memory: Memory) -> [(&'static str, f64); 4] {
    let Memory { weights, optimizer, gradients, activations } = memory;
    [
        ("weights", weights),
        ("optimizer", optimizer),
        ("gradients", gradients),
        ("activations", activations),
    ]
}

/// The total of `needs` and its breakdown, if it exceeds `available`.
fn excess(needs: &[(&str, f64)], available: f64, nodes: u32) -> Option<String> {
    let total: f64 = needs.iter().map(|(_, size)| size).sum();
    (total > available).then(|| {
        let parts = needs.iter().filter(|(_, size)| *size > 0.0);
        let parts: Vec<_> =
            parts.map(|(name, size)| format!("{name} {}", bytes(*size as u64))).collect();
        let nodes = counted(nodes as usize, "node");
        format!("{} in a job of {nodes} ({})", bytes(total as u64), parts.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The refusal of Llama 8B with so many GB of host and GPU memory; empty if it fits.
    fn refusal((host, gpu): (f64, f64), (nodes, here): (u32, u32), keys: &str) -> String {
        let keys = ["model.flavor=8B"].into_iter().chain(keys.split_whitespace());
        let arguments: Vec<_> = keys.map(|key| format!("--{key}")).collect();
        let capacity = Capacity { host: host * 1e9, gpu: gpu * 1e9 };
        Config::load(None, &arguments)
            .unwrap()
            .fits(capacity, nodes, here)
            .err()
            .unwrap_or_default()
    }

    #[track_caller]
    fn check(refusal: &str, start: &str, end: &str) {
        assert!(refusal.starts_with(start) && refusal.ends_with(end), "{refusal}");
    }

    const HOST: &str = "not enough host memory: this machine has ";

    #[test]
    fn a_cpu_job_that_does_not_fit_is_refused_with_what_would() {
        let small = |host, nodes| refusal((host, 0.0), nodes, "training.local_batch_size=1");
        assert_eq!(small(256.0, (1, 1)), "");
        check(&small(100.0, (4, 1)), HOST, "): set parallelism.sharding = \"FULL_SHARD\"");
        assert!(small(24.0, (2, 1)).contains("in a job of 2 nodes (weights 32.1 GB, "));
        assert!(small(50.0, (1, 1)).contains("): set elastic.min_nodes = "));
        check(&small(50.0, (4, 4)), HOST, "estimates other layouts");
        let large = "parallelism.sharding=FULL_SHARD training.local_batch_size=16";
        check(
            &refusal((256.0, 0.0), (2, 1), large),
            HOST,
            "): set activation_checkpoint.mode = \"full\"",
        );
    }

    #[test]
    fn a_lora_job_needs_memory_for_its_frozen_weights() {
        let keys = "elastic.device=cuda lora.r=8 training.local_batch_size=1 \
                    training.mixed_precision_param=bf16 activation_checkpoint.mode=full";
        assert_eq!(refusal((8.0, 24.0), (1, 1), keys), "");
        check(&refusal((8.0, 16.0), (1, 1), keys), "not enough GPU", "set quantize.base = \"nf4\"");
    }

    /// The peak is 44 GB on an H100 with one document per sequence, and 37 GB without that workspace.
    #[test]
    fn a_workspace_that_depends_on_the_gpu_and_the_data_refuses_no_job() {
        let keys = "elastic.device=cuda model.n_layers=2 model.vocab_size=16384 \
                    training.seq_len=131072 training.local_batch_size=1 parallelism.sharding=fsdp \
                    training.mixed_precision_param=bf16 activation_checkpoint.mode=full";
        assert_eq!(refusal((64.0, 40.0), (1, 1), keys), "");
        check(&refusal((64.0, 36.0), (1, 1), keys), "not enough GPU", "");
    }

    #[test]
    fn a_gpu_job_is_checked_against_both_memories() {
        let node = "elastic.device=cuda elastic.nproc_per_node=8 training.local_batch_size=1 \
                    training.mixed_precision_param=bf16 activation_checkpoint.mode=full";
        let with = |sizes, keys: &str| refusal(sizes, (1, 1), &format!("{node} {keys}"));
        let (fsdp, gpu) = ("parallelism.sharding=fsdp", "not enough GPU memory: a GPU has ");
        assert_eq!(with((128.0, 80.0), fsdp), "");
        check(&with((128.0, 80.0), ""), gpu, "): set parallelism.sharding = \"FULL_SHARD\"");
        check(&with((512.0, 20.0), fsdp), gpu, "): set training.enable_cpu_offload = true");
        let offloaded = with((128.0, 80.0), &format!("{fsdp} training.enable_cpu_offload"));
        check(
            &offloaded,
            HOST,
            "checkpoint staging 96.4 GB): set training.enable_cpu_offload = false",
        );
    }
}
