//! Compares a Python script's files and changed variables with those of a run without faults.
//!
//! The script's side is `elastic/_base/rehearsal.py`. The two share one folder for each run.

use std::{collections::BTreeMap, fs, io};

use crate::{Error, Verdict, checks::Finding, local_job::LocalJob};

/// The environment variable that names the shared folder.
pub(crate) const VARIABLE: &str = "ELASTIC_REHEARSAL";
/// While this file exists, each process that starts behaves as one that joins a running job.
const LATE: &str = "late";
/// The file of [`Digests`], written by the process that runs the script to its end.
const DIGESTS: &str = "digests.json";
const MAX_NAMED: usize = 10;

/// Digests by name, such as `file out/model.pt`.
type Digests = BTreeMap<String, String>;

/// Makes each new process act as if it had joined a running job. Otherwise that case could go
/// untested: a short job may end before a node joins, and the last restart replaces all processes.
pub(crate) fn treat_new_processes_as_late(job: &LocalJob) -> Result<(), String> {
    let path = job.script_folder().join(LATE);
    fs::write(&path, "").map_err(|error| format!("cannot create {}: {error}", path.display()))
}

/// Returns `None` if the job is not a script. `repeat` makes a second reference run, which shows
/// what differs even without faults, such as timestamps.
pub(crate) fn check<'a>(
    job: &LocalJob,
    reference: &LocalJob,
    repeat: impl FnOnce() -> Result<LocalJob<'a>, Error>,
) -> Result<Option<Finding>, Error> {
    let Some(mut expected) = read(reference)? else { return Ok(None) };
    let found = read(job)?.unwrap_or_default();
    let differs = |(name, digest): &(&String, &String)| found.get(*name) != Some(*digest);
    let mut note = String::new();
    if expected.iter().any(|entry| differs(&entry)) {
        let again = read(&repeat()?)?.ok_or("the second reference left no digests".to_owned())?;
        let varying = expected.iter().filter(|(name, digest)| again.get(*name) != Some(*digest));
        if let Some(names) = list(varying) {
            note = format!("; not compared, because they differ without faults too: {names}");
        }
        expected.retain(|name, digest| again.get(name) == Some(&*digest));
    }
    Ok(Some(match list(expected.iter().filter(differs)) {
        Some(names) => (Verdict::Fail, format!("missing or different after faults: {names}{note}")),
        None => (Verdict::Pass, format!("{} compared with the reference{note}", expected.len())),
    }))
}

fn read(job: &LocalJob) -> Result<Option<Digests>, String> {
    let path = job.script_folder().join(DIGESTS);
    match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(digests) => Ok(Some(digests)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

fn list<'a>(mut entries: impl Iterator<Item = (&'a String, &'a String)>) -> Option<String> {
    let names: Vec<_> = entries.by_ref().take(MAX_NAMED).map(|(name, _)| name.as_str()).collect();
    match entries.count() {
        _ if names.is_empty() => None,
        0 => Some(names.join(", ")),
        more => Some(format!("{} and {more} more", names.join(", "))),
    }
}
