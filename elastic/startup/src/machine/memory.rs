//! Refuses a job that cannot fit into host or GPU memory, and finds the keys that make it fit.
//! Throughout, `nodes` counts the job's nodes, and `here` those that run on this machine.

use anyhow::{Result, bail};
use common::print::{bytes, counted};
use layouts::{estimate::Memory, mesh::Mesh, model::BaseFormat};
use settings::{
    Config,
    schema::{ComputePrecision, PeerCopies, RecomputeMode, ReducePrecision, ShardingMode},
};

use super::{gpu_memory, memory};
use crate::{cost, dataset};

/// Available bytes; infinite where unknown.
#[derive(Clone, Copy)]
struct Capacity {
    host: f64,
    gpu: f64,
}

/// The command that prints the advice.
#[derive(Clone, Copy)]
enum Purpose {
    Run,
    /// `elastic plan`, which also takes the number of nodes from a flag.
    Plan,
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
        config.parallelism.sharding = ShardingMode::Zero3;
    }),
    ("training.enable_cpu_offload = false", |config| config.training.enable_cpu_offload = false),
    ("training.enable_cpu_offload = true", |config| config.training.enable_cpu_offload = true),
    ("training.local_batch_size = 1", |config| config.training.local_batch_size = 1),
    ("training.mixed_precision_param = \"bfloat16\"", |config| {
        config.training.mixed_precision_param = ComputePrecision::Bfloat16;
    }),
    ("quantize.base = \"nf4\"", |config| config.quantize.base = BaseFormat::Nf4),
];

/// Checks that the workers on this machine fit into its memory when `nodes` nodes train,
/// `here` of them on this machine. With `elastic.device = "cuda"` it checks the GPUs too.
/// The error is one line with the sizes and the keys that help.
pub fn check_memory(config: &Config, nodes: u32, here: u32) -> Result<()> {
    let workers = here.saturating_mul(config.elastic.nproc_per_node);
    let gpu = if config.uses_gpus() { gpu_memory(workers) } else { None };
    let [host, gpu] = [memory(), gpu].map(|size| size.map_or(f64::INFINITY, |size| size as f64));
    fits(&without_dropout(config), Capacity { host, gpu }, nodes, here)
}

/// Checks that a rank of `mesh` fits into the `usable` bytes that are left of its GPU once NCCL
/// is connected. The error is one line with the sizes and the keys that help.
pub fn check_usable_gpu_memory(config: &Config, mesh: Mesh, usable: u64) -> Result<()> {
    fits_gpu(&without_dropout(config), mesh, usable, Purpose::Run)
}

/// [`check_usable_gpu_memory`], with the advice for `elastic plan`.
pub fn check_planned_gpu_memory(config: &Config, mesh: Mesh, usable: u64) -> Result<()> {
    fits_gpu(config, mesh, usable, Purpose::Plan)
}

/// No job is refused for what LoRA's dropout keeps, since its batches may never be full.
fn without_dropout(config: &Config) -> Config {
    let mut config = config.clone();
    config.lora.dropout = 0.0;
    config
}

fn fits_gpu(config: &Config, mesh: Mesh, usable: u64, purpose: Purpose) -> Result<()> {
    let nodes = mesh.ranks().div_ceil(config.elastic.nproc_per_node);
    let capacity = Capacity { host: f64::INFINITY, gpu: usable as f64 };
    let least = cost::model(config, mesh)?.least_gpu_memory(mesh);
    let Some(needs) = excess(&memory_parts(least), capacity.gpu, nodes) else {
        return Ok(());
    };
    bail!(
        "not enough GPU memory: the CUDA context, NCCL's buffers and other processes leave {}, \
         but a rank needs {needs}: {}",
        bytes(usable),
        remedy(config, capacity, nodes, 1, purpose)?
    )
}

fn fits(config: &Config, capacity: Capacity, nodes: u32, here: u32) -> Result<()> {
    let Some(shortage) = shortage(config, capacity, nodes, here)? else { return Ok(()) };
    bail!("{shortage}: {}", remedy(config, capacity, nodes, here, Purpose::Run)?)
}

/// Describes the memory that is too small, if any.
fn shortage(config: &Config, capacity: Capacity, nodes: u32, here: u32) -> Result<Option<String>> {
    let per_node = config.elastic.nproc_per_node;
    let (ranks, workers) = (nodes.saturating_mul(per_node), here.saturating_mul(per_node));
    let Some(mesh) = config.parallel().fit(config.sharding(), ranks, config.micro_batches()) else {
        return Ok(None);
    };
    let model = cost::model(config, mesh)?;
    // Only a shard's first peer copy is required, and none if it has a replica on another node.
    // During a resharding, a rank holds that copy of weights and optimizer state twice.
    let has_replicas = mesh.copies() > 1 && mesh.ranks() / mesh.stages > per_node;
    let is_copied = model.requires_copies && mesh.ranks() > per_node && !has_replicas;
    let copy_bytes = if is_copied { 2.0 * model.state(mesh) } else { 0.0 };
    let copies = [("peer copies", copy_bytes * f64::from(workers.min(mesh.ranks())))];
    let on_host = |needs: &[(&str, f64)]| {
        let size = bytes(capacity.host as u64);
        let needs = excess(&[needs, &copies].concat(), capacity.host, nodes)?;
        Some(format!(
            "not enough host memory: this machine has {size}, but its workers need {needs}"
        ))
    };
    if !config.uses_gpus() {
        return Ok(on_host(&memory_parts(model.memory_of_ranks(mesh, workers))));
    }
    let on_gpu = memory_parts(model.least_gpu_memory(mesh));
    if let Some(needs) = excess(&on_gpu, capacity.gpu, nodes) {
        let size = bytes(capacity.gpu as u64);
        return Ok(Some(format!(
            "not enough GPU memory: a GPU has {size}, but a rank needs {needs}"
        )));
    }
    let workers = f64::from(workers.min(mesh.ranks()));
    Ok(on_host(&model.host_parts(mesh).map(|(name, size)| (name, size * workers))))
}

/// Advises the cheapest change that makes the job fit, and bfloat16 reduction if that suffices.
fn remedy(
    config: &Config,
    capacity: Capacity,
    nodes: u32,
    here: u32,
    purpose: Purpose,
) -> Result<String> {
    let mut cheapest = cheapest_remedy(config, capacity, nodes, here, purpose)?;
    if let Some(longest) = dataset::longest_example(config) {
        cheapest += &format!("; {longest}, so it may help to remove that");
    }
    let mut halved = config.clone();
    halved.training.mixed_precision_reduce = ReducePrecision::Bfloat16;
    if shortage(&halved, capacity, nodes, here)?.is_some() {
        return Ok(cheapest);
    }
    Ok(format!(
        "set training.mixed_precision_reduce = \"bfloat16\", which halves the partial sums of \
         gradient accumulation, or {cheapest}"
    ))
}

fn cheapest_remedy(
    config: &Config,
    capacity: Capacity,
    nodes: u32,
    here: u32,
    purpose: Purpose,
) -> Result<String> {
    // More nodes on the same machine bring no more memory.
    let most = if here < nodes || here == 1 { config.elastic.max_nodes } else { nodes };
    let doubled = (0..u32::BITS).map(|power| nodes.saturating_mul(1 << power));
    for count in doubled.take_while(|count| *count <= most.max(nodes)) {
        // `set` is a bit mask of remedies. Its subsets come first, so no key is superfluous.
        for set in 0..1_u32 << REMEDIES.len() {
            let (mut changed, mut settings) = (config.clone(), Vec::new());
            if count > nodes {
                settings.push(match purpose {
                    Purpose::Run => format!("elastic.min_nodes = {count}"),
                    Purpose::Plan => format!("--nodes and elastic.min_nodes = {count}"),
                });
            }
            for (_, (text, apply)) in (0..).zip(REMEDIES).filter(|(bit, _)| set >> bit & 1 == 1) {
                apply(&mut changed);
                settings.push(text.into());
            }
            if shortage(&changed, capacity, count, here)?.is_none() {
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

/// The name and the bytes of each part of `memory`.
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

/// Checks a job that begins with so many nodes, of which some are on this machine.
///
/// # Errors
/// One line with the numbers and what to set instead.
pub fn check_start(config: &Config, nodes: u32, here: u32) -> Result<()> {
    if config.is_script() {
        return Ok(());
    }
    cost::check_pipelines(config, nodes)?;
    check_memory(config, nodes, here)
}

#[cfg(test)]
mod tests {
    use common::error::describe;

    use super::*;
    use crate::load;

    /// The refusal of Llama 8B with so many GB of host and GPU memory; empty if it fits.
    fn refusal((host, gpu): (f64, f64), (nodes, here): (u32, u32), keys: &str) -> String {
        let flavor = (!keys.contains("model.flavor")).then_some("model.flavor=8B");
        let keys = flavor.into_iter().chain(keys.split_whitespace());
        let arguments: Vec<_> = keys.map(|key| format!("--{key}")).collect();
        let capacity = Capacity { host: host * 1e9, gpu: gpu * 1e9 };
        let config = load(None, &arguments).unwrap();
        fits(&config, capacity, nodes, here).err().map(describe).unwrap_or_default()
    }

    #[track_caller]
    fn check(refusal: &str, start: &str, end: &str) {
        assert!(refusal.starts_with(start) && refusal.ends_with(end), "{refusal}");
    }

    const HOST: &str = "not enough host memory: this machine has ";

    #[test]
    fn the_advice_for_a_plan_also_names_its_flag() {
        let keys = ["--model.flavor=8B", "--training.local_batch_size=1"].map(String::from);
        let config = load(None, &keys).unwrap();
        let capacity = Capacity { host: 50e9, gpu: 0.0 };
        let advice = |purpose| remedy(&config, capacity, 1, 1, purpose).unwrap();
        check(&advice(Purpose::Run), "set elastic.min_nodes = ", "");
        check(&advice(Purpose::Plan), "set --nodes and elastic.min_nodes = ", "");
    }

    #[test]
    fn a_cpu_job_that_does_not_fit_is_refused_with_what_would() {
        let small = |host, nodes| refusal((host, 0.0), nodes, "training.local_batch_size=1");
        assert_eq!(small(256.0, (1, 1)), "");
        check(&small(100.0, (4, 1)), HOST, " set parallelism.sharding = \"FULL_SHARD\"");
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
    fn accumulated_gradients_that_do_not_fit_are_halved() {
        let keys = "elastic.device=cuda model.name=qwen2 model.flavor=3B training.seq_len=1024 \
                    training.local_batch_size=1 training.global_batch_size=16 \
                    training.mixed_precision_param=bf16 parallelism.sharding=zero3";
        let with = |more: &str| refusal((256.0, 80.0), (1, 1), &format!("{keys} {more}"));
        assert!(with("").contains("): set training.mixed_precision_reduce = \"bfloat16\", "));
        assert_eq!(with("training.mixed_precision_reduce=bfloat16"), "");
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
