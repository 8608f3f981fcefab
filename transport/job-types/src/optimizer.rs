//! The optimizer settings that both the configuration and the engine have to understand.

use std::str::FromStr;

/// Parameters, chosen by name, with their own settings.
#[derive(Clone, Debug, PartialEq)]
pub struct ParamGroup {
    /// A whole parameter name, in which `*` stands for any text.
    pub pattern: String,
    /// Replaces the optimizer's weight decay.
    pub weight_decay: Option<f64>,
    /// A factor on the learning rate.
    pub lr_scale: f64,
    /// Whether Muon may take its matrices.
    pub muon: bool,
}

impl ParamGroup {
    /// For each of the parameter `names`, the first group that matches it. Fails if a group gets no
    /// parameter.
    pub fn assign<'a>(groups: &'a [Self], names: &[&str]) -> Result<Vec<Option<&'a Self>>, String> {
        let first = |name: &&str| groups.iter().position(|group| group.matches(name));
        let chosen: Vec<_> = names.iter().map(first).collect();
        let Some(unused) = (0..groups.len()).find(|at| !chosen.contains(&Some(*at))) else {
            return Ok(chosen.into_iter().map(|at| at.map(|at| &groups[at])).collect());
        };
        let group = &groups[unused];
        let why = if names.iter().any(|name| group.matches(name)) {
            "matches only parameters of earlier groups, and the first match counts: move it up"
                .into()
        } else {
            let is_shown = |name: &&str| {
                name.strip_prefix("layers.").is_none_or(|rest| rest.starts_with("0."))
            };
            let shown: Vec<_> = names.iter().copied().filter(is_shown).take(32).collect();
            format!("matches no trained parameter. Their names are like {}", shown.join(", "))
        };
        Err(format!("the pattern {:?} {why}", group.pattern))
    }

    fn matches(&self, name: &str) -> bool {
        let mut parts = self.pattern.split('*');
        let Some(rest) = parts.next().and_then(|first| name.strip_prefix(first)) else {
            return false;
        };
        let Some(last) = parts.next_back() else { return rest.is_empty() };
        let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
        rest.is_some_and(|rest| rest.ends_with(last))
    }
}

/// `PATTERN SETTING=VALUE …`.
impl FromStr for ParamGroup {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "{text:?} is not a pattern followed by weight_decay=X, lr_scale=X or muon=false, \
                 each at most once and with X ≥ 0, as in \"*norm.weight weight_decay=0\""
            )
        };
        let number = |value: &str| {
            value.parse().ok().filter(|x| (0.0..f64::INFINITY).contains(x)).ok_or_else(invalid)
        };
        let mut words = text.split_whitespace();
        let pattern = words.next().ok_or_else(invalid)?.to_owned();
        let mut group = Self { pattern, weight_decay: None, lr_scale: 1.0, muon: true };
        let mut seen = Vec::new();
        for word in words {
            let (key, value) = word.split_once('=').ok_or_else(invalid)?;
            match (key, value) {
                _ if seen.contains(&key) => return Err(invalid()),
                ("weight_decay", _) => group.weight_decay = Some(number(value)?),
                ("lr_scale", _) => group.lr_scale = number(value)?,
                ("muon", "false") => group.muon = false,
                _ => return Err(invalid()),
            }
            seen.push(key);
        }
        if seen.is_empty() { Err(invalid()) } else { Ok(group) }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    const NAMES: [&str; 4] = ["embed.weight", "layers.0.norm.weight", "layers.1.w", "norm.weight"];

    fn scales(groups: &[&str]) -> Result<Vec<f64>, String> {
        let groups = groups.iter().map(|text| text.parse()).collect::<Result<Vec<_>, _>>()?;
        let chosen = ParamGroup::assign(&groups, &NAMES)?;
        Ok(chosen.iter().map(|group| group.map_or(1.0, |group| group.lr_scale)).collect())
    }

    #[test]
    fn the_first_pattern_that_matches_a_whole_name_counts() {
        assert_eq!(scales(&["norm.weight lr_scale=2"]).unwrap(), [1.0, 1.0, 1.0, 2.0]);
        let groups = ["l*.*.n*t lr_scale=2", "*.weight lr_scale=3 weight_decay=0"];
        assert_eq!(scales(&groups).unwrap(), [3.0, 2.0, 1.0, 3.0]);
    }

    #[test]
    fn a_group_without_parameters_or_settings_is_an_error() {
        for (groups, why) in [
            (&["norm lr_scale=2"][..], "like embed.weight, layers.0.norm.weight, norm.weight"),
            (&["layers.1.w*w lr_scale=2"], "matches no trained parameter"),
            (&["* lr_scale=2", "*w muon=false"], "\"*w\" matches only parameters of earlier"),
            (&["*"], "is not a pattern followed by"),
            (&["* lr=1"], "is not a pattern followed by"),
            (&["* lr_scale=nan"], "is not a pattern followed by"),
            (&["* lr_scale=1 lr_scale=2"], "is not a pattern followed by"),
        ] {
            let error = scales(groups).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
