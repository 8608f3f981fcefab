//! The seeds that may lose steps. An [`Excuse`] rests on a cautious estimate, so alone it would also
//! cover a step that the job used to keep.

use std::collections::BTreeSet;

use crate::invariants::Excuse;

/// From this seed on, any excuse counts, within its share of a run.
const LISTED_BELOW: u64 = 1_000;
const LIST: &str = include_str!("lost_steps.txt");

pub(crate) struct LostSteps {
    scenario: &'static str,
    listed: BTreeSet<u64>,
}

impl LostSteps {
    /// `F` is the function that makes the worlds. The list has it under its path.
    pub(crate) fn of<F>(_: &F) -> Self {
        let path = std::any::type_name::<F>();
        let scenario = path.trim_start_matches("worlds::").trim_end_matches("::{{closure}}");
        let rows = LIST.lines().filter_map(|line| line.split_once(' '));
        let seeds = rows.filter(|(name, _)| *name == scenario).flat_map(|row| row.1.split(' '));
        Self { scenario, listed: seeds.map(|seed| seed.parse().expect("a seed")).collect() }
    }

    pub(crate) fn check(&self, seed: u64, excuses: &BTreeSet<Excuse>) -> Result<(), String> {
        if excuses.is_empty() || seed >= LISTED_BELOW || self.listed.contains(&seed) {
            return Ok(());
        }
        Err(format!(
            "steps are lost ({excuses:?}), but lost_steps.txt lacks it for {}",
            self.scenario
        ))
    }

    /// Names the listed seeds among those that have lost nothing.
    pub(crate) fn print_needless(&self, lossless: impl Iterator<Item = u64>) {
        let needless = BTreeSet::from_iter(lossless.filter(|seed| self.listed.contains(seed)));
        if !needless.is_empty() {
            eprintln!("remove from lost_steps.txt for {}: {needless:?}", self.scenario);
        }
    }
}

#[test]
fn a_low_seed_may_lose_steps_only_if_it_is_listed() {
    let list = LostSteps { scenario: "", listed: BTreeSet::from([3]) };
    let lost = BTreeSet::from([Excuse::NoTimeOrRoom]);
    let passing = [3, 4, 999, 1_000].map(|seed| list.check(seed, &lost).is_ok());
    assert_eq!(passing, [true, false, false, true]);
    assert!(list.check(4, &BTreeSet::new()).is_ok());
}
