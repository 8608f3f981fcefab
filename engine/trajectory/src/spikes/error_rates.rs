//! How often the default detector is wrong about seeded synthetic loss curves. The manual quotes
//! the campaigns' counts.

use job_types::Step;

use super::{LossMonitor, Policy};
use crate::vote::Verdict;

const CURVES: u64 = 1000;
/// The curves of each kind that `make test` takes.
const SAMPLE: u64 = 100;
const STEPS: u64 = 2000;

/// `SplitMix64`, which no update of a dependency can change.
struct Random(u64);

impl Random {
    fn between(&mut self, low: f64, high: f64) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let bits = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        low + (high - low) * ((bits ^ bits >> 31) as f64 / u64::MAX as f64)
    }
}

/// What a curve's loss is made of at the step `t`.
#[derive(Clone, Copy)]
struct Point {
    t: f64,
    /// Uniform from 0 to 1, drawn once for each curve.
    a: f64,
    b: f64,
    /// Drawn for each step: uniform from 0 to 1, and standard normal.
    uniform: f64,
    normal: f64,
    /// Normal, and correlated over 100 steps.
    drift: f64,
    /// Losses with log-normal noise: one that falls from 11, and one that starts near its end.
    pretraining: f64,
    tuning: f64,
}

type Curve = fn(Point) -> f64;

/// The step of the first explosion. The data's identity changes every `data_steps`.
fn alarm(curve: Curve, seed: u64, steps: u64, data_steps: u64) -> Option<u64> {
    let (policy, mut random) = (Policy::new(None, 0, 50), Random(seed));
    let [a, b, end, pace, sigma] = [(0.0, 1.0), (0.0, 1.0), (0.3, 3.0), (5.0, 50.0), (0.0, 0.5)]
        .map(|(low, high)| random.between(low, high));
    let (mut monitor, mut drift) = (LossMonitor::default(), 0.0);
    (0..steps).find(|&step| {
        let [uniform, radius, turn] = [(); 3].map(|()| random.between(0.0, 1.0));
        let normal = (-2.0 * radius.ln()).sqrt() * (std::f64::consts::TAU * turn).cos();
        drift = 0.99 * drift + 0.141 * normal;
        let t = step as f64;
        let (left, noise) = ((1.0 + t / pace).powf(-0.7), (sigma * normal).exp());
        let [pretraining, tuning] = [11.0 - end, 0.5].map(|gain| (end + gain * left) * noise);
        let loss = curve(Point { t, a, b, uniform, normal, drift, pretraining, tuning }) as f32;
        let (grad_norm, consumed) = (1.0, [0; 32]);
        let verdict =
            Verdict { step: Step(step), loss, max_loss: loss, grad_norm, tokens: 1, consumed };
        monitor.observe(policy, &verdict, step / data_steps);
        monitor.exploded.is_some()
    })
}

fn scaled_if(condition: bool, factor: f64, loss: f64) -> f64 {
    if condition { factor * loss } else { loss }
}

const HEALTHY: [(&str, Curve); 11] = [
    ("batch 1", |p| p.tuning * (0.5 * p.normal).exp()),
    ("easy first batches", |p| scaled_if(p.t <= 40.0 * p.a, 0.02, p.tuning)),
    ("boilerplate", |p| scaled_if(p.t == 0.0 || p.uniform < 0.7 * p.a, 0.02, p.tuning)),
    ("runs of boilerplate", |p| scaled_if(p.t % 500.0 > 500.0 - 100.0 * p.a, 0.02, p.tuning)),
    ("heavy tails", |p| 1e4_f64.powf(p.a) * p.tuning * p.uniform.powf(-p.b)),
    ("drifting difficulty", |p| p.pretraining * (0.1 * p.drift).exp()),
    ("unannounced harder data", |p| scaled_if(p.t > 2000.0 * p.a, 1.3, p.tuning)),
    ("re-warming", |p| p.pretraining * (1.0 + 0.3 * (p.t / (30.0 + 300.0 * p.a)).sin().powi(2))),
    ("near zero", |p| p.tuning * (1.5 * p.normal - p.t * p.a / 50.0).exp()),
    ("negative", |p| 1e3_f64.powf(p.a) * (p.pretraining - 12.0)),
    ("around zero", |p| 1e3_f64.powf(p.a) * (p.normal + 0.1 * p.drift)),
];

#[test]
fn div_2_healthy_curves_raise_no_alarm() {
    check_healthy(SAMPLE);
}

#[test]
#[ignore = "campaign: 12,000 curves"]
fn campaign_div_2_healthy_curves_raise_no_alarm() {
    check_healthy(CURVES);
}

fn check_healthy(curves: u64) {
    let count = |curve, first: u64, data_steps| {
        let steps = |seed: u64| if seed.is_multiple_of(CURVES) { 100 * STEPS } else { STEPS };
        let seeds = first * CURVES..first * CURVES + curves;
        seeds.filter_map(|seed| alarm(curve, seed, steps(seed), data_steps)).count()
    };
    let kinds = HEALTHY.into_iter().zip(1..);
    let mut alarms: Vec<_> =
        kinds.map(|((name, curve), first)| (name, count(curve, first, u64::MAX))).collect();
    let new_data = |p: Point| scaled_if(p.t % 1000.0 >= 500.0, 10.0, p.tuning);
    alarms.push(("new data", count(new_data, 0, 500)));
    alarms.retain(|(_, count)| *count > 0);
    assert_eq!(alarms, []);
}

#[test]
fn div_2_explosions_are_caught() {
    check_explosions(SAMPLE);
}

#[test]
#[ignore = "campaign: 9,000 curves"]
fn campaign_div_2_explosions_are_caught() {
    check_explosions(CURVES);
}

fn check_explosions(curves: u64) {
    // Each has the step by which it must be found.
    let explosions: [(&str, u64, Curve); 9] = [
        ("sudden", 1100, |p| p.pretraining + f64::from(p.t > 1000.0) * 5.0 * 1e6_f64.powf(p.a)),
        ("gradual", STEPS, |p| p.pretraining + (p.t - 1000.0).max(0.0) / (20.0 + 100.0 * p.a)),
        ("to random guessing", 600, |p| if p.t > 500.0 { 10.8 } else { p.pretraining }),
        ("with boilerplate", 600, |p| match p.t > 500.0 {
            true => 10.8,
            false => scaled_if(p.uniform < 0.7 * p.a, 0.02, p.tuning),
        }),
        ("negative", 600, |p| p.tuning - if p.t > 500.0 { 0.0 } else { 50.0 }),
        ("in the warmup", 150, |p| p.tuning + f64::from(p.t > 3.0 + 60.0 * p.a) * 30.0),
        ("from random guessing", 150, |p| {
            11.0 + 0.1 * p.normal + f64::from(p.t > 3.0 + 60.0 * p.a) * 9.0
        }),
        ("steep and noisy climb in the warmup", 150, |p| {
            3.0 * ((p.t - 15.0).max(0.0) * (0.05 + 0.03 * p.a) + 0.3 * p.normal).exp()
        }),
        ("noisy climb from the start", 150, |p| {
            (2.0 + p.t * (0.1 + 0.05 * p.a)).min(10.8) + 0.2 * p.normal
        }),
    ];
    let missed = explosions.map(|(name, steps, curve)| {
        (name, (0..curves).filter(|seed| alarm(curve, *seed, steps, u64::MAX).is_none()).count())
    });
    assert_eq!(missed, explosions.map(|(name, ..)| (name, 0)));
}
