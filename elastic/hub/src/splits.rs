//! Recognizes held-out (validation and test) data files by keywords in their paths.

use std::path::Path;

/// The keywords of Hugging Face `datasets`, and `holdout`. "set" or "data" may follow them.
const HELD_OUT: [&str; 10] = [
    "val",
    "valid",
    "validation",
    "dev",
    "test",
    "testing",
    "eval",
    "evaluation",
    "holdout",
    "heldout",
];
const TRAIN: [&str; 2] = ["train", "training"];

/// Whether each file is held out. Folders and keywords that all paths share are ignored.
pub fn held_out(paths: &[&Path]) -> Vec<bool> {
    let Some(first) = paths.first() else { return Vec::new() };
    let shared = |path: &&Path| path.iter().zip(*first).take_while(|(a, b)| a == b).count();
    let root = paths.iter().map(shared).min().unwrap_or_default();
    let names = |path: &&Path| -> Vec<_> {
        path.iter().skip(root).map(|name| words(&name.to_string_lossy())).collect()
    };
    let mut paths: Vec<_> = paths.iter().map(names).collect();
    // Drop a keyword that every path has, like `dev` in `dev_train.json` and `dev_test.json`.
    for keyword in HELD_OUT {
        if paths.iter().all(|names| names.iter().flatten().any(|word| word == keyword)) {
            for names in &mut paths {
                let first = |words: &[String]| words.iter().position(|word| word == keyword);
                names.iter_mut().find_map(|words| Some(words.remove(first(words)?)));
            }
        }
    }
    paths.iter().map(|names| is_held_out(names)).collect()
}

/// Whether a file's name has a held-out keyword, such as `test`.
pub fn has_keyword(path: &Path) -> bool {
    is_held_out(&[words(&path.file_name().unwrap_or_default().to_string_lossy())])
}

/// The largest held-out file, if those that only a word in a longer name holds out have most of the
/// bytes. `files` has the path and the size of each, and whether it is held out.
pub fn doubtful<'a>(files: &[(&'a Path, u64, bool)]) -> Option<&'a Path> {
    let doubted =
        files.iter().filter(|(path, _, is_held_out)| *is_held_out && !is_only_keyword(path));
    let bytes = doubted.clone().map(|file| file.1).sum::<u64>();
    let (largest, ..) = doubted.max_by_key(|file| file.1)?;
    (2 * bytes > files.iter().map(|file| file.1).sum()).then_some(largest)
}

/// Whether a file or its folder is named by a keyword and nothing else, apart from numbers.
fn is_only_keyword(path: &Path) -> bool {
    path.iter().rev().take(2).any(|name| {
        let name = name.to_string_lossy();
        is_held_out_folder(&name.split('.').next().unwrap_or_default().replace("-of-", "-"))
    })
}

/// Whether a name has a keyword of the training split.
pub(crate) fn has_train_keyword(name: &str) -> bool {
    words(name).iter().any(|word| TRAIN.contains(&word.as_str()))
}

/// Whether a folder's name is nothing but a keyword, such as `test`.
pub(crate) fn is_held_out_folder(name: &str) -> bool {
    matches!(&words(name)[..], [only] if HELD_OUT.contains(&only.as_str()))
}

/// `names` has the words of each part of a path. A folder such as `test` holds out everything in
/// it. Otherwise the last part with a keyword decides.
fn is_held_out(names: &[Vec<String>]) -> bool {
    let has =
        |words: &[String], keywords: &[&str]| words.iter().any(|it| keywords.contains(&&**it));
    let last = names.iter().rfind(|words| has(words, &HELD_OUT) || has(words, &TRAIN));
    let one_word_names = names.iter().filter(|words| words.len() == 1);
    one_word_names.chain(last).any(|words| has(words, &HELD_OUT))
}

/// The lowercase words of a name in snake, kebab or camel case.
fn words(name: &str) -> Vec<String> {
    let (mut spaced, mut after_lowercase) = (String::new(), false);
    for letter in name.chars() {
        if !letter.is_alphabetic() || after_lowercase && letter.is_uppercase() {
            spaced.push(' ');
        }
        spaced.extend(letter.to_lowercase().filter(|letter| letter.is_alphabetic()));
        after_lowercase = letter.is_lowercase();
    }
    let spaced = spaced.replace("held out", "heldout").replace("hold out", "holdout");
    let stem = |word: &str| {
        ["set", "data"].iter().find_map(|end| word.strip_suffix(end)).unwrap_or(word).to_owned()
    };
    spaced.split(' ').map(stem).filter(|word| !word.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_names_are_held_out_and_others_are_not() {
        // A star marks the held-out files.
        for names in [
            "train.jsonl *dev.jsonl *eval.jsonl *Test.csv *valid-00001.parquet *test2.json.gz",
            "alpaca_train.json *alpaca_val.json *alpaca.test.json *chatsTest.json *held-out.json",
            "train_sft-0.parquet *test_sft-0.parquet *devset.csv *testdata.csv",
            "train/0.arrow *test/0.arrow *validation/data-0.arrow *test/train-0.parquet",
            "mmlu_eval/train.json *mmlu_eval/test.json *val_data/0.json train_data/0.json",
            "latest.json contest.json values.json devices.json medieval.json data.json",
            "dev_chats_train.json dev_chats_more.json *dev_chats_test.json *dev_chats_dev.json",
            "test-0.parquet test-1.parquet",
            "test.json",
        ] {
            let path = |name: &str| Path::new("/dev/test").join(name.trim_start_matches('*'));
            let paths: Vec<_> = names.split(' ').map(path).collect();
            let found = held_out(&paths.iter().map(AsRef::as_ref).collect::<Vec<_>>());
            assert_eq!(
                found,
                Vec::from_iter(names.split(' ').map(|it| it.starts_with('*'))),
                "{names}"
            );
        }
    }
}
