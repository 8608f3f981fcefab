//! The two kinds of final digest, and how a report carries them.

use crate::{
    report::{CHECKSUM_TAG, FinalReport},
    state::{JobState, Phase},
};

/// Starts the line of checksums that a worker appends to [`FinalReport::sample`].
const CHECKSUMS: &str = "\nchecksums: ";

/// The digests of the final weights and of the final state, in hexadecimal.
///
/// A [`FinalReport`] has two fields for them, and stored logs fix its encoding. The fields hold the
/// SHA-256 digests if there are any, and otherwise the checksums with [`CHECKSUM_TAG`]. With both
/// kinds, the checksums follow the sample until the report is applied to the job's state. Events
/// and status never show them there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FinalDigests {
    /// Computed by one rank.
    pub sha256: Option<[String; 2]>,
    /// Computed by all ranks.
    pub checksums: Option<[String; 2]>,
}

impl FinalDigests {
    /// Those of a finished job.
    pub fn of(state: &JobState) -> Self {
        let Phase::Finished(report) = &state.phase else { return Self::default() };
        Self::new(report, state.ext().checksums.clone())
    }

    /// Those of a worker's report, which loses the checksums after its sample.
    pub fn take(report: &mut FinalReport) -> Self {
        let checksums = take_checksums(report);
        Self::new(report, checksums)
    }

    /// A worker's `weights_sha256` and `state_sha256`, and the end of its `sample`.
    pub fn into_fields(self) -> [String; 3] {
        let ([weights, state], sample) = match (self.sha256, self.checksums) {
            (Some(sha256), Some(sums)) => (sha256, format!("{CHECKSUMS}{}", sums.join(" "))),
            (None, Some(sums)) => (sums.map(|sum| format!("{CHECKSUM_TAG}{sum}")), String::new()),
            (sha256, None) => (sha256.unwrap_or_default(), String::new()),
        };
        [weights, state, sample]
    }

    /// The console's lines for a finished job, without the sample.
    pub fn finished_lines(self, report: &FinalReport) -> String {
        let mut text = format!("finished: step {}  loss {:.5}", report.step, report.loss);
        text.extend(report.validation_loss.map(|loss| format!("  validation loss {loss:.5}")));
        text.extend(self.checksums.map(|[weights, _]| format!("\nweights checksum {weights}")));
        text.extend(self.sha256.map(|[weights, _]| format!("\nweights sha256 {weights}")));
        text
    }

    fn new(report: &FinalReport, checksums: Option<[String; 2]>) -> Self {
        let fields = [&report.weights_sha256, &report.state_sha256];
        match fields.map(|field| field.strip_prefix(CHECKSUM_TAG).map(String::from)) {
            [Some(weights), Some(state)] => {
                Self { sha256: None, checksums: Some([weights, state]) }
            }
            _ => Self { sha256: Some(fields.map(String::clone)), checksums },
        }
    }
}

/// Removes the checksums that follow the sample, if there are any.
pub(crate) fn take_checksums(report: &mut FinalReport) -> Option<[String; 2]> {
    let (text, line) = report.sample.rsplit_once(CHECKSUMS)?;
    let sums = <[&str; 2]>::from(line.split_once(' ')?).map(String::from);
    if !sums.iter().all(|sum| sum.len() == 16 && u64::from_str_radix(sum, 16).is_ok()) {
        return None;
    }
    report.sample.truncate(text.len());
    Some(sums)
}
