//! The flags of the benchmarks.

use std::path::PathBuf;

use clap::Args;

/// Arguments of `elastic bench data`.
#[derive(Clone, Debug, Args)]
pub struct BenchDataArgs {
    /// Plain text files. They are split into documents of about 4 kB.
    #[arg(value_name = "TEXT", required = true)]
    pub texts: Vec<PathBuf>,
    /// A tokenizer.json, a folder with one, or a model on the Hugging Face Hub.
    #[arg(long, value_name = "FILE")]
    pub tokenizer: PathBuf,
    /// A Python with the tokenizers package.
    #[arg(long, value_name = "PROGRAM", default_value = "python3")]
    pub python: PathBuf,
    /// Runs of each program. The median is reported.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
}

/// Arguments of `elastic bench control`.
#[derive(Clone, Debug, Args)]
pub struct ControlArgs {
    /// Job sizes in nodes.
    #[arg(
        long,
        value_name = "N,…",
        value_delimiter = ',',
        default_values_t = [64, 1024, 4096, 16384],
        value_parser = clap::value_parser!(u32).range(8..=16384)
    )]
    pub nodes: Vec<u32>,
    /// Write the results to this JSON file.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// Arguments of `elastic bench recovery`.
#[derive(Clone, Debug, Args)]
pub struct RecoveryArgs {
    /// TOML configuration file. The default is a small model with short steps.
    #[arg(value_name = "CONFIG")]
    pub config: Option<PathBuf>,
    /// Number of kills of each kind: a worker, a node and the leader.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
    /// Number of nodes.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(3..=64))]
    pub nodes: u32,
    /// Dataset folder written by `elastic data prepare` (training.dataset_path).
    #[arg(long, value_name = "DIR")]
    pub dataset: Option<PathBuf>,
    /// Write the results to this JSON file.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Arguments `--section.key value`, taken out before the others are parsed.
    #[arg(skip)]
    pub overrides: Vec<String>,
}

/// Arguments of `elastic bench checkpoint`.
#[derive(Clone, Debug, Args)]
pub struct CheckpointArgs {
    /// Folders to benchmark, such as a RAM disk and a disk.
    #[arg(long, value_name = "DIR", default_values = ["/dev/shm", "."])]
    pub dir: Vec<PathBuf>,
    /// Size of the float32 state in MiB.
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    pub size: u64,
    /// Number of rounds. Medians are reported.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
    /// Python interpreter with torch. Without it, PyTorch is not measured.
    #[arg(long, value_name = "FILE", env = "ELASTIC_TEST_PYTHON")]
    pub python: Option<PathBuf>,
    /// Write the results to this JSON file.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}
