#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use layouts::model::{Declaration, Initial, Split};
use shards::{optimizer::adamw::Update, spares::Spares};
use tch::Device;

use super::*;
use crate::{optimizer::rules::Optimizers, random::Stream, train::update};

#[test]
fn a_copy_gets_the_bits_of_its_owner_on_any_number_of_threads() {
    let declare = |name, rows| Declaration::new(name, &[rows, 999], Split::Rows, Initial::Zeros);
    let layout = Arc::new(Layout::new([declare("a", 1200), declare("b", 7)]).unwrap());
    let portions = [Portion::new(layout.params().iter().map(|of| of.range())), Portion::default()];
    let rule = Optimizers::new(&Default::default(), &layout);
    let rule = Arc::new(rule.unwrap());
    let step = Update { lr: 1e-3, number: 1, scale: 0.5, clip: 0.25, decay: true };
    let fill = |gradient: &Sharded| {
        for mut part in gradient.select(portions[0].ranges()).unwrap() {
            Stream::parameter(0, "gradient").fill_normal(0, 0.0, 0.1, part.values_mut());
        }
    };
    let gradient = Sharded::empty(&portions[0], Device::Cpu).unwrap();
    let mut owner = Tensors::zeros(&portions, 2, Device::Cpu).unwrap();
    fill(&gradient);
    update::apply(&rule, step, &layout, &mut owner, &gradient, |_| None).unwrap();

    for threads in [1, 3] {
        let shards = vec![(Shard::WHOLE, Tensors::zeros(&portions, 2, Device::Cpu).unwrap())];
        let mut spares = Spares::default();
        *spares.settled().unwrap() = shards;
        spares.open_inboxes(&[Shard::WHOLE], Device::Cpu).unwrap();
        fill(&spares.inbox_from(Shard::WHOLE, 0).unwrap().gradient);
        let apply = update::of_copies(Arc::clone(&rule), step, Arc::clone(&layout), Vec::new());
        spares.update(&layout, threads, apply).unwrap();
        // The next step's gradient arrives while the update runs.
        for bucket in [1, 0] {
            let inbox = spares.inbox_from(Shard::WHOLE, bucket).unwrap();
            inbox.gradient.at(&portions[0].ranges()[bucket]).unwrap().filled(f64::NAN).unwrap();
        }
        for (copy, own) in spares.settled().unwrap()[0].1.all().zip(owner.all()) {
            let mut pairs = copy.buffers().iter().zip(own.buffers());
            assert!(pairs.all(|(copy, own)| copy.values::<f32>() == own.values::<f32>()));
        }
    }
}
