//! `plan`, `--print-config` and `run` refuse the same settings, and what they accept finishes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    process::Command,
};

use chaos_tests::harness::{Random, elastic};
use dcp::Checkpoint;

use crate::bad_input::{DO_NOT_REQUEUE, folder, output};

/// Later keys replace these.
const COMMON: &str = "model.dim=32 model.n_layers=2 model.n_heads=4 model.n_kv_heads=2 \
    model.hidden_dim=64 training.dataset_path=words training.seq_len=16 training.steps=2 \
    training.local_batch_size=1 training.global_batch_size=4 training.dataset_cache_folder=cache \
    lr_scheduler.warmup_steps=1 elastic.device=cpu";

const TOKENIZER: &str = r#"{"pre_tokenizer": {"type": "Whitespace"},
    "model": {"type": "WordLevel", "unk_token": "?", "vocab": {"?": 0, "web": 1, "end": 2}}}"#;

/// A job starts from a seed checkpoint of its model.
const FROM_BASE: &str = "checkpoint.initial_load_path=base/checkpoint/step-0";

/// A working folder with data of each kind.
struct User(PathBuf);

impl User {
    fn new(name: &str) -> Self {
        let user = Self(folder(&format!("settings-{name}")));
        let write = |name: &str, text: &str| fs::write(user.0.join(name), text).unwrap();
        write("tokenizer.json", TOKENIZER);
        write("tokenizer_config.json", r#"{"eos_token": "end"}"#);
        write("text.jsonl", &"{\"text\": \"web page web web page page web\"}\n".repeat(400));
        let example = |n| format!("{{\"prompt\": \"{n}*7=\", \"completion\": \"{}\"}}\n", n * 7);
        write("sft.jsonl", &String::from_iter((0..80).map(example)));
        user.expect(0, "data prepare text.jsonl --out=bytes");
        user.expect(0, "data prepare text.jsonl --out=words --tokenizer=.");
        user.expect(
            0,
            "data prepare text.jsonl --out=fewer --tokenizer=. --validation-fraction=0.5",
        );
        user
    }

    /// The exit code and the output of a command.
    fn call(&self, line: &str) -> (Option<i32>, String) {
        let mut command = Command::new(elastic());
        let done = output(command.args(line.split_whitespace()).current_dir(&self.0));
        (done.status.code(), String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into())
    }

    #[track_caller]
    fn expect(&self, code: i32, line: &str) -> String {
        let (found, said) = self.call(line);
        assert_eq!(found, Some(code), "elastic {line}\n{said}");
        said
    }

    /// Checks that the three commands agree, and that a job which they accept finishes. Returns
    /// the refusal, if there is one.
    #[track_caller]
    fn judge(&self, ranks: u32, keys: &str) -> Option<String> {
        let _ = fs::remove_dir_all(self.0.join("job"));
        if keys.contains(FROM_BASE) {
            let _ = fs::remove_dir_all(self.0.join("base"));
        }
        let job = flags(&format!("{keys} job.dump_folder=job"));
        let run = format!("run --standalone=1 --nproc-per-node={ranks} {job}");
        let (code, said) = self.call(&format!("plan --gpus-per-node={ranks} {job}"));
        if code == Some(0) {
            self.expect(0, &format!("{run} --print-config"));
            if keys.contains(FROM_BASE) {
                self.create_base(keys);
            }
            self.expect(0, &run);
            return None;
        }
        assert_eq!(code, Some(2), "elastic plan {job}\n{said}");
        for line in [format!("{run} --print-config"), run] {
            self.expect(2, &line);
        }
        assert!(!self.0.join("job").exists(), "a job was created for {job}");
        Some(said)
    }

    fn create_base(&self, keys: &str) {
        let _ = fs::remove_dir_all(self.0.join("base"));
        let is_shape = |key: &&str| {
            key.starts_with("model.") && !key.contains("converters") && !key.contains("attn_mask")
        };
        let model = Vec::from_iter(keys.split_whitespace().filter(is_shape)).join(" ");
        let keys = format!(
            "{model} model.attn_mask_type=causal checkpoint.create_seed_checkpoint=true \
             job.dump_folder=base"
        );
        self.expect(0, &format!("run --standalone=1 {}", flags(&keys)));
    }

    /// The names of the tensors in a folder or file of the latest job.
    fn tensors(&self, name: &str) -> BTreeSet<String> {
        let checkpoint = Checkpoint::open(&self.0.join("job/checkpoint").join(name)).unwrap();
        checkpoint.tensors().map(|tensor| tensor.fqn.to_owned()).collect()
    }
}

/// [`COMMON`] and `keys` as flags, with the last value of each key.
fn flags(keys: &str) -> String {
    let all = COMMON.split_whitespace().chain(keys.split_whitespace());
    let last = BTreeMap::from_iter(all.map(|key| key.split_once('=').unwrap()));
    last.iter().map(|(key, value)| format!("--{key}={value} ")).collect()
}

#[test]
fn what_a_worker_or_an_export_would_refuse_is_refused_by_all_commands() {
    let user = User::new("refused");
    let (mask, tp) = ("model.attn_mask_type=block_causal", "parallelism.tensor_parallel_degree=2");
    let pp = "parallelism.pipeline_parallel_degree=2";
    for (ranks, keys, why) in [
        (2, format!("{tp} model.converters=float8"), "16 rows of layers.0.attention.wk"),
        (1, tp.into(), "fewer than the 2"),
        (2, format!("{pp} training.global_batch_size=1"), "1 of the 2 micro-batches"),
        (1, format!("{mask} training.dataset_path=bytes"), "no token ends"),
        (1, format!("{mask} training.dataset_path=text.jsonl"), "no token ends"),
        (1, "training.dataset_path=bytes model.vocab_size=64".into(), "vocabulary of 256"),
        (1, "training.dataset_path=1:words,2:words".into(), "hold the same tokens"),
        (1, "elastic.min_nodes=5".into(), "at most 4 ranks"),
        (1, "training.seq_len=4096".into(), "too few for one sample"),
        (
            1,
            "validation.enable=true training.seq_len=64 training.local_batch_size=4".into(),
            "micro-batch of 4",
        ),
        (
            1,
            "sft.enable=true training.dataset_path=sft.jsonl model.vocab_size=64".into(),
            "needs a tokenizer.json",
        ),
        (1, "lora.r=4 checkpoint.last_save_in_litgpt=true".into(), "frozen weights are random"),
        (
            1,
            "lora.r=4 lora.merge=true checkpoint.last_save_model_only=true".into(),
            "frozen weights are random",
        ),
        (1, "training.dataset_path=sft.jsonl".into(), "sft.jsonl"),
        (1, "sft.enable=true training.dataset_path=tokenizer.json".into(), "none of the fields"),
        (
            1,
            "training.dataset_path=text.jsonl model.hf_assets_path=. model.vocab_size=2".into(),
            "of text.jsonl has a vocabulary of 3",
        ),
        (1, "elastic.preemption_notice=soon".into(), "expected aws"),
        (1, "elastic.device=cuda elastic.encrypt_tensors=true".into(), "not possible on GPUs"),
    ] {
        let said = user.judge(ranks, &keys).unwrap_or_else(|| panic!("{keys} is accepted"));
        assert!(said.contains(why), "{keys}: {said}");
    }
    let said = user.expect(0, &format!("plan {}", flags("lora.r=4 lora.merge=true")));
    assert!(said.contains("no effect:\n  lora.merge"), "{said}");
}

#[test]
fn plan_checks_initial_weights_and_raw_files_or_says_that_it_cannot() {
    let user = User::new("preview");
    user.create_base("");
    fs::File::create(user.0.join("large.txt")).unwrap().set_len(9 << 20).unwrap();
    for (code, keys, part) in [
        (2, format!("{FROM_BASE} model.hidden_dim=96"), "but the model needs [96, 32]"),
        (2, format!("{FROM_BASE} model.n_layers=3 lora.r=4"), "it has no layers.2."),
        (2, "checkpoint.initial_load_path=words".into(), "cannot start from words"),
        (0, "checkpoint.initial_load_path=absent".into(), "not checked: the initial weights"),
        (0, "training.dataset_path=absent".into(), "not checked: the data in absent"),
        (0, "training.dataset_path=large.txt".into(), "not checked: the content of large.txt"),
    ] {
        for command in ["plan", "run --print-config"] {
            let said = user.expect(code, &format!("{command} {}", flags(&keys)));
            assert!(said.contains(part), "{command} {keys}: {said}");
        }
    }
    let keys = format!("{FROM_BASE} training.dataset_path=text.jsonl lr_scheduler.warmup_steps=5");
    let said = user.expect(0, &format!("plan {}", flags(&keys)));
    assert!(said.contains("covers all 2 steps") && !said.contains("not checked"), "{said}");
    assert!(!user.0.join("cache").exists(), "a command that starts nothing wrote to the cache");
    // A job that resumes does not read its initial weights.
    let keys = "checkpoint.initial_load_path=words job.dump_folder=base";
    user.expect(0, &format!("plan {}", flags(keys)));
}

#[test]
fn settings_that_others_replace_or_turn_off_are_named() {
    let user = User::new("ignored");
    let model = r#"{"model_type": "llama", "hidden_size": 32, "num_hidden_layers": 2,
        "num_attention_heads": 4, "intermediate_size": 64, "vocab_size": 256}"#;
    fs::create_dir(user.0.join("model")).unwrap();
    fs::write(user.0.join("model/config.json"), model).unwrap();
    let pretrain = "pretrain --print-config --data=absent.txt --initial_checkpoint_dir=model \
                    --train.max_seq_length=16 --model_config.n_layer=3 --seed=1 --seed=1 \
                    --train.max_steps=3 --train.max_steps=4";
    let said = user.expect(0, pretrain);
    assert!(said.contains("model_config: the architecture is that of the checkpoint"), "{said}");
    assert!(said.contains("--train.max_steps 4 replaces --train.max_steps 3"), "{said}");
    assert!(!said.contains("replaces --seed"), "{said}");

    let file = "[parallelism]\npipeline_parallel_schedule = 'Interleaved1F1B'\n\
                enable_async_tensor_parallel = true\ndisable_loss_parallel = false";
    fs::write(user.0.join("titan.toml"), file).unwrap();
    let note = |more: &str| {
        let said = user.expect(0, &format!("plan --job.config_file=titan.toml {more}"));
        Vec::from_iter(said.lines().filter_map(|it| Some(it.split_once("of 1: ")?.1.to_owned())))
    };
    let schedule = "parallelism.pipeline_parallel_schedule";
    assert_eq!(note(""), [format!("parallelism.enable_async_tensor_parallel, {schedule}")]);
    assert_eq!(note("--gpus-per-node=2 --parallelism.tensor_parallel_degree=2"), [schedule]);
}

#[test]
fn templates_of_the_first_dataset_reader_have_a_budget() {
    let user = User::new("budget");
    fs::write(user.0.join("one.jsonl"), r#"{"instruction": "web", "output": "web"}"#).unwrap();
    // The conversation with which a template is first tried is not costly.
    let template = "{% if messages[0].content == 'web' %}{% for i in range(1500) %}\
        {% for j in range(1500) %}{% endfor %}{% endfor %}{% endif %}\
        {% for m in messages %}{{ m.content }} {% endfor %}";
    fs::write(user.0.join("costly.jinja"), template).unwrap();
    let keys = "sft.enable=true sft.chat_template=costly.jinja training.dataset_reader=1 \
                training.dataset_path=one.jsonl model.hf_assets_path=.";
    let said = user.expect(2, &format!("run --print-examples=1 {}", flags(keys)));
    assert!(said.contains("exceeds its limit of"), "{said}");
}

#[test]
fn an_export_after_plain_records_has_no_template_and_a_restart_needs_no_starting_adapter() {
    let user = User::new("plain");
    let run = |keys: &str| {
        let common = "sft.enable=true training.dataset_path=sft.jsonl lr_scheduler.total_steps=4 \
                      checkpoint.last_save_in_hf=true";
        user.expect(0, &format!("run --standalone=1 {}", flags(&format!("{common} {keys}"))));
    };
    run("job.dump_folder=full");
    fs::remove_dir_all(user.0.join("cache")).unwrap();
    user.expect(0, "ckpt to-hf full/checkpoint later");
    for export in ["full/checkpoint/export-2", "later"].map(|name| user.0.join(name)) {
        assert!(
            export.join("config.json").exists() && !export.join("chat_template.jinja").exists()
        );
    }

    // A model's own template is kept, but was not trained.
    fs::write(user.0.join("later/chat_template.jinja"), "{{ messages[0].content }}").unwrap();
    run("lora.r=4 model.pretrained=./later job.dump_folder=first");
    let recorded = startup::earlier::recorded_job(&user.0.join("first/checkpoint")).unwrap();
    assert_eq!(recorded.sft.prompt_style, settings::schema::PromptStyle::Plain);
    assert!(user.0.join("first/checkpoint/adapter-2/chat_template.jinja").exists());
    let adapter = "checkpoint.initial_load_path=first/checkpoint/adapter-2";
    let keys = "lora.r=4 model.vocab_size=260 model.hf_assets_path=. job.dump_folder=job";
    run(&format!("{keys} {adapter}"));
    fs::remove_dir_all(user.0.join("first")).unwrap();
    run(&format!("{keys} {adapter} training.steps=3"));
    assert_eq!(user.tensors("export-3"), user.tensors("export-2"));
}

#[test]
fn adapters_of_a_balanced_mixture_of_experts_are_exported_alone_or_merged() {
    let user = User::new("adapters");
    let keys = format!(
        "model.name=qwen3_moe model.attn_mask_type=block_causal lora.r=4 {FROM_BASE} \
         sft.enable=true training.dataset_path=sft.jsonl job.dump_folder=job"
    );
    assert_eq!(user.judge(1, &format!("{keys} checkpoint.last_save_in_hf=true")), None);
    assert_eq!(user.tensors("adapter-2/adapter_model.safetensors").len(), 8);

    let export = |more: &str| {
        let keys = flags(&format!("{keys} checkpoint.last_save_model_only=true {more}"));
        user.expect(0, &format!("run --standalone=1 {keys}"));
        user.tensors("export-2")
    };
    assert!(export("").iter().all(|name| name.contains(".lora_")));
    assert_eq!(export("lora.merge=true"), user.tensors("base"));
    let (_, said) = user.call("ckpt diff job/checkpoint/base job/checkpoint/export-2");
    assert_eq!(said.matches("elements differ").count(), 4, "wq and wv of two layers: {said}");
}

#[test]
fn a_worker_that_cannot_start_from_initial_weights_asks_for_no_restart() {
    let user = User::new("initial");
    user.create_base("");
    // Only workers read the tokens through.
    let file = user.0.join("words/train.tok");
    let mut tokens = fs::read(&file).unwrap();
    *tokens.last_mut().unwrap() ^= 1;
    fs::write(file, tokens).unwrap();
    let run = format!("run --node-id=n1 --listen=127.0.0.1:0 {}", flags(FROM_BASE));
    let said = user.expect(DO_NOT_REQUEUE, &run);
    assert!(said.contains("worker on node n1") && said.contains("train.tok"), "{said}");
}

const EXPERTS: &str = "model.num_experts=4 model.top_k=2 model.moe_inter_dim=32";

/// Each with its number of ranks.
const MESHES: [(u32, &str); 11] = [
    (1, ""),
    (1, ""),
    (2, "parallelism.sharding=zero1"),
    (2, "parallelism.sharding=zero3"),
    (2, "parallelism.tensor_parallel_degree=2"),
    (3, "parallelism.tensor_parallel_degree=3 training.seq_len=48"),
    (2, "parallelism.context_parallel_degree=2"),
    (2, "parallelism.expert_parallel_degree=2"),
    (2, "parallelism.expert_parallel_degree=2 parallelism.tensor_parallel_degree=2"),
    (2, "parallelism.pipeline_parallel_degree=2"),
    (4, "parallelism.pipeline_parallel_degree=2 parallelism.tensor_parallel_degree=2"),
];

/// How many draws of 10 have a factor, and its levels.
const FACTORS: [(usize, &[&str]); 15] = [
    (
        9,
        &[
            "model.name=llama2",
            "model.name=mistral",
            "model.name=qwen2",
            "model.name=qwen3",
            "model.name=gpt2 model.n_kv_heads=4",
            "model.name=qwen3_moe",
            "model.name=deepseek_v3 model.n_kv_heads=4",
            "model.name=llama4",
            "model.name=gpt_oss",
        ],
    ),
    (
        4,
        &[
            "model.dim=48 model.n_heads=6 model.n_kv_heads=6 model.hidden_dim=96",
            "model.head_dim=16",
            "model.head_dim=6",
            "model.hidden_dim=40",
            "model.vocab_size=259",
            "model.vocab_size=272",
            "model.n_layers=1",
        ],
    ),
    (
        3,
        &[
            EXPERTS,
            "model.num_experts=0",
            "model.num_shared_experts=1",
            "model.num_shared_experts=0",
            "model.moe_layers=1",
            "model.load_balance_coeff=0",
            "model.sliding_window=8",
        ],
    ),
    (
        4,
        &[
            "model.head_dim=5",
            "model.kv_lora_rank=6 model.v_head_dim=5 model.qk_rope_head_dim=2",
            "model.q_lora_rank=0",
            "model.attention_chunk_size=3",
            "model.nope_layers=0",
            "model.qk_l2_norm=true",
            "model.rope_scaling_factor=1 model.yarn_factor=4",
            "model.padding_idx=1",
        ],
    ),
    (
        5,
        &[
            "training.seq_len=2",
            "training.seq_len=18",
            "training.z_loss_coeff=0.01",
            "training.skip_batches=0:3",
            "training.mixture_schedule=1:1",
            "checkpoint.enable=false",
            "parallelism.pipeline_parallel_schedule=ZeroBubble",
            "parallelism.pipeline_parallel_first_stage_less_layers=3",
            "parallelism.disable_loss_parallel=true",
        ],
    ),
    (4, &["model.enable_weight_tying=true", "model.enable_weight_tying=false"]),
    (
        5,
        &[
            "model.converters=float8",
            "model.converters=float8 quantize.linear.float8.filter_fqns=wk,wv",
            "lora.r=4",
            "lora.r=3 lora.target_modules=all-linear quantize.base=nf4",
            "lora.r=4 lora.target_modules=wk,output",
            "lora.r=4 lora.merge=true lora.target_modules=wo,output",
        ],
    ),
    (5, &[FROM_BASE]),
    (
        9,
        &[
            "checkpoint.last_save_model_only=true",
            "checkpoint.last_save_in_hf=true",
            "checkpoint.last_save_in_hf=true checkpoint.export_dtype=bfloat16",
            "checkpoint.last_save_in_litgpt=true",
        ],
    ),
    (
        6,
        &[
            "training.dataset_path=bytes",
            "training.dataset_path=text.jsonl",
            "training.dataset_path=1:words,2:fewer",
            "sft.enable=true training.dataset_path=sft.jsonl sft.val_split_fraction=0.1",
        ],
    ),
    (3, &["model.attn_mask_type=block_causal"]),
    (3, &["validation.enable=true validation.freq=1 validation.steps=1"]),
    (
        3,
        &[
            "training.global_batch_size=-1",
            "training.global_batch_size=1",
            "training.local_batch_size=12 training.global_batch_size=24",
            "training.batch_size_schedule=0:2,1:4",
        ],
    ),
    (3, &["optimizer.name=Muon", "optimizer.name=SGD", "training.mixed_precision_param=bfloat16"]),
    (2, &["activation_checkpoint.mode=full", "activation_checkpoint.mode=memory_budget"]),
];

/// Draws configurations until so many have been accepted. Returns how many were refused.
fn what_is_accepted_finishes(name: &str, mut random: Random, count: usize) -> usize {
    let (user, mut accepted, mut refused) = (User::new(name), 0, 0);
    while accepted < count {
        let &(ranks, mesh) = random.pick(&MESHES).unwrap();
        let mut keys = mesh.to_owned();
        for (share, levels) in FACTORS {
            let level = random.pick(levels).unwrap();
            if random.below(10) < share {
                keys += &format!(" {level}");
            }
        }
        eprintln!("{ranks} ranks: {keys}");
        if let Some(why) = user.judge(ranks, &keys) {
            eprint!("  {why}");
            refused += 1;
            assert!(refused < 50 * count, "nearly everything is refused");
            continue;
        }
        accepted += 1;
        let has = |key: &str| keys.contains(key);
        if has("checkpoint.enable=false") {
            continue;
        }
        if has("last_save_in_litgpt") {
            assert!(user.0.join("job/checkpoint/export-2/lit_model.pth").exists(), "{keys}");
        } else if has("last_save_in_hf") && has("lora.r") && !has("lora.merge") {
            assert!(!user.tensors("adapter-2/adapter_model.safetensors").is_empty(), "{keys}");
        } else if has("last_save") {
            let has_adapters = user.tensors("export-2").iter().any(|name| name.contains(".lora_"));
            assert_eq!(has_adapters, has("lora.r") && !has("lora.merge"), "{keys}");
        }
    }
    refused
}

#[test]
fn every_accepted_configuration_trains_and_exports() {
    assert!(what_is_accepted_finishes("few", Random::from(1), 3) > 0);
}

#[test]
#[ignore = "trains 30 jobs"]
fn campaign_every_accepted_configuration_trains_and_exports() {
    what_is_accepted_finishes("many", Random::seeded(), 30);
}

/// The tokenizer has no BOS token, and drops the newline that would start a document.
/// Without RoPE, nothing else refuses the empty prompt before the attention kernel.
#[test]
fn a_prompt_without_tokens_crashes_no_worker() {
    let user = User::new("no-tokens");
    assert_eq!(user.judge(1, "model.name=gpt_oss model.n_layers=1 model.nope_layers=0"), None);
    let (code, said) = user.call("generate --ckpt job");
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("--prompt \"\" has no tokens"), "{said}");
    let (code, said) = user.call("generate --ckpt job --tokens 0");
    assert_eq!(code, Some(0), "{said}");
}
