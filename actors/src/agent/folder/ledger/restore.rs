//! Rewrites ledger records that were deleted, from a node's copy of the job's state (LG-4).

use dcp::{
    Folder,
    folder::{Error, Genesis, Record, newest_era, next_seq},
};
use job::state::{JobState, hex};
use transport::control::Authority;

use super::{genesis, started_over};
use crate::agent::folder::{checkpoints::commit_of, settings::Settings};

/// Appends the records that begin the job (`Genesis`) and its era (`Reform`), if they are missing.
/// Leaves the folder alone if it is another job's, or if `--fresh` has started it over.
pub(crate) fn restore(folder: &Folder, job: &JobState) -> Result<(), Error> {
    loop {
        let records = folder.history()?;
        let is_latest = newest_era(&records).is_none_or(|newest| newest <= job.era.0);
        // A record without founders was inferred from a commit, and lacks the era's CA fingerprint.
        let has_era = records.iter().any(|(_, record)| match record {
            Record::Reform { era, founders, .. } => *era == job.era.0 && !founders.is_empty(),
            _ => false,
        });
        let lacks_era = job.era.0 > 0 && is_latest && !has_era;
        let has_genesis = match genesis(&records) {
            Some(owner) if lacks_era && owner.job == job.spec.job.to_string() => true,
            None if !started_over(&records) && holds_checkpoint(folder, job) => false,
            _ => return Ok(()),
        };
        if records.is_empty() {
            // The whole ledger is lost, so its commits are first rebuilt from the checkpoints.
            folder.salvage()?;
            if !folder.history()?.is_empty() {
                continue;
            }
            folder.dir().join("ledger").make()?;
        }
        let (seq, settings) = (next_seq(&records), Settings::of(job));
        let authority = Authority::from_pem(&job.spec.authority).ok().filter(|_| is_latest);
        let ca_pin = authority.map(|ca| ca.fingerprint().to_string()).unwrap_or_default();
        let appended = if has_genesis {
            let (era, parent, address) = (job.era.0, folder.parent_of(seq), String::new());
            let founders = vec!["(restored)".into()];
            let record = Record::Reform { era, parent, founders, address, ca_pin };
            folder.append_with_note(seq, &record, &settings)
        } else {
            let genesis = Genesis {
                job: job.spec.job.to_string(),
                config_digest: hex(&job.spec.config_digest),
                seed: settings.config["training"]["seed"].as_u64().unwrap_or_default(),
                ca_pin,
                config: settings.config,
            };
            // Without a note, so that the settings of an era's surviving record still count.
            folder.append(seq, &Record::Genesis(genesis))
        };
        match appended {
            Ok(()) => tracing::warn!(seq, "restored a lost record of the ledger"),
            Err(Error::Taken { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Whether the ledger names `job` or, if it names no job, the folder has a checkpoint of `job`.
pub(crate) fn is_of_job(folder: &Folder, job: &JobState) -> Result<bool, Error> {
    let records = dcp::folder::history::known_history(folder)?;
    Ok(match genesis(&records) {
        Some(owner) => owner.job == job.spec.job.to_string(),
        None => holds_checkpoint(folder, job),
    })
}

/// Tells the job's own folder from an empty mount point, and from a mistyped path.
fn holds_checkpoint(folder: &Folder, job: &JobState) -> bool {
    let mut commits =
        job.checkpoints.iter().rev().flat_map(|(step, record)| commit_of(folder, *step, record));
    commits.any(|commit| folder.has_index_of(&commit))
}
