//! A job that continues a checkpoint on another number of workers gets the weights of the run that
//! saved it (DATA-2). The command's `start_tests.rs` crosses all cases without training.

use std::fs;

use actors::breakpoint::{self, Point};
use chaos_tests::bucket::Bucket;
use serde_json::Value;

use crate::{
    commands::{Job, assert_says},
    quiet,
};

const EXAMPLES: &str = "--sft.enable --sft.examples_per_step 12 --training.seq_len 512 \
                        --training.dataset_path old.jsonl --training.epochs 1 \
                        --sft.prompt_style plain";
const TEXT: &str =
    "--training.seq_len 16 --training.dataset_path text:old.jsonl --training.steps 6";
const ROLLBACK: &str = "--fresh --checkpoint.load_step 2";

struct User {
    job: Job,
    keys: String,
    environment: Vec<(&'static str, String)>,
}

impl User {
    fn new(keys: &str) -> Self {
        let job = Job::new("");
        job.write(
            "job.toml",
            "model = { dim = 16, n_layers = 1, n_heads = 2, n_kv_heads = 2, hidden_dim = 32 }\n\
             training = { local_batch_size = 1, dataset_cache_folder = 'cache' }\n\
             checkpoint = { interval = 2, async_mode = 'disabled' }\n\
             lr_scheduler.warmup_steps = 1\nelastic.device = 'cpu'",
        );
        for (name, answer) in [("old.jsonl", "yes"), ("new.jsonl", "yes, in many more words")] {
            let record = |n| format!("{{\"instruction\": \"q{n}\", \"output\": \"{answer}\"}}\n");
            job.write(name, String::from_iter((10..86).map(record)));
        }
        Self { job, keys: keys.into(), environment: Vec::new() }
    }

    #[track_caller]
    fn run(&self, workers: u32, flags: &str, code: i32) -> String {
        let mut command = self.job.elastic(&format!(
            "run job.toml --standalone 1 --nproc-per-node {workers} --summary summary.json {} {flags}",
            self.keys
        ));
        let output = command.envs(self.environment.clone()).output().unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(code), "{flags}: {said}");
        said
    }

    /// The last step and the digest of the state.
    #[track_caller]
    fn train(&self, workers: u32, flags: &str) -> (u64, String) {
        let said = self.run(workers, flags, 0);
        assert!(!said.contains("warning: training.global_batch_size"), "{said}");
        let summary: Value = serde_json::from_str(&self.job.read("summary.json")).unwrap();
        (summary["final_step"].as_u64().unwrap(), summary["state_sha256"].as_str().unwrap().into())
    }

    /// Copies the checkpoint of step 2, without its ledger, into another dump folder.
    fn copy_step(&self, dump_folder: &str) {
        let copy = self.job.path(dump_folder).join("checkpoint/step-2");
        fs::create_dir_all(&copy).unwrap();
        for file in fs::read_dir(self.job.path("outputs/checkpoint/step-2")).unwrap().flatten() {
            fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
    }
}

#[test]
fn data_2_a_rollback_keeps_the_packing_and_new_data_brings_its_own() {
    let mut user = User::new(EXAMPLES);
    let first = user.train(2, "");
    assert_eq!(user.train(1, ROLLBACK), first);

    user.keys = EXAMPLES.replace("old.jsonl", "new.jsonl");
    assert_says(&user.run(1, "", 2), "training.dataset_path");
    assert_eq!(user.train(1, "--job.reconfigure").0, 2 * first.0);
}

/// Kills the `killed` nodes of a job while it saves for `elastic stop`.
fn interrupt_stop(nodes: &[&str], killed: &[&str]) -> Job {
    let mut job = Job::fake();
    job.write(Point::StopSaving.name(), "");
    for node in nodes {
        let mut command = job.command(node, nodes[0], "--checkpoint.interval 1000");
        job.spawn(node, command.env(breakpoint::VARIABLE, job.path("")));
    }
    job.trains(nodes);
    job.output("stop", 0);
    job.wait("the save", |job| (!job.read(Point::StopSaving.name()).is_empty()).then_some(()));
    killed.iter().for_each(|node| job.kill(node));
    fs::remove_file(job.path(Point::StopSaving.name())).unwrap();
    job
}

#[test]
fn res_1_the_same_command_trains_after_a_stop_that_no_node_outlived() {
    let nodes = ["a", "b", "c"];
    let mut job = interrupt_stop(&nodes, &nodes);
    job.start(&nodes, "a", "--checkpoint.interval 1000");
    // At full speed, the first node could finish before the others have joined.
    job.trains(&nodes);
    job.write("pace", "0");
    job.exit(&nodes, 0);
    assert_eq!(job.digest("a"), quiet().state);
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_node_that_restarts_during_a_stop_helps_to_complete_it() {
    let mut job = interrupt_stop(&["a", "b"], &["b"]);
    job.start(&["b"], "a", "--checkpoint.interval 1000");
    job.exit(&["a"], 130);
    assert!(!job.checkpoints().is_empty());
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_every_kind_of_start_gives_the_weights_of_the_first_run() {
    let branch = "--checkpoint.no_initial_load_model_only --checkpoint.initial_load_path";
    for keys in [EXAMPLES, TEXT] {
        let user = User::new(keys);
        let first = user.train(3, "");
        for (workers, name) in [(2, "fewer"), (4, "more")] {
            let flags = format!("--dump-folder branch-{name} {branch} outputs/checkpoint/step-2");
            assert_eq!(user.train(workers, &flags), first, "{keys} {flags}");
            user.copy_step(name);
            // Without a ledger the earlier rate is unknown, and a new fine-tune has a lower one.
            let flags =
                format!("--dump-folder bare-{name} --optimizer.lr 8e-4 {branch} {name}/checkpoint");
            assert_eq!(user.train(workers, &flags), first, "{keys} {flags}");
            let flags = format!("--dump-folder {name}");
            assert_eq!(user.train(workers, &flags), first, "{keys} {flags}");
            assert_eq!(user.train(workers, ROLLBACK), first, "{keys} {ROLLBACK}");
        }
    }
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_bucket_keeps_the_packing_through_rollbacks_and_a_branch() {
    let bucket = Bucket::start();
    let mut user = User::new(EXAMPLES);
    user.environment = bucket.environment();
    let folder = format!("--checkpoint.folder {}", bucket.url("run"));
    let first = user.train(3, &folder);
    assert_eq!(user.train(2, &format!("{folder} {ROLLBACK}")), first);
    assert_eq!(user.train(1, &format!("{folder} --fresh --checkpoint.load_step 4")), first);
    let branch = format!(
        "--dump-folder branch --checkpoint.no_initial_load_model_only \
         --checkpoint.initial_load_path {}",
        bucket.url("run/step-4")
    );
    assert_eq!(user.train(2, &branch), first);
}

#[test]
#[ignore = "campaign: a variation"]
fn campaign_a_late_node_of_another_size_does_not_repeat_its_fleets_fresh() {
    let bucket = Bucket::start();
    let mut job = User::new(EXAMPLES).job;
    let flags = format!("{EXAMPLES} --fresh --checkpoint.folder {}", bucket.url("run"));
    for (node, workers) in [("a", 2), ("b", 1)] {
        let mut command = job.command(node, node, &format!("{flags} --nproc-per-node {workers}"));
        job.spawn(node, command.envs(bucket.environment()));
        assert_eq!(job.exit(&[node], 0).contains("has started over"), node == "b");
    }
}

#[test]
fn res_2_a_fresh_command_does_not_start_over_again_when_defaults_have_changed() {
    let bucket = Bucket::start();
    let mut job = User::new(TEXT).job;
    job.write("job.toml", job.read("job.toml").replace("lr_scheduler.warmup_steps = 1", ""));
    let flags = format!("{TEXT} --fresh --checkpoint.folder {}", bucket.url("run"));
    let defaults_of_0_6 = "--lr_scheduler.warmup_steps 200 --training.dataset_reader 7";
    for (node, more) in [("a", defaults_of_0_6), ("b", "")] {
        let mut command = job.command(node, node, &format!("{flags} {more}"));
        job.spawn(node, command.envs(bucket.environment()));
        assert_eq!(job.exit(&[node], 0).contains("has started over"), node == "b");
    }
}
