//! A command that exits with 0 has done what it asks for, whatever ran in its folder before (RES-2).

use std::{collections::BTreeSet, fs};

use dcp::{Checkpoint, Dtype};
use job_types::tokens::Header;

use crate::commands::{Job, assert_says};

#[test]
fn res_2_a_rollback_loads_this_job_and_a_rerun_exports_what_it_asks_for() {
    let mut job = Job::real();
    let flags = "--training.steps 3 --checkpoint.interval 1";
    job.run(&["a"], &format!("{flags} --dump-folder base --training.seed 7"), 0);
    let flags = format!("{flags} --checkpoint.initial_load_path base/checkpoint");
    job.run(&["a"], &flags, 0);
    let digest = job.digest("a");
    let rollback = format!("{flags} --fresh --checkpoint.load_step 2");
    assert_says(&job.run(&["a"], &rollback, 0), "checkpoint.old-1/step-2 at step 2");
    let rollback = format!("{rollback} --checkpoint.last_save_model_only");
    assert_says(&job.run(&["a"], &rollback, 0), "checkpoint.old-2/step-2 at step 2");
    assert_eq!(job.digest("a"), digest);

    let exported = |job: &Job, name: &str| {
        let export = Checkpoint::open(&job.path(&format!("outputs/checkpoint/{name}"))).unwrap();
        let dtypes: Vec<_> = export.tensors().map(|tensor| tensor.dtype).collect();
        (export.tensor("lm_head.weight").is_some(), dtypes[0])
    };
    let flags = format!("{flags} --checkpoint.last_save_in_hf --checkpoint.export_dtype bfloat16");
    assert_says(&job.run(&["a"], &flags, 0), "the earlier export is kept");
    job.run(&["a"], &flags, 0);
    assert_eq!(exported(&job, "export-3"), (true, Dtype::BF16));
    assert_eq!(exported(&job, "export-3.old-1"), (false, Dtype::F32));
    assert!(!job.path("outputs/checkpoint/export-3.old-2").exists());
}

#[test]
fn data_1_an_epoch_reads_each_sample_once_across_a_change_of_the_batch_size() {
    let mut job = Job::new(
        "model = { dim = 16, n_layers = 1, n_heads = 2, n_kv_heads = 2, hidden_dim = 32 }\n\
         training.epochs = 1\nlr_scheduler.total_steps = 1000",
    );
    job.prepare("data", &"some text ".repeat(200));
    let tokens = fs::read(job.path("data/train.tok")).unwrap();
    let all = (Header::decode(&tokens, tokens.len() as u64).unwrap().count - 1) / 64;
    let flags = "--training.dataset_path data --training.global_batch_size";
    job.run(&["a"], &format!("{flags} 4 --training.steps 3"), 0);
    job.run(&["a"], &format!("{flags} 1 --job.reconfigure"), 0);
    let samples = job.samples();
    assert_eq!(samples.len() as u64, all);
    assert_eq!(BTreeSet::from_iter(samples.into_values()), (0..all).collect());
    // A node that starts from the last checkpoint arrives at the same length.
    assert_says(&job.run(&["b"], &format!("{flags} 1"), 0), &format!("at step {}", 3 + all - 12));
}
