//! Edits the texts of plans and incidents. Their frozen types have no field for a plan's layout,
//! which is part of its reason, or for a list of causes, which are joined into one text.

/// The reasons of plans without the planner's `; pp 1 × …` and ` (auto: …)`, for people.
#[must_use]
pub fn without_layout(reasons: &str) -> String {
    let mut text = reasons.to_owned();
    while let Some(start) = text.find(" (auto: ") {
        let end = text[start..].find(')').map_or(text.len(), |length| start + length + 1);
        text.replace_range(start..end, "");
    }
    while let Some(start) = text.find("; pp ") {
        let end =
            text[start + 1..].find([';', ',']).map_or(text.len(), |length| start + 1 + length);
        text.replace_range(start..end, "");
    }
    text
}

pub(crate) fn append_cause(causes: &mut String, cause: &str) {
    if !causes.ends_with(cause) {
        causes.push_str(", then ");
        causes.push_str(cause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_lose_their_layout() {
        let layout = "; pp 1 × dp_replicate 1 × dp_shard 2 (auto: in a step, a node sends an \
                      estimated 0.0 MB; each shard is on only 1 node)";
        let reasons =
            format!("b joins{layout}, then lost node a (x){layout}; 1 rank stands by (c)");
        assert_eq!(without_layout(&reasons), "b joins, then lost node a (x); 1 rank stands by (c)");
    }
}
