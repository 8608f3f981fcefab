//! Training on raw files, shards, mixtures and buckets (DATA-1).

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use chaos_tests::{
    bucket::{Bucket, Fault},
    harness::elastic,
};

use crate::commands::{Job, assert_says};

const AB: &[&str] = &["a", "b"];
const WORDS: &str = r#"{"pre_tokenizer": {"type": "Whitespace"},
    "model": {"type": "WordLevel", "unk_token": "?", "vocab": {"?": 0, "web": 1}}}"#;

/// 20 bytes of text per record.
fn records(name: &str, count: usize) -> String {
    (0..count).map(|n| format!("{{\"text\": \"{name} record {n:8}\"}}\n")).collect()
}

#[track_caller]
fn succeed(job: &Job, command: &mut Command) -> String {
    let output = command.current_dir(job.path("")).output().expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into()
}

fn prepare_sharded(input: &str, out: &str, tokens: &str) -> Command {
    let mut command = Command::new(elastic());
    command.args(["data", "prepare", input, "--out", out]).env("ELASTIC_SHARD_TOKENS", tokens);
    command
}

#[test]
fn data_1_changed_weights_batches_and_datasets_repeat_no_sample() {
    let mut job = Job::real();
    for name in ["web", "law", "art"] {
        job.write("text", records(name, 400));
        succeed(&job, &mut prepare_sharded("text", name, "1000"));
    }
    let flags = |steps: u32, more: &str| {
        format!("--job.reconfigure --training.steps {steps} --training.dataset_path {more}")
    };
    job.run(&["a"], &flags(5, "web"), 0);
    let mixed = "0.5:web,0.25:law,0.25:art --validation.enable --min-nodes 2";
    job.run(AB, &flags(15, mixed), 0);
    let reweighted =
        "--training.steps 20 --training.dataset_path ".to_owned() + &mixed.replace("0.5", "1");
    assert_says(&job.run(&["a"], &reweighted, 2), "--job.reconfigure");
    job.run(&["a"], &flags(20, "0:web,1:art,3:law --training.skip_batches 17:2"), 0);
    job.run(&["a"], &flags(30, "2:law,1:web --training.global_batch_size 6"), 0);

    let replay = Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles/replay.py");
    let verdict = succeed(&job, Command::new("python3").arg(replay).arg("outputs"));
    assert_says(&verdict, "ok: 30 committed steps, 140 samples");
    let folders =
        AB.iter().flat_map(|node| fs::read_dir(job.path(&format!("outputs/nodes/{node}/ledger"))));
    let ledgers: String =
        folders.flatten().flatten().flat_map(|it| fs::read_to_string(it.path())).collect();
    let digests: BTreeSet<_> =
        ledgers.lines().filter_map(|line| Some(line.split_once("sha256")?.1)).collect();
    assert_eq!(digests.len(), 140);
}

#[test]
fn raw_files_are_prepared_once_for_each_cache() {
    let mut job = Job::real();
    job.write("raw", records("web", 20_000));
    let flags = "--training.dataset_path raw --min-nodes 3 --training.dataset_cache_folder";
    job.start(AB, "a", &format!("{flags} shared"));
    job.start(&["c"], "a", &format!("{flags} own"));
    assert_eq!(job.exit(&["a", "b", "c"], 0).matches("tokenizing raw").count(), 2);

    job.write("raw", records("law", 20_000));
    let said = job.run(&["a"], &format!("{flags} shared --training.steps 30"), 2);
    assert_says(&said, "tokenizing raw");
    assert_says(&said, "--job.reconfigure");
}

#[test]
fn an_edited_file_with_its_old_size_and_time_is_read_again() {
    let mut job = Job::real();
    let digests = ["web", "law"].map(|name| {
        job.write("raw", records(name, 100));
        let file = fs::File::options().write(true).open(job.path("raw")).expect("a file");
        file.set_modified(std::time::UNIX_EPOCH).expect("a time");
        let data = "--training.dataset_path raw --training.dataset_cache_folder cache";
        job.run(&["a"], &format!("{data} --training.steps 2 --dump-folder {name}"), 0);
        job.digest("a")
    });
    assert_ne!(digests[0], digests[1]);
}

#[test]
fn a_tilde_is_the_home_folder_unless_the_job_is_in_a_folder_of_that_name() {
    let job = Job::real();
    let run = |arguments: &str| succeed(&job, job.elastic(arguments).env("HOME", job.path("home")));
    fs::create_dir(job.path("home")).expect("a folder");
    job.write("home/raw", records("web", 100));
    run("data prepare ~/raw --out=~/tokens");
    job.write("home/raw", records("code", 100));
    let train = "run job.toml --standalone 1 --training.steps 2 --dump-folder=~/run \
                 --checkpoint.folder ~/saved --training.dataset_cache_folder ~/cache \
                 --training.dataset_path 1:~/tokens,1:json:~/raw";
    run(train);
    run("ckpt to-hf ~/saved ~/model");
    for made in ["tokens", "run/nodes", "saved/step-2", "cache/prepared", "model/config.json"] {
        assert!(job.path("home").join(made).exists(), "{made}");
    }
    assert!(!job.path("~").exists());

    fs::create_dir(job.path("~")).expect("a folder");
    fs::rename(job.path("home/run"), job.path("~/run")).expect("a move");
    fs::create_dir(job.path("~/run/~")).expect("a folder");
    fs::rename(job.path("home/saved"), job.path("~/run/~/saved")).expect("a move");
    assert_says(&run(&train.replace("steps 2", "steps 3")), "finished: step 3");
    assert!(job.path("~/run/~/saved/step-3").exists() && !job.path("home/saved").exists());
}

#[test]
fn the_tokenizers_of_model_and_datasets_are_compared() {
    let mut job = Job::real();
    job.write("tokenizer.json", WORDS);
    job.prepare("bytes", &records("web", 100));
    let flags =
        "--model.hf_assets_path . --training.dataset_cache_folder cache --training.dataset_path";
    assert_says(&job.run(&["a"], &format!("{flags} 1:bytes,1:text"), 2), "different tokenizers");
    let mismatch = "bytes was not prepared with the model's tokenizer";
    assert_says(&job.run(&["a"], &format!("{flags} bytes"), 2), mismatch);
}

#[test]
fn data_in_a_bucket_gives_the_same_run_through_throttling_and_an_outage() {
    let (bucket, text) = (Bucket::start(), records("web", 2000));
    let common = "--training.global_batch_size 1 --checkpoint.interval 100 \
                  --validation.enable --validation.freq 100 --validation.steps 3 \
                  --training.dataset_cache_folder cache --training.dataset_path";
    let start = |steps: u32, flags: &str| {
        let mut job = Job::real();
        let mut command = job.command(
            "a",
            "a",
            &format!(
                "{common} {flags} --training.steps {steps} --lr_scheduler.total_steps {steps}"
            ),
        );
        job.spawn("a", command.envs(bucket.environment()));
        job
    };
    bucket.dir("raw").replace("part-0", text.as_bytes()).expect("an upload");
    let raw = start(100, &bucket.url("raw"));
    raw.exit(&["a"], 0);
    let mut prepare = prepare_sharded(&bucket.url("raw"), &bucket.url("data"), "10000");
    succeed(&raw, prepare.envs(bucket.environment()).env("XDG_CACHE_HOME", raw.path("cache")));

    bucket.inject(Fault::Throttle(5));
    let streamed = start(100, &format!("{} --training.dataset_cache_gb 0", bucket.url("data")));
    let reads =
        || bucket.requests().iter().filter(|it| it.starts_with("GET /bucket/data/train-")).count();
    streamed.wait("read", |_| (reads() > 0).then_some(()));
    bucket.inject(Fault::Outage);
    let before = bucket.injected();
    streamed.wait("retry", |_| (bucket.injected() > before + 20).then_some(()));
    bucket.inject(Fault::Throttle(5));
    streamed.exit(&["a"], 0);
    assert_eq!(streamed.digest("a"), raw.digest("a"));
    assert_eq!(streamed.history().of("sealed").count(), 1);
    assert!(!streamed.path("cache").exists());

    bucket.inject(Fault::None);
    let mut cached = start(100_000, &bucket.url("data"));
    cached.wait("cached shards", |job| {
        let files = fs::read_dir(job.path("cache/shards")).ok()?.flatten();
        (files.filter(|file| file.path().extension().is_some()).count() == 5).then_some(())
    });
    let advance = |job: &mut Job, steps: usize| {
        let until = job.steps("a").len() + steps;
        job.wait("steps", |job| (job.steps("a").len() > until).then_some(()));
    };
    // Past the requests that were sent before the cache was full.
    advance(&mut cached, 70);
    bucket.inject(Fault::Outage);
    advance(&mut cached, 150);
}

#[test]
fn many_files_a_pipe_and_many_shards_need_few_file_descriptors() {
    let job = Job::real();
    fs::create_dir(job.path("parts")).expect("a folder");
    (0..50).for_each(|n| job.write(&format!("parts/{n}"), records("web", 1)));
    let script = "ulimit -n 16; echo piped | \"$0\" data prepare parts - --out data";
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(elastic()).env("ELASTIC_SHARD_TOKENS", "30");
    assert_says(&succeed(&job, &mut shell), "966 tokens to train on, 40 to validate on, from 51");
}

#[test]
fn the_benchmark_gets_the_tokens_of_python() {
    let job = Job::real();
    job.write("tokenizer.json", WORDS);
    job.write("text", "web page\n".repeat(1000));
    let mut bench = Command::new(elastic());
    bench.args("bench data text --tokenizer . --rounds 1 --python".split(' '));
    bench.arg(std::env::var_os("ELASTIC_TEST_PYTHON").expect("ELASTIC_TEST_PYTHON"));
    assert_says(&succeed(&job, &mut bench), "2,000 identical tokens");
}
