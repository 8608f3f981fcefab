//! The GPUs that `--gpu` names, with their published peak figures.
//!
//! The H100, the A100 and the B200's attention are fitted to published runs, and the H200 to our
//! own. Everything else is assumed to sustain the same share of its peak as on the H100.

use crate::estimate::Rates;

/// The assumed bytes per second between two GPUs without NVLink, through PCIe and the host.
const WITHOUT_NVLINK: f64 = 5e9;
/// How much faster an H200 at 700 W computes than the H100s at 500 W of [`Rates::H100`], whose peak
/// is the same. It is fitted to our pretraining of a quarter of Llama 8B, in bfloat16 and float8.
const H200_SPEEDUP: f64 = 1.22;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GpuModel {
    pub name: &'static str,
    /// False for an unlisted GPU, which is only assumed to have the rates of `name`.
    pub is_known: bool,
    /// Its compute capability, as in `sm_90`.
    pub sm: u32,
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
    sm: u32,
    [memory, host_memory]: [f64; 2],
    tflops: [f64; 3],
    bandwidth: [f64; 2],
) -> GpuModel {
    GpuModel { name, is_known: true, sm, memory, host_memory, tflops, bandwidth }
}

/// The H100 is the first. A card whose NVLink is an optional bridge between two or four GPUs, such
/// as the H100 NVL, counts as having none. The rates are those with float32 accumulation.
pub const GPUS: [GpuModel; 25] = [
    gpu("H100", 90, [85.0, 250.0], [989.0, 1979.0, 67.0], [3350.0, 900.0]),
    gpu("H100-PCIe", 90, [85.0, 180.0], [756.0, 1513.0, 51.0], [2000.0, 0.0]),
    gpu("H100-NVL", 90, [100.0, 180.0], [835.0, 1671.0, 60.0], [3900.0, 0.0]),
    gpu("H200", 90, [150.0, 250.0], [989.0, 1979.0, 67.0], [4800.0, 900.0]),
    gpu("H200-NVL", 90, [150.0, 180.0], [835.0, 1671.0, 60.0], [4800.0, 0.0]),
    gpu("B200", 100, [191.0, 250.0], [2250.0, 4500.0, 75.0], [7700.0, 1800.0]),
    // Its float32 rate and its bandwidths are assumed to be the B200's.
    gpu("B300", 103, [287.0, 250.0], [2250.0, 4500.0, 75.0], [7700.0, 1800.0]),
    gpu("A100-80GB", 80, [85.0, 150.0], [312.0, 312.0, 19.5], [2039.0, 600.0]),
    gpu("A100-40GB", 80, [42.0, 90.0], [312.0, 312.0, 19.5], [1555.0, 600.0]),
    gpu("A100-80GB-PCIe", 80, [85.0, 120.0], [312.0, 312.0, 19.5], [1935.0, 0.0]),
    gpu("A100-40GB-PCIe", 80, [42.0, 90.0], [312.0, 312.0, 19.5], [1555.0, 0.0]),
    gpu("L40S", 89, [48.0, 100.0], [362.0, 733.0, 91.6], [864.0, 0.0]),
    gpu("L40", 89, [48.0, 100.0], [181.0, 362.0, 90.5], [864.0, 0.0]),
    gpu("L4", 89, [24.0, 50.0], [121.0, 242.0, 30.3], [300.0, 0.0]),
    gpu("A40", 86, [48.0, 50.0], [149.7, 149.7, 37.4], [696.0, 0.0]),
    gpu("A10G", 86, [24.0, 50.0], [70.0, 70.0, 35.0], [600.0, 0.0]),
    // These two have the Workstation Edition's rates and the Server Edition's bandwidth. Some
    // sources give half of these tensor rates.
    gpu("RTX-PRO-6000", 120, [102.0, 180.0], [504.0, 1008.0, 125.0], [1597.0, 0.0]),
    gpu("RTX-PRO-4500", 120, [34.0, 50.0], [220.0, 440.0, 54.9], [800.0, 0.0]),
    gpu("RTX-6000-Ada", 89, [51.0, 100.0], [364.0, 728.0, 91.1], [960.0, 0.0]),
    gpu("RTX-A6000", 86, [51.0, 50.0], [154.8, 154.8, 38.7], [768.0, 0.0]),
    gpu("RTX-5090", 120, [34.0, 50.0], [209.5, 419.0, 104.8], [1792.0, 0.0]),
    gpu("RTX-4090", 89, [25.0, 50.0], [165.0, 330.0, 82.6], [1008.0, 0.0]),
    gpu("RTX-3090", 86, [25.0, 50.0], [71.0, 71.0, 35.6], [936.0, 0.0]),
    gpu("V100", 70, [16.9, 60.0], [125.0, 125.0, 15.7], [900.0, 300.0]),
    gpu("T4", 75, [15.8, 30.0], [65.0, 65.0, 8.1], [320.0, 0.0]),
];

/// What the driver calls each of [`GPUS`]. Only a whole name matches, because a further word often
/// means another card: an `H100 NVL` is not an `H100`.
const DRIVER_NAMES: &[(&str, &str)] = &[
    ("NVIDIA H100", "H100"),
    ("NVIDIA H100 80GB HBM3", "H100"),
    ("NVIDIA H100 PCIe", "H100-PCIe"),
    ("NVIDIA H100 NVL", "H100-NVL"),
    ("NVIDIA H200", "H200"),
    ("NVIDIA H200 NVL", "H200-NVL"),
    ("NVIDIA B200", "B200"),
    ("NVIDIA B300 SXM6 AC", "B300"),
    ("NVIDIA A100-SXM4-80GB", "A100-80GB"),
    ("NVIDIA A100-SXM4-40GB", "A100-40GB"),
    ("NVIDIA A100 80GB PCIe", "A100-80GB-PCIe"),
    ("NVIDIA A100-PCIE-40GB", "A100-40GB-PCIe"),
    ("NVIDIA L40S", "L40S"),
    ("NVIDIA L40", "L40"),
    ("NVIDIA L4", "L4"),
    ("NVIDIA A40", "A40"),
    ("NVIDIA A10G", "A10G"),
    ("NVIDIA RTX PRO 6000 Blackwell Server Edition", "RTX-PRO-6000"),
    ("NVIDIA RTX PRO 6000 Blackwell Workstation Edition", "RTX-PRO-6000"),
    ("NVIDIA RTX PRO 6000 Blackwell Max-Q Workstation Edition", "RTX-PRO-6000"),
    ("NVIDIA RTX PRO 4500 Blackwell", "RTX-PRO-4500"),
    ("NVIDIA RTX PRO 4500 Blackwell Server Edition", "RTX-PRO-4500"),
    ("NVIDIA RTX 6000 Ada Generation", "RTX-6000-Ada"),
    ("NVIDIA RTX A6000", "RTX-A6000"),
    ("NVIDIA GeForce RTX 5090", "RTX-5090"),
    ("NVIDIA GeForce RTX 4090", "RTX-4090"),
    ("NVIDIA GeForce RTX 3090", "RTX-3090"),
    ("Tesla V100-SXM2-16GB", "V100"),
    ("Tesla V100-SXM2-32GB", "V100"),
    ("Tesla T4", "T4"),
];

impl GpuModel {
    /// The GPU of this name, in any case. Fails with a list of the known names.
    pub fn named(name: &str) -> Result<Self, String> {
        let found = GPUS.into_iter().find(|gpu| gpu.name.eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("choose one of {}", GPUS.map(|gpu| gpu.name).join(", ")))
    }

    /// Looks up a driver name such as `NVIDIA A100-SXM4-40GB`, with `bytes` of memory. An unlisted
    /// GPU gets no NVLink, and the rates of a listed GPU that its name mentions, or else an H100's.
    #[must_use]
    pub fn detected(driver_name: &str, bytes: u64) -> Self {
        let listed = DRIVER_NAMES.iter().find(|(known, _)| *known == driver_name);
        let gpu = listed.and_then(|(_, name)| Self::named(name).ok());
        Self { memory: bytes as f64 / 1e9, ..gpu.unwrap_or_else(|| Self::similar(driver_name)) }
    }

    fn similar(driver_name: &str) -> Self {
        let words = Vec::from_iter(driver_name.split([' ', '-']));
        let has = |word: &str| words.iter().any(|own| own.eq_ignore_ascii_case(word));
        let matching = GPUS.into_iter().filter(|gpu| gpu.name.split('-').all(has));
        let gpu = matching.max_by_key(|gpu| gpu.name.len()).unwrap_or(GPUS[0]);
        Self { is_known: false, bandwidth: [gpu.bandwidth[0], 0.0], ..gpu }
    }

    #[must_use]
    pub fn has_nvlink(&self) -> bool {
        self.bandwidth[1] > 0.0
    }

    /// The estimated sustained rates: the H100's, scaled by the ratio of the peak figures.
    #[must_use]
    pub fn rates(&self) -> Rates {
        let (h100, fitted) = (&GPUS[0], Rates::H100);
        let [half, float8, float32] = [0, 1, 2].map(|at| self.tflops[at] / h100.tflops[at]);
        let speedup = if self.name == "H200" { H200_SPEEDUP } else { 1.0 };
        let (half, float8) = (half * speedup, float8 * speedup);
        let [memory, nvlink] = [0, 1].map(|at| self.bandwidth[at] / h100.bandwidth[at]);
        let scaled = Rates {
            matmul: fitted.matmul * half,
            float8: fitted.float8 * float8,
            float32: fitted.float32 * float32,
            flash_attention: fitted.flash_attention * half,
            cudnn_attention: fitted.cudnn_attention * half,
            memory: fitted.memory * memory,
            nvlink: if self.has_nvlink() { fitted.nvlink * nvlink } else { WITHOUT_NVLINK },
            ..fitted
        };
        match self.sm {
            // torchtitan's `docs/performance.md` of 2024 has Llama 8B and 70B on 64 A100s. They
            // have no float8, and libtorch gives them FlashAttention-2 in every mode.
            80 => Rates {
                matmul: 210e12,
                float8: 210e12,
                flash_attention: 180e12,
                cudnn_attention: 180e12,
                ..scaled
            },
            // FlashAttention-2 does not use Blackwell's matmul instructions. Its rate is from
            // Dao-AILab/flash-attention#1589, and cuDNN's from pull request 2605 there.
            100 | 103 => Rates { flash_attention: 350e12, cudnn_attention: 1100e12, ..scaled },
            _ => scaled,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gpu_is_detected_by_its_own_driver_names() {
        for (driver_name, name) in DRIVER_NAMES {
            assert_eq!(GpuModel::detected(driver_name, 1).name, *name);
        }
        for gpu in GPUS {
            assert!(DRIVER_NAMES.iter().any(|(_, name)| *name == gpu.name), "{}", gpu.name);
        }
        assert_eq!(GpuModel::named("h100").unwrap().rates(), Rates::H100);
    }

    #[test]
    fn only_sxm_modules_have_nvlink() {
        let linked = GPUS.iter().filter(|gpu| gpu.has_nvlink()).map(|gpu| gpu.name);
        assert_eq!(
            Vec::from_iter(linked),
            ["H100", "H200", "B200", "B300", "A100-80GB", "A100-40GB", "V100"]
        );
    }

    #[test]
    fn a_similar_name_is_an_unknown_gpu_without_nvlink() {
        for (driver_name, similar) in [
            ("NVIDIA A10", "H100"),
            ("NVIDIA RTX A4500", "H100"),
            ("NVIDIA RTX 4500 Ada Generation", "H100"),
            ("Quadro RTX 6000", "H100"),
            ("NVIDIA GeForce RTX 5090 Laptop GPU", "RTX-5090"),
            ("NVIDIA A100-SXM4-40GB MIG 1g.5gb", "A100-40GB"),
            ("Tesla V100-PCIE-16GB", "V100"),
            ("GRID T4-16Q", "T4"),
            ("", "H100"),
        ] {
            let gpu = GpuModel::detected(driver_name, 20_000_000_000);
            assert_eq!((gpu.name, gpu.is_known), (similar, false), "{driver_name}");
            let rates = GpuModel::named(similar).unwrap().rates();
            assert_eq!(gpu.rates(), Rates { nvlink: WITHOUT_NVLINK, ..rates });
            assert_eq!(gpu.memory, 20.0);
        }
    }
}
