//! Defaults that follow from the GPUs: the workers of a node, and the precision of a job.
//!
//! A job that continues another takes that one's precision, on whichever machine (TRAJ-1).

use layouts::cost::GpuModel;
use settings::{
    Config,
    schema::{ComputePrecision, Device},
};

use crate::{
    Resolved, Start,
    earlier::Folders,
    machine::{self, BFLOAT16_SM},
};

const WORKERS: &str = "elastic.nproc_per_node";

/// What a command runs or plans a job on.
#[derive(Clone, Copy, Debug, Default)]
pub enum Hardware {
    /// It does neither.
    #[default]
    Ignored,
    /// This machine, whose GPUs so many `nodes` divide.
    Here {
        /// The nodes on this machine.
        nodes: u32,
    },
    /// This GPU, or else this machine's. The command chooses the number of workers.
    Planned(Option<GpuModel>),
}

impl Hardware {
    fn has_bfloat16(self, device: Device) -> bool {
        let sm = match (self, device) {
            (Self::Planned(Some(gpu)), _) => Some(gpu.sm),
            (_, Device::Cpu) => None,
            // Without a GPU here, a GPU job is planned for H100s.
            (_, Device::Cuda) => machine::gpu_capability().or(Some(BFLOAT16_SM)),
            _ => machine::gpu_capability(),
        };
        sm >= Some(BFLOAT16_SM)
    }
}

/// Sets the workers and the precision, unless the user has. A script reads the former.
pub(super) fn fit(resolved: &mut Resolved, hardware: Hardware) {
    let keys = &resolved.config.elastic;
    // This spares a custom worker's job the read of a slow bucket.
    let is_settled =
        keys.worker_bin.is_some() && (keys.device == Device::Cpu || !machine::has_gpu());
    if matches!(hardware, Hardware::Ignored) || is_settled {
        return;
    }
    // A script may still change the folder, so what it holds now must not be remembered.
    let scratch = Folders::default();
    let folders = if resolved.config.is_script() { &scratch } else { &resolved.folders };
    let start = Start::decide(&resolved.config, resolved.is_fresh, folders);
    resolved.outage = folders.outage();
    resolved.fit_with(hardware, &start);
}

/// A script that keeps its model on the CPU needs no worker for each GPU.
pub(super) fn fit_to_script(resolved: &mut Resolved) {
    if resolved.config.elastic.device == Device::Cpu && !resolved.origins.contains_key(WORKERS) {
        resolved.config.elastic.nproc_per_node = 1;
    }
}

impl Resolved {
    /// Sets the workers and the precision as a job with this `start` would have them.
    pub fn fit_with(&mut self, hardware: Hardware, start: &Start) {
        let is_custom = self.config.elastic.worker_bin.is_some();
        self.config.elastic.use_all_gpus = self.uses_all_gpus(start);
        self.config.elastic.nproc_per_node = self.workers(hardware, start);
        let is_set = self.origins.contains_key("training.mixed_precision_param");
        if !is_set && !is_custom && !self.config.is_script() {
            let has_bfloat16 = hardware.has_bfloat16(self.config.elastic.device);
            self.config.training.mixed_precision_param = match trained(start.earlier_job()) {
                Some(job) => job.precision(),
                None if has_bfloat16 => ComputePrecision::Bfloat16,
                None => ComputePrecision::Float32,
            };
        }
    }

    /// The value of `elastic.nproc_per_node` on this `hardware`.
    pub(crate) fn workers(&self, hardware: Hardware, start: &Start) -> u32 {
        let keys = &self.config.elastic;
        let takes_gpus = keys.device != Device::Cpu && self.uses_all_gpus(start);
        match hardware {
            Hardware::Here { nodes } if takes_gpus && !self.origins.contains_key(WORKERS) => {
                (machine::equal_gpus() / nodes).max(1)
            }
            _ => keys.nproc_per_node,
        }
    }

    fn uses_all_gpus(&self, start: &Start) -> bool {
        match self.origins.contains_key("elastic.use_all_gpus") {
            true => self.config.elastic.use_all_gpus,
            false => trained(start.own_job()).is_none_or(|job| job.elastic.use_all_gpus),
        }
    }
}

/// A seed checkpoint is often made on a CPU, and says nothing about the training.
fn trained(job: Option<&Config>) -> Option<&Config> {
    job.filter(|job| !job.checkpoint.create_seed_checkpoint)
}
