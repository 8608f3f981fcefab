//! Recognizes the secrets in a command line, by the name of their flag or by their form.
//!
//! This is a guess, so what a job stores does not rely on it: that has no user's arguments at all.

/// The keys whose values are command lines of their own.
const NESTED: [&str; 2] = ["job.script_args", "checkpoint.command"];
/// Endings of the names of secrets.
const NAMES: [&str; 4] = ["password", "passwd", "passphrase", "secret"];
/// What makes a `token` or a `key` a secret, unlike `eos_token` and `text_key`.
const OWNERS: &str = "access api auth bearer bot comet hf hub huggingface license mlflow neptune \
                      openai private secret session slack wandb";
/// The prefixes of well-known tokens, which a random part follows.
const PREFIXES: [&str; 7] = ["hf_", "sk-", "ghp_", "github_pat_", "glpat-", "xoxb-", "wandb_v1_"];
/// The fewest characters of a random part.
const RANDOM: usize = 20;
/// A shorter secret would match other text, so it is masked only within its command line.
const SHORTEST: usize = 8;

/// Hides the secrets among `words` in all later messages and logs of this process. Returns them.
pub fn hide(words: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    mask_and_collect(words, &mut found);
    found.retain(|secret| secret.len() >= SHORTEST);
    appender::hide_values(&found);
    found
}

/// The `words` of a command line, with `***` for each secret.
pub fn mask(words: &[String]) -> Vec<String> {
    mask_and_collect(words, &mut Vec::new())
}

/// A command line with `***` for each secret, or `None` if it has none.
pub fn mask_line(line: &str) -> Option<String> {
    mask_nested(line, &mut Vec::new())
}

fn mask_nested(line: &str, found: &mut Vec<String>) -> Option<String> {
    let words = shlex::split(line)?;
    let masked = mask_and_collect(&words, found);
    shlex::try_join(masked.iter().map(String::as_str)).ok().filter(|_| masked != words)
}

fn mask_and_collect(words: &[String], found: &mut Vec<String>) -> Vec<String> {
    let mask_word = |(index, word): (usize, &String)| {
        let before = index.checked_sub(1).map(|index| words[index].as_str());
        let flag = before.filter(|it| it.starts_with('-') && !it.contains('='));
        let (name, value) = match (flag, word.split_once('=')) {
            (Some(flag), _) if is_nested(flag) => (flag, word.as_str()),
            (Some(flag), _) if !word.starts_with("--") && is_secret(flag, word) => (flag, &**word),
            (_, Some((name, value))) if !name.contains("://") => (name, value),
            _ => ("", word.as_str()),
        };
        let secrets = match is_secret(name, value) {
            true => vec![value],
            false => value.split(|c| !is_in_token(c)).filter(|it| is_known_token(it)).collect(),
        };
        let hidden = secrets.iter().fold(value.to_owned(), |text, it| text.replace(it, "***"));
        found.extend(secrets.into_iter().map(String::from));
        let nested = is_nested(name).then(|| mask_nested(value, found)).flatten();
        let start = &word[..word.len() - value.len()];
        appender::hide_in_urls(&format!("{start}{}", nested.unwrap_or(hidden)))
    };
    words.iter().enumerate().map(mask_word).collect()
}

fn is_nested(name: &str) -> bool {
    NESTED.contains(&name.trim_start_matches('-').replace('-', "_").as_str())
}

fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let is_switch = ["true", "false", "none"].contains(&value.to_ascii_lowercase().as_str());
    // As in `--secret HF_TOKEN`.
    let names_variable = value.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    let is_owned = |owner: &str| OWNERS.split(' ').any(|known| owner.ends_with(known));
    let owner = name.strip_suffix("token").or(name.strip_suffix("key"));
    let is_named = name == "token" || NAMES.iter().any(|ending| name.ends_with(ending));
    let is_credential = owner.is_some_and(|owner| is_owned(owner) || is_random(value));
    !is_switch && !names_variable && (is_named || is_credential)
}

fn is_in_token(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '-'
}

fn is_known_token(text: &str) -> bool {
    PREFIXES.iter().any(|prefix| text.strip_prefix(prefix).is_some_and(is_random))
}

fn is_random(text: &str) -> bool {
    text.split(|c: char| !c.is_ascii_alphanumeric()).any(|run| run.len() >= RANDOM)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_secrets_are_masked() {
        let words = |line: &str| shlex::split(line).unwrap();
        for (line, shown) in [
            ("--hub_token abc --lr 1", "--hub_token *** --lr 1"),
            ("--db-password a=b wandb.apiKey=c", "--db-password *** wandb.apiKey=***"),
            ("--x_key=0123456789abcdef01234567", "--x_key=***"),
            ("'{\"t\": \"hf_abcdefghijklmnopqrstuvwxyz\"}'", "'{\"t\": \"***\"}'"),
            ("--data s3://me:pw@b/a", "--data s3://***@b/a"),
            ("\"--job.script_args=--token 'a b'\"", "\"--job.script_args=--token '***'\""),
            ("--job.script_args '--secret a'", "--job.script_args \"--secret '***'\""),
        ] {
            assert_eq!(super::mask(&words(line)), words(shown));
        }
        let plain = "--eos_token '<|im_end|>' --text_key text --use_auth_token --hf_token True \
                     --out hf_models_of_the_second_experiment --max_new_tokens 8 --secret HF_TOKEN";
        assert_eq!(super::mask_line(plain), None);
    }
}
