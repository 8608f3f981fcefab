//! A job on the null runtime.

use std::{fs, process::Command};

use chaos_tests::harness::{Run, Setup, elastic};
use gpu_tests::null;
use tempfile::TempDir;

use crate::support::{LIMIT, read};

/// Unless a job sets these keys.
const DEFAULTS: [&str; 4] = [
    "elastic.device=cuda",
    "model.flavor=byte-1M",
    "training.mixed_precision_param=bfloat16",
    "parallelism.sharding=FULL_SHARD",
];

pub(super) struct Job {
    pub(super) setup: Setup,
    pub(super) logs: TempDir,
    _data: Option<TempDir>,
}

impl Job {
    /// Two steps on one GPU of each node, with these `key=value` words.
    pub(super) fn new(nodes: u32, keys: &str) -> Self {
        let data = documents();
        // A job ends by sampling text, which takes longer than its steps. With few words, it soon
        // draws the end of a document.
        let words = if keys.contains("vocab_size") { "" } else { "model.vocab_size=32" };
        let keys = format!("{keys} {words} training.dataset_path={}/data", data.path().display());
        Self { _data: Some(data), ..Self::on_bytes(nodes, &keys) }
    }

    /// The same on the harness's dataset, which has enough tokens for long sequences.
    pub(super) fn on_bytes(nodes: u32, keys: &str) -> Self {
        let logs = TempDir::new().expect("a folder");
        let is_unset =
            |default: &&str| !keys.contains(default.split_inclusive('=').next().expect("a key"));
        let keys = DEFAULTS.into_iter().filter(is_unset).chain(keys.split_whitespace());
        let setup = Setup {
            name: "null-cuda",
            nodes,
            min_nodes: nodes,
            steps: 2,
            micro_batches: 4.min(2 * nodes),
            seq_len: 64,
            seed: 42,
            checkpoint_interval: 1000,
            fake: None,
            arguments: keys.map(|key| format!("--{key}")).collect(),
            environment: null::environment(logs.path()),
        };
        Self { setup, logs, _data: None }
    }

    /// Sets a variable of the runtime.
    pub(super) fn with(mut self, variable: &'static str, value: impl ToString) -> Self {
        self.setup.environment.push((variable, value.to_string()));
        self
    }

    /// The runtime's log of each worker, or the output of a job that failed or had an incident.
    pub(super) fn run(self) -> Result<Vec<String>, String> {
        let mut run = Run::start(self.setup);
        if !run.end(LIMIT).success() || !run.summary().incidents.is_empty() {
            return Err(read(&run, "run.log"));
        }
        assert_eq!(run.summary().final_step, Some(run.setup.steps));
        let logs = null::logs(self.logs.path());
        assert_eq!(logs.len(), run.setup.nodes as usize, "only workers use a GPU");
        Ok(logs)
    }
}

/// A folder whose `data` has documents of different lengths.
fn documents() -> TempDir {
    const TOKENIZER: &str = r#"{"version": "1.0", "added_tokens": [],
        "pre_tokenizer": {"type": "Whitespace"},
        "model": {"type": "WordLevel", "unk_token": "a", "vocab": {"a": 0, "</s>": 1}}}"#;
    let folder = TempDir::new().expect("a folder");
    let records = (0..400).map(|n| format!("{{\"text\": \"{}\"}}\n", "a ".repeat(1 + n % 37)));
    for (name, text) in [
        ("tokenizer.json", TOKENIZER),
        ("tokenizer_config.json", r#"{"eos_token": "</s>"}"#),
        ("text.jsonl", &records.collect::<Vec<_>>().concat()),
    ] {
        fs::write(folder.path().join(name), text).expect("a file");
    }
    let mut prepare = Command::new(elastic());
    prepare.args("data prepare text.jsonl --tokenizer ./tokenizer.json --out data".split(' '));
    let output = prepare.current_dir(folder.path()).output().expect("elastic runs");
    assert!(output.status.success(), "{output:?}");
    folder
}
