//! How attention and NF4's dequantization are launched.

use engine::model::Boundary;
use gpu_tests::{Counter::*, Ranks};
use layouts::model::{BaseFormat, Local, Lora};

use crate::support::{DEFAULTS, config};

#[test]
fn launches_do_not_grow_with_the_number_of_documents() {
    let (mut ranks, mut config) = (Ranks::spawn(1), config());
    config.training.global_batch_size = 1;
    let counts = [(2, 24), (2, 240), (0, 24)].map(|(window, seq_len)| {
        ranks.extensions.attention.local =
            (window > 0).then(|| (Local::Window(window), [0].into()));
        config.training.documents = Some(Boundary::After(b' '.into()));
        config.training.seq_len = seq_len;
        ranks.begin(&config, DEFAULTS, 1);
        let step = ranks.count(Ranks::step).remove(0);
        step.assert_no_misuse();
        [Launches, HostWaits, Nondeterministic].map(|counter| step[counter])
    });
    assert_eq!(counts, [counts[0]; 3]);
}

/// The doubles compute, so this also shows that FlashAttention passes its check.
#[test]
fn launches_do_not_grow_with_the_documents_of_wide_heads() {
    let (mut ranks, mut config) = (Ranks::spawn(1), config());
    config.training.global_batch_size = 1;
    config.training.documents = Some(Boundary::After(b' '.into()));
    ranks.extensions.attention.local = Some((Local::Window(2), [0].into()));
    config.model.head_dim = Some(256);
    let [few, many] = [24, 96].map(|seq_len| {
        config.training.seq_len = seq_len;
        ranks.begin(&config, DEFAULTS, 1);
        let step = ranks.count(Ranks::step).remove(0);
        step.assert_no_misuse();
        [Launches, HostWaits, Nondeterministic].map(|counter| step[counter])
    });
    assert_eq!(many, few);
}

/// This also shows that the interpreted kernel has the bits of the operators, in its check.
#[test]
fn nf4_takes_one_launch_for_each_use_of_a_weight_and_never_waits() {
    let (mut ranks, mut config) = (Ranks::spawn(1), config());
    config.training.global_batch_size = 1;
    let [plain, single, double] =
        [BaseFormat::Plain, BaseFormat::Nf4, BaseFormat::Nf4Double].map(|base| {
            let mut lora = Lora::default();
            (lora.r, lora.base) = (4, base);
            lora.target_modules = vec!["wq".into()];
            ranks.extensions.lora = Some(lora);
            ranks.begin(&config, DEFAULTS, 1);
            ranks.count(Ranks::step).remove(0)
        });
    // Two layers have seven weights each, which are used forward and backward.
    let uses = 2 * 7 * 2;
    for quantized in [single, double] {
        quantized.assert_no_misuse();
        let more = quantized.since(&plain);
        assert!(more[Launches] <= uses && more[HostWaits] == 0 && more[Uploaded] == 0, "{more:?}");
    }
}
