//! Each model family against transformers and PEFT, by the table in `oracles/families.py`.

use std::path::Path;

use chaos_tests::harness::elastic;

use super::python;

fn compare(cases: &str) {
    let (scratch, elastic) = (tempfile::tempdir().expect("a folder"), elastic());
    let arguments = [&*elastic, scratch.path()].into_iter().chain(cases.split(' ').map(Path::new));
    let said = python("families.py", &Vec::from_iter(arguments));
    eprint!("{said}");
    assert_eq!(said.matches(" matches: ").count(), cases.split(' ').count());
}

/// The test of random configurations compares the dense families.
#[test]
fn each_sparse_family_matches_transformers_in_logits_and_gradients() {
    compare("qwen3_moe deepseek_v3-fp8 llama4 gpt_oss-mxfp4 mixtral");
}

#[test]
#[ignore = "campaign: nine further models"]
fn campaign_other_families_match_transformers_in_logits_and_gradients() {
    compare("deepseek_v3 mistral gemma2 gemma3 phi3 smollm3 olmo3 granite phi3-lora");
}

#[test]
#[ignore = "campaign: 27 further models"]
fn campaign_other_formats_flavors_and_adapters_match_transformers() {
    compare(
        "qwen3_moe-aux gpt_oss gemma2-context gemma3-vision phi3-context mixtral-state \
         qwen3_moe-flavor deepseek_v3-flavor llama4-flavor gpt_oss-flavor gemma2-flavor \
         gemma3-flavor phi3-flavor mixtral-flavor smollm3-flavor olmo3-flavor granite-flavor \
         gemma2-lora gemma3-lora gemma3-vision-lora mixtral-lora smollm3-lora olmo3-lora \
         granite-lora qwen3_moe-lora deepseek_v3-lora gpt_oss-lora",
    );
}
