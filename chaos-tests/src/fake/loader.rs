//! The fake trainer's data loader, with the deliberate bugs that `elastic chaos` must find.

use std::{fs, io::Write, path::PathBuf, process::Command};

use actors::worker::Start;
use job_types::Token;

/// Environment variable that turns on the sample ledger and selects a bug: `none`,
/// `depends-on-rank`, `skips-sample` or `leaks-process`.
pub const BUG: &str = "ELASTIC_FAKE_BUG";

#[derive(Debug)]
pub(super) struct Loader {
    bug: Option<String>,
    ledger: PathBuf,
    place: Option<(Token, u32)>,
}

impl Loader {
    pub(super) fn new(start: &Start) -> Result<Self, String> {
        let bug = std::env::var(BUG).ok();
        let folder = start.dump_folder.join("nodes").join(start.node.as_str()).join("ledger");
        if let Some(bug) = &bug {
            fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
            if bug == "leaks-process" {
                let daemon = Command::new("sh").args(["-c", "sleep 600 3>&- 4>&- &"]).status();
                daemon.map_err(|error| error.to_string())?;
            }
        }
        Ok(Self { bug, ledger: folder.join(format!("{}.jsonl", std::process::id())), place: None })
    }

    pub(super) fn enter(&mut self, token: Token, rank: u32) {
        self.place = Some((token, rank));
    }

    /// The input of a micro-batch: its own number, unless there is a bug.
    pub(super) fn read(&self, step: u64, micro_batch: u32) -> u32 {
        let (Some(bug), Some((token, rank))) = (&self.bug, self.place) else { return micro_batch };
        let sample = micro_batch + u32::from(bug == "skips-sample" && token.generation.0 > 1);
        let line = serde_json::json!({
            "era": token.era.0,
            "generation": token.generation.0,
            "step": step,
            "micro_batch": micro_batch,
            "samples": [1000 * step + u64::from(sample)],
        });
        let file = fs::File::options().create(true).append(true).open(&self.ledger);
        file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())).expect("a ledger");
        if bug == "depends-on-rank" { sample + rank } else { sample }
    }
}
