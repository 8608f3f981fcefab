//! Crosses every kind of start with every choice that a job records (RES-2, DATA-2). The folders are
//! real, but their checkpoints hold only a position: `starts.rs` in the suite trains such jobs.

use std::{collections::BTreeMap, fs, path::PathBuf};

use actors::agent::restart::Policy;
use common::{error::describe, exit::Exit};
use datasets::{Split, TokenFile};
use dcp::{
    Folder, ShardWriter, Value,
    folder::{Commit, Genesis, Record, stage_name},
    write_index,
};
use settings::Config;
use startup::{Resolved, Start};

use super::{dataset, fresh, restart::Restart, stages};
use crate::{cli::RunArgs, command::hold::Hold};

const PIN: &str = "owner/name@main=aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

/// The keys of all starts, and those that only the first job has.
const CHOICES: [(&str, &str, &str); 5] = [
    ("the batch of its ranks", "", ""),
    ("its reader", "--training.global_batch_size=2", "--training.dataset_reader=1"),
    ("its epochs", "--training.global_batch_size=2 --training.epochs=1", ""),
    (
        "its skips",
        "--training.global_batch_size=2 --training.epochs=1",
        "--training.skip_batches=1:3",
    ),
    ("its packing", "--sft.enable --sft.examples_per_step=12 --training.epochs=1", ""),
];

/// What has happened to the folder of the first job, which saved steps 2 and 4.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Folders {
    Intact,
    /// The stop was interrupted between the commit of step 4 and its rename.
    InterruptedStop,
    NoLedger,
    /// `--fresh` has taken effect, but the new job does not exist yet.
    Noted,
    /// `--fresh` was interrupted after it had moved the folder.
    Moved,
}

const BRANCH: &str = "--job.dump_folder=@/branch --checkpoint.initial_load_model_only=false \
                      --checkpoint.initial_load_path=@/job/checkpoint";

/// The folders, the command, and the kind of start with its step.
const STARTS: [(Folders, &str, &str, u64); 17] = [
    (Folders::Intact, "", "Resume", 4),
    (Folders::InterruptedStop, "", "Resume", 4),
    (Folders::Intact, "--fresh --checkpoint.load_step=2", "Rollback", 2),
    (Folders::InterruptedStop, "--fresh --checkpoint.load_step=4", "Rollback", 4),
    (Folders::Noted, "--checkpoint.load_step=2", "Rollback", 2),
    (Folders::Noted, "--fresh --checkpoint.load_step=2", "Rollback", 2),
    (Folders::Moved, "--checkpoint.load_step=2", "Rollback", 2),
    (Folders::Moved, "--fresh --checkpoint.load_step=2", "Rollback", 2),
    (Folders::NoLedger, "--fresh --checkpoint.load_step=2", "Rollback", 2),
    (Folders::Intact, "BRANCH", "Branch", 4),
    (Folders::Intact, "BRANCH --checkpoint.load_step=2", "Branch", 2),
    (Folders::NoLedger, "BRANCH", "Branch", 4),
    (Folders::NoLedger, "", "Adopt", 4),
    (Folders::Intact, "--fresh", "New", 0),
    (Folders::Intact, "BRANCH --checkpoint.initial_load_model_only=true", "New", 0),
    (Folders::Intact, "BRANCH --checkpoint.exclude_from_loading=train_state", "New", 0),
    (Folders::Moved, "", "New", 0),
];

/// What a job trains with.
#[derive(Clone, Debug, PartialEq)]
struct Training {
    batch: u64,
    seq_len: u32,
    tokens: String,
    steps: u64,
}

struct User {
    root: tempfile::TempDir,
    keys: &'static str,
}

impl User {
    fn new(keys: &'static str) -> Self {
        let user = Self { root: tempfile::tempdir().unwrap(), keys };
        for (name, answer) in [("old", "yes"), ("new", "yes, and with many more words")] {
            let record = |n| match keys.contains("sft") {
                true => format!("{{\"instruction\": \"q{n}\", \"output\": \"{answer}\"}}\n"),
                false => format!("{{\"text\": \"line {n} says {answer}\"}}\n"),
            };
            fs::create_dir(user.path(name)).unwrap();
            // The first reader does not hold `dev` out.
            for (file, records) in [("train.jsonl", 10..90), ("dev.jsonl", 90..99)] {
                fs::write(user.path(name).join(file), String::from_iter(records.map(record)))
                    .unwrap();
            }
        }
        user
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn load(&self, data: &str, workers: u32, flags: &str) -> Resolved {
        let length = if self.keys.contains("sft") { "" } else { "--training.seq_len=16" };
        let line = format!(
            "--job.dump_folder=@/job --training.dataset_cache_folder=@/cache --model.vocab_size=256 \
             --training.dataset_path=@/{data} --training.local_batch_size=1 {length} \
             --lr_scheduler.warmup_steps=1 --elastic.nproc_per_node={workers} {} {flags}",
            self.keys
        );
        let line = line.replace("BRANCH", BRANCH);
        let line = line.replace("@/", &format!("{}/", self.root.path().display()));
        // A later flag replaces an earlier one.
        let words = line.split_whitespace().filter(|word| *word != "--fresh");
        let words = BTreeMap::from_iter(words.map(|word| (word.split('=').next(), word)));
        let args = RunArgs {
            fresh: flags.contains("--fresh"),
            overrides: words.into_values().map(str::to_owned).collect(),
            ..RunArgs::default()
        };
        args.load().unwrap()
    }

    fn prepare(&self, data: &str, workers: u32, flags: &str) -> (Config, Start, Training) {
        let mut resolved = self.load(data, workers, flags);
        stages::prepare(&mut resolved, None).unwrap();
        let start = resolved.start();
        let config = resolved.config;
        let batch = config.micro_batches().or_else(|| start.micro_batches(&config));
        let training = Training {
            batch: batch.unwrap_or(workers).into(),
            seq_len: config.training.seq_len,
            tokens: dataset::digest(&config).unwrap(),
            steps: config.training.steps,
        };
        (config, start, training)
    }

    /// Leaves the folders of a job that has trained for four steps, and nothing else.
    fn record(&self, job: &Config, training: &Training, folders: Folders) {
        let _ = fs::remove_dir_all(self.path("job"));
        let folder = Folder::open(&job.checkpoint_folder()).unwrap();
        let genesis = Genesis {
            job: uuid::Uuid::nil().to_string(),
            config_digest: hex::encode(job.digest()),
            seed: 0,
            ca_pin: String::new(),
            config: serde_json::to_value(job).unwrap(),
        };
        folder.append(0, &Record::Genesis(genesis)).unwrap();
        for (seq, step) in [(1, 2), (2, 4)] {
            let commit = save(&folder, job, training, step);
            folder.append(seq, &Record::Commit(commit.clone())).unwrap();
            if step < 4 || folders != Folders::InterruptedStop {
                folder.publish(&commit).unwrap();
            }
        }
        match folders {
            Folders::Intact | Folders::InterruptedStop => {}
            Folders::NoLedger => {
                for name in ["ledger", "ledger-snapshots"] {
                    folder.dir().remove(name).unwrap();
                }
            }
            Folders::Moved => fs::rename(folder.root(), self.path("job/checkpoint.old-1")).unwrap(),
            Folders::Noted => {
                folder.dir().replace("ledger/.ended", br#"{"era":0,"boots":[]}"#).unwrap();
                let mut rollback = job.clone();
                rollback.checkpoint.load_step = 2;
                fresh::start_anew(&rollback).unwrap();
            }
        }
    }
}

fn train_file(config: &Config) -> TokenFile {
    TokenFile::open_split(config.training.dataset_path.as_ref(), Split::Train).unwrap()
}

fn skipped(job: &Config) -> u64 {
    job.training.skip_batches.0.iter().map(|(_, count)| count).sum()
}

fn save(folder: &Folder, job: &Config, training: &Training, step: u64) -> Commit {
    let seq_len = u64::from(training.seq_len);
    let number = |count: u64| Value::Int(count.cast_signed());
    let samples = (step + skipped(job)) * training.batch;
    let cursor = [train_file(job).fingerprint(seq_len), samples, 0];
    let stage = stage_name(0, 1, step);
    let dir = folder.stage_dir(&stage);
    let mut writer = ShardWriter::create_in(&dir, 0, 0).unwrap();
    for (name, value) in [
        ("step", number(step)),
        ("ntokens_seen", number(step * training.batch * seq_len)),
        ("cursor", Value::List(cursor.map(number).into())),
    ] {
        let path = ["train_state".into(), name.into()];
        writer.object(&format!("train_state.{name}"), &path, &value).unwrap();
    }
    let shard = writer.finish().unwrap();
    let files = vec![shard.file.clone(), write_index(&dir, &[shard]).unwrap()];
    let micro_batches = Some(training.batch as u32);
    Commit { step, stage, era: 0, generation: 1, files, micro_batches }
}

#[test]
fn data_2_every_kind_of_start_keeps_every_recorded_choice() {
    for (choice, keys, first_keys) in CHOICES {
        let user = User::new(keys);
        let pinned = format!("{first_keys} --training.dataset_commits={PIN}");
        let (job, _, first) = user.prepare("old", 3, &pinned);
        let others = [("old", 2), ("old", 5), ("new", 2)].map(|(data, workers)| {
            (data, workers, user.prepare(data, workers, "--job.dump_folder=@/empty").2)
        });
        if job.training.epochs.is_none() || job.sft.enable {
            assert_ne!(first, others[0].2, "a new job does not depend on {choice}");
        }
        for (folders, flags, kind, step) in STARTS {
            user.record(&job, &first, folders);
            let has_ledger = folders != Folders::NoLedger;
            let is_own_job = has_ledger && ["Resume", "Rollback"].contains(&kind);
            // Only its own ledger tells a job which batches were skipped.
            let named = if is_own_job || skipped(&job) == 0 { "" } else { first_keys };
            for (data, workers, anew) in &others {
                let case =
                    format!("{choice}: {folders:?} {flags:?}, {data} data, {workers} workers");
                let is_unknown = !has_ledger && kind != "Branch" && *data == "new";
                let consent = if is_unknown { "--job.reconfigure" } else { "" };
                let (config, start, found) =
                    user.prepare(data, *workers, &format!("{flags} {named} {consent}"));
                assert!(format!("{start:?}").starts_with(kind), "{case}: {start:?}");
                assert_eq!(start.position().map_or(0, |at| at.step), step, "{case}");
                let is_pinned = has_ledger && kind != "New";
                assert_eq!(start.dataset_commits() == [PIN], is_pinned, "{case}");
                if kind == "New" {
                    assert_eq!(found, *anew, "{case}");
                } else if *data == "old" {
                    assert_eq!(found, first, "{case}");
                } else {
                    let is_repacked = job.sft.enable && !is_own_job;
                    let batch = if is_repacked { anew.batch } else { first.batch };
                    assert_eq!(found.batch, batch, "{case}");
                    if job.training.epochs.is_some() {
                        let samples =
                            (train_file(&config).header().count - 1) / u64::from(found.seq_len);
                        let steps = step + samples.div_ceil(batch) + skipped(&job);
                        assert_eq!(found.steps, steps, "{case}");
                    }
                }
            }
        }
    }
}

#[test]
fn data_1_a_job_whose_reader_cannot_be_known_is_refused_but_a_new_job_is_not() {
    for (_, keys, _) in [CHOICES[1], CHOICES[4]] {
        let user = User::new(keys);
        let (job, _, first) = user.prepare("old", 2, "--training.dataset_reader=1");
        user.record(&job, &first, Folders::NoLedger);
        let refusal = |data, flags| {
            let refused = stages::prepare(&mut user.load(data, 2, flags), None).err()?;
            assert_eq!(refused.exit, Exit::Usage);
            Some(describe(refused.error))
        };
        for (data, flags) in [
            ("new", ""),
            ("new", "--fresh --checkpoint.load_step=2"),
            ("old", "--training.dataset_reader=8"),
        ] {
            let why = refusal(data, flags).expect(flags);
            assert!(why.contains("add --job.reconfigure to read this data"), "{why}");
        }
        assert_eq!(refusal("old", ""), None);
        let weights = "BRANCH --checkpoint.initial_load_model_only=true";
        for flags in ["--job.reconfigure", "--fresh", "BRANCH", weights] {
            assert_eq!(refusal("new", flags), None, "{flags}");
        }
    }
}

#[test]
fn data_2_a_rollback_has_the_batch_of_its_step_after_any_change_of_the_micro_batches() {
    let user = User::new("");
    let (job, _, first) = user.prepare("old", 4, "");
    user.record(&job, &first, Folders::Intact);
    let folder = Folder::open(&job.checkpoint_folder()).unwrap();
    // Steps 2 and 4 had four micro-batches of one sequence.
    for (era, size, micro_batches) in [(1, 2, 3), (2, 1, 5)] {
        let mut config = job.clone();
        config.training.local_batch_size = size;
        let seq = folder.history().unwrap().len() as u64;
        let reform = Record::Reform {
            era,
            parent: folder.parent_of(seq),
            founders: vec!["a".into()],
            address: String::new(),
            ca_pin: String::new(),
        };
        folder.append_with_note(seq, &reform, &serde_json::json!({ "config": config })).unwrap();
        let saved = save(&folder, &job, &first, u64::from(4 + 2 * era));
        let commit = Commit { era, micro_batches: Some(micro_batches), ..saved };
        folder.append(seq + 1, &Record::Commit(commit.clone())).unwrap();
        folder.publish(&commit).unwrap();
        for (step, batch) in [(4, 4), (6, 6), (8, 5)].into_iter().take(era as usize + 1) {
            for kind in ["--fresh", "BRANCH"] {
                let flags = format!("{kind} --checkpoint.load_step={step}");
                let (config, start, found) = user.prepare("old", 2, &flags);
                assert_eq!(found.batch, batch, "{flags}");
                assert_eq!(start.batch_warning(&config), None, "{flags}");
            }
        }
    }
}

#[test]
fn res_1_a_node_that_has_waited_does_not_resume_a_job_that_was_put_on_hold_meanwhile() {
    let user = User::new("");
    let (job, _, first) = user.prepare("old", 1, "");
    user.record(&job, &first, Folders::Intact);
    let folder = job.checkpoint_folder();
    let previous = actors::agent::restart::previous(&Folder::open(&folder).unwrap()).unwrap();
    let mut resolved = RunArgs::default().load().unwrap();
    resolved.config = job;
    let policy = Restart {
        resolved,
        data: String::new(),
        is_first: true,
        reform: false,
        batch: None,
        may_resume: true,
        hold: Hold::new(&folder),
    };
    assert!(policy.revise(&previous).is_ok());
    Hold::new(&folder).set().unwrap();
    assert!(policy.revise(&previous).is_err() && policy.hold.was_seen());
}
