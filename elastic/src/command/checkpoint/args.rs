//! Arguments of `elastic ckpt`. PyTorch's and torchtitan's own spellings of the
//! conversions are accepted too.

use std::path::PathBuf;

use clap::{
    Args, Subcommand,
    builder::{PossibleValuesParser, TypedValueParser},
};
use layouts::model::Family;
use settings::{
    schema::ExportDtype,
    value::{Field, Value},
};

use super::{average, hugging_face, torchtitan};

/// Checkpoints.
#[derive(Debug, Subcommand)]
pub(in crate::command) enum CkptCommand {
    /// List the checkpoints of a folder, or the tensors of one checkpoint.
    Ls {
        /// A checkpoint folder, or one step-N in it; a path or a URL.
        dir: PathBuf,
    },
    /// Read every byte and compare all checksums and hashes.
    Verify {
        /// A checkpoint folder, or one step-N in it; a path or a URL.
        dir: PathBuf,
    },
    /// Show a checkpoint's contents: dtypes, shapes, sizes, values and hashes.
    Show(ShowArgs),
    /// Report which tensors of two checkpoints differ, and by how much.
    ///
    /// Exits with code 1 if they differ.
    Diff {
        /// A checkpoint: DCP, safetensors (a folder or a file), or a file of torch.save.
        first: PathBuf,
        /// The checkpoint to compare it with.
        second: PathBuf,
    },
    /// Reshard a checkpoint for a different number of ranks.
    Reshard {
        /// A checkpoint: DCP or safetensors.
        source: PathBuf,
        /// The new checkpoint.
        target: PathBuf,
        /// Number of ranks to shard for, with one file per rank.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
        ranks: u32,
    },
    /// Convert a DCP checkpoint to a single file for torch.load.
    #[command(visible_alias = "dcp_to_torch")]
    DcpToTorch {
        /// A checkpoint.
        source: PathBuf,
        /// The new file.
        target: PathBuf,
    },
    /// Convert a torch.save file to a DCP checkpoint.
    #[command(visible_alias = "torch_to_dcp")]
    TorchToDcp {
        /// A file that torch.save wrote.
        source: PathBuf,
        /// The new checkpoint.
        target: PathBuf,
        /// Number of ranks to shard for, with one file per rank.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
        ranks: u32,
    },
    /// Export a checkpoint's model in Hugging Face format. LoRA adapters are merged into it.
    #[command(aliases = ["convert_to_hf", "convert_to_hf.py"])]
    ToHf(ToHfArgs),
    /// Export the adapters of a LoRA checkpoint for PEFT.
    ToPeft {
        /// A checkpoint, or a folder of checkpoints to take the latest from.
        source: PathBuf,
        /// The new folder.
        target: PathBuf,
        /// Cast the adapters to this dtype.
        #[arg(long, alias = "export_dtype", value_name = "TYPE", value_parser = dtypes())]
        export_dtype: Option<ExportDtype>,
    },
    /// Convert a Hugging Face or LitGPT model to a DCP checkpoint to start training from.
    #[command(aliases = ["convert_from_hf", "convert_from_hf.py"], visible_alias = "from-litgpt")]
    FromHf(FromHfArgs),
    /// Write all tensors of a checkpoint into one safetensors file.
    #[command(alias = "to_safetensors")]
    ToSafetensors {
        /// A checkpoint, or a file of torch.save.
        source: PathBuf,
        /// The new file.
        target: PathBuf,
        /// Cast floating-point tensors to this dtype.
        #[arg(long, alias = "export_dtype", value_name = "TYPE", value_parser = dtypes())]
        export_dtype: Option<ExportDtype>,
    },
    /// Average the weights of several checkpoints.
    Average(average::AverageArgs),
    /// Export a checkpoint's model as LitGPT's lit_model.pth. LoRA adapters are merged into it.
    ToLitgpt(hugging_face::ToLitgptArgs),
    /// Convert a checkpoint for torchtitan 0.4.0, with its optimizer state. 0.2.2 needs no conversion.
    #[command(
        after_help = "To resume from it, the recipe needs checkpointer.exclude_from_loading = [\"dataloader\"]."
    )]
    ToTorchtitan(torchtitan::ToTorchtitanArgs),
}

/// Arguments of `elastic ckpt show`.
#[derive(Clone, Debug, Args)]
pub(in crate::command) struct ShowArgs {
    /// A checkpoint, or a folder of checkpoints to take the latest from.
    pub dir: PathBuf,
    /// Print a JSON object.
    #[arg(long)]
    pub json: bool,
    /// Read every tensor and print the XXH128 hash of its data.
    #[arg(long)]
    pub hash: bool,
}

/// Arguments of `elastic ckpt to-hf`.
#[derive(Clone, Debug, Args)]
pub(in crate::command) struct ToHfArgs {
    /// A checkpoint, or a folder of checkpoints to take the latest from.
    pub source: PathBuf,
    /// The new folder.
    pub target: PathBuf,
    /// The model.
    #[command(flatten)]
    pub model: HfModel,
    /// Cast floating-point tensors to this dtype.
    #[arg(long, alias = "export_dtype", value_name = "TYPE", value_parser = dtypes())]
    pub export_dtype: Option<ExportDtype>,
    /// Maximum size of a safetensors file.
    #[arg(long, alias = "max_shard_size", value_name = "BYTES", default_value_t = 5_000_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub max_shard_size: u64,
    /// Leave out an expert bias that the format lacks. The export may then choose other experts.
    #[arg(long, alias = "drop_expert_bias")]
    pub drop_expert_bias: bool,
}

/// Arguments of `elastic ckpt from-hf`.
#[derive(Clone, Debug, Args)]
pub(in crate::command) struct FromHfArgs {
    /// A hub name, or a folder with safetensors, pytorch_model.bin or lit_model.pth.
    pub source: PathBuf,
    /// The new checkpoint.
    pub target: PathBuf,
    /// The model.
    #[command(flatten)]
    pub model: HfModel,
    /// Cast floating-point tensors to this dtype.
    #[arg(long, alias = "export_dtype", value_name = "TYPE", value_parser = dtypes())]
    pub export_dtype: Option<ExportDtype>,
    /// Number of ranks to shard for, with one file per rank.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub ranks: u32,
}

/// Which model it is. Of a Llama, rows of queries and keys are in another order in
/// Hugging Face's models, head by head.
#[derive(Clone, Debug, Args)]
pub(in crate::command) struct HfModel {
    /// Number of attention heads. By default it comes from the job that saved the checkpoint,
    /// from config.json, or from --model-flavor.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub heads: Option<u64>,
    /// Folder with the model's config.json and tokenizer, which to-hf copies; a checkpoint
    /// in its job's folder needs none.
    #[arg(long, alias = "hf_assets_path", value_name = "DIR")]
    pub hf_assets_path: Option<PathBuf>,
    /// Model architecture, if neither the job nor a config.json gives it; llama3 by default.
    #[arg(long, alias = "model_name", value_name = "NAME", value_parser = Family::names())]
    pub model_name: Option<String>,
    /// Model size, as in model.flavor.
    #[arg(long, alias = "model_flavor", value_name = "NAME")]
    pub model_flavor: Option<String>,
}

pub(super) fn dtypes() -> impl TypedValueParser<Value = ExportDtype> {
    PossibleValuesParser::new(ExportDtype::CHOICES)
        .try_map(|name| ExportDtype::from_value(&Value::Text(name)).ok_or("no such type"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command::line::{Cli, Command};

    #[track_caller]
    fn parse(line: &str) -> CkptCommand {
        let words = ["elastic", "ckpt"].into_iter().chain(line.split_whitespace());
        match Cli::try_parse_from(words).map(|cli| cli.command) {
            Ok(Command::Ckpt(command)) => command,
            _ => panic!("{line}"),
        }
    }

    #[test]
    fn spellings_of_pytorch_and_torchtitan_are_understood() {
        assert!(matches!(parse("dcp_to_torch a b.pt"), CkptCommand::DcpToTorch { .. }));
        assert!(matches!(parse("torch_to_dcp b.pt a"), CkptCommand::TorchToDcp { .. }));
        let line = "convert_to_hf.py in out --hf_assets_path assets --model_name llama3 \
                    --model_flavor 8B --export_dtype bfloat16";
        let CkptCommand::ToHf(args) = parse(line) else { panic!("another command") };
        assert_eq!(args.model.model_flavor.as_deref(), Some("8B"));
        assert_eq!(args.export_dtype, Some(ExportDtype::Bfloat16));
        let line = "convert_from_hf in out --model_flavor debugmodel --export_dtype float16";
        let CkptCommand::FromHf(args) = parse(line) else { panic!("another command") };
        assert_eq!((args.ranks, args.export_dtype), (1, Some(ExportDtype::Float16)));
    }
}
