//! Supervised fine-tuning, LoRA and float8, through the commands that users give.

use std::{fs, path::Path, process::Command, thread, time::Duration};

use actors::breakpoint;
use chaos_tests::{
    bucket::Bucket,
    harness::{Run, elastic, send},
};
use job::activity::Phase;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::real;

/// Somebody with `alpaca.json` in their working folder.
struct User {
    run: Run,
    environment: Vec<(&'static str, String)>,
}

impl User {
    fn new(records: usize) -> Self {
        let user = Self { run: Run::prepare(real("finetune", 1)), environment: Vec::new() };
        let record = |n: usize| {
            let (input, output) =
                (format!(" {n}").repeat(n % 3), format!("The sum is {}.", n * (n % 3)));
            json!({"instruction": "Add the numbers.", "input": input, "output": output})
        };
        user.write("alpaca.json", &format!("{:#}", Value::from_iter((0..records).map(record))));
        user
    }

    /// Also with a tiny `model`, which has neither a tokenizer nor a chat template.
    fn with_byte_model() -> Self {
        let user = Self::new(8);
        user.train(0, &format!("{PRETRAIN} --training.steps=1 --dump-folder=first"));
        check(0, user.command("ckpt to-hf first/checkpoint model"));
        user
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.run.folder().join(name), text).unwrap();
    }

    /// Unpacks a fixture.
    fn unpack(&self, name: &str) {
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name);
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(archive).current_dir(self.run.folder());
        check(0, tar);
    }

    fn remove(&self, name: &str) {
        fs::remove_dir_all(self.run.folder().join(name)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(elastic());
        command.args(line.split_whitespace()).current_dir(self.run.folder());
        // The harness finds the processes of a run by this variable.
        command.env("ELASTIC_CHAOS_RUN", self.run.folder()).envs(self.environment.clone());
        command
    }

    #[track_caller]
    fn train(&self, code: i32, line: &str) -> String {
        check(code, self.command(&format!("{line} {ALWAYS}")))
    }

    /// Kills a worker at the first validation. The working folder is the dump folder.
    fn train_through_a_kill(&self, line: &str) {
        let hold = self.run.folder().join(breakpoint::name(Phase::Validating));
        fs::write(&hold, "").unwrap();
        let mut command = self.command(&format!("{line} {ALWAYS} --dump-folder=."));
        let mut launcher = command.env(breakpoint::VARIABLE, self.run.folder()).spawn().unwrap();
        while hold.metadata().unwrap().len() == 0 && launcher.try_wait().unwrap().is_none() {
            thread::sleep(Duration::from_millis(20));
        }
        let killed = send(self.run.worker("n1"), Signal::SIGKILL);
        fs::remove_file(hold).unwrap();
        assert!(launcher.wait().unwrap().success() && killed);
        assert!(self.run.history().tiers().len() > 1, "the job never had to recover");
    }

    /// The last step and the digests of the latest job.
    fn result(&self) -> (u64, String, String) {
        let summary = self.run.summary();
        (summary.final_step.unwrap(), summary.state_sha256.unwrap(), summary.loss_sha256.unwrap())
    }

    #[track_caller]
    fn oracle(&self, arguments: &[&str]) {
        self.python("finetune.py", arguments);
    }

    #[track_caller]
    fn python(&self, script: &str, arguments: &[&str]) {
        let mut python =
            Command::new(std::env::var_os("ELASTIC_TEST_PYTHON").expect("see `make venv`"));
        python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles").join(script));
        // The wheel brings its own libtorch.
        python.args(arguments).current_dir(self.run.folder()).env_remove("LD_LIBRARY_PATH");
        eprint!("{}", check(0, python));
    }
}

const ALWAYS: &str = "--training.dataset_cache_folder=cache --summary=summary.json \
                      --elastic.device=cpu --training.mixed_precision_param=float32";
const PRETRAIN: &str = "run --standalone=1 --model.dim=32 --model.hidden_dim=64 --model.n_layers=2 \
                        --training.dataset_path=text:alpaca.json --training.seq_len=16";

/// Checks the exit code of a command, and returns what it printed.
#[track_caller]
fn check(code: i32, mut command: Command) -> String {
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{command:?}\n{said}");
    said
}

#[test]
fn traj_1_lora_survives_a_kill_and_peft_gives_its_logits() {
    let user = User::new(40);
    user.oracle(&["model"]);
    let line = "finetune model --data alpaca.json --lora_r 4 --lora_key true --lora_mlp true \
                --lora_projection true --lora_head true --train.max_steps 12 \
                --train.max_seq_length 96 --train.global_batch_size 4 --train.micro_batch_size 2 \
                --train.learning_rate 3e-3 --data.val_split_fraction 0.2 --eval.interval 4";
    user.train(0, line);
    let quiet = user.result();
    user.train_through_a_kill(&format!("{line} --standalone 2 --min-nodes 2"));
    assert_eq!(user.result(), quiet);
    user.oracle(&["job", elastic().to_str().unwrap(), "model", "."]);
}

#[test]
#[ignore = "campaign: the same test runs for Llama"]
fn campaign_traj_1_gemma_with_a_batch_of_examples_survives_a_kill_and_peft_gives_its_logits() {
    let user = User::new(40);
    user.oracle(&["model", "gemma3_text"]);
    let line = "finetune model --data alpaca.json --sft.examples_per_step 8 --train.epochs 2 \
                --training.global_batch_size 4 --train.learning_rate 3e-3 --train.lr_warmup_steps 1 \
                --data.val_split_fraction 0.2 --eval.interval 4";
    user.train(0, line);
    let quiet = user.result();
    user.train_through_a_kill(&format!("{line} --standalone 2 --min-nodes 2"));
    // The first record is held out with its 13 copies, which leaves 21 to train on.
    assert_eq!((quiet.0, user.result()), (6, quiet));
    user.oracle(&["job", elastic().to_str().unwrap(), "model", "."]);
}

/// With one long record, and with more than one sequence in a micro-batch.
#[test]
fn traj_1_skipped_padding_keeps_its_bits_through_a_kill_a_restart_and_a_rollback() {
    let user = User::new(0);
    let record = |n: usize| {
        let output = "word ".repeat(if n == 7 { 60 } else { 1 + n % 9 });
        json!({"prompt": format!("question {n}"), "completion": output})
    };
    user.write("data.json", &Value::from_iter((0..40).map(record)).to_string());
    let line = "run --model.dim=32 --model.hidden_dim=64 --model.n_layers=1 --sft.enable \
                --training.dataset_path=./data.json --sft.examples_per_step=4 \
                --training.global_batch_size=4 --training.local_batch_size=2 \
                --sft.val_split_fraction=0.1 --validation.enable --validation.freq=3 \
                --lr_scheduler.total_steps=6 --lr_scheduler.warmup_steps=1 \
                --checkpoint.interval=2 --checkpoint.async_mode=disabled";
    let train = |code, flags: &str| user.train(code, &format!("{line} --standalone=1 {flags}"));
    let said = train(0, "--training.steps=6 --dump-folder=new");
    assert!(said.contains("padding is skipped"), "{said}");
    let compact = user.result();
    user.train_through_a_kill(&format!("{line} --training.steps=6 --standalone=2 --min-nodes=2"));
    assert_eq!(user.result(), compact);

    train(0, "--training.steps=4 --dump-folder=new --fresh --checkpoint.load_step=2");
    let said = train(0, "--training.steps=6 --dump-folder=new --job.revision=1");
    assert!(said.contains("job.revision (") && !said.contains("slower kernels"), "{said}");
    assert_eq!(user.result(), compact);
}

#[test]
fn exports_carry_what_training_knew_and_start_other_jobs() {
    let arguments = ["context", "adapters", "vocabulary"];
    User::new(0).python("exports.py", &[&[elastic().to_str().unwrap()], &arguments[..]].concat());
}

#[test]
fn traj_1_adapters_and_trained_tokens_survive_a_rollback_and_a_kill_on_another_mesh() {
    let user = User::new(8);
    user.oracle(&["model"]);
    let line = "finetune model --data alpaca.json --model.vocab_size 324 --train.max_steps 8 \
                --lora.trainable_token_indices 0:2,321: --train.global_batch_size 2 \
                --train.learning_rate 3e-3 --eval.interval 4";
    let saving = format!("{line} --train.save_interval 2 --checkpoint.async_mode disabled");
    user.train(0, &saving);
    let quiet = user.result();
    let said = user.train(0, &format!("{saving} --fresh --checkpoint.load_step 6"));
    assert!(said.contains("at step 6"), "{said}");
    assert_eq!(user.result(), quiet);
    user.train_through_a_kill(&format!("{line} --standalone 2 --min-nodes 2"));
    assert_eq!(user.result(), quiet);
}

#[test]
fn tokens_and_masks_are_those_of_transformers() {
    User::new(0).oracle(&["templates", elastic().to_str().unwrap()]);
}

#[test]
fn records_of_every_form_and_container_give_the_tokens_of_transformers() {
    User::new(0).python("records.py", &[elastic().to_str().unwrap(), "0", "49"]);
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_records_give_the_tokens_of_transformers() {
    User::new(0).python("records.py", &[elastic().to_str().unwrap(), "49", "490"]);
}

/// Compares the chats of `seeds` under TRL's templates, or under those of `models` on the hub.
fn compare_chats(seeds: &str, models: &[&str]) {
    User::new(0).python("chats.py", &[&[elastic().to_str().unwrap(), seeds], models].concat());
}

/// `ELASTIC_CHAT_SEEDS=1000..1200` chooses a campaign's seeds.
fn chat_seeds(default: &str) -> String {
    std::env::var("ELASTIC_CHAT_SEEDS").unwrap_or_else(|_| default.into())
}

#[test]
fn chats_are_those_of_apply_chat_template() {
    compare_chats("0..8", &[]);
}

#[test]
#[ignore = "campaign: every template of TRL"]
fn campaign_chats_are_those_of_apply_chat_template() {
    compare_chats(&chat_seeds("8..240"), &[]);
}

#[test]
#[ignore = "downloads the templates that TRL lacks from the Hugging Face hub"]
fn campaign_chats_are_those_of_hub_templates() {
    let models = [
        "HuggingFaceTB/SmolLM3-3B",
        "ibm-granite/granite-3.3-2b-instruct",
        "ibm-granite/granite-4.0-350m",
    ];
    compare_chats(&chat_seeds("0..30"), &models);
}

/// Checks the prompts of these templates of TRL, or of all.
fn compare_prompts(templates: &[&str]) {
    User::new(0).python("prompts.py", &[&[elastic().to_str().unwrap()], templates].concat());
}

#[test]
fn answers_follow_the_prompts_of_a_server() {
    compare_prompts(&["gemma4_v10", "gptoss", "olmo3_think", "lfm2_2_5_v4"]);
}

#[test]
#[ignore = "campaign: every template of TRL"]
fn campaign_answers_follow_the_prompts_of_a_server() {
    compare_prompts(&[]);
}

#[test]
fn printed_examples_show_the_loss_mask_and_no_terminal_escapes() {
    let user = User::new(0);
    user.write("template", "{% for m in messages %}{{ m.content }}|{% endfor %}");
    let records = [
        json!({"instruction": "a\u{1b}[2J\nb", "output": "\u{202e}c\\n", "\u{9b}id": 1}),
        json!({"instruction": "d", "output": ""}),
    ];
    user.write("data", &Value::from_iter(records).to_string());
    let line = "run --sft.enable --sft.chat_template template --training.dataset_path ./data";
    let expected = r#"example 1 of 1: 15 tokens, 7 in the loss
     | a\u{1b}[2J\n
     | b|
loss | \u{202e}c\\n|

2 records: 1 kept, 1 dropped, 0 truncated
skipped 1 record without a response (first: line 1 of ./data)
ignored fields: "\u{9b}id"
"#;
    let first = user.train(0, &format!("{line} --print-examples"));
    assert!(first.starts_with(expected) && !first.contains(['\u{1b}', '\u{9b}']), "{first}");
    assert_eq!(user.train(0, &format!("{line} --print-examples 9")), expected, "from the cache");
    assert!(!user.run.folder().join("outputs").exists());
}

/// 27db1be trained `job.toml` for two steps, also on a `dev` file and on answers with `weight: 0`.
#[test]
fn a_stored_job_resumes_on_the_examples_that_it_began_with() {
    let user = User::new(0);
    user.unpack("27db1be/chats.tar.gz");
    let is_as_before = |flags: &str| {
        let said = user.train(0, &format!("run job.toml --print-examples {flags}"));
        assert_eq!(said.contains("loss | bad"), said.contains("dataset_reader = 1"), "{said}");
        said.contains("loss | bad")
    };
    let said = user.train(0, "run job.toml --standalone 1 --training.steps 3");
    assert!(said.contains("from step 2") && user.result().0 == 3, "{said}");
    assert!(is_as_before("") && is_as_before("--fresh --checkpoint.load_step 2"));
    assert!(!is_as_before("--fresh") && !is_as_before("--training.dataset_reader 2"));
    user.remove("outputs/checkpoint/ledger");
    assert!(is_as_before(""), "a checkpoint without its ledger");
}

/// The same job, which computed its padding.
#[test]
fn a_stored_job_of_the_first_arithmetic_continues_with_a_note() {
    let user = User::new(0);
    let branch = "--dump-folder branch --checkpoint.no_initial_load_model_only \
                  --checkpoint.initial_load_path outputs/checkpoint/step-2";
    for flags in ["--job.revision 1", branch, "--fresh --checkpoint.load_step 2"] {
        user.unpack("27db1be/chats.tar.gz");
        let said =
            user.train(0, &format!("run job.toml --standalone 1 --training.steps 3 {flags}"));
        assert_eq!(said.matches("this job began with slower kernels").count(), 1, "{said}");
        assert_eq!(user.result().0, 3, "{said}");
        user.remove("outputs");
    }
}

/// Each job has trained for two steps, with a template that closes a conversation, and on a table
/// with spaces after its commas. `examples.txt` is what its build printed. The cache is not stored.
#[test]
fn jobs_of_readers_3_to_6_keep_their_examples_on_a_new_node() {
    for reader in [3, 4, 5, 6] {
        let user = User::new(0);
        user.unpack(&format!("reader-{reader}.tar.gz"));
        let stored = fs::read_to_string(user.run.folder().join("examples.txt")).unwrap();
        let is_as_before = |flags: &str| {
            let said = user.train(0, &format!("run job.toml --print-examples 99 {flags}"));
            said.starts_with(&stored)
        };
        let said = user.train(0, "run job.toml --standalone 1 --training.steps 3");
        assert!(said.contains("from step 2") && user.result().0 == 3, "{said}");
        assert!(is_as_before(""), "reader {reader}");
        assert_eq!(is_as_before("--fresh"), reader >= 4);
        user.remove("outputs/checkpoint/ledger");
        assert!(is_as_before(""), "a checkpoint of reader {reader} without its ledger");
    }
}

/// As above, with a template whose generation prompt has text that a finished conversation lacks.
#[test]
fn jobs_of_readers_5_to_7_keep_their_prompts() {
    for reader in [5, 6, 7] {
        let user = User::new(0);
        user.unpack(&format!("reader-{reader}-prompt.tar.gz"));
        let stored = fs::read_to_string(user.run.folder().join("examples.txt")).unwrap();
        let said = user.train(0, "run job.toml --standalone 1 --training.steps 3");
        assert!(said.contains("from step 2") && user.result().0 == 3, "{said}");
        assert_eq!(said.contains("other tokens than a server's prompt"), reader < 7, "{said}");
        for (flags, is_kept) in [("", true), ("--fresh", reader == 7)] {
            let said = user.train(0, &format!("run job.toml --print-examples 99 {flags}"));
            assert_eq!(said.starts_with(&stored), is_kept, "reader {reader}: {said}");
        }
    }
}

/// The job's table has copies of records, which reader 7 would divide between the splits.
#[test]
fn a_job_of_reader_8_keeps_its_examples_on_a_new_node() {
    let user = User::new(0);
    user.unpack("reader-8.tar.gz");
    let stored = fs::read_to_string(user.run.folder().join("examples.txt")).unwrap();
    let said = user.train(0, "run job.toml --standalone 1 --training.steps 3");
    assert!(said.contains("from step 2") && user.result().0 == 3, "{said}");
    for (flags, is_kept) in [("", true), ("--training.dataset_reader 7", false)] {
        let said = user.train(0, &format!("run job.toml --print-examples 99 {flags}"));
        assert_eq!(said.starts_with(&stored), is_kept, "{said}");
    }
}

#[test]
fn a_new_job_fits_its_defaults_and_a_restart_keeps_them() {
    let user = User::new(2000);
    let recorded = || {
        let job =
            startup::earlier::recorded_job(&user.run.folder().join("outputs/checkpoint")).unwrap();
        (job.lr_scheduler.warmup_steps, job.validation.steps, job.validation.freq)
    };
    let line = format!("{PRETRAIN} --validation.enable --training.local_batch_size=1");
    user.train(0, &format!("{line} --training.steps=20"));
    assert_eq!(recorded(), (2, 50, 250));
    let longer = format!("{line} --training.steps=30 --checkpoint.interval=200");
    assert!(user.train(2, &longer).contains("would jump back up"));
    user.train(0, &format!("{longer} --job.reconfigure"));
    assert_eq!((recorded(), user.result().0), ((2, 50, 250), 30));
}

#[test]
fn a_plain_fine_tune_counts_whole_examples_and_new_data_gets_a_new_schedule() {
    let user = User::with_byte_model();
    let line = "finetune model --train.epochs 1 --train.global_batch_size 2 \
                --data.val_split_fraction 0 --data.prompt_style plain --data";
    let record = |n: usize| json!({"instruction": format!("{n:width$}", width = 1 + n / 15 * 9), "output": "a"});
    for (name, range) in [("old.json", 0..16), ("new.json", 16..18)] {
        user.write(name, &Value::from_iter(range.map(record)).to_string());
    }
    user.train(0, &format!("{line} old.json"));
    assert_eq!(user.result().0, 8);

    let line = format!("{line} new.json --job.reconfigure");
    let said = user.train(2, &format!("{line} --lr_scheduler.start_step 0"));
    assert!(said.contains("add --lr_scheduler.start_step 8"), "{said}");
    let said = user.train(0, &line);
    assert!(said.contains("new learning-rate schedule, from step 8"), "{said}");
    assert_eq!(user.result().0, 9);
}

#[test]
fn a_restart_refuses_other_weights_under_its_models_name() {
    let user = User::with_byte_model();
    let line = "finetune model --data alpaca.json --train.max_seq_length 256 \
                --lr_scheduler.total_steps 2 --train.max_steps";
    user.train(0, &format!("{line} 1"));
    user.train(0, &format!("{PRETRAIN} --training.steps=1 --dump-folder=second --training.seed=1"));
    user.remove("model");
    check(0, user.command("ckpt to-hf second/checkpoint model"));

    let said = user.train(2, &format!("{line} 2"));
    let (_, advice) = said.split_once("To continue with the earlier ones, add ").expect(&said);
    let said = user.train(0, &format!("{line} 2 {advice}"));
    assert!(said.contains("from step 1") && user.result().0 == 2, "{said}");
}

#[test]
#[ignore = "trains 135M parameters from the Hugging Face hub"]
fn campaign_a_published_model_is_fine_tuned() {
    let (user, model) = (User::new(10), "HuggingFaceTB/SmolLM2-135M-Instruct");
    user.train_through_a_kill(&format!(
        "finetune {model} --data alpaca.json --train.max_steps 3 --train.global_batch_size 1 \
         --train.learning_rate 3e-3 --eval.interval 2"
    ));
    user.run.history().check(1, 3);
    user.oracle(&["job", elastic().to_str().unwrap(), model, "."]);
}

#[test]
fn qlora_resumes_from_a_folder_without_the_model() {
    resume_elsewhere(&User::with_byte_model(), "kept", || {});
}

#[test]
#[ignore = "campaign: the same job resumes from a folder"]
fn campaign_qlora_resumes_from_a_bucket_without_the_model() {
    let (mut user, bucket) = (User::with_byte_model(), Bucket::start());
    user.environment = bucket.environment();
    let mut before = Vec::new();
    let writes = || {
        let is_write = |line: &String| line.starts_with("PUT") && line.contains("job/base/");
        bucket.requests().into_iter().filter(is_write).collect::<Vec<_>>()
    };
    resume_elsewhere(&user, &bucket.url("job"), || before = writes());
    assert!(!before.is_empty() && writes() == before, "{before:?}");
}

/// The second epoch runs on another mesh, with nothing but the checkpoints and the data.
fn resume_elsewhere(user: &User, folder: &str, between: impl FnOnce()) {
    let folder = if folder.contains(':') { folder.into() } else { user.run.folder().join(folder) };
    let folder = folder.display();
    let line = "finetune model --data JSON --data.json_path alpaca.json --quantize bnb.nf4-dq \
                --train.global_batch_size 2 --lr_scheduler.total_steps 9 \
                --train.max_seq_length 256 --train.epochs";
    user.train(0, &format!("{line} 2 --out_dir direct"));
    let direct = user.result();
    // One of the eight examples is held out, with its two copies.
    assert_eq!(direct.0, 5);

    user.train(0, &format!("{line} 1 --checkpoint.folder {folder}"));
    between();
    ["model", "out", "cache"].into_iter().for_each(|name| user.remove(name));
    user.train(0, &format!("{line} 2 --checkpoint.folder {folder} --devices 2"));
    assert_eq!(user.result(), direct);
    let saved = check(0, user.command(&format!("ckpt ls {folder}/step-5")));
    assert!(saved.contains("wq.lora_A.weight") && !saved.contains("wq.weight"), "{saved}");
    check(0, user.command(&format!("ckpt to-peft {folder} adapter")));
    let adapter = |name: &str| {
        fs::read(user.run.folder().join(name).join("adapter_model.safetensors")).unwrap()
    };
    assert!(adapter("adapter") == adapter("direct/checkpoint/adapter-5"));
}

#[test]
fn float8_keys_reach_the_engine() {
    let user = User::new(8);
    let float8 = "--model.converters=quantize.linear.float8 --quantize.linear.float8.emulate";
    let results = ["", float8, &format!("{float8} --quantize.linear.float8.recipe_name=rowwise")]
        .map(|flags| {
            let said = user.train(
                0,
                &format!("{PRETRAIN} --training.steps=2 --fresh --compile.enable {flags}"),
            );
            assert!(said.contains("torch.compile applies to Python models only"), "{said}");
            user.result()
        });
    assert_eq!(std::collections::BTreeSet::from(results).len(), 3);
}

#[test]
fn bad_input_is_refused_before_a_job_exists() {
    let user = User::with_byte_model();
    let good = r#"{"instruction": "a", "output": "b"}"#;
    let chat = r#"{"messages": [{"role": "user", "content": "a"}]}"#;
    user.write("strict", "{{ raise_exception('roles must alternate') }}");
    for (data, flags, cause) in [
        (r#"{"question": "a"}"#, "", "has none of the fields"),
        (&*format!("{good}\n{{\"instruction\": \"a\"}}"), "", "line 2 of ./data cannot be used"),
        ("Plain text.", "", "has no records"),
        (chat, "", "has no chat template"),
        (chat, "--sft.chat_template strict", "roles must alternate"),
        (&*chat.replace("user", "bot"), "", "message 1 has the role \"bot\""),
        (good, "", "has 1 record of more than 16 tokens"),
        (good, "--train.max_seq_length 256", "all are held out"),
        (good, "--train.max_seq_length 8", "raise --train.max_seq_length"),
        (good, "--train.typo 1", "--train.typo is not supported"),
        (good, "--quantize bnb.fp4", "none or nf4 or nf4-dq"),
        (good, "--quantize bnb.nf4 --lora_r 0", "needs LoRA"),
    ] {
        user.write("data", data);
        let said = user.train(2, &format!("finetune model --data ./data {flags}"));
        assert!(said.contains(cause) && !user.run.folder().join("out").exists(), "{said}");
    }
}
