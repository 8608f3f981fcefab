//! What a user meant by a flag that `elastic finetune` or `elastic pretrain` does not have.

use super::flags_by_key;

/// Flags of other tools, and ours for the same.
const SYNONYMS: [(&str, &str); 12] = [
    ("max_steps steps", "--train.max_steps"),
    ("batch_size global_batch_size", "--train.global_batch_size"),
    ("micro_batch_size per_device_train_batch_size", "--train.micro_batch_size"),
    ("max_length max_seq_length seq_len", "--train.max_seq_length"),
    ("warmup_steps train.warmup_steps", "--train.lr_warmup_steps"),
    ("output_dir output", "--out_dir"),
    ("dataset dataset_name data_path", "--data"),
    ("gpus num_processes", "--devices"),
    ("report_to", "--metrics.enable_wandb"),
    ("bf16", "--precision bf16-mixed"),
    ("fp16", "--precision 16-mixed"),
    ("model model_name_or_path", "the model as the first argument"),
];

const FINETUNE_SYNONYMS: [(&str, &str); 6] = [
    ("lr learning_rate", "--train.learning_rate"),
    ("epochs num_epochs num_train_epochs", "--train.epochs"),
    ("gradient_accumulation_steps", "--sft.examples_per_step"),
    ("lora_rank", "--lora_r"),
    ("lora_target_modules target_modules", "--lora.target_modules"),
    ("load_in_4bit", "--quantize bnb.nf4"),
];

const PRETRAIN_SYNONYMS: [(&str, &str); 2] = [
    ("lr learning_rate", "--optimizer.init_args.lr"),
    ("epochs num_epochs num_train_epochs", "--train.max_tokens"),
];

/// Advice for an unknown flag. `others` are further flags that the command has, without dashes.
pub fn flag_advice(flag: &str, finetunes: bool, others: &[&str]) -> String {
    let plain = |flag: &str| flag.trim_start_matches('-').replace('-', "_");
    let name = plain(flag);
    let own: &[_] = if finetunes { &FINETUNE_SYNONYMS } else { &PRETRAIN_SYNONYMS };
    let synonyms = SYNONYMS.iter().chain(own).flat_map(|(names, ours)| {
        names.split(' ').map(move |name| (name.to_owned(), (*ours).to_owned()))
    });
    let lora_targets: &[_] = if finetunes { &super::finetune::TARGETS } else { &[] };
    let switches = lora_targets.iter().map(|&(switch, ..)| switch);
    let flags = flags_by_key(finetunes).map(|(_, flag)| flag);
    let flags = flags.chain(switches.chain(others.iter().copied()).map(|name| format!("--{name}")));
    // The flag itself may exist, but not together with the others that were given.
    let flags = flags.map(|flag| (plain(&flag), flag)).filter(|(known, _)| *known != name);
    let nearest = flags
        .chain(synonyms)
        .map(|(known, ours)| (strsim::damerau_levenshtein(&name, &known), ours))
        .min_by_key(|(distance, _)| *distance)
        .filter(|(distance, _)| *distance <= (name.len() / 3).min(2));
    match nearest {
        Some((_, ours)) => format!("use {ours}"),
        None if finetunes => "see `elastic finetune --help`".into(),
        None => "see `elastic pretrain --help`".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_flag_gets_the_nearest_one() {
        for (flag, expected) in [
            ("--train.max_step", "use --train.max_steps"),
            ("--lora_rank", "use --lora_r"),
            ("--lora-querry", "use --lora_query"),
            ("--lora_target_modules", "use --lora.target_modules"),
            ("--gradient_accumulation_steps", "use --sft.examples_per_step"),
            ("--report_to", "use --metrics.enable_wandb"),
            ("--dta", "use --data"),
            ("--bf16", "use --precision bf16-mixed"),
            ("--model", "use the model as the first argument"),
            ("--lr", "use --train.learning_rate"),
            ("--lerning_rate", "use --train.learning_rate"),
            ("--min-node", "use --min-nodes"),
            ("--train.typo", "see `elastic finetune --help`"),
        ] {
            assert_eq!(flag_advice(flag, true, &["min-nodes"]), expected, "{flag}");
        }
        assert_eq!(flag_advice("--lr", false, &[]), "use --optimizer.init_args.lr");
    }
}
