//! The GPUs that `--gpu` names, with the peak figures of NVIDIA's data sheets.
//!
//! Only [`Rates::H100`] is fitted to published runs. Every other GPU is assumed to sustain the same
//! share of its peak.

use crate::estimate::Rates;

/// Bytes per second between two GPUs without NVLink, through PCIe and the host. It is an assumption.
const WITHOUT_NVLINK: f64 = 5e9;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GpuModel {
    pub name: &'static str,
    /// The memory that the driver reports, in GB.
    pub memory: f64,
    /// The host memory for each GPU in typical cloud machines, in GB.
    pub host_memory: f64,
    /// Dense TFLOP/s in 16 bits, in float8 and in float32.
    tflops: [f64; 3],
    /// GB/s of its memory, and of NVLink in both directions.
    bandwidth: [f64; 2],
}

const fn gpu(
    name: &'static str,
    [memory, host_memory]: [f64; 2],
    tflops: [f64; 3],
    bandwidth: [f64; 2],
) -> GpuModel {
    GpuModel { name, memory, host_memory, tflops, bandwidth }
}

/// The H100 is the first.
pub const GPUS: [GpuModel; 14] = [
    gpu("H100", [85.0, 250.0], [989.0, 1979.0, 67.0], [3350.0, 900.0]),
    gpu("H100-PCIe", [85.0, 180.0], [756.0, 1513.0, 51.0], [2000.0, 0.0]),
    gpu("H200", [150.0, 250.0], [989.0, 1979.0, 67.0], [4800.0, 900.0]),
    gpu("B200", [191.0, 250.0], [2250.0, 4500.0, 75.0], [7700.0, 1800.0]),
    gpu("A100-80GB", [85.0, 150.0], [312.0, 312.0, 19.5], [2039.0, 600.0]),
    gpu("A100-40GB", [42.0, 90.0], [312.0, 312.0, 19.5], [1555.0, 600.0]),
    gpu("A100-80GB-PCIe", [85.0, 120.0], [312.0, 312.0, 19.5], [1935.0, 0.0]),
    gpu("A100-40GB-PCIe", [42.0, 90.0], [312.0, 312.0, 19.5], [1555.0, 0.0]),
    gpu("L40S", [48.0, 100.0], [362.0, 733.0, 91.6], [864.0, 0.0]),
    gpu("L4", [24.0, 50.0], [121.0, 242.0, 30.3], [300.0, 0.0]),
    gpu("A10G", [24.0, 50.0], [70.0, 70.0, 35.0], [600.0, 0.0]),
    gpu("RTX-4090", [25.0, 50.0], [165.0, 330.0, 82.6], [1008.0, 0.0]),
    gpu("V100", [16.9, 60.0], [125.0, 125.0, 15.7], [900.0, 300.0]),
    gpu("T4", [15.8, 30.0], [65.0, 65.0, 8.1], [320.0, 0.0]),
];

impl GpuModel {
    /// The GPU of this name, in any case.
    ///
    /// # Errors
    /// Lists the known names.
    pub fn named(name: &str) -> Result<Self, String> {
        let found = GPUS.into_iter().find(|gpu| gpu.name.eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("choose one of {}", GPUS.map(|gpu| gpu.name).join(", ")))
    }

    /// The GPU that the driver calls so, such as `NVIDIA A100-SXM4-40GB`, with so much memory.
    #[must_use]
    pub fn detected(name: &str, bytes: u64) -> Option<Self> {
        let words = Vec::from_iter(name.split([' ', '-']).map(str::to_ascii_lowercase));
        let has = |word: &str| words.contains(&word.to_ascii_lowercase());
        let matching = GPUS.into_iter().filter(|gpu| gpu.name.split('-').all(has));
        let gpu = matching.max_by_key(|gpu| gpu.name.len())?;
        Some(Self { memory: bytes as f64 / 1e9, ..gpu })
    }

    #[must_use]
    pub fn has_nvlink(&self) -> bool {
        self.bandwidth[1] > 0.0
    }

    /// What it is estimated to sustain.
    #[must_use]
    pub fn rates(&self) -> Rates {
        let (h100, fitted) = (&GPUS[0], Rates::H100);
        let [half, float8, float32] = [0, 1, 2].map(|at| self.tflops[at] / h100.tflops[at]);
        let [memory, nvlink] = [0, 1].map(|at| self.bandwidth[at] / h100.bandwidth[at]);
        Rates {
            matmul: fitted.matmul * half,
            float8: fitted.float8 * float8,
            float32: fitted.float32 * float32,
            flash_attention: fitted.flash_attention * half,
            cudnn_attention: fitted.cudnn_attention * half,
            memory: fitted.memory * memory,
            nvlink: if self.has_nvlink() { fitted.nvlink * nvlink } else { WITHOUT_NVLINK },
            ..fitted
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drivers_names_are_recognized() {
        for (name, expected) in [
            ("NVIDIA H100 80GB HBM3", Some("H100")),
            ("NVIDIA H100 PCIe", Some("H100-PCIe")),
            ("NVIDIA A100-SXM4-40GB", Some("A100-40GB")),
            ("NVIDIA A100 80GB PCIe", Some("A100-80GB-PCIe")),
            ("NVIDIA GeForce RTX 4090", Some("RTX-4090")),
            ("NVIDIA L40", None),
            ("Tesla T4", Some("T4")),
        ] {
            assert_eq!(GpuModel::detected(name, 1).map(|gpu| gpu.name), expected);
        }
        assert_eq!(GpuModel::named("h100").unwrap().rates(), Rates::H100);
    }
}
