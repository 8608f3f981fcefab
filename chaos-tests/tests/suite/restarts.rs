//! The same command resumes (RES-1), and no setting is ignored (RES-2).

use std::{collections::BTreeSet, fs, time::Duration};

use chaos_tests::fake;
use serde_json::Value;

use crate::{
    commands::{Job, assert_says},
    quiet,
};

const AB: &[&str] = &["a", "b"];
const NO_REGULAR_SAVES: &str = "--training.steps 1000000 --checkpoint.interval 1000000";

#[test]
fn res_1_a_stop_and_a_restart_are_no_failure() {
    let (mut job, all) = (Job::fake(), ["a", "b", "c"]);
    job.start(&all, "a", "--min-nodes 3");
    job.stop(&all);
    assert_says(&job.run(&all, "--min-nodes 3", 0), "no failures");
    assert_eq!(job.history().of("node_evicted").count(), 0);
    assert_eq!(job.digest("a"), quiet().state);
}

#[test]
fn res_1_new_hosts_resume_after_a_stop_and_after_a_crash() {
    let mut job = Job::fake();
    job.start(AB, "a", "--min-nodes 2");
    let saved = job.stop(AB);
    job.start(&["d", "c"], "c", "--min-nodes 2");
    job.trains(&["c", "d"]);
    assert_eq!(job.steps("d")[0]["step"], saved + 1);
    job.kill_nodes();
    job.run(&["e", "f"], "--min-nodes 2", 0);
    assert!(job.steps("f")[0]["step"].as_u64() > Some(saved));
    assert_eq!(job.digest("e"), quiet().state);
    assert_says(&job.run(&["g"], "--min-nodes 2", 0), "finished at step 400");
}

/// Runs node `a` past its first save, which is a recovery checkpoint, until it exits with `code`.
pub(crate) fn run_past_recovery_save(job: &mut Job, after_save: &str, code: i32) {
    let mut command = job.command("a", "a", NO_REGULAR_SAVES);
    job.spawn("a", command.env(fake::AFTER_SAVE, after_save));
    // The shortest interval of recovery checkpoints.
    std::thread::sleep(Duration::from_secs(120));
    job.exit(&["a"], code);
}

#[test]
#[ignore = "the first recovery checkpoint takes two minutes"]
fn campaign_new_hosts_do_not_return_to_a_recovery_checkpoint_after_a_divergence() {
    let mut job = Job::fake();
    run_past_recovery_save(&mut job, "diverge", 3);
    assert_eq!(job.checkpoints().len(), 1);
    job.start(&["b"], "b", NO_REGULAR_SAVES);
    job.trains(&["b"]);
    assert_eq!(job.steps("b")[0]["step"], 1);
}

#[test]
fn lg_2_an_unrecorded_checkpoint_is_retried_and_is_never_a_success() {
    let (mut job, flags) = (Job::fake(), "--checkpoint.interval 100 --elastic.storage_timeout_s 1");
    job.write("pace", "50000");
    job.start(&["a"], "a", flags);
    job.trains(&["a"]);
    let [first, last] = [100, 400].map(|step| job.path(&format!("outputs/checkpoint/step-{step}")));
    for obstacle in [&first, &last] {
        fs::create_dir_all(obstacle.join("notes")).unwrap();
    }
    job.write("pace", "10000");
    job.wait("a warning", |job| job.read("a.out").contains("step 100 in the ledger").then_some(()));
    job.write("pace", "200000");
    fs::remove_dir_all(first).unwrap();
    job.wait("the retry", |job| (job.checkpoints() == [100]).then_some(()));

    job.write("pace", "0");
    assert_says(&job.exit(&["a"], 1), "step-400 is in the way");
    assert_says(&job.run(&["a"], flags, 1), "step-400 is in the way");
    fs::remove_dir_all(last).unwrap();
    job.run(&["a"], flags, 0);
    assert_eq!(job.checkpoints(), [100, 200, 300, 400]);
}

#[test]
fn res_1_the_printed_join_line_outlives_its_first_node_and_its_era() {
    let mut job = Job::fake();
    let mut first = job.command("a", "a", "");
    job.spawn("a", first.env_remove("ELASTIC_TOKEN"));
    let token = job.wait("join line", |job| {
        let said = job.read("a.out");
        let file = said.split_once("--token \"$(cat ")?.1.split_once(")\"")?.0;
        Some(format!("--token {}", fs::read_to_string(file.trim_matches('\'')).ok()?))
    });
    job.stop(&["a"]);
    job.spawn("a", first.arg("--checkpoint.keep_latest_k=3"));
    job.start(&["b"], "a", &token);
    job.trains(AB);
    job.terminate("a");
    job.exit(&["a"], 75);
    job.start(&["c"], "a", &token);
    job.trains(&["c"]);
    assert_eq!(job.history().of("planned").last().expect("a plan")["era"], 1);
}

#[test]
fn res_1_a_copied_folder_does_not_lead_into_the_original_job() {
    let (mut original, mut copy) = (Job::fake(), Job::fake());
    original.start(&["a"], "a", "");
    original.stop(&["a"]);
    let mut cp = std::process::Command::new("cp");
    assert!(
        cp.arg("-a").arg(original.path("outputs")).arg(copy.path("")).status().unwrap().success()
    );
    original.start(&["a"], "a", "");
    original.trains(&["a"]);
    // The first node of its join line never comes.
    copy.start(&["b"], "gone", "");
    copy.trains(&["b"]);
    assert!(original.history().of("node_admitted").all(|line| line["node"] == "a"));
}

#[test]
fn res_1_a_node_rejoins_with_a_full_folder_and_may_be_requeued_with_a_failing_one() {
    let mut job = Job::fake();
    job.start(AB, "a", "--training.steps 100000");
    job.trains(AB);
    job.terminate("b");
    job.exit(&["b"], 75);
    let mut command = job.command("b", "a", "--training.steps 100000");
    command.env(dcp::fault::VARIABLE, job.path(""));
    job.write(dcp::fault::FAILING, "");
    job.spawn("b", &mut command);
    assert_says(&job.exit(&["b"], 75), "Input/output error");
    fs::rename(job.path(dcp::fault::FAILING), job.path(dcp::fault::FULL)).expect("a file");
    job.spawn("b", &mut command);
    job.trains(&["b"]);
}

#[test]
fn res_1_a_failed_job_resumes_once_the_cause_is_gone() {
    let mut job = Job::fake();
    let mut command = job.command("a", "a", "--max-failures 1");
    job.spawn("a", command.env(fake::TRAPS, job.path("")));
    job.wait("checkpoint", |job| job.checkpoints().pop());
    job.wait("failure", |job| {
        job.write(&fake::Point::Open.name(), "");
        job.path("a.json").exists().then_some(())
    });
    job.exit(&["a"], 3);
    assert_says(&job.run(&["a"], "--max-failures 1", 0), "resuming from step");
    assert_eq!(job.digest("a"), quiet().state);
}

#[test]
fn res_1_missing_data_a_seed_and_a_lone_step_folder_lead_to_the_same_weights() {
    let mut job = Job::real();
    assert_says(&job.run(&["a"], "--training.dataset_path nowhere", 3), "nowhere does not exist");
    assert_says(&job.run(&["a"], "--token short", 2), "5 characters");
    assert!(!job.path("outputs").exists(), "no job is created");
    job.run(&["a"], "--checkpoint.create_seed_checkpoint", 0);
    assert_says(&job.run(&["a"], "", 0), "resuming from step 0");

    let (mut moved, step) = (Job::real(), "outputs/checkpoint/step-10");
    fs::create_dir_all(moved.path("outputs/checkpoint")).expect("a folder");
    fs::rename(job.path(step), moved.path(step)).expect("a checkpoint");
    assert_says(&moved.run(&["b"], "--model.dim 32", 2), "step-10");
    moved.run(&["b"], "", 0);
    assert_eq!(moved.steps("b")[0]["step"], 11);
    assert_eq!(moved.digest("b"), job.digest("a"));
}

/// Seeds a job on one rank, trains it on two nodes with these flags, and compares the
/// result with that of the same job without a seed.
fn check_seed_then_mesh(flags: &str) {
    let [mut seeded, mut direct] = [(); 2].map(|()| {
        Job::new(
            "model = { dim = 16, n_layers = 2, n_heads = 2, n_kv_heads = 2, \
             hidden_dim = 32 }\ntraining.steps = 2",
        )
    });
    let seed = seeded.run(&["a"], "--checkpoint.create_seed_checkpoint", 0);
    assert_says(&seed, "finished: step 0\n");
    assert_says(&seeded.run(&["a"], "--model.dim 32", 2), "model.dim");
    let flags = format!("--nodes 2 {flags}");
    assert_says(&seeded.run(AB, &flags, 0), "resuming from step 0");
    direct.run(AB, &flags, 0);
    assert_eq!(seeded.digest("a"), direct.digest("a"), "{flags}");
    let longer = format!("{flags} --training.steps 3 --optimizer.lr 1e-5");
    assert_says(&seeded.run(&["a"], &longer, 2), "--job.reconfigure");
}

#[test]
#[ignore = "campaign: other tests start from a seed, and change the batch"]
fn campaign_res_2_a_seed_checkpoint_fixes_neither_the_batch_nor_the_mesh() {
    check_seed_then_mesh("--parallelism.sharding zero3 --training.seq_len 32");
}

#[test]
#[ignore = "a campaign"]
fn campaign_a_seed_checkpoint_starts_any_mesh() {
    for kind in ["tensor", "context", "pipeline"] {
        check_seed_then_mesh(&format!("--parallelism.{kind}_parallel_degree 2"));
    }
    check_seed_then_mesh("--training.global_batch_size 4 --training.mixed_precision_param bf16");
}

#[test]
fn res_2_changed_keys_take_effect_or_are_named() {
    let mut job = Job::fake();
    job.start(&["a"], "a", "");
    job.trains(&["a"]);
    job.start(&["b"], "a", "--checkpoint.interval 7");
    let saved = job.stop(AB);
    assert_says(&job.read("b.out"), "not applied: checkpoint.interval is 7");
    for key in [
        "training.seed",
        "optimizer.lr",
        "training.steps",
        "checkpoint.load_step",
        "checkpoint.folder",
    ] {
        assert_says(&job.run(&["a"], &format!("--{key} 1"), 2), key);
    }
    let flags = "--checkpoint.interval 70 --checkpoint.keep_latest_k 0 --min-nodes 2";
    assert_says(&job.run(AB, flags, 0), "checkpoint.interval changes from 20 to 70");
    let later: Vec<u64> = job.checkpoints().into_iter().filter(|step| *step > saved).collect();
    assert!(
        later.len() > 1 && later.iter().all(|step| step % 70 == 0 || *step == 400),
        "{later:?}"
    );
    assert_eq!(job.digest("b"), quiet().state);
}

#[test]
fn res_2_more_steps_extend_a_finished_job() {
    let mut job = Job::fake();
    job.run(AB, "--min-nodes 2 --training.steps 30", 0);
    assert_says(&job.run(AB, "--min-nodes 2 --training.steps 30", 0), "finished: step 30");
    job.run(AB, "--min-nodes 2", 0);
    assert_eq!((job.steps("b").len(), &job.digest("b")), (400, &quiet().state));
}

#[test]
#[ignore = "campaign: `data_sources` changes batches and datasets"]
fn campaign_res_2_learning_rate_batch_and_data_change_without_repeating_a_sample() {
    let mut job = Job::real();
    job.run(&["a"], "", 0);
    let flags = "--training.global_batch_size 2 --optimizer.lr 0.008 --training.steps";
    job.run(AB, &format!("{flags} 40 --job.reconfigure --min-nodes 2"), 0);
    let samples = job.samples();
    assert_eq!((samples.len(), BTreeSet::from_iter(samples.values()).len()), (120, 120));
    let lr = |step: usize| job.steps("a")[step]["learning_rate"].as_f64().expect("a rate");
    assert!((10.0..11.0).contains(&(lr(20) / lr(19))));
    let mut notes = (1..20).filter_map(|seq| job.ledger().note::<Value>(seq).ok()?);
    let note = notes.find(|note| note["config"].is_object()).expect("a record");
    assert_eq!(note["step"], 20);
    assert_says(&note["changes"].to_string(), "optimizer.lr changes from 0.0008 to 0.008");

    // A little more than the 50 samples that are read: they must come from one epoch.
    job.prepare("other", &"other text ".repeat(340));
    let flags = format!("{flags} 65 --training.dataset_path other");
    assert_says(&job.run(&["c"], &flags, 2), "training.dataset_path");
    job.run(&["c"], &format!("{flags} --job.reconfigure"), 0);
    assert_eq!(BTreeSet::from_iter(job.samples().split_off(&[2, 0, 0]).into_values()).len(), 50);
}

#[test]
fn res_2_a_rollback_on_every_node_happens_once_and_deletes_nothing() {
    let mut job = Job::real();
    job.run(AB, "--min-nodes 2", 0);
    let (digest, metrics) = (job.digest("a"), job.read("outputs/nodes/b/metrics.jsonl"));
    assert_says(&job.run(&["a"], "--fresh --checkpoint.load_step 11", 2), "step-11");
    assert_eq!(job.checkpoints().pop(), Some(20));
    let flags = "--fresh --checkpoint.load_step 10 --min-nodes 3";
    job.start(&["b", "a"], "a", flags);
    job.wait("new job", |job| job.read("b.out").contains(", node b").then_some(()));
    job.start(&["c"], "a", flags);
    job.exit(&["a", "b", "c"], 0);
    assert_eq!((job.steps("b").len(), job.digest("c")), (10, digest));
    assert_eq!(job.read("outputs/nodes.old-1/b/metrics.jsonl"), metrics);
    assert!(job.path("outputs/checkpoint.old-1/step-20").exists());
    assert!(!job.path("outputs/checkpoint.old-2").exists());
}

#[test]
fn res_2_fresh_leaves_a_running_job_alone() {
    let mut job = Job::fake();
    job.start(&["a"], "a", "");
    job.trains(&["a"]);
    job.start(&["b", "c"], "b", "--fresh");
    assert_says(&job.exit(&["b", "c"], 2), "a job is running");
    job.trains(&["a"]);
}

#[test]
fn a_node_that_waits_to_join_leaves_on_sigterm() {
    let mut job = Job::fake();
    job.start(&["b"], "a", "");
    job.wait("attempt", |job| job.read("b.out").contains("trying to join").then_some(()));
    job.terminate("b");
    job.exit(&["b"], 75);
}
