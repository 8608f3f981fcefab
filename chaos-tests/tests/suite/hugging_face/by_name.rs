//! `model.pretrained` against a test double of the hub.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use chaos_tests::harness::{dataset, elastic};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use super::mock_hub::{MODEL, MockHub, TOKEN, commit};
use crate::file_systems::compile_faults;

const TEMPLATE: &str = "additional_chat_templates/tools.jinja";

struct User {
    folder: TempDir,
    hub: MockHub,
    environment: BTreeMap<&'static str, &'static str>,
}

impl User {
    /// Publishes a small Qwen2 in many shards, which is also in the folder `model`.
    fn new() -> Self {
        let environment = [("HF_HOME", "home"), ("HF_TOKEN", TOKEN)].into();
        let user = Self { folder: TempDir::new().unwrap(), hub: MockHub::start(), environment };
        let sizes = "--model.name=qwen2 --model.dim=32 --model.n_layers=2";
        user.train(0, 1, &format!("{sizes} --dump-folder=first"));
        user.run(0, "ckpt to-hf first/checkpoint model --max-shard-size=70000");
        let files = fs::read_dir(user.folder.path().join("model")).unwrap().flatten();
        let mut files: BTreeMap<_, _> = files
            .map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap()))
            .collect();
        assert!(files.len() > 8, "{:?}", files.keys());
        files.extend([TEMPLATE, "consolidated.safetensors"].map(|name| (name.into(), name.into())));
        user.hub.state().commits.push(files);
        user
    }

    /// Checks the exit code of a command, and returns what it printed.
    #[track_caller]
    fn run(&self, code: i32, line: &str) -> String {
        let inherited = std::env::vars_os().filter(|(key, _)| key == "LD_LIBRARY_PATH");
        let output = Command::new(elastic())
            .args(line.split_whitespace())
            .current_dir(&self.folder)
            .env_clear()
            .envs(inherited)
            .envs(&self.environment)
            .env("HF_ENDPOINT", &self.hub.endpoint)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(code), "{line}\n{said}");
        said
    }

    #[track_caller]
    fn train(&self, code: i32, steps: u32, flags: &str) -> String {
        let line = format!(
            "run --standalone=1 --training.dataset_path={} --training.seq_len=16 \
             --elastic.device=cpu --lr_scheduler.total_steps=9 --training.steps={steps} {flags}",
            dataset().display()
        );
        self.run(code, &line)
    }

    fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.hub.state().requests)
    }

    fn remove(&self, folder: impl AsRef<Path>) {
        fs::remove_dir_all(self.folder.path().join(folder)).unwrap();
    }
}

#[test]
fn a_job_keeps_its_revision_and_resumes_without_the_hub_or_its_cache() {
    let (user, named) = (User::new(), format!("--model.pretrained={MODEL}"));
    user.run(0, &format!("plan {named}"));
    assert!(!user.requests().iter().any(|request| request.contains("safetensors")));

    user.hub.state().truncates = true;
    user.train(0, 1, &named);
    let requests = user.requests();
    assert!(requests.iter().any(|request| !request.ends_with(" 0")), "no download was resumed");
    assert!(!requests.iter().any(|request| request.contains("consolidated")));
    let snapshot = format!("home/hub/models--some--model/snapshots/{}", commit(0));
    user.train(0, 2, &format!("--model.pretrained={snapshot}"));

    let mut files = user.hub.state().commits[0].clone();
    files.insert(TEMPLATE.into(), "newer".into());
    user.hub.state().commits.push(files);
    user.remove("home");
    user.train(0, 3, &format!("{named} --model.revision={}", commit(0)));
    user.remove("home");
    user.remove("outputs/nodes");
    user.requests();
    user.train(0, 4, &format!("{named} --checkpoint.last_save_in_hf"));
    assert_eq!(user.requests(), [""; 0]);
    let template = user.folder.path().join("outputs/checkpoint/export-4").join(TEMPLATE);
    assert_eq!(fs::read_to_string(template).unwrap(), TEMPLATE);

    let said = user.train(2, 5, &format!("{named} --model.revision={}", commit(1)));
    assert!(said.contains("model.revision is"), "{said}");
    assert!(user.run(0, &format!("run {named} --fresh --print-config")).contains(&commit(1)));
    let rollback = format!("run {named} --fresh --checkpoint.load_step=2 --print-config");
    assert!(!user.run(0, &rollback).contains(&commit(1)));

    // TRAJ-1, against a job that takes its sizes from the converted checkpoint.
    user.run(0, "ckpt from-hf model converted");
    let direct = "--checkpoint.initial_load_path=converted --dump-folder=direct";
    user.train(0, 2, direct);
    user.remove("converted");
    user.train(0, 4, direct);
    user.run(0, "ckpt diff outputs/checkpoint direct/checkpoint");
}

#[test]
fn hub_errors_name_their_cause_and_leave_nothing_behind() {
    let mut user = User::new();
    let refused = |user: &User, flags: &str, cause: &str| {
        let said = user.train(2, 1, &format!("--model.pretrained={flags}"));
        assert!(said.contains(cause) && !user.folder.path().join("outputs").exists(), "{said}");
    };
    refused(&user, "some/typo", "no folder or public model has this name");
    refused(&user, "./some/model", "there is no such folder");
    refused(&user, "some/model --model.revision=v9", "no such model.revision");
    refused(&user, "model --model.name=gpt2", "it is a qwen2");
    user.environment.remove("HF_TOKEN");
    refused(&user, MODEL, "the model is gated");
    user.environment.extend([("HF_TOKEN", TOKEN), ("HF_HUB_CACHE", "cache")]);
    user.hub.state().corrupts = true;
    refused(&user, MODEL, "SHA-256 differs");
    user.hub.state().corrupts = false;

    // The cache has the configuration, but lacks weights.
    let exhausted = "429 \r\nratelimit: \"api\";r=0;t=86400";
    user.hub.state().refusals = vec![("/api/", exhausted); 2];
    let said = user.train(75, 1, &format!("--model.pretrained={MODEL}"));
    assert!(said.contains("the hub is unavailable") && said.contains("429"), "{said}");
    let huge = "302 \r\nx-linked-etag: huge\r\nx-linked-size: 50000000001";
    user.hub.state().refusals = vec![("tools.jinja", huge), ("tools.jinja", "400 ")];
    user.environment.insert("HF_HUB_CACHE", "other");
    refused(&user, MODEL, "above 50 GB only through Xet");
    let snapshot = format!("other/models--some--model/snapshots/{}", commit(0));
    assert!(!user.folder.path().join(snapshot).join("config.json").exists());
    // Another node is writing the same file, and the file system ignores locks.
    let etag = hex::encode(Sha256::digest(&user.hub.state().commits[0]["config.json"]));
    let partial = format!("other/models--some--model/blobs/{etag:.40}.incomplete");
    fs::write(user.folder.path().join(partial), "its bytes").unwrap();
    user.run(0, &format!("plan --model.pretrained={MODEL}"));

    user.environment.insert("HF_HUB_CACHE", "cache");
    user.hub.state().refusals = vec![("/api/", "429 \r\nretry-after: 0"); 2];
    let said = user.run(0, "ckpt from-hf some/model online");
    assert!(said.contains("429 Too Many Requests: retrying in 1 s"), "{said}");

    // A mirror may lack the route that lists a large repository.
    let images = (0..1000).map(|index| (format!("images/{index}.png"), Vec::new()));
    user.hub.state().commits[0].extend(images);
    let said = user.run(0, &format!("plan --model.pretrained={MODEL}"));
    assert!(said.contains("may have more than the"), "{said}");

    compile_faults(user.folder.path());
    for fault in ["no-locks", "no-symlinks"] {
        let mount = [("LD_PRELOAD", "./faults.so"), ("ELASTIC_FS_FAULT", fault)];
        user.environment.extend(mount.into_iter().chain([("HF_HUB_CACHE", fault)]));
        user.run(0, &format!("plan --model.pretrained={MODEL}"));
        let file = format!("{fault}/models--some--model/snapshots/{}/config.json", commit(0));
        let file = user.folder.path().join(file);
        assert_eq!(fs::read(&file).unwrap(), user.hub.state().commits[0]["config.json"]);
        assert_eq!(file.is_symlink(), fault == "no-locks");
    }
    user.environment.remove("LD_PRELOAD");
    user.environment.insert("HF_HUB_CACHE", "cache");

    user.requests();
    user.environment.insert("HF_HUB_OFFLINE", "1");
    user.run(0, "ckpt from-hf some/model offline");
    let snapshot = format!("cache/models--some--model/snapshots/{}", commit(0));
    user.remove(&snapshot);
    user.run(0, &format!("ckpt to-litgpt online {snapshot}"));
    user.run(0, "ckpt from-hf some/model litgpt");
    fs::remove_file(user.folder.path().join(snapshot).join("lit_model.pth")).unwrap();
    refused(&user, MODEL, "its weights are not in the cache");
    user.remove("cache");
    refused(&user, MODEL, "HF_HUB_OFFLINE is set");
    assert_eq!(user.requests(), [""; 0]);

    user.environment.remove("HF_HUB_OFFLINE");
    let adapter = ["adapter_config.json", "adapter_model.safetensors"];
    user.hub.state().commits.push(adapter.map(|name| (name.into(), "{}".into())).into());
    refused(&user, MODEL, "PEFT adapter, which is read only from a local folder");
}
