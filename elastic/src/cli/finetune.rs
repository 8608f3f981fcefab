//! Arguments of `elastic finetune`. They are translated into those of `elastic run`.

use clap::Args;

const FLAGS: &str = "\
Flags, as LitGPT spells them:
  --data FILE, --data.json_path FILE   Alpaca records, chat messages or token ids
  --data NAME                          OWNER/NAME on the hub, or LitGPT's name, such as Alpaca2k
  --data.val_split_fraction F          Fraction held out for validation [0.05]
  --data.prompt_style STYLE            auto, chat or alpaca [auto]
  --data.mask_prompt BOOL              Compute the loss on responses only [true]
  --out_dir DIR                        Logs, checkpoints and the export [out/finetune/lora]
  --devices N, --num_nodes N           GPUs per node [all], and nodes [1]
  --precision P                        bf16-mixed, 16-mixed or 32-true [bf16-mixed with a GPU]
  --quantize Q                         bnb.nf4 or bnb.nf4-dq
  --lora_r N                           Rank of the adapters; 0 trains all weights [8]
  --lora_alpha A, --lora_dropout P     [16, 0.05]
  --lora_query, --lora_value BOOL      Layers that get adapters [true]
  --lora_key, --lora_projection, --lora_mlp, --lora_head BOOL   [false]
  --train.epochs N                     [5, unless --train.max_steps is given]
  --train.max_steps N
  --train.max_seq_length N             Truncates examples [they stay whole]
  --train.global_batch_size N          Examples per step [16]
  --sft.examples_per_step N            The same on average, packed into fewer sequences
  --train.micro_batch_size N           [1]
  --train.learning_rate LR             [2e-4, or 2e-5 without LoRA]
  --train.lr_warmup_steps N            [a tenth of the steps, up to 200]
  --train.max_norm X                   Gradient clipping [inf, which is off]
  --train.save_interval N, --train.log_interval N
  --eval.interval N, --eval.max_iters N, --optimizer NAME, --seed N
  --config FILE                        A LitGPT YAML file

LitGPT's defaults differ. For its examples, loss mask and learning rate, add:
  --data.prompt_style alpaca --data.mask_prompt false --train.learning_rate 1e-3

transformers' Trainer trains a model that the built-in engine lacks. By default, all linear layers
then get adapters. Flags that it cannot honor are refused.

Every flag and setting of `elastic run` works too, and takes precedence:
  --lora.target_modules NAMES          Layers that get adapters, or all-linear
  --checkpoint.folder DIR|URL          A folder or bucket that all nodes share
  --nodes MIN:MAX                      Train on as many nodes as are there
  --standalone N                       Run N nodes on this machine
  --print-job, --print-config          Print a short job file, or every setting
  --print-examples [N]                 Print what is trained on

Example:
  elastic finetune HuggingFaceTB/SmolLM2-135M-Instruct --data alpaca.json";

/// Arguments of `elastic finetune`.
#[derive(Clone, Debug, Args)]
#[command(override_usage = "elastic finetune MODEL --data FILE [FLAGS]", after_help = FLAGS)]
pub(crate) struct FinetuneArgs {
    /// A model on the Hugging Face Hub, or a folder with one.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "MODEL")]
    pub arguments: Vec<String>,
}
