mod checkpoint;
mod experts;
mod features;
mod pipeline;
mod recipe;

use std::path::Path;

use settings::{Config, ConfigError, read, split_arguments, value::Field};

use crate::{
    Context, Resolved,
    stages::{check, input},
};

const FILE: &str = "job.toml";

fn from(text: &str, arguments: &[&str]) -> Result<Resolved, ConfigError> {
    let arguments: Vec<_> = arguments.iter().map(ToString::to_string).collect();
    let file = read::parse(Path::new(FILE), text)?;
    let resolved = input::assign(&[file, read::arguments(&arguments)?])?;
    check::rules(&resolved.config).map(|()| resolved)
}

/// Loads a file as the argument of `flag`, or as the positional one, for a job of 16 ranks.
fn load(flag: Option<&str>, text: &str) -> Result<Resolved, ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let arguments = Vec::from_iter(flag.map(|flag| format!("{flag}={}", file.path().display())));
    let context = Context { ranks: Some(16), ..Context::default() };
    Resolved::load_for(flag.is_none().then(|| file.path()), &arguments, context)
}

#[test]
fn written_degrees_choose_the_sharding() {
    for (keys, replicas, shards) in [
        ("", 8, 1),
        ("data_parallel_shard_degree = -1", 1, 8),
        ("data_parallel_shard_degree = 4", 2, 4),
        ("data_parallel_replicate_degree = 4", 4, 2),
        ("data_parallel_replicate_degree = 8\ndata_parallel_shard_degree = 1", 8, 1),
        ("data_parallel_shard_degree = -1\nsharding = 'none'", 8, 1),
    ] {
        let config = load(None, &format!("[parallelism]\n{keys}")).unwrap().config;
        let mesh = config.parallel().fit(config.sharding(), 8, None).unwrap();
        assert_eq!((mesh.replicas, mesh.shards, mesh.sharded), (replicas, shards, shards > 1));
        assert_eq!(config.digest(), Config::default().digest(), "{keys}");
    }
}

#[test]
fn only_config_file_has_torchtitans_batch_and_defaults() {
    let text = "training.local_batch_size = 12\n[parallelism]\npipeline_parallel_degree = 2\n\
                tensor_parallel_degree = 2\npipeline_parallel_microbatch_size = 3";
    let facts = |resolved: &Resolved| {
        let Config { training, checkpoint, parallelism, .. } = &resolved.config;
        let (dtype, sharding) =
            (training.mixed_precision_param.text(), parallelism.sharding.text());
        let (global, micro) = (training.global_batch_size, training.local_batch_size);
        format!("{global} {micro} {dtype} {sharding} {}", checkpoint.enable)
    };
    let torchtitan = |text: &str| load(Some("--job.config-file"), text);
    assert_eq!(facts(&load(None, text).unwrap()), "-1 12 float32 none true");
    let theirs = torchtitan(text).unwrap();
    assert_eq!(facts(&theirs), "48 3 bfloat16 zero3 true");
    assert_eq!(load(None, &theirs.print()).unwrap().config, theirs.config);
    let without_fsdp = torchtitan(&format!("{text}\ndata_parallel_shard_degree = 1")).unwrap();
    assert_eq!(facts(&without_fsdp), "12 3 float32 none true");
    let uneven = torchtitan(&text.replace("12", "8")).unwrap_err().to_string();
    assert!(uneven.contains("= 8 is not a multiple of"), "{uneven}");
}

#[test]
fn printing_gives_a_file_of_the_same_configuration() {
    let resolved = from(
        "[optimizer]\nlr = 0.1234567890123456789\n[job]\ndescription = 'say \"hi\" \\ ü'\n",
        &["--lr_scheduler.decay_ratio=0.3", "--elastic.worker_bin", "/bin/w"],
    )
    .expect("valid");
    let printed = resolved.print();
    let again = from(&printed, &[]).unwrap_or_else(|error| panic!("{error}\n{printed}"));
    assert_eq!(again.config, resolved.config);
    assert!(printed.contains("job.toml:2"), "{printed}");
    assert!(printed.contains("# suspect             800 ms"), "{printed}");
}

#[test]
fn a_flag_of_a_feature_that_is_off_is_noted() {
    for (flag, switch) in [
        ("validation.freq=5", "validation.enable=true"),
        ("profiling.profile_freq=5", "profiling.enable_profiling=true"),
        ("optimizer.momentum=0.9", "optimizer.name=SGD"),
        ("activation_checkpoint.selective_ac_option=op", "activation_checkpoint.mode=selective"),
        ("activation_checkpoint.memory_budget=0.1", "activation_checkpoint.mode=memory_budget"),
    ] {
        let flags = [flag, switch].map(|it| format!("--{it}"));
        let notes = |count| Resolved::load(None, &flags[..count]).expect("valid flags").notes;
        let (name, switch) = (flag.split('=').next().expect("a key"), switch.replace('=', " = "));
        assert_eq!(notes(1), [format!("{name} has no effect without {switch}")]);
        assert_eq!(notes(2), [""; 0]);
    }
}

#[test]
fn the_examples_are_valid() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let mut count = 0;
    for entry in std::fs::read_dir(examples).expect("the examples") {
        let path = entry.expect("an example").path();
        // These name models on the hub. test_journey.py and test_spot_page.py use local ones.
        let names_hub =
            ["/finetune-", "/pretrain-8b-spot"].map(|it| path.to_string_lossy().contains(it));
        let is_left_out = path.ends_with("Cargo.toml") || names_hub.contains(&true);
        if path.extension().is_some_and(|e| e == "toml") && !is_left_out {
            let resolved =
                Resolved::load(Some(&path), &[]).unwrap_or_else(|error| panic!("{error}"));
            assert!(resolved.notes.is_empty(), "{:?}", resolved.notes);
            count += 1;
        }
    }
    assert!(count > 0);
}

proptest::proptest! {
    /// Whatever a file or a command line holds, it is a configuration or an error.
    #[test]
    fn nothing_from_outside_panics(
        text in "(\\[|\\]|=|\"|[a-z_.]{0,9}|training|steps|elastic|\n|-?[0-9.e]{0,25}|\\PC){0,30}",
        arguments in proptest::collection::vec("-{0,3}[a-z._=0-9é-]{0,20}", 0..5),
    ) {
        let _ = read::parse(Path::new(FILE), &text).map(|layer| read::resolve(&[layer]));
        let (_, overrides) = split_arguments(arguments);
        let _ = crate::load(None, &overrides);
    }
}

#[test]
fn any_text_is_printed_so_that_it_reads_back() {
    check_printed_texts(32);
}

#[test]
#[ignore = "campaign: more cases"]
fn campaign_any_text_is_printed_so_that_it_reads_back() {
    check_printed_texts(256);
}

fn check_printed_texts(cases: u32) {
    let cases = proptest::test_runner::Config::with_cases(cases);
    let texts = proptest::prelude::any::<String>();
    proptest::proptest!(cases, |(description in texts, lr in 0.0..1e300_f64)| {
        let mut config = Config::default();
        config.job.description = description;
        config.optimizer.lr = lr;
        let printed = Resolved::from(config.clone()).print();
        let again = read::parse(Path::new(FILE), &printed).and_then(|layer| read::resolve(&[layer]));
        proptest::prop_assert_eq!(again.map(|again| again.config).map_err(|e| e.to_string()), Ok(config));
    });
}
