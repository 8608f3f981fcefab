//! Prepares records with one token per byte, and compares the examples and the notes.

mod refusal_tests;

use std::{fs, sync::Arc};

use arrow_array::{ArrayRef, ListArray, RecordBatch, types::Int64Type};
use arrow_ipc::writer::FileWriter;
use datasets::TokenFile;
use parquet::arrow::ArrowWriter;
use serde_json::{Value, json};

use super::*;

const CHAT: &str = "{% if tools %}{{ tools | tojson }}{% endif %}{% for m in messages %}\
    <{{ m.role }}>{{ m.reasoning_content }}{{ m.content }}{% if 'tool_calls' in m %}\
    {% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}\
    {% endif %}.{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}{{ suffix }}";

/// Ends a conversation, as the EOS token does in Phi's template.
const CLOSING: &str = "{{ '#' if not add_generation_prompt }}";

struct Case {
    folder: tempfile::TempDir,
    config: Config,
    reader: Reader,
    tokenizer: Tokenizer,
    whole_up_to: Option<usize>,
}

impl Case {
    fn new(template: &str) -> Self {
        let (folder, mut config) = (tempfile::tempdir().unwrap(), Config::default());
        let path = |name| Some(folder.path().join(name).display().to_string());
        config.sft.chat_template = path("template");
        config.training.dataset_cache_folder = path("cache");
        config.training.seq_len = 512;
        fs::write(folder.path().join("template"), template).unwrap();
        Self {
            folder,
            config,
            reader: Reader::Current,
            tokenizer: Tokenizer::Byte,
            whole_up_to: None,
        }
    }

    /// With a tokenizer of ASCII, in which `@`, `&` and the EOS token `$` are special.
    fn with_special_tokens(template: &str) -> Self {
        let mut case = Self::new(template);
        let vocab = Value::from_iter((0..128_u8).map(|id| (char::from(id).to_string(), id)));
        let added = b"$&@".map(|id| {
            json!({"id": id, "content": char::from(id), "special": true, "single_word": false,
                "lstrip": false, "rstrip": false, "normalized": false})
        });
        let model = json!({"type": "BPE", "vocab": vocab, "merges": []});
        let tokenizer = json!({"added_tokens": added, "model": model});
        let folder = case.folder.path();
        fs::write(folder.join("tokenizer.json"), tokenizer.to_string()).unwrap();
        fs::write(folder.join("tokenizer_config.json"), r#"{"eos_token": "$"}"#).unwrap();
        case.tokenizer = Tokenizer::open(folder).unwrap();
        case
    }

    fn prepare(&self, files: &[(&str, impl AsRef<[u8]>)]) -> Result<PathBuf, String> {
        let data = tempfile::tempdir_in(self.folder.path()).unwrap();
        for (name, text) in files {
            let path = data.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let prompter = Prompter::new(&self.config, &self.tokenizer).unwrap();
        let leeway =
            Leeway { shrinks: true, batch_unit: 2, sampling: None, whole_up_to: self.whole_up_to };
        prepared(data.path(), &self.config, &self.tokenizer, &prompter, leeway, self.reader)
            .map_err(|error| error.to_string())
    }

    /// The examples and the notes, or the error.
    fn read(&self, records: &[Value]) -> (String, String) {
        match self
            .prepare(&[("a.jsonl", records.iter().map(|it| format!("{it}\n")).collect::<String>())])
        {
            Ok(out) => {
                (text(&out, Split::Train), fs::read_to_string(out.join(NOTES_FILE)).unwrap())
            }
            Err(why) => (String::new(), why),
        }
    }

    /// Takes a refusal's advice for training without the doubted columns.
    fn mean_it(&mut self, refusal: &str) {
        if let Some((_, advice)) = refusal.split_once("is read now, set sft.columns to ") {
            let entries = advice.trim_matches('"').split(',');
            self.config.sft.columns.0 = entries.map(Into::into).collect();
        }
    }

    fn accepting_the_template(mut self) -> Self {
        self.config.sft.columns.0.push("template_check=".into());
        self
    }

    #[track_caller]
    fn check(&self, record: Value, example: &str, note: &str) {
        let (found, notes) = self.read(std::slice::from_ref(&record));
        assert_eq!(found, example, "{record}\n{notes}");
        let is_right =
            if note.is_empty() { notes.lines().count() == 1 } else { notes.contains(note) };
        assert!(is_right, "{record}\n{notes}");
    }
}

/// The sorted examples of a split, with what is in the loss between «».
fn text(folder: &Path, split: Split) -> String {
    let mut examples = Vec::new();
    let run = |run: &[u32]| {
        let text = String::from_iter(run.iter().map(|token| char::from(*token as u8)));
        if run[0] & MASKED == 0 { format!("«{text}»") } else { text }
    };
    show::for_each_example(&TokenFile::open_split(folder, split).unwrap(), &mut |tokens| {
        examples.push(String::from_iter(tokens.chunk_by(|a, b| a & MASKED == b & MASKED).map(run)));
    })
    .unwrap();
    examples.sort();
    examples.join("\n")
}

fn say(role: &str, content: impl Into<Value>) -> Value {
    json!({"role": role, "content": content.into()})
}

/// A question, and this response.
fn answer(mut fields: Value) -> Value {
    fields["role"] = "assistant".into();
    json!({"messages": [say("user", "q"), fields]})
}

fn weighted() -> Value {
    let bad = json!({"role": "assistant", "content": "bad", "weight": 0});
    json!({"messages": [say("user", "q"), bad, say("user", "no"), say("assistant", "a")]})
}

#[test]
fn each_form_means_what_its_tool_means() {
    let case = Case::new(CHAT);
    let (q, a, plain) = (say("user", "q"), say("assistant", "a"), "<user>q.<assistant>«a.»");
    let call = "<user>q.<assistant>«f{\"x\": 1}.»";
    let function = json!({"name": "f", "arguments": "{\"x\":1}"});
    let turn = |from, value| json!({"from": from, "value": value});
    let parts = json!([{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]);
    for (record, example) in [
        (answer(json!({"content": "a", "tool_calls": null, "name": null})), plain),
        (answer(json!({"content": "a", "tool_calls": [], "weight": 1})), plain),
        (answer(json!({"content": parts})), "<user>q.<assistant>«ab.»"),
        (answer(json!({"content": "a", "reasoning": "r"})), "<user>q.<assistant>«ra.»"),
        (answer(json!({"content": null, "tool_calls": [{"function": function}]})), call),
        (answer(json!({"function_call": function})), call),
        (weighted(), "<user>q.<assistant>bad.<user>no.<assistant>«a.»"),
        (json!({"prompt": [q], "completion": [a], "label": true}), plain),
        (
            json!({"prompt": [q, a, q], "completion": [a]}),
            "<user>q.<assistant>a.<user>q.<assistant>«a.»",
        ),
        (json!({"text": "abc"}), "a«bc»"),
        (
            json!({"instruction": "q", "input": "", "context": "c", "output": 1}),
            "<user>q\n\nc.<assistant>«1.»",
        ),
        (
            json!({"instruction": "q", "output": "a", "system": "s", "history": [["h", "i"]]}),
            "<system>s.<user>h.<assistant>«i.»<user>q.<assistant>«a.»",
        ),
        (
            json!({"tools": "[{\"name\": \"f\"}]", "conversations": [
                turn("human", "q"),
                turn("function_call", "<think>t</think>{\"name\": \"f\", \"arguments\": {}}"),
                turn("observation", "3"),
            ]}),
            "[{\"type\": \"function\", \"function\": {\"name\": \"f\"}}]<user>q.<assistant>«<think>t</think>f{}.»<tool>3.",
        ),
    ] {
        case.check(record, example, "");
    }
    let kwargs = json!({"messages": [q, a], "chat_template_kwargs": {"suffix": "!", "other": 1}});
    case.check(
        kwargs,
        "<user>q.<assistant>!«a.!»",
        "ignored fields: \"chat_template_kwargs.other\"",
    );
    let opens = json!({"messages": [q, a], "chat_template_kwargs": {"suffix": "Reasoning:"}});
    case.check(opens.clone(), "", "set sft.columns to \"template_check=\"");
    let accepting = Case::new(CHAT).accepting_the_template();
    accepting.check(
        opens,
        "<user>q.<assistant>«a.Reasoning:»",
        "other tokens than a server's prompt",
    );
    case.check(
        json!({"prompt": "q ", "completion": "a"}),
        "q «a»",
        "joined as they are in 1 record",
    );
    case.check(
        json!({"instruction": "q", "prompt": "p", "output": "a"}),
        "",
        "set sft.columns to \"prompt=\"",
    );
    case.check(answer(json!({"content": "a", "score": 0})), plain, "fields: \"messages.score\"");
    for (record, cause) in [
        (answer(json!({"content": "a", "weight": 0.5})), "message 2 has the \"weight\" 0.5"),
        (answer(json!({"content": [{"type": "image_url"}]})), "a part of type \"image_url\""),
        (json!({"prompt": "q", "chosen": "a", "rejected": "b"}), "it is a preference pair"),
        (json!({"question": "q", "answer": "a"}), "name yours with sft.columns"),
    ] {
        case.check(record, "", cause);
    }
}

#[test]
fn a_weight_of_zero_holds_for_every_kind_of_mask() {
    let example = "<user>q.<assistant>bad.<user>no.<assistant>«a.»";
    let blocks = |body| {
        format!(
            "{{% for m in messages %}}<{{{{ m.role }}}}>{{% if m.role == 'user' %}}{{{{ m.content }}}}.{{% else %}}{{% generation %}}{body}{{% endgeneration %}}{{% endif %}}{{% endfor %}}"
        )
    };
    let two = blocks("{{ m.content }}{% endgeneration %}{% generation %}.");
    let closing = blocks("{{ m.content }}{{ '.' if not loop.last }}")
        + "{% if not add_generation_prompt %}{% generation %}.{% endgeneration %}{% endif %}";
    for template in [CHAT, &blocks("{{ m.content }}."), &two, &closing] {
        let mut case = Case::new(template);
        case.check(weighted(), example, "");
        case.config.sft.mask_prompt = false;
        case.check(weighted(), example, "");
    }
}

#[test]
fn columns_and_roles_can_have_other_names() {
    let mut case = Case::new(CHAT);
    let mut check = |columns: &str, record, example, note| {
        case.config.sft.columns.0 = columns.split(',').map(Into::into).collect();
        case.check(record, example, note);
    };
    let (plain, turns) =
        ("<user>q.<assistant>«a.»", json!([{"by": "C", "t": "q"}, {"by": "A", "t": "a"}]));
    check("instruction=text,output=label", json!({"text": "q", "label": "a"}), plain, "");
    check("messages=log,role=by,content=t,user=C,assistant=A", json!({"log": turns}), plain, "");
    check("system=", json!({"system": "s", "input": "q", "output": "a"}), plain, "\"system\"");
    check("Input=", json!({"instruction": "q", "Input": "i", "output": "a"}), plain, "\"Input\"");
    check("answer=output", json!({}), "", "write FIELD=COLUMN");
    let record = || json!({"q": "q", "passage": "p", "a": "a"});
    check("instruction=Q,input=pasage,output=a", record(), "", "has no column \"pasage\"");
    check("instruction=q,output=answr", record(), "", "it lacks the column \"answr\"");
}

#[test]
fn a_typed_table_may_have_spaces_and_short_rows() {
    let mut case = Case::new(CHAT);
    let read =
        |case: &Case, table: &str| text(&case.prepare(&[("a.csv", table)]).unwrap(), Split::Train);
    let plain = "<user>q.<assistant>«a.»";
    let mut labelled = Case::new(CHAT);
    labelled.config.sft.columns.0.push("kto_tag=label".into());
    assert_eq!(read(&labelled, "instruction,output, label\nq,a, true\n  \nq,bad, FALSE\n"), plain);
    assert_eq!(read(&case, "instruction,output\nq, a\n"), "<user>q.<assistant>« a.»");
    let spaced = "instruction, input, output\nq, , a\n";
    assert_eq!(read(&case, spaced), plain);
    assert_eq!(
        read(&case, "instruction, \"output\"\n\"p, q\", \"a, \"\"b\"\", c\"\n5\" q,  a\n"),
        "<user>5\" q.<assistant>« a.»\n<user>p, q.<assistant>«a, \"b\", c.»"
    );
    assert_eq!(read(&case, "text\nabc\n   \n"), "a«bc»");
    case.reader = Reader::Third;
    assert_eq!(read(&case, spaced), "<user>q\n\n .<assistant>« a.»");
}

#[test]
fn what_is_dropped_or_truncated_is_counted() {
    let mut case = Case::new(
        "{% for m in messages if m.role != 'tool' %}<{{ m.role }}>{{ m.content.split('</think>')[-1] }}.{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}",
    )
    .accepting_the_template();
    case.config.training.seq_len = 32;
    let long = "x".repeat(100_000);
    let (_, notes) = case.read(&[
        answer(json!({"content": "<think>hm</think>a"})),
        answer(json!({"content": "a", "reasoning_content": "hm"})),
        answer(json!({"content": "a", "thinking": "hm", "tool_calls": [{"name": "f"}]})),
        json!({"messages": [say("user", "q"), say("tool", "3"), say("assistant", "a")], "tools": [{}]}),
        json!({"instruction": "q", "output": long}),
        json!({"instruction": long, "output": "a"}),
        json!({"instruction": "q", "output": ""}),
        json!({"prompt": "q", "completion": "a", "label": false}),
    ]);
    let lines = notes.lines().map(|line| line.split(" of /").next().unwrap());
    assert_eq!(
        Vec::from_iter(lines),
        [
            "8 records: 5 kept, 3 dropped, 1 truncated",
            "skipped 1 record without a response (first: line 7",
            "warning: skipped 1 record whose prompt alone fills training.seq_len = 32 (first: line 6",
            "skipped 1 record whose \"label\" is false (first: line 8",
            "truncated 1 record to training.seq_len = 32 (first: line 5",
            "warning: the chat template leaves out a tool call or its arguments in 1 record (first: line 3",
            "warning: the chat template leaves out a tool result in 1 record (first: line 4",
            "warning: the chat template leaves out the \"tools\" in 1 record (first: line 4",
            "warning: the chat template leaves out the <think> block of a response in 1 record (first: line 1",
            "warning: the chat template leaves out the reasoning of a response in 2 records (first: line 2",
        ]
    );
}

/// The templates refuse to render the prefixes that a quadratic algorithm would ask for.
#[test]
fn a_long_conversation_is_not_rendered_once_for_each_response() {
    let turns = (0..100).flat_map(|_| [say("user", "q"), say("assistant", "a")]);
    let record = json!({"messages": Vec::from_iter(turns)});
    let guard =
        "{% if messages | length in range(30, 200) %}{{ raise_exception('slow') }}{% endif %}";
    let mut case = Case::new(&format!("{guard}{CHAT}"));
    case.config.training.seq_len = 4096;
    case.check(record.clone(), &"<user>q.<assistant>«a.»".repeat(100), "");

    let mut case = Case::new(&format!("{guard}{CHAT}{CLOSING}"));
    case.config.training.seq_len = 4096;
    let exchanges = "<user>q.<assistant>«a.»".repeat(99);
    case.check(record.clone(), &format!("{exchanges}<user>q.<assistant>«a.#»"), "");

    let rewriting = CHAT.replace(
        "{% endif %}.",
        "{% endif %}{{ '!' if loop.last and m.role == 'assistant' else '.' }}",
    );
    let mut case = Case::new(&format!("{guard}{rewriting}"));
    case.config.training.seq_len = 42;
    let examples = "<user>q.<assistant>a.<user>q.<assistant>«a!»\n<user>q.<assistant>«a!»";
    case.check(record, examples, "truncated 1 record");
}

#[test]
fn a_closing_token_splits_a_conversation_only_for_earlier_readers() {
    let mut case = Case::new(&format!("{CHAT}{CLOSING}"));
    let exchange = [say("user", "q"), say("assistant", "a")];
    let messages = [&exchange[..], &exchange[..]].concat();
    let record = json!({"messages": messages});
    case.check(record.clone(), "<user>q.<assistant>«a.»<user>q.<assistant>«a.#»", "");
    case.check(weighted(), "<user>q.<assistant>bad.<user>no.<assistant>«a.#»", "");
    case.reader = Reader::Third;
    let examples = "<user>q.<assistant>a.<user>q.<assistant>«a.#»\n<user>q.<assistant>«a.#»";
    case.check(record, examples, "training.dataset_reader = 4 keeps them together");
}

/// `prompts.py` has the published templates.
#[test]
fn an_answer_follows_a_servers_prompt_or_gets_a_warning() {
    let with_prompt = |added: &str| {
        Case::new(&CHAT.replace("%}<assistant>{%", &format!("%}}<assistant>{added}{{%")))
    };
    let plain = || answer(json!({"content": "a"}));
    let open = with_prompt("<mull>").accepting_the_template();
    open.check(plain(), "<user>q.<assistant>«a.»", "from \"<mull>\" of that prompt on: if the");
    let closing = answer(json!({"content": "hm</mull>a"}));
    open.check(closing, "<user>q.<assistant><mull>«hm</mull>a.»", "");

    let mut case = with_prompt("<mull></mull>");
    case.check(plain(), "<user>q.<assistant><mull></mull>«a.»", "");
    case.check(weighted(), "<user>q.<assistant>bad.<user>no.<assistant><mull></mull>«a.»", "");
    for reader in &Reader::ALL[2..] {
        case.reader = *reader;
        case.check(plain(), "<user>q.<assistant>«a.»", "training.dataset_reader = 7 trains it");
    }
}

/// SentencePiece joins a space with the next word, and puts one before each text.
#[test]
fn a_prompt_keeps_its_last_token() {
    let mut case = Case::new(
        "{% for m in messages %}{{ m.content }}{{ ' ' if m.role == 'user' else '.' }}{% endfor %}",
    );
    let vocab = json!({"_": 0, "q": 1, "a": 2, ".": 3, "\n": 4, "_a": 5});
    let spaces = json!({"type": "Metaspace", "replacement": "_", "prepend_scheme": "first"});
    let model = json!({"type": "BPE", "vocab": vocab, "merges": ["_ a"]});
    let tokenizer = json!({"model": model, "pre_tokenizer": spaces, "decoder": spaces});
    fs::write(case.folder.path().join("tokenizer.json"), tokenizer.to_string()).unwrap();
    case.tokenizer = Tokenizer::open(case.folder.path()).unwrap();
    case.check(answer(json!({"content": "a"})), "\0\u{1}\0«\u{2}\u{3}»", "");
    case.reader = Reader::Sixth;
    case.check(answer(json!({"content": "a"})), "\0\u{1}«\u{5}\u{3}»", "dataset_reader = 7");
}

#[test]
fn each_answer_ends_with_a_stop_token_or_is_refused() {
    let markers = "{% for m in messages %}{{ {'user': '@', 'tool': '&'}.get(m.role, '>') }}\
        {{ m.content }}{% endfor %}{{ '>' if add_generation_prompt }}";
    let blocks = "{% for m in messages %}{% if m.role == 'user' %}{{ m.content }}{% else %}\
        {% generation %}{{ m.content }}{% endgeneration %}{% endif %}${% endfor %}";
    let chat = |role| {
        let reply = say("assistant", "a");
        json!({"messages": [say("user", "q"), reply, say(role, "r"), reply]})
    };
    Case::with_special_tokens(blocks).check(chat("user"), "q$«a$»r$«a$»", "");
    let case = Case::with_special_tokens(&markers.replace('@', "U"));
    case.check(chat("user"), "", "an answer has no stop token");
    let case = case.accepting_the_template();
    case.check(chat("user"), "Uq>«a»Ur>«a$»", "warning: an answer has no stop token");

    let mut case = Case::with_special_tokens(markers);
    case.check(chat("user"), "@q>«a@»r>«a@»", "");
    case.check(chat("tool"), "@q>«a&»r>«a@»", "");
    case.check(answer(json!({"content": "f", "tool_calls": [{"name": "f"}]})), "@q>«f&»", "");
    case.check(weighted(), "@q>bad@no>«a@»", "");
    case.reader = Reader::Fourth;
    case.check(chat("user"), "@q>«a»@r>«a»", "set training.dataset_reader to 5");
}

#[test]
fn the_prompt_of_a_preference_pair_is_a_chat_only_for_earlier_readers() {
    let mut case = Case::new(CHAT);
    let messages = [say("user", "q"), say("assistant", "a"), say("user", "r")];
    let pair = json!({"messages": messages, "chosen": "good", "rejected": "bad"});
    let advice = "\"prompt=messages,output=chosen\"";
    case.check(pair.clone(), "", advice);
    case.reader = Reader::Fourth;
    case.check(pair, "<user>q.<assistant>«a.»<user>r.", advice);
}

#[test]
fn without_a_given_length_examples_stay_whole_and_a_long_one_is_packed_alone() {
    let mut case = Case::new(CHAT);
    (case.config.training.seq_len, case.whole_up_to) = (64, Some(256));
    let record = |length| json!({"instruction": "q", "output": "a".repeat(length)});
    let lines = |lengths: &[usize]| {
        [("a.jsonl", String::from_iter(lengths.iter().map(|it| format!("{}\n", record(*it)))))]
    };
    let shape = |case: &Case, lengths: &[usize]| {
        let folder = case.prepare(&lines(lengths)).unwrap();
        let file = datasets::TokenFile::open_split(&folder, Split::Train).unwrap();
        let seq_len = u64::from(file.seq_len().unwrap());
        (file.header().count / seq_len, seq_len, text(&folder, Split::Train).matches("aa").count())
    };
    // An example has 20 tokens beside its answer, so two short ones fill a sequence.
    assert_eq!(shape(&case, &[10, 10, 10, 10, 200]), (3, 224, 120));
    let why = case.prepare(&lines(&[10, 300])).unwrap_err();
    assert!(why.contains("1 record of more than 256 tokens") && why.contains("line 2"), "{why}");

    case.config.sft.examples_per_step = Some(4);
    assert_eq!(shape(&case, &[10, 10, 10, 10, 10, 10, 10, 200]).1, 224);
    (case.config.sft.examples_per_step, case.reader) = (None, Reader::Seventh);
    assert_eq!(shape(&case, &[10, 10, 10, 10, 200]), (3, 64, 42));
}

#[test]
fn no_record_is_both_trained_and_validated_on() {
    let mut case = Case::new(CHAT);
    let lines = |texts: &str| {
        String::from_iter(texts.chars().map(|it| format!("{{\"text\": \"-{it}\"}}\n")))
    };
    let splits = |case: &Case, files: &[(&str, String)]| {
        let folder = case.prepare(files).unwrap();
        Split::ALL
            .map(|split| text(&folder, split).replace(|it: char| !it.is_ascii_lowercase(), ""))
    };
    let named = [("dev.jsonl", lines("bc")), ("train.jsonl", lines("ab"))];
    let copies = [("all.jsonl", lines("aabbcd"))];
    case.config.sft.val_split_fraction = 0.5;
    assert_eq!(splits(&case, &named), ["ab", "c"]);
    assert_eq!(splits(&case, &copies), ["bbd", "aac"]);
    case.reader = Reader::Seventh;
    assert_eq!(splits(&case, &named), ["ab", "bc"]);
    assert_eq!(splits(&case, &copies), ["abd", "abc"]);
}

#[test]
fn loss_mask_is_read_from_parquet_and_arrow_files() {
    let list = |row: [i64; 4]| -> ArrayRef {
        Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>([Some(row.map(Some))]))
    };
    let columns = [("input_ids", list([97, 98, 99, 100])), ("loss_mask", list([0, 0, 1, 0]))];
    let batch = RecordBatch::try_from_iter(columns).unwrap();
    let mut parquet = ArrowWriter::try_new(Vec::new(), batch.schema(), None).unwrap();
    parquet.write(&batch).unwrap();
    let mut arrow = FileWriter::try_new(Vec::new(), &batch.schema()).unwrap();
    arrow.write(&batch).unwrap();

    let case = Case::new(CHAT);
    for file in
        [("a.parquet", parquet.into_inner().unwrap()), ("a.arrow", arrow.into_inner().unwrap())]
    {
        assert_eq!(text(&case.prepare(&[file]).unwrap(), Split::Train), "ab«c»d");
    }
}

#[test]
fn empty_prompts_are_refused_if_most_records_have_one() {
    let [empty, full] = ["", "q"].map(|prompt| json!({"prompt": prompt, "output": "a"}));
    let mut case = Case::new(CHAT);
    assert_eq!(case.read(&[empty.clone(), full]).0.matches("«a.»").count(), 2);
    let (examples, refusal) = case.read(std::slice::from_ref(&empty));
    assert_eq!(examples, "");
    case.mean_it(&refusal);
    case.check(empty, "<user>.<assistant>«a.»", "the prompt is empty");
}

#[test]
fn a_role_is_read_if_the_template_names_it() {
    let roles = "{% for m in messages if m.role in ['environment', 'observation'] %}{% endfor %}\
        {% if messages[0].role == 'x' and state == 'narrator' %}{% endif %}";
    let case = Case::new(&format!("{roles}{CHAT}"));
    let record = |role| json!({"messages": [say(role, "q"), say("assistant", "a")]});
    for role in ["environment", "observation"] {
        case.check(record(role), &format!("<{role}>q.<assistant>«a.»"), "are not in the loss");
    }
    case.check(record("narrator"), "", "nor one that the chat template names");
}

#[test]
fn held_out_files_are_trained_on_only_by_the_legacy_reader() {
    let mut case = Case::new(CHAT);
    let file = |name, output| (name, json!({"instruction": "q", "output": output}).to_string());
    let files = [file("a_train.json", "t"), file("a_dev.json", "d"), file("test/0.json", "e")];
    let splits = |case: &Case| {
        let out = case.prepare(&files).unwrap();
        Split::ALL.map(|split| text(&out, split).replace("<user>q.<assistant>", ""))
    };
    assert_eq!(splits(&case), ["«t.»", "«d.»\n«e.»"]);
    case.reader = Reader::Legacy;
    assert_eq!(splits(&case), ["«d.»\n«e.»\n«t.»", ""]);
}

#[test]
fn a_job_s_dataset_path_tells_its_reader() {
    let mut case = Case::new(CHAT);
    for reader in Reader::ALL {
        case.reader = reader;
        let out = case.prepare(&[("a.json", weighted().to_string())]).unwrap();
        assert_eq!(text(&out, Split::Train).contains("«bad.»"), reader == Reader::Legacy);
        case.config.training.dataset_path = format!("1:data,2:{}", out.display());
        assert_eq!(Reader::of_job(&case.config), reader);
    }
}

#[test]
fn marked_answers_stay_out_of_the_loss() {
    let mut case = Case::new(CHAT);
    let marked = |key: &str, value: Value| {
        let bad = json!({"role": "assistant", "content": "bad", key: value});
        json!({"messages": [say("user", "q"), bad, say("user", "no"), say("assistant", "a")]})
    };
    let [left_out, trained] =
        ["bad.", "«bad.»"].map(|bad| format!("<user>q.<assistant>{bad}<user>no.<assistant>«a.»"));
    for key in ["train", "training", "trainable", "loss", "loss_mask", "masked"] {
        case.check(marked(key, json!(key == "masked")), &left_out, "");
        case.check(marked(key, json!(u8::from(key != "masked"))), &trained, "");
    }
    case.check(marked("loss", json!(0.5)), "", "must be true or false");
    let part =
        |key: &str, mark| marked("content", json!([{"type": "text", "text": "bad", key: mark}]));
    for mark in [json!(false), json!("false"), json!("0")] {
        case.check(part("train", mark.clone()), "", "only a whole message");
        case.check(part("masked", mark), &trained, "");
    }
    case.reader = Reader::Second;
    case.check(marked("train", json!(false)), &trained, "messages.train");
}

#[test]
fn token_ids_are_read_with_their_labels_and_masks() {
    let case = Case::new(CHAT);
    for (mut record, example, note) in [
        (json!({}), "a«bcd»", ""),
        (json!({"labels": [-100, -100, 99, -100]}), "ab«c»d", ""),
        (json!({"completion_mask": [0, 0, 1, 1], "attention_mask": [1, 1, 1, 0]}), "ab«c»", ""),
        (json!({"labels": [98, 99, 100, -100]}), "", "labels must not be shifted"),
        (json!({"loss_mask": [0, 0, 0, 1]}), "abc«d»", ""),
        (json!({"attention_mask": [1, 1, 2, 2]}), "", "numbers packed examples"),
        (json!({"labels": [97]}), "", "1 \"labels\" for 4"),
    ] {
        record["input_ids"] = json!([97, 98, 99, 100]);
        case.check(record, example, note);
    }
    case.check(json!({"input_ids": [1, 256]}), "", "tokenizer has only 256");
}

#[test]
fn a_step_holds_the_wanted_examples_whatever_their_lengths() {
    let mut case = Case::new(CHAT);
    for (seed, examples) in (1..12_usize).zip([2, 8, 64].into_iter().cycle()) {
        let length = |n: usize| if n == 0 { 512 } else { 2 + n * n * seed * 7 % (40 * seed) };
        let records = (0..100).map(|n| format!("{}\n", json!({"input_ids": vec![97; length(n)]})));
        case.config.sft.examples_per_step = Some(examples as u32);
        let out = case.prepare(&[("a.jsonl", String::from_iter(records))]).unwrap();
        let file = TokenFile::open_split(&out, Split::Train).unwrap();
        let batch = Counts::of(&out).unwrap().batch.unwrap();
        let sequences = file.header().count as usize / file.seq_len().unwrap() as usize;
        assert_eq!(sequences.div_ceil(batch), 100_usize.div_ceil(examples), "{seed}");
        assert!(
            batch.is_multiple_of(2) && (examples == 2 || seed > 3 || batch < examples),
            "{seed}"
        );
        let tokens = text(&out, Split::Train).matches('a').count();
        assert_eq!(tokens, (0..100).map(length).sum::<usize>(), "{seed}");
    }
}

#[test]
fn from_reader_6_on_a_record_is_held_out_whole() {
    let chat = |name: &str| {
        let turns = ["user", "assistant", "user", "assistant"].map(|role| say(role, name));
        json!({"messages": turns}).to_string()
    };
    // On one line, the records all have the same place.
    let file = format!("[{}]", ["a", "b", "c", "d"].map(chat).join(","));
    let mut case = Case::new(CHAT);
    case.config.sft.litgpt_records = Some(LitgptRecords::DeitaMultiturn);
    case.config.sft.val_split_fraction = 0.5;
    for (reader, held_out) in [(Reader::Fifth, "abcd"), (Reader::Current, "aacc")] {
        case.reader = reader;
        let out = case.prepare(&[("a.json", &file)]).unwrap();
        let examples = text(&out, Split::Validation);
        let names = examples.lines().filter_map(|line| line.strip_prefix("<user>")?.get(..1));
        assert_eq!(String::from_iter(names), held_out);
    }
}

#[test]
fn litgpts_datasets_give_its_records_in_a_new_job() {
    let messages = [("user", "a"), ("assistant", "b"), ("user", "c"), ("assistant", "d")];
    let messages = messages.map(|(role, text)| json!({"role": role, "content": text}));
    let chat = json!({"messages": messages});
    let mut case = Case::new(CHAT);
    case.config.sft.litgpt_records = Some(LitgptRecords::Deita);
    case.check(chat.clone(), "<user>a.<assistant>«b.»", "");
    case.check(json!({"text": "a"}), "", "needs the field \"messages\"");
    case.config.sft.litgpt_records = Some(LitgptRecords::DeitaMultiturn);
    let (examples, _) = case.read(std::slice::from_ref(&chat));
    assert_eq!(examples.matches("<user>").count(), 2);
    assert!(examples.contains("<user>c.<assistant>«d.»") && !examples.contains("»<user>c"));
    case.reader = Reader::Third;
    case.check(chat, "<user>a.<assistant>«b.»<user>c.<assistant>«d.»", "");

    case.reader = Reader::Current;
    case.config.sft.chat_template = None;
    case.config.sft.litgpt_records = Some(LitgptRecords::LongForm);
    let (found, _) = case.read(&[json!({"input": "a", "output": "b", "source": "c"})]);
    case.config.sft.litgpt_records = None;
    assert_eq!(found, case.read(&[json!({"instruction": "a", "output": "b"})]).0);
    assert!(found.contains("### Instruction:\na\n"), "{found}");
}
