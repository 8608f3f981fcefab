//! Decides whether a fleet installs flash-linear-attention, without which some models are far slower.

use settings::{Config, schema::Device};

use super::{Job, SpotArgs};
use crate::command::plan::Input;

const PACKAGE: &str = "flash-linear-attention";
/// Among a job's facts if its nodes had the package when it began. See the package's `choices.py`.
const FACT: &str = "flash_linear_attention";
const HOPPER: u32 = 90;

/// Its other kernels, such as causal-conv1d, would have to be compiled.
const ONLY_WHEELS: &str = "--only-binary=flash-linear-attention,fla-core";
const INSTALL_ON_HOPPER: &str = "\
# On these GPUs, flash-linear-attention refuses Triton from 3.4 to 3.7.0, unless it has tilelang.
case $(python -c 'import triton; print(triton.__version__)') in
3.[456].* | 3.7.0*) python -m pip install --quiet --no-compile -c ../pins.txt --only-binary :all: tilelang ;;
esac
";

impl Job {
    /// Adds the kernels to what the nodes install. Warns if the job has to do without.
    pub(super) fn choose_kernels(&mut self, planned: &Input, args: &SpotArgs) -> Option<String> {
        let is_used = planned.config.script_sizes().is_ok_and(|sizes| sizes.uses_fla);
        if !is_used || self.config.elastic.device == Device::Cpu {
            return None;
        }
        if planned.data.stored.as_ref().is_some_and(|job| !began_with_package(job)) {
            return (!self.requires_package()).then(|| {
                format!(
                    "this model is much slower without {PACKAGE}, but the existing job keeps its \
                     packages, because others would round differently. To accept that, add it to \
                     requirements.txt, and for H100s and H200s also tilelang"
                )
            });
        }
        // One call of pip, so that the job's pins hold for this package's dependencies too.
        self.packages.extend([ONLY_WHEELS, PACKAGE]);
        if args.known_gpu().is_none_or(|gpu| gpu.sm == HOPPER) {
            self.kernels = INSTALL_ON_HOPPER;
        }
        planned.data.is_job_unread.then(|| {
            format!(
                "the bucket was not read, so the fleet takes the job to be new, and installs \
                 {PACKAGE}. A job that began without it would then round differently"
            )
        })
    }

    fn requires_package(&self) -> bool {
        let file = self.requirements.as_ref().map(|[here, _]| std::fs::read_to_string(here));
        let text = file.and_then(Result::ok).unwrap_or_default().to_lowercase().replace('_', "-");
        text.lines().any(|line| [PACKAGE, "fla-core"].iter().any(|it| line.trim().starts_with(it)))
    }
}

fn began_with_package(job: &Config) -> bool {
    job.report.facts.as_ref().is_some_and(|facts| facts.contains(FACT))
}
