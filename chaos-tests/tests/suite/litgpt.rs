//! `elastic pretrain`, and LitGPT's `lit_model.pth`.

use chaos_tests::harness::{dataset, elastic};

use crate::{
    commands::{Job, assert_says},
    watching::oracle,
};

const MODEL: &str = "model_config: {norm_class_name: RMSNorm, mlp_class_name: LLaMAMLP, \
    rotary_percentage: 1.0, parallel_residual: false, bias: false, n_embd: 16, n_layer: 1, \
    n_head: 4, n_query_groups: 2, intermediate_size: 32, padded_vocab_size: 256, block_size: 32}";

#[test]
fn pretraining_ends_with_a_lit_model_that_starts_the_next_job() {
    let job = Job::real();
    job.write("tiny.yaml", MODEL);
    let flags = format!(
        "--data {} --train.max_tokens 256 --train.global_batch_size 4 --eval.max_iters 1",
        dataset().display()
    );
    assert_says(&job.output(&format!("pretrain --config tiny.yaml {flags}"), 0), "step 2");
    let export = "out/pretrain/checkpoint/export-2";
    // LitGPT copies this file from the tokenizer's folder, so it does not count.
    job.write(&format!("{export}/config.json"), r#"{"model_type": "gpt2"}"#);
    job.output(&format!("ckpt from-litgpt {export} imported"), 0);
    let next = format!(
        "pretrain --config tiny.yaml {flags} --initial_checkpoint_dir {export} --out_dir next"
    );
    job.output(&next, 0);
    for checkpoint in ["imported", "next/checkpoint/step-0"] {
        let differences = job.output(&format!("ckpt diff {checkpoint} out/pretrain/checkpoint"), 1);
        let others = differences.lines().filter(|line| !line.ends_with("only in the second"));
        assert_eq!(others.filter(|line| !line.starts_with("elastic:")).count(), 0, "{differences}");
        assert!(!differences.lines().any(|line| line.starts_with("layers.")), "{differences}");
    }

    let yaml = format!("{export}/model_config.yaml");
    job.write(&yaml, job.read(&yaml) + "final_logit_softcapping: 30.0\n");
    let refused = job.output(&format!("ckpt from-litgpt {export} refused"), 1);
    assert_says(&refused, "final_logit_softcapping = 30.0 is not supported");
}

#[test]
fn resume_continues_the_job_in_that_folder_and_a_long_warmup_is_noted() {
    let job = Job::real();
    job.write("tiny.yaml", MODEL);
    let pretrain = format!(
        "pretrain --config tiny.yaml --data {} --train.global_batch_size 4 --eval.max_iters 1",
        dataset().display()
    );
    let first = job.output(&format!("{pretrain} --out_dir first --train.max_steps 1"), 0);
    assert_eq!(first.matches("warmup_steps = 2000 covers all 1 step:").count(), 1, "{first}");
    let next = job.output(&format!("{pretrain} --resume first/ --train.max_steps 2"), 0);
    assert_says(&next, "resuming from step 1");
    assert_says(&job.output(&format!("{pretrain} --resume frist"), 2), "--resume frist is not");
    assert!(job.path("first/checkpoint/step-2").exists() && !job.path("out").exists());
}

/// The commands of LitGPT 0.5.13.
#[test]
fn every_litgpt_command_exists_or_says_what_to_do() {
    let job = Job::real();
    for name in ["finetune", "finetune_lora", "finetune_full", "pretrain", "generate"] {
        assert_says(&job.output(&format!("{name} --help"), 0), "Usage: elastic");
    }
    for (names, advice) in [
        ("download", "elastic finetune OWNER/MODEL"),
        ("chat serve evaluate validate", "elastic ckpt to-litgpt"),
        ("generate_sequentially generate_speculatively generate_tp", "elastic ckpt to-litgpt"),
        ("generate_full", "elastic generate"),
        ("finetune_adapter finetune_adapter_v2 generate_adapter generate_adapter_v2", "LoRA"),
        ("merge_lora merge-lora", "elastic ckpt to-hf"),
        ("convert_to_litgpt convert_from_litgpt convert_pretrained_checkpoint", "from-litgpt"),
    ] {
        for name in names.split(' ') {
            assert_says(&job.output(&format!("{name} some/model --port 1"), 2), advice);
        }
    }
}

#[test]
#[ignore = "needs the litgpt package"]
fn campaign_litgpt_has_the_same_models_and_logits() {
    oracle(&Job::real(), "litgpt_models.py", elastic());
}
