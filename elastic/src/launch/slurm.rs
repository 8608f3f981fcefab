//! Slurm's variables instead of `--join`: within a step that has a task on each of several
//! nodes (`srun --ntasks-per-node=1 elastic run job.toml`), the first node founds.

use super::allocation::Environment;

/// Nodes of a list; further ones are a mistake.
const MOST: usize = 1 << 16;

/// The step that this process is a task of.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// Host names of its nodes, the same list on each.
    pub(crate) nodes: Vec<String>,
    /// This one's.
    pub(crate) node: Option<String>,
}

/// Whether this is the shell of `srun --pty`, which is the only task that runs commands. The tasks
/// of a step that it starts inherit the variable, but have no terminal.
pub(super) fn is_shell(variable: Environment) -> bool {
    let has_one_node = variable("SLURM_STEP_NODELIST")
        .and_then(|list| expand(&list))
        .is_some_and(|it| it.len() == 1);
    variable("SLURM_PTY_PORT").is_some()
        && (has_one_node || std::fs::File::open("/dev/tty").is_ok())
}

/// The step, if there is one of several nodes. Only `srun` sets the variables of a step: a batch
/// script itself has none.
pub(super) fn step(variable: Environment) -> Result<Option<Step>, String> {
    let Some(list) = variable("SLURM_STEP_NODELIST").filter(|_| !is_shell(variable)) else {
        return Ok(None);
    };
    let nodes = expand(&list).filter(|nodes| nodes.len() <= MOST).ok_or_else(|| {
        format!("SLURM_STEP_NODELIST = {list} is not a valid node list; use --join")
    })?;
    let tasks = variable("SLURM_STEP_NUM_TASKS").and_then(|tasks| tasks.parse().ok());
    if tasks.is_some_and(|tasks: usize| tasks != nodes.len()) {
        return Err(format!(
            "Slurm started {} tasks on {} nodes, but elastic needs one task per node: use srun \
             --ntasks-per-node=1, or train alone with --nodes 1",
            tasks.unwrap_or_default(),
            nodes.len()
        ));
    }
    let node = variable("SLURMD_NODENAME");
    Ok((nodes.len() > 1).then_some(Step { nodes, node }))
}

/// `gpu[01-03,7],login` as names; none for what is no such list.
fn expand(list: &str) -> Option<Vec<String>> {
    let mut names = Vec::new();
    let (mut depth, mut start) = (0, 0);
    for (at, character) in list.char_indices().chain([(list.len(), ',')]) {
        match character {
            '[' => depth += 1,
            ']' => depth -= 1,
            ',' if depth == 0 => {
                names.extend(one(&list[start..at])?);
                start = at + 1;
            }
            _ => {}
        }
        if !(0..=1).contains(&depth) || names.len() > MOST {
            return None;
        }
    }
    (depth == 0).then_some(names)
}

/// A name with any number of brackets.
fn one(pattern: &str) -> Option<Vec<String>> {
    let Some((before, rest)) = pattern.split_once('[') else {
        return (!pattern.is_empty()).then(|| vec![pattern.to_owned()]);
    };
    let (numbers, after) = rest.split_once(']')?;
    let tails = if after.is_empty() { vec![String::new()] } else { one(after)? };
    let mut names = Vec::new();
    for range in numbers.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let width = first.len();
        let (first, last): (usize, usize) = (first.parse().ok()?, last.parse().ok()?);
        if last.checked_sub(first)? >= MOST {
            return None;
        }
        for number in first..=last {
            names.extend(tails.iter().map(|tail| format!("{before}{number:0width$}{tail}")));
        }
    }
    (names.len() <= MOST).then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(list: &str, expected: Option<&str>) {
        let names = expand(list).map(|names| names.join(" "));
        assert_eq!(names.as_deref(), expected, "{list}");
    }

    #[test]
    fn lists_of_nodes_are_slurms() {
        check("node1", Some("node1"));
        check("gpu[01-03,7],login", Some("gpu01 gpu02 gpu03 gpu7 login"));
        check("r[1-2]n[09-10]-ib", Some("r1n09-ib r1n10-ib r2n09-ib r2n10-ib"));
        for bad in ["", "a,,b", "a[1-", "a[3-1]", "a]1[", "a[x]", "a[0-99999999]"] {
            check(bad, None);
        }
    }

    #[track_caller]
    fn check_step(variables: &[(&str, &str)], expected: Result<Option<usize>, &str>) {
        let variable = |name: &str| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        let step = step(&variable).map(|step| step.map(|step| step.nodes.len()));
        match (step, expected) {
            (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
            (step, expected) => assert_eq!(step, expected.map_err(str::to_owned)),
        }
    }

    #[test]
    fn only_a_step_of_several_nodes_with_a_task_each_counts() {
        let (nodes, tasks) = ("SLURM_STEP_NODELIST", "SLURM_STEP_NUM_TASKS");
        check_step(&[("SLURM_JOB_NODELIST", "n[1-4]")], Ok(None));
        check_step(&[(nodes, "n1"), (tasks, "1")], Ok(None));
        check_step(&[(nodes, "n[1-4]"), (tasks, "4")], Ok(Some(4)));
        check_step(&[(nodes, "n[1-4]"), (tasks, "32")], Err("32 tasks on 4 nodes"));
        check_step(&[(nodes, "n[1"), (tasks, "1")], Err("use --join"));
    }
}
