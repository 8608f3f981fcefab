//! Which records a new job refuses, and whether the advice of each refusal works.

use super::*;

#[test]
fn a_table_in_one_json_object_is_refused_with_that_cause() {
    let (case, record) = (Case::new(CHAT), json!({"instruction": "q", "output": "a"}));
    for table in [
        json!({"instruction": {"0": "q"}, "output": {"0": "a"}}),
        json!({"messages": {"0": [say("user", "q"), say("assistant", "a")]}}),
        json!({"0": record}),
        json!({"instruction": ["q"], "output": ["a"]}),
        json!({"version": "1", "data": [record]}),
        json!({"columns": ["instruction", "output"], "index": [0], "data": [["q", "a"]]}),
    ] {
        let (_, error) = case.read(std::slice::from_ref(&table));
        assert!(error.contains("one object that holds a whole table"), "{table}: {error}");
    }
    let (_, error) = case.read(&[json!({"messages": ["q", "a"]})]);
    assert!(error.contains("message 1 is not an object"), "{error}");
    let beside = json!({"instruction": "q", "output": "a", "data": [1]});
    assert_eq!(case.read(&[beside]).0, "<user>q.<assistant>«a.»");
}

#[test]
fn an_unread_field_is_refused_unless_it_repeats_the_example_or_is_left_out() {
    let mut case = Case::new(CHAT);
    let long = "one two three four five six seven eight";
    let messages = [say("user", long), say("assistant", "a")];
    for (record, is_doubted) in [
        (json!({"messages": messages, "prompt": long}), false),
        (json!({"instruction": long, "output": "a", "text": format!("Q: {long} A: a")}), false),
        (json!({"messages": messages, "prompt": long.replace("one", "One\n")}), false),
        (json!({"messages": messages, "avatarUrl": "https://example.org/a.png"}), false),
        (json!({"messages": messages, "chosen": messages, "rejected": "bad"}), false),
        (json!({"instruction": "x or y", "output": "y", "chosen": "x", "rejected": "y"}), true),
        (json!({"messages": [messages[0], messages[1], messages[0]], "answer": "two"}), true),
        (json!({"instruction": "one", "output": "eight", "reasoning": long}), true),
        (json!({"instruction": "q", "output": "two", "passage": long}), true),
        (json!({"instruction": "q", "output": "two", "title": long}), true),
        (json!({"instruction": "q", "output": "a", "System Prompt": "s"}), true),
        (answer(json!({"content": "a", "thought": long})), true),
        (answer(json!({"content": "a", "images": ["1"]})), true),
    ] {
        let records = [record];
        (case.reader, case.config.sft.columns.0) = (Reader::Seventh, Vec::new());
        let (stored, notes) = case.read(&records);
        assert!(notes.contains("ignored fields"), "{notes}");
        assert_eq!(notes.contains("warning: "), is_doubted, "{notes}");

        case.reader = Reader::Current;
        let (_, said) = case.read(&records);
        assert_eq!(said.contains("may not be read as you mean it"), is_doubted, "{said}");
        case.mean_it(&said);
        let (examples, notes) = case.read(&records);
        assert!(examples == stored && !notes.contains("warning: "), "{notes}");
    }
}

#[test]
fn common_public_layouts_train_without_a_setting() {
    let (case, long) = (Case::new(CHAT), "one two three four five six seven eight nine");
    let messages = [say("user", long), say("assistant", "a")];
    let turns = json!([{"from": "human", "value": long}, {"from": "gpt", "value": "a"}]);
    for record in [
        json!({"instruction": long, "input": "", "output": "a", "text": format!("Q: {long} A: a")}),
        json!({"instruction": long, "context": "", "response": "a", "category": "open_qa"}),
        json!({"prompt": long, "prompt_id": "f0e37e9f", "messages": messages}),
        json!({"prompt": long, "prompt_id": "627a", "messages": messages, "category": "Chat"}),
        json!({"id": "oasst1_5921", "messages": messages, "source": "ai2-adapt-dev/oasst1"}),
        json!({"messages": messages, "source": "smol-magpie-ultra", "reward_model_score": 0.1}),
        json!({"id": "QWJhYvA_0", "conversations": turns}),
        json!({"conversations": turns, "source": "infini-instruct", "score": 5.2}),
        json!({"conversations": turns, "skip_prompt_formatting": false, "model": null, "idx": 3}),
        json!({"conversations": turns, "title": long.replace("one", "on")}),
        json!({"query": long, "response": "a", "original_question": long.replace("one", "on")}),
        json!({"instruction": long, "output": "a", "data_source": "MATH/PRM-800K", "input": ""}),
    ] {
        assert_eq!(case.read(&[record]).0, format!("<user>{long}.<assistant>«a.»"));
    }
}

#[test]
fn a_label_that_may_be_a_class_is_refused_until_the_user_says_what_it_is() {
    let mut case = Case::new(CHAT);
    let (yes, no) = ("<user>q.<assistant>«yes.»", "<user>r.<assistant>«no.»");
    for (good, bad) in [(json!(true), json!(false)), (json!(1), json!(0))] {
        let records = [
            json!({"instruction": "q", "output": "yes", "label": good}),
            json!({"instruction": "r", "output": "no", "label": bad}),
        ];
        case.config.sft.columns.0.clear();
        let (_, said) = case.read(&records);
        assert!(said.contains("add \"kto_tag=label\"") && said.contains("line 2"), "{said}");
        case.mean_it(&said);
        assert_eq!(case.read(&records).0, format!("{yes}\n{no}"));
        case.config.sft.columns.0 = vec!["kto_tag=label".into()];
        assert_eq!(case.read(&records).0, yes);
    }
}

#[test]
fn a_missing_answer_is_skipped_or_named() {
    let (case, answered) = (Case::new(CHAT), json!({"instruction": "q", "output": "a"}));
    let (examples, notes) =
        case.read(&[answered, json!({"instruction": "r", "output": null, "id": "x"})]);
    assert_eq!(examples, "<user>q.<assistant>«a.»");
    assert!(notes.contains("skipped 1 record without a response"), "{notes}");
    case.check(json!({"instruction": "r"}), "", "has the prompt \"instruction\", but no answer");
    case.check(json!({"instruction": "r", "output": null, "answer": "a"}), "", "output=answer");
}

#[test]
fn a_word_in_a_longer_name_does_not_hold_out_most_of_the_data() {
    let mut case = Case::new(CHAT);
    let [small, large] = [1, 3].map(|count| "{\"text\": \"abc\"}\n".repeat(count));
    let is_refused = |case: &Case, name: &str, text: &str| {
        let error = case.prepare(&[("chats.jsonl", "{\"text\": \"x y\"}\n"), (name, text)]).err();
        error
            .inspect(|it| assert!(it.contains("held out for a word in its path"), "{it}"))
            .is_some()
    };
    assert!(is_refused(&case, "unit_test_generation.jsonl", &large));
    assert!(is_refused(&case, "test_driven/a.jsonl", &large));
    assert!(!is_refused(&case, "unit_test_generation.jsonl", &small));
    for usual in ["test.jsonl", "validation/a.jsonl", "test-00000-of-00001.jsonl", "devset.jsonl"] {
        assert!(!is_refused(&case, usual, &large), "{usual}");
    }
    case.reader = Reader::Seventh;
    assert!(!is_refused(&case, "unit_test_generation.jsonl", &large));
}

#[test]
fn the_advice_for_a_preference_pair_keeps_its_prompt() {
    let case = Case::new(CHAT);
    let pair = json!({"problem": "q", "chosen": "good", "rejected": "bad"});
    case.check(pair, "", "\"prompt=COLUMN,output=chosen\"");
    let pair = json!({
        "input": {"messages": [say("user", "q")]},
        "preferred_output": [say("assistant", "good")],
        "non_preferred_output": [say("assistant", "bad")],
    });
    case.check(pair, "", "in a top-level \"messages\" field");
}

#[test]
fn messages_in_pythons_notation_are_refused_unless_they_are_meant_as_text() {
    let (mut case, prompt) = (Case::new(CHAT), "[{'role': 'user', 'content': 'q'}]");
    let record = json!({"prompt": prompt, "output": "a"});
    let (examples, said) = case.read(std::slice::from_ref(&record));
    assert!(examples.is_empty() && said.contains("instead of to_csv"), "{said}");
    case.mean_it(&said);
    case.check(record, &format!("<user>{prompt}.<assistant>«a.»"), "");
}
