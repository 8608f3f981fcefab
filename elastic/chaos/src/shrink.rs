//! Reduces a failing scenario by delta debugging.

use crate::Scenario;

/// Each attempt trains the job twice.
const MAX_ATTEMPTS: usize = 64;

/// Removes ever smaller groups of faults for as long as the scenario `fails`. If `fails` returns an
/// error, the search ends with that error.
pub fn shrink<E>(
    mut scenario: Scenario,
    mut fails: impl FnMut(&Scenario) -> Result<bool, E>,
) -> Result<Scenario, E> {
    let (mut size, mut start, mut attempts) = (scenario.faults.len().div_ceil(2), 0, 0);
    while scenario.faults.len() > 1 && attempts < MAX_ATTEMPTS {
        if start >= scenario.faults.len() {
            if size == 1 {
                break;
            }
            (size, start) = (size.div_ceil(2), 0);
        }
        let mut smaller = scenario.clone();
        smaller.faults.drain(start..(start + size).min(scenario.faults.len()));
        let capacity = smaller.capacity();
        smaller.faults.retain(|fault| fault.check(capacity).is_ok());
        attempts += usize::from(!smaller.faults.is_empty());
        if !smaller.faults.is_empty() && fails(&smaller)? {
            scenario = smaller;
        } else {
            start += size;
        }
    }
    Ok(scenario)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_the_faults_that_fail_together_remain() {
        let kinds = ["pause".parse().unwrap()];
        let scenario = Scenario::random(3, 1, &kinds, Duration::from_secs(1), 100);
        let guilty = [7, 61].map(|index| scenario.faults[index].clone());
        let fails = |s: &Scenario| Ok::<_, ()>(guilty.iter().all(|fault| s.faults.contains(fault)));
        assert_eq!(shrink(scenario, fails).unwrap().faults, guilty);
    }
}
