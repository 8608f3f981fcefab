//! The command as a user meets it: its own process, its output, its exit code.

#[path = "cli/links.rs"]
mod links;

use std::path::Path;
use std::process::{Command, Output};

/// Runs `elastic` in an empty folder.
fn elastic(folder: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_elastic"))
        .args(arguments)
        .current_dir(folder)
        .env_clear()
        .output()
        .expect("the command starts")
}

/// Runs and compares exit code and a part of the output; errors go to standard
/// error, results to standard output.
#[track_caller]
fn check(arguments: &[&str], code: i32, part: &str) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("good.toml"), "[training]\nsteps = 7\n").expect("a file");
    std::fs::write(folder.path().join("bad.toml"), "[training]\nstepz = 7\n").expect("a file");
    std::fs::write(folder.path().join("a.txt"), "to be or not").expect("a file");
    std::fs::write(folder.path().join("axolotl.yml"), "base_model: a/b\n").expect("a file");
    let output = elastic(folder.path(), arguments);
    let text = if code == 0 { &output.stdout } else { &output.stderr };
    let text = String::from_utf8_lossy(text);
    assert!(text.contains(part), "{text}\n-- does not contain {part:?}");
    assert_eq!(output.status.code(), Some(code), "{text}");
}

#[test]
fn help_teaches() {
    check(&["--help"], 0, "Exit codes:");
    check(&["-h"], 0, "Commands to get started:\n  init ");
    check(&["--version"], 0, "elastic 0.");
    check(&["run", "--help"], 0, "[lr_scheduler]");
    check(&["run", "--help"], 0, "ELASTIC_JOIN");
    let help = elastic(Path::new("."), &["run", "--help"]).stdout;
    assert!(!String::from_utf8_lossy(&help).contains("leave this unset"));
    check(&["finetune", "--help"], 0, "\n  --lora.target_modules NAMES ");
    check(&["run", "-h"], 0, "--training.steps 100");
    check(&["data", "prepare", "--help"], 0, "elastic data prepare books/*.txt --out data");
}

#[test]
fn a_wrong_command_line_starts_nothing() {
    check(&[], 2, "Usage: elastic");
    check(&["fly"], 2, "unrecognized subcommand 'fly'");
    check(&["run", "--nodes", "two"], 2, "\"two\" is not a number");
    check(&["run", "--standalone", "0"], 2, "0 is not in 1..=256");
    check(&["run", "--standalone", "2", "--join", "a:1"], 2, "cannot be used with");
    check(&["run", "--node-id", "a b"], 2, "must be 1 to 63 characters");
    check(&["data", "prepare", "a.txt"], 2, "--out");
    check(
        &["data", "prepare", "a.txt", "--out", "d", "--validation-fraction", "1"],
        2,
        "must be a number from 0 to below 1",
    );
}

#[test]
fn errors_name_the_real_cause() {
    check(&["run", "--resume"], 2, "has no flag --resume: a job resumes automatically");
    check(&["train"], 2, "there is no command `train`: use `elastic run`");
    check(&["export"], 2, "`elastic ckpt to-hf CHECKPOINT DIR`");
    check(&["merge"], 2, "`elastic ckpt to-hf CHECKPOINT DIR`");
    check(&["run", "--out_dir", "x"], 2, "use --dump-folder");
    check(&["run", "axolotl.yml"], 2, "axolotl.yml: Axolotl files are not read");
    check(&["config", "import", "axolotl.yml"], 2, "axolotl.yml: Axolotl files are not read");
    check(&["plan", "Llama-3.1-8B"], 2, "a model on the hub is named OWNER/NAME");
    check(&["logs"], 2, "OUTPUT_FOLDER/nodes/NAME");
    check(&["run", "--training.dtype=bfloat16"], 2, "set training.mixed_precision_param");
    check(&["status", "bad.toml"], 2, "did you mean training.steps?");
    check(&["run", "--preemption-notice=aws"], 2, "use --elastic.preemption_notice");
    check(&["status", "outputs/a"], 2, "name the job with --checkpoint-folder or --dump-folder");
    check(&["run", "--devices=8"], 2, "with --nproc-per-node");
    check(&["run", "--training.dataset=c4"], 2, "set training.dataset_path to its files");
    let other = ["run", "--model.name=bert", "--comm.mode=fake_backend"];
    check(&other, 2, "model.name = \"bert\": the built-in models are");
}

#[test]
fn the_arguments_of_a_script_are_shown_after_two_dashes_as_they_were_typed() {
    for (typed, advised) in [
        ("run a.py --lr 0.1", "run a.py -- --lr 0.1"),
        ("run a.py --max_steps 8 --standalone 2", "run a.py --standalone 2 -- --max_steps 8"),
        ("run --verbose a.py -b -1 --fresh", "run a.py --fresh -- --verbose -b -1"),
        ("run a.py --output_dir=x;y -- --b 2", "run a.py -- --output_dir='x;y' --b 2"),
        ("run a.py lr=1 --training.steps 2", "run a.py --training.steps 2 -- lr=1"),
        ("run a.py --token secret --lr 1", "run a.py --token \"$ELASTIC_TOKEN\" -- --lr 1"),
        ("run a.py --url https://h/p?token=x", "run a.py -- --url 'https://h/p?token=***'"),
        ("plan a.py --nnodes 2 --lr 1", "plan a.py --nnodes 2 -- --lr 1"),
        ("chaos a.py --lr 1", "chaos a.py -- --lr 1"),
    ] {
        check(&Vec::from_iter(typed.split(' ')), 2, &format!("`--`:\n  elastic {advised}\n"));
    }
    check(&["run", "good.toml", "--", "--lr=1"], 2, "job.script_args needs job.script");
    check(&["run", "a.py", "--max-norm=2"], 2, "meant for elastic: use --training.max_norm\n");
    check(&["run", "a.py", "--min-node", "2"], 2, "meant for elastic: use --min-nodes\n");
    check(&["run", "a.py", "--data.path", "x"], 2, "move it and its value to the end, after `--`");
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("a.toml"), "job.script = 'a.py'").expect("a file");
    let output = elastic(folder.path(), &["run", "a.toml", "--lr", "1"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("a.toml -- --lr 1\n"), "{output:?}");
    let output = elastic(Path::new("."), &["run", "a.py", "--lr=1"]);
    assert!(!String::from_utf8_lossy(&output.stderr).contains("optimizer.lr"), "{output:?}");
}

#[test]
fn run_takes_the_checkpoint_folder_of_status_and_insists_on_gpus_that_were_asked_for() {
    let line = ["run", "--print-config", "--checkpoint-folder=a", "--nproc-per-node=gpu"];
    let output = elastic(Path::new("/"), &line);
    assert!(String::from_utf8_lossy(&output.stdout).contains("\nfolder = \"/a\""), "{output:?}");
    for (given, device) in [(None, "cuda"), (Some("auto"), "cuda"), (Some("cpu"), "cpu")] {
        let key = given.map(|given| format!("--elastic.device={given}"));
        let line = Vec::from_iter(line.into_iter().chain(key.as_deref()));
        let printed = String::from_utf8(elastic(Path::new("/"), &line).stdout).expect("text");
        assert!(printed.contains(&format!("\ndevice = \"{device}\"")), "{printed}");
    }
}

#[test]
fn commands_name_the_jobs_near_a_folder_without_one() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let add = |job: &str| {
        for part in ["nodes/n1", "checkpoint/ledger"] {
            std::fs::create_dir_all(folder.path().join(job).join(part)).expect("a folder");
        }
    };
    let error = |line: &str| {
        let output = elastic(folder.path(), &Vec::from_iter(line.split(' ')));
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    add("out/finetune/lora");
    for line in ["status", "events"] {
        assert!(error(line).contains("elastic: showing the job in out/finetune/lora\n"), "{line}");
    }
    for (argument, flag) in [("", "dump"), ("/checkpoint", "checkpoint")] {
        let folder = format!("out/finetune/lora{argument}");
        let expected = error(&format!("status --{flag}-folder {folder}"));
        assert_eq!(error(&format!("status {folder}")), expected);
    }
    for line in ["status --json", "events --json", "status --dump-folder ./outputs", "stop"] {
        assert_eq!(
            error(line),
            "elastic: no job in ./outputs; try --dump-folder out/finetune/lora\n"
        );
    }
    add("outputs/a b");
    assert!(error("status").contains("--dump-folder './outputs/a b' or --dump-folder out/"));
    for line in ["ckpt ls out", "ckpt show out"] {
        assert!(error(line).contains("name the job below it: out/finetune/lora\n"), "{line}");
    }
    // A model's folder may have jobs below it.
    std::fs::write(folder.path().join("out/lit_model.pth"), "").expect("a file");
    assert!(hub::saved::newest(&folder.path().join("out")).is_ok());
}

#[test]
fn impossible_gpu_jobs_are_refused() {
    let cuda = "--elastic.device=cuda";
    check(
        &["run", cuda, "--standalone=1", "--elastic.encrypt_tensors"],
        2,
        "NCCL sends tensors unencrypted",
    );
    check(&["run", cuda, "--standalone=256"], 3, "set elastic.device = \"cpu\"");
}

#[test]
fn planning_for_gpus_needs_none() {
    let plan = "plan --elastic.device=cuda --gpus-per-node=8 --model.flavor=8B \
                --parallelism.sharding=FULL_SHARD --parallelism.context_parallel_degree=2";
    let mut plan: Vec<_> = plan.split_whitespace().collect();
    check(&plan, 0, "cuda, backend nccl");
    // Eight and twelve bytes for each of a rank's 1.004 billion parameters.
    check(&plan, 0, "  optimizer                 8.0 GB");
    check(&plan, 0, "host memory per rank        12.0 GB");
    plan.push("--training.enable_cpu_offload");
    let folder = tempfile::tempdir().expect("a temporary folder");
    let offloaded = elastic(folder.path(), &plan);
    assert!(offloaded.status.success(), "{offloaded:?}");
    let text = String::from_utf8_lossy(&offloaded.stdout);
    // Rows of no bytes are left out.
    assert!(text.contains("\n  weights  ") && !text.contains("\n  optimizer  "), "{text}");
}

#[test]
fn a_plan_for_one_node_has_no_traffic_between_nodes() {
    let line = "plan --model.flavor=8B --gpu=H100 --gpus-per-node=8 --parallelism.sharding=auto \
                --training.local_batch_size=1 --price=3";
    let mut line = Vec::from_iter(line.split_whitespace());
    let text = String::from_utf8(elastic(Path::new("."), &line).stdout).expect("text");
    assert!(text.contains("0 idle") && !text.contains("a node sends"), "{text}");
    line.push("--json");
    check(&line, 0, "\"traffic\": 0.0");
}

#[test]
fn bash_completes_commands_keys_and_values() {
    let script = r#"source <("$0" completions bash); COMP_WORDS=(elastic "$@"); COMP_CWORD=$#
        _elastic elastic "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}""#;
    for (typed, expected) in [
        ("sta", "status\n"),
        ("run --training.enable_c", "--training.enable_cpu_offload\n"),
        ("plan --elastic.device c", "cpu cuda\n"),
    ] {
        let output = Command::new("bash")
            .args(["-c", script, env!("CARGO_BIN_EXE_elastic")])
            .args(typed.split(' '))
            .output()
            .expect("bash starts");
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{output:?}");
    }
}

#[test]
fn the_gradient_all_reduce_is_benchmarked_without_wrong_elements() {
    let line = "bench collectives -b 4K -e 4K -n 3 -i 1 --backends tcp --ops all_reduce_tree";
    check(&line.split(' ').collect::<Vec<_>>(), 0, " all_reduce_tree ");
}

#[test]
fn a_benchmark_says_what_it_needs() {
    check(&["bench", "recovery", "--help"], 0, "elastic bench recovery --dataset data");
    check(&["bench", "recovery"], 2, "/data: make one with `elastic data prepare");
    check(&["bench", "recovery", "--dataset", "d"], 2, "/d: make one with `elastic data prepare");
    check(&["bench", "recovery", "--nodes", "2"], 2, "2 is not in 3..=64");
    check(&["bench", "recovery", "good.toml"], 2, "does not use training.steps\n");
    check(&["bench", "recovery", "bad.toml"], 2, "did you mean training.steps?");
    check(&["bench", "recovery", "--training.seq_len", "0"], 2, "training.seq_len");
}

#[test]
fn a_refused_configuration_starts_nothing() {
    check(
        &["run", "bad.toml"],
        2,
        "elastic: bad.toml:2: there is no setting training.stepz: did you mean training.steps?\n",
    );
    check(&["run", "absent.toml"], 2, "cannot read the configuration absent.toml: No such file");
    check(
        &["run", "--nodes", "3:2"],
        2,
        "elastic.min_nodes = 3 is more than elastic.max_nodes = 2",
    );
    check(&["run", "--training.steps"], 2, "--training.steps: needs a value");
    check(
        &["run", "--print-config", "--min-nodes", "2", "--elastic.min_nodes", "3"],
        2,
        "elastic.min_nodes is already set by command line (--elastic.min_nodes=2)",
    );
}

#[test]
fn the_configuration_is_printed_with_its_origins() {
    let print = ["run", "good.toml", "--print-config"];
    check(&print, 0, "steps = 7                           # ≥ 1; default 10000; good.toml:2\n");
    let arguments = [&print[..], &["--nodes=2:4", "--optimizer.lr", "0.1"]].concat();
    check(&arguments, 0, "min_nodes = 2 ");
    check(&arguments, 0, "max_nodes = 4 ");
    check(&arguments, 0, "default 0.0008; command line (--optimizer.lr)\n");
    check(&arguments, 0, "# lease               700 ms");
}

#[test]
fn a_job_file_has_only_the_given_settings() {
    let line = ["run", "good.toml", "--print-job", "--training.seq_len=2048", "--min-nodes=2"];
    check(&line, 0, ".\n\n[training]\nseq_len = 2048\nsteps = 7\n\n[elastic]\nmin_nodes = 2\n");
}

#[test]
fn a_python_without_the_package_gets_one_message() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("a.py"), "").expect("a file");
    let error = String::from_utf8(elastic(folder.path(), &["run", "a.py"]).stderr).expect("text");
    assert!(error.lines().count() == 1 && error.contains("quickstart"), "{error}");
}

#[test]
fn data_and_checkpoints() {
    let prepare = ["data", "prepare", "a.txt", "--out", "d", "--validation-fraction", "0.25"];
    check(&prepare, 0, "d: 9 tokens to train on, 3 to validate on, from 1 text; hash ");
    check(&["data", "prepare", "b.txt", "--out", "d"], 2, "elastic: cannot read the text b.txt: ");
    check(&["ckpt", "ls", "nowhere"], 1, "elastic: cannot read nowhere: No such file");
    check(&["ckpt", "verify", "."], 1, ". holds no checkpoint: no .metadata, no step-N");
}

#[test]
fn an_early_end_of_the_reader_is_no_failure() {
    let command = format!("{} run --print-config | true", env!("CARGO_BIN_EXE_elastic"));
    let output = Command::new("bash")
        .args(["-c", &format!("set -o pipefail; {command}")])
        .output()
        .expect("bash starts");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}
