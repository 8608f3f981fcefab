use std::path::Path;

use crate::{
    read::{Assigned, parse, resolve, torchtitan},
    schema::KEYS,
    *,
};

const FILE: &str = "job.toml";

fn from(text: &str, arguments: &[&str]) -> Result<Assigned, ConfigError> {
    let arguments: Vec<_> = arguments.iter().map(ToString::to_string).collect();
    let file = parse(Path::new(FILE), text)?;
    resolve(&[file, read::arguments(&arguments)?])
}

/// Resolves and compares one key.
#[track_caller]
fn check(text: &str, arguments: &[&str], key: &str, expected: &str) {
    let resolved = from(text, arguments).unwrap_or_else(|error| panic!("{error}"));
    let key = Key::find(key).expect("a key of the schema");
    assert_eq!((key.get)(&resolved.config).to_string(), expected);
}

/// Resolves and compares the message.
#[track_caller]
fn refuse(text: &str, arguments: &[&str], expected: &str) {
    match from(text, arguments) {
        Ok(_) => panic!("accepted, expected: {expected}"),
        Err(error) => assert_eq!(error.to_string(), expected),
    }
}

#[test]
fn a_large_model_ends_with_both_kinds_of_digest_by_default() {
    let kind = Config::default().elastic.final_digest;
    assert!(kind.has_sha256());
    assert_eq!([1_000_000_000, 1_000_000_001].map(|size| kind.is_checksum(size)), [false, true]);
}

#[test]
fn the_command_line_wins_over_the_file_over_the_default() {
    check("", &[], "training.steps", "10000");
    check("[training]\nsteps = 7", &[], "training.steps", "7");
    check("[training]\nsteps = 7", &["--training.steps", "9"], "training.steps", "9");
    check("training.steps = 0x1F", &[], "training.steps", "31");
}

#[test]
fn arguments_are_written_in_many_ways() {
    check("", &["--training.steps=1_000"], "training.steps", "1000");
    check("", &["--lr-scheduler.warmup-steps", "3"], "lr_scheduler.warmup_steps", "3");
    check("", &["--training.global-batch-size", "-1"], "training.global_batch_size", "-1");
    check("", &["--validation.enable"], "validation.enable", "true");
    check("", &["--validation.enable", "--training.steps", "2"], "validation.enable", "true");
    check("", &["--checkpoint.enable", "False"], "checkpoint.enable", "false");
    check("", &["--checkpoint.enable=false"], "checkpoint.enable", "false");
    check("", &["--checkpoint.no_enable"], "checkpoint.enable", "false");
    check("", &["--checkpoint.no-enable=false"], "checkpoint.enable", "true");
    check("", &["--optimizer.lr", "3e-3"], "optimizer.lr", "0.003");
    check("", &["--optimizer.lr=1"], "optimizer.lr", "1.0");
    check("", &["--elastic.worker_bin=none"], "elastic.worker_bin", "unset");
    check("", &["--job.description=a, b=c"], "job.description", "\"a, b=c\"");
    check("", &["--parallelism.sharding", "NO_SHARD"], "parallelism.sharding", "\"none\"");
    check("", &["--parallelism.sharding", "ZERO1"], "parallelism.sharding", "\"zero1\"");
    let n = "activation_checkpoint.selective_ac_option";
    check("[activation_checkpoint]\nselective_ac_option = '3'", &[], n, "3");
    check("[activation_checkpoint]\nselective_ac_option = 'op'", &[], n, "\"op\"");
    check("", &[&format!("--{n}=4")], n, "4");
    check("", &["--debug.seed", "5"], "training.seed", "5");
}

#[test]
fn a_model_is_known_here_or_to_its_program() {
    check("", &["--model.name=QWEN3", "--model.flavor=0.6b"], "model.flavor", "\"0.6B\"");
    check("", &["--model.name=own", "--elastic.worker_bin=own"], "model.name", "\"own\"");
    refuse(
        "",
        &["--model.name=bert"],
        "model.name = \"bert\": the built-in models are llama3, qwen3, gpt2, llama2, mistral, \
         qwen2, qwen3_moe, deepseek_v3, llama4, gpt_oss, gemma2, gemma3, phi3, mixtral, smollm3, \
         olmo3, granite; for a custom model, set elastic.worker_bin to the program that implements \
         it, or call elastic.fit in a Python script, like the train.py of `elastic init`",
    );
    let theta = "model.rope_theta: gpt2 does not use RoPE; leave it unset";
    refuse("", &["--model.name=gpt2", "--training.seq_len=64", "--model.rope_theta=1e4"], theta);
    refuse(
        "",
        &["--model.name=gpt2"],
        "parallelism: training.seq_len = 2048: the model has 1024 positions (model.max_seq_len), \
         which is the most",
    );
}

#[test]
fn every_problem_names_place_key_value_and_remedy() {
    refuse(
        "[training]\n\nsteps = 0",
        &[],
        "job.toml:3: training.steps = 0: must be an integer, ≥ 1",
    );
    refuse(
        "[training]\nsteps = \"many\"",
        &[],
        "job.toml:2: training.steps = \"many\": must be an integer, ≥ 1",
    );
    refuse(
        "",
        &["--training.steps", "1.5"],
        "command line (--training.steps): training.steps = \"1.5\": must be an integer, ≥ 1",
    );
    refuse("[optimizer]\nlr = inf", &[], "job.toml:2: optimizer.lr = inf: must be a number, ≥ 0");
    refuse("[optimizer]\nlr = nan", &[], "job.toml:2: optimizer.lr = NaN: must be a number, ≥ 0");
    refuse(
        "[lr_scheduler]\ndecay_type = \"cubic\"",
        &[],
        "job.toml:2: lr_scheduler.decay_type = \"cubic\": must be linear or sqrt or cosine",
    );
    refuse(
        "[elastic]\ntensor_transport = \"rdma\"",
        &[],
        "job.toml:2: elastic.tensor_transport = \"rdma\": must be auto or tcp",
    );
    refuse(
        "[activation_checkpoint]\nselective_ac_option = 0",
        &[],
        "job.toml:2: activation_checkpoint.selective_ac_option = 0: must be op or an integer, ≥ 1",
    );
    refuse(
        "[elastic]\nworker_bin = 3",
        &[],
        "job.toml:2: elastic.worker_bin = 3: must be text that is not empty, or unset",
    );
    refuse(
        "[trainning]\nsteps = 3",
        &[],
        "job.toml:2: there is no setting trainning.steps: did you mean training.steps?",
    );
    refuse(
        "[model]\nlr = 3",
        &[],
        "job.toml:2: there is no setting model.lr: did you mean optimizer.lr?",
    );
    refuse(
        "[metrics]\nsomething_else_altogether = 3",
        &[],
        "job.toml:2: there is no setting metrics.something_else_altogether: metrics has log_freq, \
         prometheus_listen, enable_tensorboard, save_tb_folder, rotate_mib, enable_wandb, \
         enable_mlflow",
    );
    refuse(
        "[parallelism]\nexpert_parallel_degree = 4",
        &[],
        "parallelism.expert_parallel_degree = 4: the model has no experts",
    );
    refuse(
        "",
        &["--comm.mode=fake_backend"],
        "command line (--comm.mode=fake_backend): comm.mode = \"fake_backend\": only \"default\" is \
         supported by this version",
    );
    refuse(
        "[training]\nseed = 1\n[debug]\nseed = 2",
        &[],
        "job.toml:4: debug.seed is already set by job.toml:2: keep one of them",
    );
    refuse("[training\n", &[], "job.toml:1: unclosed table, expected `]`");
    refuse("", &["--training.steps"], "--training.steps: needs a value: write --section.key VALUE");
    refuse(
        "",
        &["training.steps=3"],
        "training.steps=3: write --section.key VALUE or --section.key=VALUE",
    );
}

#[test]
fn all_problems_are_reported_at_once() {
    refuse(
        "[training]\nsteps = 0\nseq_len = 0",
        &["--optimizer.beta1=1"],
        "job.toml:2: training.steps = 0: must be an integer, ≥ 1\n\
         job.toml:3: training.seq_len = 0: must be an integer, 1 to 16777216\n\
         command line (--optimizer.beta1=1): optimizer.beta1 = 1.0: must be a number, ≥ 0 and < 1",
    );
}

#[test]
fn keys_have_to_fit_together() {
    refuse(
        "[elastic]\nmin_nodes = 3\nmax_nodes = 2",
        &[],
        "elastic.min_nodes = 3 is more than elastic.max_nodes = 2",
    );
    refuse(
        "[training]\nlocal_batch_size = 8\nglobal_batch_size = 20",
        &[],
        "training.global_batch_size = 20 is not a multiple of training.local_batch_size = 8: the \
         nearest is 24",
    );
    refuse(
        "[parallelism]\ntensor_parallel_degree = 8",
        &[],
        "parallelism: tensor_parallel_degree = 8 does not divide the model's 4 key and value \
         heads: possible are 1, 2, 4",
    );
    refuse(
        "[training]\nseq_len = 100\n[parallelism]\ncontext_parallel_degree = 4",
        &[],
        "parallelism: training.seq_len = 100 does not split into 2 · cp 4 · tp 1 = 8 parts: the \
         nearest is 96 or 104",
    );
    refuse(
        "[lr_scheduler]\ntotal_steps = 5",
        &[],
        "lr_scheduler.total_steps = 5 ends before training.steps = 10000: raise it, or leave it \
         unset",
    );
    refuse(
        "[elastic]\nstep_timeout_s = 1",
        &[],
        "elastic.failure_budget_ms = 1200 with elastic.step_timeout_s = 1: the timeouts must \
         satisfy seal ≤ step, but are 2.4s and 1s: raise the step timeout to at least twice the \
         failure budget",
    );
}

#[test]
fn a_torchtitan_file_is_taken_as_far_as_it_asks_for_nothing_else() {
    let resolved = from(
        "[parallelism]\ndata_parallel_replicate_degree = 1\ndata_parallel_shard_degree = -1\n\
         pipeline_parallel_degree = 1\nmodule_fqns_per_model_part = []\n\
         [activation_checkpoint]\nmode = \"none\"\n\
         [training.dataloader]\nnum_workers = 2\n[compile]\n[experimental]\ncustom_import = \"\"\n",
        &["--compile.enable"],
    )
    .expect("neutral");
    assert_eq!(
        resolved.notes,
        ["these settings have no effect:\n  training.dataloader.num_workers (workers read token \
             files directly, without data loader processes)\n  compile.enable (torch.compile \
             applies to Python models only)",]
    );
}

/// The shape of torchtitan's own debug configuration.
#[test]
fn a_torchtitan_file_trains_on_a_token_file() {
    let text = r#"
[job]
dump_folder = "./outputs"
description = "Llama 3 debug training"
[profiling]
enable_profiling = false
save_traces_folder = "profile_trace"
profile_freq = 10
[metrics]
log_freq = 1
enable_tensorboard = false
[model]
name = "llama3"
flavor = "debugmodel"
hf_assets_path = "./tests/assets/tokenizer"
[optimizer]
name = "AdamW"
lr = 8e-4
[lr_scheduler]
warmup_steps = 2
decay_ratio = 0.8
decay_type = "linear"
[training]
local_batch_size = 8
seq_len = 2048
steps = 10
dataset = "c4_test"
[parallelism]
fsdp_reshard_after_forward = "default"
tensor_parallel_degree = 1
[checkpoint]
enable = false
last_save_model_only = false
export_dtype = "float32"
async_mode = "disabled"
[activation_checkpoint]
mode = "selective"
selective_ac_option = '2'
[compile]
enable = false
components = ["model", "loss"]
[quantize.linear.float8]
enable_fsdp_float8_all_gather = false
filter_fqns = ["output"]
[validation]
enable = false
dataset = "c4_validation"
freq = 5
steps = 10
"#;
    let resolved = from(text, &[]).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(resolved.config.training.steps, 10);
    assert_eq!(resolved.notes.len(), 1, "{:?}", resolved.notes);
}

#[test]
fn an_argument_replaces_an_unsupported_value() {
    check(
        "training.dtype = 'bfloat16'",
        &["--training.dtype=float32"],
        "training.dtype",
        "\"float32\"",
    );
    let export = "checkpoint.last_save_model_only";
    check(&format!("{export} = true"), &["--checkpoint.no_enable"], export, "false");
}

#[test]
fn no_key_is_known_twice() {
    let mut names: Vec<_> = KEYS.iter().map(Key::full_name).collect();
    names.extend(torchtitan::names().map(str::to_owned));
    let all = names.len();
    names.sort();
    names.dedup();
    assert_eq!(names.len(), all);
}

#[test]
fn defaults_are_within_their_own_ranges() {
    for key in KEYS {
        let value = (key.get)(&Config::default());
        assert!(key.allowed.permits(&value), "{} = {value}", key.full_name());
        assert!(!key.help().is_empty() && key.help().len() < 140, "{}", key.full_name());
    }
    assert!(Config::default().conflicts().is_empty());
}

#[test]
fn json_is_lossless_and_checked() {
    let text = "[optimizer]\nlr = 0.1234567890123456789\neps = 1e-300\n[training]\nmax_norm = inf";
    let config = from(text, &[]).expect("valid").config;
    let json = serde_json::to_string(&config).expect("plain data");
    assert_eq!(serde_json::from_str::<Config>(&json).expect("own JSON"), config);
    let error = serde_json::from_str::<Config>(r#"{"training":{"steps":0}}"#).expect_err("range");
    assert_eq!(error.to_string(), "JSON: training.steps = 0: must be an integer, ≥ 1");
}

/// TRAJ-1, DATA-2: what changes the trajectory changes the digest, nothing else does.
#[test]
fn the_digest_covers_the_trajectory() {
    let base = Config::default();
    let of =
        |argument: &str| from("", &[argument]).unwrap_or_else(|error| panic!("{error}")).config;
    for same in [
        "--job.dump_folder=x",
        "--elastic.min_nodes=3",
        "--elastic.failure_budget_ms=5000",
        "--elastic.tensor_transport=tcp",
        "--metrics.log_freq=1",
        "--elastic.reduction=tree",
        "--elastic.reduction=ordered",
        "--training.enable_cpu_offload",
        "--checkpoint.async_mode=async_with_pinned_mem",
        "--comm.init_timeout_seconds=30",
        "--checkpoint.interval=3",
        "--training.dataset_path=elsewhere",
        "--parallelism.sharding=zero1",
        "--lr_scheduler.total_steps=10000",
    ] {
        assert_eq!(of(same).digest(), base.digest(), "{same}");
    }
    for other in [
        "--training.seed=1",
        "--elastic.reduction=fast",
        "--training.steps=20000",
        "--training.global_batch_size=64",
        "--optimizer.lr=1e-3",
        "--model.flavor=8B",
        "--lr_scheduler.min_lr_factor=0.1",
        "--training.mixed_precision_param=bfloat16",
    ] {
        assert_ne!(of(other).digest(), base.digest(), "{other}");
    }
    // Pinned: a job that was founded before an upgrade goes on after it.
    assert_eq!(hex::encode(base.digest()), PINNED);
}

#[test]
fn values_of_the_first_release_are_still_read_and_written() {
    check("elastic.reduction = 'tree'", &[], "elastic.reduction", "\"ordered\"");
    let json = serde_json::to_value(Config::default()).expect("plain data");
    assert_eq!(json["elastic"]["reduction"], "tree");
    for (value, seconds, notes) in [("300", 300, 0), ("0", 600, 1), ("'long'", 600, 1)] {
        let resolved = from(&format!("comm.init_timeout_seconds = {value}"), &[]).expect("valid");
        assert_eq!(resolved.config.init_timeout().as_secs(), seconds);
        assert_eq!(resolved.notes.len(), notes);
    }
}

const PINNED: &str = "ff857efa9e886e2459b0be4003e388de0a015b52a6ee77cc84df552cc3ff6cdc";

#[test]
fn a_file_or_a_flag_with_a_revision_gives_the_same_job_and_a_note() {
    for (text, arguments) in [("job.revision = 1", &[][..]), ("", &["--job.revision", "2"][..])] {
        let Assigned { config, notes, .. } = from(text, arguments).expect("accepted");
        assert_eq!(config, Config::default());
        assert!(notes[0].contains("no effect:\n  job.revision"), "{notes:?}");
    }
}

#[test]
fn a_stored_configuration_opens_and_tells_its_arithmetic() {
    let new = serde_json::to_string(&Config::default()).expect("JSON");
    for (stored, is_first) in [
        (r#"{"job": {"script": null}}"#, true),
        (r#"{"job": {"revision": 1}}"#, true),
        (r#"{"job": {"revision": 2}}"#, false),
        (new.as_str(), false),
    ] {
        assert_eq!(serde_json::from_str::<Config>(stored).ok(), Some(Config::default()));
        assert_eq!(stored::has_first_arithmetic(stored), is_first, "{stored}");
    }
}

#[test]
fn a_joiner_takes_the_jobs_keys_and_keeps_its_own() {
    let job = from("", &["--training.seed=7", "--job.dump_folder=theirs"]).expect("valid").config;
    let mine = from("", &["--job.dump_folder=mine"]).expect("valid").config;
    let differences: Vec<_> = mine
        .difference(&job)
        .into_iter()
        .map(|d| (d.key, d.scope, d.mine.to_string(), d.theirs.to_string()))
        .collect();
    assert_eq!(
        differences,
        [
            ("job.dump_folder".into(), Scope::Node, "\"mine\"".into(), "\"theirs\"".into()),
            ("training.seed".into(), Scope::Identity, "42".into(), "7".into()),
        ]
    );
    let adopted = mine.adopt(&job);
    assert_eq!((adopted.training.seed, adopted.job.dump_folder.as_str()), (7, "mine"));
    assert_eq!(adopted.digest(), job.digest());
}

#[test]
fn gpu_settings_can_change_on_restart() {
    let text = "training.enable_cpu_offload = true\ncomm.init_timeout_seconds = 5\n\
                checkpoint.async_mode = 'async_with_pinned_mem'";
    let restarted = from(text, &[]).expect("valid").config;
    assert_eq!(restarted.adopt(&Config::default()), restarted);
}

#[test]
fn overrides_are_taken_out_of_a_command_line() {
    let arguments = |list: &[&str]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
    let (rest, overrides) = split_arguments(arguments(&[
        "elastic",
        "run",
        "job.toml",
        "--validation.enable",
        "--standalone",
        "4",
        "--training.steps",
        "3",
        "--listen=127.0.0.1:1",
        "--optimizer.lr=1",
        "--unknown.key",
        "x",
        "--training.global_batch_size",
        "-1",
        "--checkpoint.no_enable",
        "more",
    ]));
    assert_eq!(
        rest,
        arguments(&[
            "elastic",
            "run",
            "job.toml",
            "--standalone",
            "4",
            "--listen=127.0.0.1:1",
            "more"
        ])
    );
    assert_eq!(
        overrides,
        arguments(&[
            "--validation.enable",
            "--training.steps",
            "3",
            "--optimizer.lr=1",
            "--unknown.key",
            "x",
            "--training.global_batch_size",
            "-1",
            "--checkpoint.no_enable",
        ])
    );
}

#[test]
fn an_agent_reads_every_key_of_its_job_and_refuses_none() {
    let flags =
        ["--checkpoint.interval_minutes=1.5", "--elastic.reduction=fast", "--job.script_facts=x"];
    let job = from("elastic.probe_links = 'always'", &flags).expect("valid").config;
    assert_eq!(Config::of_job(&serde_json::to_string(&job).expect("JSON")), job);

    let odd = r#"{"elastic": {"min_nodes": 9, "max_nodes": 2, "min_growth": -1, "newer": 1}}"#;
    let mut expected = Config::default();
    (expected.elastic.min_nodes, expected.elastic.max_nodes) = (9, 2);
    assert_eq!(Config::of_job(odd), expected);
}

#[test]
fn what_a_script_reports_is_no_setting_but_identifies_its_job() {
    assert!(KEYS.iter().all(|key| key.name != "script_fingerprint"));
    let stored = r#"{"job": {"script_fingerprint": "data 1", "script_resumed_at": 3}}"#;
    let job: Config = serde_json::from_str(stored).expect("a stored job");
    assert_eq!((job.report.fingerprint.as_deref(), job.report.resumed_at), (Some("data 1"), 3));
    assert_ne!(job.digest(), Config::default().digest());
    let differing = Vec::from_iter(job.changes(&Config::default()).into_iter().map(|it| it.key));
    assert_eq!(differing, ["job.script_fingerprint", "job.script_resumed_at"]);
}
