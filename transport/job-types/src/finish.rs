//! What a job reports at its end: the losses and the final digests.

use serde::{Deserialize, Deserializer, Serialize};

use crate::Step;

/// What a rank reports after the job's last step.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FinalReport {
    /// Steps applied.
    pub step: Step,
    /// Training loss of the last step; NaN if unknown, as in checkpoints of older releases.
    #[serde(deserialize_with = "nan_if_null")]
    pub loss: f32,
    /// Loss over the validation split, when there is one.
    pub validation_loss: Option<f64>,
    /// Digest of the weights. This and the next may start with [`CHECKSUM_TAG`].
    pub weights_sha256: String,
    /// Digest of the weights, moments and step.
    pub state_sha256: String,
    /// A hash chain over the losses of all steps.
    pub loss_sha256: String,
    /// A sample of generated text.
    pub sample: String,
}

/// Starts a [`FinalReport`]'s digest of the weights or of the state if it is a checksum, and not a
/// SHA-256.
pub const CHECKSUM_TAG: &str = "checksum:";

/// The digests of the final weights and of the final state, in hexadecimal.
///
/// A [`FinalReport`] has two fields for them, and stored logs fix its encoding. The fields hold the
/// SHA-256 digests if there are any, and otherwise the checksums with [`CHECKSUM_TAG`]. With both
/// kinds, the checksums travel beside the report, and `Command::RecordChecksums` replicates them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FinalDigests {
    /// The SHA-256 of the weights and of the state, which one rank computes.
    pub sha256: Option<[String; 2]>,
    /// The checksums of the weights and of the state, which all ranks compute together.
    pub checksums: Option<[String; 2]>,
}

impl FinalDigests {
    /// Returns a report's `weights_sha256` and `state_sha256`, and the checksums that do not fit.
    pub fn into_fields(self) -> ([String; 2], Option<[String; 2]>) {
        match (self.sha256, self.checksums) {
            (None, Some(sums)) => (sums.map(|sum| format!("{CHECKSUM_TAG}{sum}")), None),
            (sha256, checksums) => (sha256.unwrap_or_default(), checksums),
        }
    }

    /// The console's lines for a finished job, without the sample.
    pub fn finished_lines(self, report: &FinalReport) -> String {
        let mut text = format!("finished: step {}", report.step);
        if report.step.0 > 0 && !report.loss.is_nan() {
            text += &format!("  loss {:.5}", report.loss);
        }
        text.extend(report.validation_loss.map(|loss| format!("  validation loss {loss:.5}")));
        text.extend(self.checksums.map(|[weights, _]| format!("\nweights checksum {weights}")));
        text.extend(self.sha256.map(|[weights, _]| format!("\nweights sha256 {weights}")));
        text
    }

    /// The inverse of [`Self::into_fields`].
    pub fn new(report: &FinalReport, checksums: Option<[String; 2]>) -> Self {
        let fields = [&report.weights_sha256, &report.state_sha256];
        match fields.map(|field| field.strip_prefix(CHECKSUM_TAG).map(String::from)) {
            [Some(weights), Some(state)] => {
                Self { sha256: None, checksums: Some([weights, state]) }
            }
            _ => Self { sha256: Some(fields.map(String::clone)), checksums },
        }
    }
}

fn nan_if_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f32, D::Error> {
    match deserializer.is_human_readable() {
        true => Ok(Option::deserialize(deserializer)?.unwrap_or(f32::NAN)),
        false => f32::deserialize(deserializer),
    }
}
