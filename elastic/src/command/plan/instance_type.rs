//! AWS's machine types with GPUs that the planner knows.

use layouts::cost::GpuModel;

#[derive(Clone, Copy)]
pub(in crate::command) struct InstanceType {
    pub(in crate::command) gpu: GpuModel,
    pub(in crate::command) gpus: u32,
    /// In GB.
    pub(super) host_memory: f64,
    /// The baseline of one network card. Bursts do not last, and further cards need EFA.
    pub(super) gbit: f64,
}

impl InstanceType {
    pub(in crate::command) fn named(name: &str) -> Option<Self> {
        let mut rows = include_str!("instance_types.tsv").lines();
        let row = rows.find_map(|row| row.strip_prefix(name)?.strip_prefix('\t'))?;
        let [gpu, gpus, gibibytes, gbit] = Vec::from_iter(row.split('\t'))[..] else { return None };
        Some(Self {
            gpu: GpuModel::named(gpu).ok()?,
            gpus: gpus.parse().ok()?,
            host_memory: gibibytes.parse::<f64>().ok()? * f64::from(1 << 30) / 1e9,
            gbit: gbit.parse().ok()?,
        })
    }
}
