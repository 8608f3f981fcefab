//! Prepares files, and compares the tokens or the message.

use std::{fs, io::Write};

use job_types::tokens::{DATASET_FILE, HEADER_BYTES, Header, TRAIN_FILE, VALIDATION_FILE};
use sha2::{Digest, Sha256};

use super::*;

struct Case {
    folder: tempfile::TempDir,
    args: PrepareArgs,
}

fn case(texts: &[(&str, &[u8])], share: f64) -> Case {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let texts = texts
        .iter()
        .map(|(name, bytes)| {
            let path = folder.path().join(name);
            fs::write(&path, bytes).expect("a temporary file");
            path
        })
        .collect();
    let out = folder.path().join("deep/data");
    let args = PrepareArgs {
        texts,
        out,
        validation_fraction: Some(share),
        tokenizer: None,
        text_key: "text".into(),
        vocab_size: None,
    };
    Case { folder, args }
}

/// Prepares and compares the payloads.
#[track_caller]
fn check(texts: &[(&str, &[u8])], share: f64, train: &[u8], validation: &[u8]) {
    let case = case(texts, share);
    let dataset = write(&case.args).expect("good texts");
    let headers = [(TRAIN_FILE, train), (VALIDATION_FILE, validation)].map(|(name, payload)| {
        let file = fs::read(case.args.out.join(name)).expect("a token file");
        let header = Header::decode(&file, file.len() as u64).expect("a sound header");
        assert_eq!(&file[HEADER_BYTES..], payload, "{name}");
        assert_eq!(header.payload_sha256, <[u8; 32]>::from(Sha256::digest(payload)));
        header
    });
    let described = fs::read(case.args.out.join(DATASET_FILE)).expect("a description");
    let described: Dataset = serde_json::from_slice(&described).expect("JSON");
    assert_eq!(described, dataset);
    assert_eq!(described.digest, hex::encode(digest(&headers[0], &headers[1])));
    let files = fs::read_dir(&case.args.out).expect("a folder").count();
    assert_eq!(files, 3, "no drafts are left");
}

/// Prepares and compares the message.
#[track_caller]
fn refuse(case: &Case, expected: &str) {
    let error = write(&case.args).expect_err(expected).to_string();
    let folder = format!("{}/", case.folder.path().display());
    assert_eq!(error.replace(&folder, ""), expected);
}

#[test]
fn bytes_stay_as_they_are_in_the_order_given() {
    check(&[("b", b"0123456789"), ("a", b"abcdefghij")], 0.2, b"01234567abcdefgh", b"89ij");
    check(&[("latin", b"\xe9\x00\xff\r\n")], 0.0, b"\xe9\x00\xff\r\n", b"");
    check(&[("x", b"xyz")], 0.99, b"x", b"yz");
}

#[test]
fn the_same_texts_give_the_same_files() {
    let of = || {
        let case = case(&[("one", &[b'a'; 3_000_000]), ("two", b"b")], 0.05);
        write(&case.args).expect("good texts")
    };
    assert_eq!(of(), of());
}

#[test]
fn a_bad_text_is_one_clear_line_and_leaves_nothing() {
    let mut missing = case(&[("good", b"text")], 0.05);
    missing.args.texts.push(missing.folder.path().join("missing"));
    refuse(&missing, "cannot read the text missing: No such file or directory (os error 2)");
    assert!(!missing.args.out.exists());

    refuse(&case(&[("empty", b"")], 0.05), "empty is empty: it holds no data");

    let mut folder = case(&[], 0.05);
    fs::create_dir(folder.folder.path().join("books")).expect("a folder");
    folder.args.texts.push(folder.folder.path().join("books"));
    refuse(&folder, "books is empty: it holds no data");

    let mut same = case(&[(DATASET_FILE, b"[\"text\"]")], 0.05);
    same.args.out = same.folder.path().into();
    refuse(&same, "dataset.json would be overwritten: choose another --out");

    let mut file = case(&[("good", b"text")], 0.05);
    file.args.out = file.args.texts[0].join("out");
    refuse(&file, "cannot create the folder good/out: Not a directory (os error 20)");
}

/// The tokens of both files, as two bytes each.
#[track_caller]
fn tokens_of(case: &Case) -> [Vec<u16>; 2] {
    let dataset = write(&case.args).expect("good texts");
    assert_eq!(dataset.vocab_size, 301);
    [TRAIN_FILE, VALIDATION_FILE].map(|name| {
        let file = fs::read(case.args.out.join(name)).expect("a token file");
        let payload = file[HEADER_BYTES..].as_chunks::<2>().0;
        payload.iter().map(|bytes| u16::from_le_bytes(*bytes)).collect()
    })
}

/// A folder with a word-level tokenizer.
fn words() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    let tokenizer = r#"{"pre_tokenizer": {"type": "Whitespace"}, "model": {
        "type": "WordLevel", "unk_token": "?",
        "vocab": {"<s>": 0, "</s>": 1, "?": 2, "to": 3, "be": 4, "or": 5, "not": 300}}}"#;
    let special = r#"{"bos_token": "<s>", "eos_token": "</s>"}"#;
    fs::write(folder.path().join("tokenizer.json"), tokenizer).expect("a file");
    fs::write(folder.path().join("tokenizer_config.json"), special).expect("a file");
    folder
}

#[test]
fn documents_are_packed_with_their_boundaries() {
    let tokenizer = words();
    let with = |texts: &[(&str, &[u8])], share| {
        let mut case = case(texts, share);
        case.args.tokenizer = Some(tokenizer.path().to_owned());
        case
    };
    let lines = "{\"text\": \"to be\"}\n\n{\"text\": \"or\", \"id\": 3}\n{\"text\": \"not\"}";
    let json = with(&[("a.jsonl", lines.as_bytes())], 0.5);
    assert_eq!(tokens_of(&json), [vec![0, 3, 4, 1, 0, 300, 1], vec![0, 5, 1]]);
    let kept = Tokenizer::of_dataset(&json.args.out).expect("sound").expect("a tokenizer");
    assert_eq!((kept.bos(), kept.eos()), (Some(0), Some(1)));

    // The held-out part begins with a line.
    let text = with(&[("a.txt", b"to be\nor not\nto be")], 0.5);
    assert_eq!(tokens_of(&text), [vec![0, 3, 4, 5, 300, 1], vec![0, 3, 4, 1]]);
    let tokens = with(&[("a.bin", &[4, 0, 44, 1, 1, 0, 0, 0])], 0.25);
    assert_eq!(tokens_of(&tokens), [vec![4, 300, 1], vec![0]]);

    refuse(
        &with(&[("a.txt", b"caf\xe9")], 0.0),
        "the text a.txt is not UTF-8: convert it with iconv, or use --tokenizer byte",
    );
    refuse(
        &with(&[("a.json", b"{\"body\": 1}")], 0.0),
        "line 1 of a.json has no \"text\", only [\"body\"]: select one with --text-key or \
         training.dataset_text_key",
    );
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("memory");
    encoder.finish().expect("memory")
}

/// A file that `tests/data/write.py` wrote.
fn fixture(name: &str) -> Vec<u8> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)).expect(name)
}

#[test]
fn every_format_gives_the_same_documents_whatever_its_name_encoding_and_compression() {
    let texts = [
        "one\ntwö\n",
        "{\"text\": \"one\", \"x\": [NaN, \"]}\\\"\"]}\r\n{\"text\": null}\nnull\n{}\n{\"Text\": \"tw\\u00f6\"}",
        "[\n {\n  \"text\": \"one\"\n },\n null, {\"TEXT\": \"no\", \"text\": \"twö\"}\n]\n",
        "[\"one\", \"\", \"twö\"]",
        "id,text\r\n\"1,\n\"\"\",one\r\n2,\r\n3,\"twö\"",
        "Text;id\none;1,5\n\ntwö;2\n",
        "id\ttext\n1\tone\n2\ttwö\n",
    ];
    let names = ["snappy.parquet", "zstd.parquet", "file.arrow", "stream.arrow", "lines.xz"];
    let mut files = names.map(fixture).to_vec();
    for text in texts {
        let marked = format!("\u{feff}{text}");
        files.push(marked.encode_utf16().flat_map(u16::to_le_bytes).collect());
        files.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
        files.push(if text == texts[0] { text.into() } else { marked.into() });
    }
    for file in files {
        let (start, end) = file.split_at(5);
        let zstd = zstd::encode_all(&file[..], 1).expect("memory");
        for bytes in [[gzip(start), gzip(end)].concat(), zstd, file] {
            check(&[("data", &bytes)], 0.0, texts[0].as_bytes(), b"");
        }
    }
    check(&[("A.CSV", b"sep=;\nid;text\n1;one\n2;two\n")], 0.5, b"one\n", b"two\n");
    check(
        &[("a", br#"{"text": "NaN\ud83d\ud83d\ude00"}"#)],
        0.0,
        "NaN\u{fffd}😀\n".as_bytes(),
        b"",
    );
    for prose in
        ["[\"Go,\" he said.]", "\u{feff}Well, then\nSo, be it\nYes, yes\nNo, no", "PAR1 is a gene"]
    {
        check(&[("a", prose.as_bytes())], 0.0, prose.as_bytes(), b"");
    }
}

/// The index of one sequence of `count` int32 tokens.
fn megatron_index(count: i32) -> Vec<u8> {
    let [zero, one, two] = [0, 1, 2].map(u64::to_le_bytes);
    [shards::INDEX_MAGIC, &one, &[4], &one, &two, &count.to_le_bytes(), &zero, &zero, &one].concat()
}

#[track_caller]
fn check_refused(files: &[(&str, &[u8])], part: &str) {
    let case = case(files, 0.0);
    let error = write(&case.args).expect_err(part).to_string();
    assert!(error.contains(part) && !case.args.out.exists(), "{error}");
}

#[test]
fn the_width_of_tokens_comes_from_the_index_or_the_user() {
    let bin = [1u32, 2, 3, 4].map(u32::to_le_bytes).concat();
    check(&[("a.bin", &bin), ("a.idx", &megatron_index(4))], 0.0, &[1, 2, 3, 4], b"");
    check_refused(&[("a.bin", &bin), ("a.idx", &megatron_index(5))], ".idx file describes 20");
    check_refused(&[("a.bin", &bin), ("a.idx", &megatron_index(4)[..40])], "Megatron index");
    check_refused(&[("a.bin", &bin)], "every second one is 0");
    let mut given = case(&[("a.bin", &bin)], 0.0);
    given.args.texts[0] = format!("uint32:{}", given.args.texts[0].display()).into();
    assert_eq!(write(&given.args).expect("tokens").train_tokens, 4);
}

#[test]
fn bad_input_is_refused_with_its_cause_and_leaves_nothing() {
    let long = vec![b'a'; MAX_RECORD_BYTES];
    let cases: [(&str, &[u8], &str); 17] = [
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        ("a", &fixture("zstd.parquet")[..99], "truncated or damaged"),
        ("a", &gzip(b"some text")[..15], "gzip stream is truncated"),
        ("a", &fixture("lines.xz")[..60], "xz"),
        ("a", b"\x7fELF\x02\x01\x01\0\0", "binary data"),
        ("a", b"\xff\xfea\0b", "not valid UTF-16"),
        ("a", b"[{\"text\": \"a\"},", "truncated"),
        ("a", b"{\"text\": \"a", "truncated"),
        ("a", b"{\"text\": \"a\"}\n{\"text\": \"b\"\n{\"text\": \"c\"}", "line 2 of"),
        ("a", b"{\"text\": \"\xe9\"}", "not UTF-8"),
        ("a", b"{\"text\": [1]}", "no text under \"text\", but [1]"),
        ("a", b"{\"text\": null}", "no tokens"),
        ("a", &[b"{\"text\": \"", &long[..]].concat(), "limit of 64 MiB"),
        ("a.csv", &[b"text\n", &long[..], &long[..1 << 20]].concat(), "limit of 64 MiB"),
        ("a.csv", b"id,text\n1,\"a\n2,b\n", "never closed"),
        ("a.csv", b"id,text\n1,a,b\n", "has 3 fields"),
        ("a.csv", b"kind,body\ntext,a\n", "only [\"kind\", \"body\"]"),
    ];
    for (name, bytes, part) in cases {
        check_refused(&[(name, bytes)], part);
    }
}

#[test]
fn a_folder_is_read_by_name_without_its_metadata_and_the_output() {
    let files: [(&str, &[u8]); 5] =
        [("b", b"2"), ("a", b"1"), ("README.md", b"x"), (".x", b"x"), ("c", b"")];
    let mut case = case(&files, 0.0);
    case.args.texts = vec![case.folder.path().into(), case.folder.path().join("[ab]")];
    for _ in 0..2 {
        let sources = write(&case.args).expect("texts").sources;
        assert_eq!(sources.into_iter().map(|source| source.name).collect::<String>(), "abab");
    }
}

fn train_ids(folder: &Path) -> Vec<u32> {
    let file = datasets::TokenFile::open_split(folder, Split::Train).expect("a dataset");
    file.verify().expect("sound shards");
    let mut ids = Vec::new();
    file.read(0, file.header().count as usize, &mut ids, &mut Sha256::new()).expect("tokens");
    ids.into_iter().map(|id| id as u32).collect()
}

#[test]
fn a_long_document_has_the_tokens_of_the_whole_text() {
    let gpt2 = r#"{"pre_tokenizer": {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true},
        "model": {"type": "BPE", "vocab": {"a": 0, "Ġ": 1, "Ċ": 2, "ĊĊ": 3, "Ġa": 4},
            "merges": [["Ċ", "Ċ"], ["Ġ", "a"]]}}"#;
    let llama2 = r#"{"normalizer": {"type": "Prepend", "prepend": " "},
        "model": {"type": "BPE", "vocab": {"日": 0, "本": 1, "語": 2, " ": 3, "日本": 4, "日本語": 5},
            "merges": [["日", "本"], ["日本", "語"]]}}"#;
    for (json, words) in
        [(gpt2, "aa\n\naaa a\n\n\na  a\na\n\n"), (llama2, "日本 語"), (llama2, "日本語")]
    {
        let text = words.repeat(600_000 / words.len());
        let mut case = case(&[("a", text.as_bytes()), ("tokenizer.json", json.as_bytes())], 0.0);
        case.args.tokenizer = case.args.texts.pop();
        write(&case.args).expect("a text");
        let tokenizer = Tokenizer::open(case.folder.path()).expect("a tokenizer");
        assert!(
            train_ids(&case.args.out) == tokenizer.encode_one(&text).expect("tokens"),
            "{words}"
        );
    }
}

#[test]
fn an_interrupted_preparation_resumes_to_the_same_shards() {
    let lines: String = (0..900).map(|n| format!("{{\"text\": \"{n:500}\"}}\n")).collect();
    let broken = lines.replace("899\"", "899 ");
    let case = case(&[("a", lines.as_bytes()), ("b", lines.as_bytes())], 0.3);
    let (out, texts) = (&case.args.out, &case.args.texts);
    let recipe = Recipe { shard_tokens: 50_000, ..Recipe::of(&case.args, &[]).expect("a recipe") };
    let run = |inputs: &[Input]| build(&recipe, inputs, Staging::lock(out)?);
    let list = || input::list(texts, out, Reader::Current).expect("files").inputs;
    let put = |index: usize, text: &str| fs::write(&texts[index], text).expect("writable");
    write(&case.args).expect("texts");
    let unsharded = train_ids(out);
    let expected = run(&list()).expect("texts");
    assert_eq!(fs::read_dir(out).expect("a folder").count(), 13 + 6 + 2);

    for repairs_b in [false, true] {
        put(0, &lines);
        let mut inputs = list();
        put(1, &if repairs_b { broken.replace('1', "2") } else { broken.clone() });
        run(&inputs).expect_err("the last line is broken");
        assert!(train_ids(out) == unsharded, "the old dataset stays");
        // What is done must not be tokenized again, so changes behind the same stamp do not show.
        put(0, "");
        put(1, &if repairs_b { lines.clone() } else { lines.replacen('1', "2", 1) });
        inputs[1].stamp += if repairs_b { "changed" } else { "" };
        assert_eq!(run(&inputs).expect("resumed").digest, expected.digest);
        assert!(train_ids(out) == unsharded && !out.join(".preparing").exists());
    }

    // Publishing fails after the shards have moved.
    put(0, &lines);
    fs::create_dir(out.join("shards.json.tmp")).expect("an obstacle");
    run(&list()).expect_err("no manifest");
    assert!(datasets::TokenFile::open_split(out, Split::Train).is_err());
    fs::remove_dir(out.join("shards.json.tmp")).expect("the obstacle");
    assert_eq!(run(&list()).expect("resumed"), expected);
    assert!(train_ids(out) == unsharded);
    write(&case.args).expect("texts");
    assert_eq!(fs::read_dir(out).expect("a folder").count(), 3, "the old shards are gone");
}

#[test]
fn tokens_of_another_tokenizer_are_not_merged() {
    let (mut case, tokenizer) = (case(&[("a", b"to be")], 0.0), words());
    write(&case.args).expect("a text");
    case.args.texts = vec![case.args.out.join(TRAIN_FILE)];
    case.args.tokenizer = Some(tokenizer.path().into());
    let error = || write(&case.args).expect_err("a mismatch").to_string();
    assert!(error().contains("another tokenizer"));
    fs::remove_file(case.args.out.join(DATASET_FILE)).expect("a description");
    assert!(error().contains("has 256 tokens, but the tokenizer has 301"));
}

#[test]
fn held_out_files_of_a_folder_go_to_validation_whole() {
    let files: [(&str, &[u8]); 3] = [
        ("a.txt", b"one two three four\n"),
        ("a_val.jsonl", br#"{"text": "three"}"#),
        ("test.txt", b"four"),
    ];
    let mut case = case(&files, 0.5);
    case.args.texts = vec![case.folder.path().to_owned()];
    write(&case.args).expect("good texts");
    let payload = |name| fs::read(case.args.out.join(name)).expect(name).split_off(HEADER_BYTES);
    assert_eq!(
        [TRAIN_FILE, VALIDATION_FILE].map(payload),
        [&b"one two three four\n"[..], b"three\nfour"]
    );
    // The same, if the shell has named each file.
    check(&files, 0.5, b"one two three four\n", b"three\nfour");
}

#[test]
fn a_corpus_loses_no_text_and_gains_none() {
    check(&[("a.csv", b"id, text\n1, \"a, b\"\n")], 0.0, b"a, b\n", b"");
    check(&[("a.jsonl", b"{\"text\": \"a\"}\n{\"id\": \"b c\"}")], 0.0, b"a\n", b"");
    let other_key = b"{\"text\": \"a\"}\n{\"body\": \"one two three four five six seven eight\"}";
    check_refused(&[("a.jsonl", other_key)], "line 2 of");
}

#[test]
fn a_tokenizer_without_its_configuration_is_refused_for_several_documents() {
    let mut case = case(&[("a.jsonl", b"{\"text\": \"a\"}\n{\"text\": \"a\"}")], 0.0);
    let tokenizer = r#"{"model": {"type": "WordLevel", "unk_token": "a", "vocab": {"a": 0}},
        "added_tokens": [{"id": 1, "content": "<end>", "special": true, "single_word": false,
        "lstrip": false, "rstrip": false, "normalized": false}]}"#;
    let folder = case.folder.path();
    fs::write(folder.join("tokenizer.json"), tokenizer).expect("a file");
    case.args.tokenizer = Some(folder.join("tokenizer.json"));
    assert!(matches!(write(&case.args), Err(Error::NoSeparator)));
    fs::write(folder.join("tokenizer_config.json"), r#"{"eos_token": "<end>"}"#).expect("a file");
    assert_eq!(write(&case.args).expect("good texts").train_tokens, 4);
}

#[test]
fn a_downloaded_dataset_is_refused_if_it_would_mix_configurations_or_splits() {
    let both = "- {config_name: x, data_files: a.txt}\n- {config_name: y, data_files: b.txt}";
    let splits =
        "- {config_name: x, data_files: [{split: train, path: a.txt}, {split: test, path: b.txt}]}";
    let one = "- {config_name: x, data_files: c.txt}\n- {config_name: y, data_files: '*.txt'}";
    for (configs, is_read) in [(both, false), (splits, false), (one, true)] {
        let card = format!("---\nconfigs:\n{configs}\n---\n");
        let mut case =
            case(&[("README.md", card.as_bytes()), ("a.txt", b"a"), ("b.txt", b"b")], 0.0);
        case.args.texts = vec![case.folder.path().to_owned()];
        assert_eq!(write(&case.args).is_ok(), is_read, "{configs}");
    }
}

#[test]
fn a_new_job_holds_out_a_bounded_part_of_a_corpus() {
    let held_out = |bytes: u64, reader| bytes as f64 * cache::held_out_fraction(bytes, reader);
    let found = [(1e9, Reader::Current), (1e12, Reader::Current), (1e12, Reader::Seventh)];
    assert_eq!(found.map(|it| held_out(it.0 as u64, it.1).round()), [50e6, 100e6, 50e9]);
}
