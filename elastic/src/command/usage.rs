//! How much of a job's hardware trains, why the rest does not, and which flag changes that.

use std::{fs, path::Path};

use job::{
    overview::Condition,
    state::{JobState, Standby, Standing},
};
use job_types::NodeId;
use settings::Config;

use super::counted;

/// In a node's folder: the number of GPUs that it sees.
const GPUS_FILE: &str = "gpus";
const MAX_STANDBY_LINES: usize = 16;

/// Records the GPUs of a node for `elastic status`. A CPU job has none.
pub(super) fn record_gpus(folder: &Path, gpus: usize) {
    let path = folder.join(GPUS_FILE);
    let _ = if gpus > 0 { fs::write(path, gpus.to_string()) } else { fs::remove_file(path) };
}

/// What a job's rate of tokens counts. A fine-tuning job leaves out its prompts by default.
pub(super) fn rate_unit(config: &Config) -> &'static str {
    // DPO's loss is no mean over tokens, so nothing counts those.
    if config.trainer_argument("dpo").is_some_and(|it| it == "true") {
        return "micro-batches/s";
    }
    if config.sft.enable && config.sft.mask_prompt { "tok/s (responses)" } else { "tok/s" }
}

/// The note for a machine with more GPUs than workers.
pub(super) fn unused_gpus(machine: &str, gpus: usize, workers: usize) -> Option<String> {
    (gpus > workers).then(|| {
        format!("{machine} uses {workers} of its {gpus} GPUs: --nproc-per-node gpu uses all")
    })
}

/// How many workers can train, and the lines that say what keeps the others from it.
#[derive(Default)]
struct Limits {
    usable: u32,
    /// The line about the nodes beyond `--max-nodes`.
    spares: Option<String>,
    idle: Vec<String>,
}

pub(super) struct Usage<'a> {
    state: &'a JobState,
    config: Config,
    /// Each active node, with its number of workers.
    nodes: Vec<(&'a NodeId, u32)>,
}

impl<'a> Usage<'a> {
    pub(super) fn new(state: &'a JobState) -> Option<Self> {
        let active = state.nodes.iter().filter(|(_, node)| node.standing == Standing::Active);
        let nodes = active.map(|(name, node)| (name, node.slots)).collect();
        Some(Self { state, config: serde_json::from_str(&state.spec.config).ok()?, nodes })
    }

    /// The lines of `elastic status`. `dump` has the folders of some nodes.
    pub(super) fn lines(
        &self,
        condition: Condition,
        dump: &Path,
        standbys: &[Standby],
    ) -> Vec<String> {
        let gpus_of = |name: &NodeId| {
            let text = fs::read_to_string(dump.join("nodes").join(name.as_str()).join(GPUS_FILE));
            text.ok().and_then(|text| text.parse().ok()).unwrap_or(0)
        };
        let (mut devices, mut lines) = (0, Vec::new());
        for &(name, workers) in &self.nodes {
            let (gpus, workers) = (gpus_of(name), workers as usize);
            devices += gpus.max(workers);
            lines.extend(unused_gpus(&format!("node {name}"), gpus, workers));
        }
        let members = self.state.plan.iter().flat_map(|plan| &plan.members);
        let mut hosts: Vec<_> = members.map(|member| &member.worker.node).collect();
        let ranks = hosts.len();
        hosts.sort();
        hosts.dedup();
        let (nodes, devices) = (counted(self.nodes.len(), "node"), counted(devices, self.unit()));
        let doing = match condition {
            Condition::Starting if ranks == 0 => format!("starting, with {devices} on {nodes}"),
            _ if ranks == 0 || condition == Condition::WaitingForNodes => {
                format!("paused, with {devices} on {nodes}")
            }
            _ => format!("training on {ranks} of {devices}, and {} of {nodes}", hosts.len()),
        };
        lines.insert(0, doing);
        let Limits { usable, spares, idle } = self.limits();
        if standbys.is_empty() {
            lines.extend(spares);
        }
        lines.extend(idle);
        for standby in standbys.iter().take(MAX_STANDBY_LINES) {
            lines.push(format!("idle: node {} {}", standby.node, standby.reason));
        }
        if let Some(more @ 1..) = standbys.len().checked_sub(MAX_STANDBY_LINES) {
            lines.push(format!("idle: {}, which --json lists", counted(more, "more node")));
        }
        // Only the leader lists the standbys, but every node knows which nodes cannot write.
        let is_live = |name| self.state.nodes.get(name).is_some_and(|node| node.is_live());
        let non_writers = self.state.non_writers().iter().filter(|(name, _)| is_live(*name));
        let non_writers = Vec::from_iter(non_writers.filter(|(name, _)| !hosts.contains(name)));
        if standbys.is_empty() && !non_writers.is_empty() {
            for (name, why) in non_writers.into_iter().take(MAX_STANDBY_LINES) {
                lines.push(format!("idle: node {name} cannot write checkpoints: {why}"));
            }
        } else if standbys.is_empty() && (1..usable as usize).contains(&ranks) {
            let waiting = counted(usable as usize - ranks, self.unit());
            let line = format!("idle: {waiting} (starting, or a step would not get faster)");
            lines.push(line);
        }
        lines
    }

    pub(super) fn rate_unit(&self) -> &'static str {
        rate_unit(&self.config)
    }

    /// Why some workers cannot train, however long they wait.
    pub(super) fn idle(&self) -> Vec<String> {
        let Limits { spares, idle, .. } = self.limits();
        spares.into_iter().chain(idle).collect()
    }

    fn limits(&self) -> Limits {
        let spec = &self.state.spec;
        let mut limits = Limits::default();
        let healthy = self.nodes.iter().filter(|(name, _)| !self.state.stays_out(name));
        let mut workers: Vec<u32> = healthy.map(|(_, workers)| *workers).collect();
        if let Some(spares @ 1..) = workers.len().checked_sub(spec.max_nodes as usize) {
            workers.truncate(spec.max_nodes as usize);
            let spares = counted(spares, "node");
            limits.spares = Some(format!("idle: {spares}, beyond --max-nodes {}", spec.max_nodes));
        }
        let all: u32 = workers.iter().sum();
        // Without a batch, only the workers and the degrees of parallelism limit the mesh.
        let fit = |batch| spec.parallel.fit(spec.sharding, all, batch);
        let (Some(widest), Some(mesh)) = (fit(None), fit(self.state.micro_batches)) else {
            return limits;
        };
        let count = |workers: u32| counted(workers as usize, self.unit());
        if widest.ranks() < all {
            limits.idle.push(format!(
                "idle: {}, because the degrees under `parallelism` give a mesh of {}",
                count(all - widest.ranks()),
                widest.ranks()
            ));
        }
        if mesh.ranks() < widest.ranks() {
            let wanted = self.samples(spec.parallel.micro_batches(widest));
            let raise = |key| {
                format!(
                    "To use all, stop the job, raise {key} to {wanted}, and start it with \
                     --job.reconfigure"
                )
            };
            let advice = match self.config.sft.examples_per_step {
                _ if self.config.is_script() => raise("the script's global batch"),
                // Another batch would pack the examples anew, which starts the epoch over.
                Some(_) => "The examples are packed for that. Start a job that should grow with \
                            --max-nodes, or with sft.packing = false"
                    .into(),
                None => raise("training.global_batch_size"),
            };
            limits.idle.push(format!(
                "idle: {}, because the global batch is {}. {advice}",
                count(widest.ranks() - mesh.ranks()),
                self.samples(self.state.micro_batches.unwrap_or(0)),
            ));
        }
        Limits { usable: mesh.ranks(), ..limits }
    }

    /// The global batch, if no key has set it. `sized_for` names the launcher's nodes.
    pub(super) fn derived_batch(&self, sized_for: Option<&str>) -> Option<String> {
        let batch = self.state.micro_batches.filter(|_| self.config.micro_batches().is_none())?;
        Some(format!(
            "the global batch is {}, sized for {}: training.global_batch_size sets it",
            counted(self.samples(batch) as usize, "sequence"),
            sized_for.unwrap_or("the ranks that the job was created for")
        ))
    }

    fn samples(&self, micro_batches: u32) -> u64 {
        u64::from(micro_batches) * u64::from(self.config.micro_batch_size())
    }

    fn unit(&self) -> &'static str {
        if self.config.uses_gpus() { "GPU" } else { "worker" }
    }
}
