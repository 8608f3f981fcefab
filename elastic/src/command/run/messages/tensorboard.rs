//! `metrics.enable_tensorboard`: event files with torchtitan's tags, in
//! `DUMP_FOLDER/SAVE_TB_FOLDER/` and a folder named after when the job was founded, so
//! that all nodes and restarts continue one run.
//!
//! Rank 0 may move from node to node. Each generation gets a file of its own, which begins by
//! saying from which step on older ones no longer count. TensorBoard reads files in the order of
//! their names, so these have the job's clock, the era and the generation.

use std::path::{Path, PathBuf};

use appender::{Appender, LogFile};
use job::{plan::Timestamp, report::Progress, state::JobState};
use job_types::{Era, Generation};
use settings::Config;

use super::pace::Measured;
use crate::command::run::watch::{LOSS, VALIDATION};

/// The event files of this node.
pub(crate) struct Board {
    folder: PathBuf,
    node: String,
    file: Option<((Era, Generation), Appender)>,
    /// The job's clock at the latest step.
    now: Timestamp,
}

impl Board {
    /// None unless the configuration asks for it.
    pub(crate) fn new(config: &Config, node: &str) -> Option<Self> {
        let folder = Path::new(&config.job.dump_folder).join(&config.metrics.save_tb_folder);
        let node = node.to_owned();
        config.metrics.enable_tensorboard.then_some(Self {
            folder,
            node,
            file: None,
            now: Timestamp(0),
        })
    }

    /// Takes note of each step. The first one of a generation voids what was rolled back.
    pub(crate) fn stepped(&mut self, progress: &Progress, state: &JobState) {
        self.enter(state, progress.generation, progress.step.0);
    }

    /// Writes the figures of a log line, after [`Self::stepped`].
    pub(crate) fn measured(&self, step: u64, values: &[(&str, f64)]) {
        self.append(step, &summary(values));
    }

    /// Writes a validation. It may come before the first step of a generation.
    pub(crate) fn validated(&mut self, step: u64, loss: f64, state: &JobState) {
        if state.is_sealed() {
            self.enter(state, state.generation(), step + 1);
        }
        self.append(step, &summary(&[(VALIDATION, loss)]));
    }

    /// Begins the file of a generation whose first step is `step`, unless it is open.
    fn enter(&mut self, state: &JobState, generation: Generation, step: u64) {
        let last_step = state.incidents.last_step().map_or(self.now, |last| last.at);
        self.now = self.now.max(last_step).max(state.incidents.until());
        let key = (state.era, generation);
        if self.file.as_ref().is_some_and(|(open, _)| *open >= key) {
            return;
        }
        let (seconds, era, generation) = (self.now.0 / 1_000_000, state.era.0, generation.0);
        let name =
            format!("events.out.tfevents.{seconds:010}.{era:06}.{generation:08}.{}", self.node);
        let path = self.folder.join(run_name(state.founded)).join(name);
        let file = Appender::file(&path, LogFile::binary(&path), None);
        let file = file.inspect_err(|error| tracing::warn!(%error, "no thread for TensorBoard"));
        self.file = file.ok().map(|file| (key, file));
        self.append(0, &bytes(3, b"brain.Event:2"));
        // A session that starts: what older files say from here on is void.
        self.append(step, &bytes(7, &[0x08, 1]));
    }

    fn append(&self, step: u64, field: &[u8]) {
        if let Some((_, file)) = &self.file {
            file.append(&event(self.now, step, field));
        }
    }
}

/// The figures of a log line, by their tags.
pub(crate) fn scalars(measured: &Measured, tokens_seen: Option<u64>) -> Vec<(&'static str, f64)> {
    let Measured { progress, step_s, data_s, .. } = measured;
    let mut values = vec![
        (LOSS, f64::from(progress.loss)),
        ("loss_metrics/global_max_loss", f64::from(progress.max_loss)),
        ("grad_norm", f64::from(progress.grad_norm)),
        ("lr", f64::from(progress.learning_rate)),
        ("throughput(tps)", measured.tokens_per_s / f64::from(measured.mesh.ranks())),
        ("tflops", measured.flops / 1e12),
        ("time_metrics/end_to_end(s)", *step_s),
        ("time_metrics/data_loading(s)", *data_s),
        ("time_metrics/data_loading(%)", 100.0 * data_s / step_s),
    ];
    values.extend(tokens_seen.map(|tokens| ("n_tokens_seen", tokens as f64)));
    values.extend(measured.mfu().map(|mfu| ("mfu(%)", mfu)));
    if let Some((gib, percent)) = measured.memory() {
        values.push(("memory/max_reserved(GiB)", gib));
        values.push(("memory/max_reserved(%)", percent));
    }
    values
}

/// torchtitan's `%Y%m%d-%H%M`, in UTC: nodes have one name for it.
fn run_name(Timestamp(micros): Timestamp) -> String {
    let seconds = i64::try_from(micros / 1_000_000).unwrap_or_default();
    let at = time::OffsetDateTime::from_unix_timestamp(seconds);
    let at = at.unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = (at.year(), u8::from(at.month()), at.day());
    format!("{year}{month:02}{day:02}-{:02}{:02}", at.hour(), at.minute())
}

/// A record of the file: an `Event` of tensorflow's `event.proto`, whose further field is
/// given, with length and checksums around it.
fn event(at: Timestamp, step: u64, field: &[u8]) -> Vec<u8> {
    let mut event = vec![0x09];
    event.extend((at.0 as f64 / 1e6).to_le_bytes());
    event.push(0x10);
    event.extend(varint(step));
    event.extend(field);
    let length = (event.len() as u64).to_le_bytes();
    let mut record = length.to_vec();
    record.extend(masked(&length));
    record.extend(&event);
    record.extend(masked(&event));
    record
}

/// Field 5 of an event: a `Summary` of scalars.
fn summary(values: &[(&str, f64)]) -> Vec<u8> {
    let value = |(tag, value): &(&str, f64)| {
        let mut scalar = bytes(1, tag.as_bytes());
        scalar.push(0x15);
        scalar.extend((*value as f32).to_le_bytes());
        bytes(1, &scalar)
    };
    bytes(5, &values.iter().flat_map(value).collect::<Vec<u8>>())
}

/// A field of protobuf that holds bytes.
fn bytes(number: u8, content: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2][..], &varint(content.len() as u64), content].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// A checksum as TFRecord has it.
fn masked(data: &[u8]) -> [u8; 4] {
    crc32c::crc32c(data).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_tensorflows() {
        let value = summary(&[("lr", 0.5)]);
        assert_eq!(value, [42, 11, 10, 9, 10, 2, b'l', b'r', 21, 0, 0, 0, 63]);
        let record = event(Timestamp(0), 300, &value);
        assert_eq!(record[..8], (record.len() as u64 - 16).to_le_bytes());
        assert_eq!(record[21..24], [0x10, 0xac, 0x02], "the step follows the time");
        // The length 24 alone, from a file that TensorFlow wrote.
        assert_eq!(masked(&24u64.to_le_bytes()), [0xa3, 0x7f, 0x4b, 0x22]);
    }

    #[test]
    fn a_run_is_named_after_its_founding() {
        assert_eq!(run_name(Timestamp(1_735_689_600_000_000)), "20250101-0000");
    }
}
