//! What a training state went through: which generation applied each step. Two
//! states are equal when their histories are, as weights are with real tensors.

use job_types::{Era, Generation};

/// Steps of one generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Run {
    era: Era,
    generation: Generation,
    /// All steps up to this one that earlier runs do not have.
    through: u64,
}

/// The generation of every step from the first on.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct History(Vec<Run>);

impl History {
    /// Steps applied.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.0.last().map_or(0, |run| run.through)
    }

    /// Goes to `step`: back, or forward in the given generation.
    pub fn reach(&mut self, step: u64, era: Era, generation: Generation) {
        while self.0.len() > 1 && self.0[self.0.len() - 2].through >= step {
            self.0.pop();
        }
        match self.0.last_mut() {
            _ if step == 0 => self.0.clear(),
            Some(last) if last.through >= step => last.through = step,
            Some(last) if (last.era, last.generation) == (era, generation) => last.through = step,
            _ => self.0.push(Run { era, generation, through: step }),
        }
    }
}

impl std::str::FromStr for History {
    type Err = ();

    /// What its display says: so a checkpoint holds it.
    fn from_str(text: &str) -> Result<Self, ()> {
        let run = |part: &str| {
            let (token, through) = part.split_once(':')?;
            let (era, generation) = token.split_once('.')?;
            let (era, generation) = (Era(era.parse().ok()?), Generation(generation.parse().ok()?));
            Some(Run { era, generation, through: through.parse().ok()? })
        };
        text.split_whitespace().map(run).collect::<Option<Vec<Run>>>().map(Self).ok_or(())
    }
}

impl std::fmt::Display for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let runs =
            self.0.iter().map(|run| format!("{}.{}:{}", run.era, run.generation, run.through));
        f.write_str(&runs.collect::<Vec<_>>().join(" "))
    }
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "[{self}]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_goes_forward_and_back_and_through_a_checkpoint() {
        let mut history = History::default();
        let mut check = |step, generation, expected: &str| {
            history.reach(step, Era(0), Generation(generation));
            assert_eq!((history.to_string().as_str(), history.steps()), (expected, step));
            assert_eq!(history.to_string().parse(), Ok(history.clone()));
        };
        check(0, 1, "");
        check(4, 1, "0.1:4");
        check(5, 1, "0.1:5");
        check(9, 2, "0.1:5 0.2:9");
        check(12, 4, "0.1:5 0.2:9 0.4:12");
        check(9, 5, "0.1:5 0.2:9");
        check(7, 5, "0.1:5 0.2:7");
        check(5, 5, "0.1:5");
        check(3, 5, "0.1:3");
        check(8, 5, "0.1:3 0.5:8");
        check(0, 6, "");
        assert_eq!("0.1:x".parse::<History>(), Err(()));
    }
}
