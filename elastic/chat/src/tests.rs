//! Templates against transformers and against their limits.

use std::process::Command;

use common::error::describe;
use hub::tokenizer::SPECIAL_FILE;
use minijinja::Value;
use serde_json::json;

use super::{TEMPLATE_FILE, message, template::Template};

/// `constructs.txt` has one template a line, with `⏎` for a newline. They get `value` as `v`.
const MESSAGES: &str = r#"[{"role": "user", "content": "q"},
    {"role": "assistant", "reasoning": "hm", "content": "a", "value": {
        "floats": [1e-5, 0.0001, 1.0, -0.0, 1e15, 1e16, -1.5e-7, 1.25e100, 0.1],
        "list": [1, "a", null, true, 2.5, []],
        "dict": {"b": {}, "C": "it's", "a": false},
        "strings": [" a  b\n", "\u001fa\u00a0\u001c", "'\"\\<é\u007f", "e\u0301\u200b😀", " "]}}]"#;

fn template(source: &str) -> anyhow::Result<Template> {
    let tokens = br#"{"bos_token": "<s>", "eos_token": "</s>"}"#;
    let files = [(TEMPLATE_FILE.into(), source.into()), (SPECIAL_FILE.into(), tokens.into())];
    Template::find(&files.into()).map(Option::unwrap)
}

/// `cases` are a template, and messages and tools as JSON. Returns those that differ.
fn differences(cases: &[(String, &str, &str)]) -> Vec<String> {
    let input = tempfile::NamedTempFile::new().unwrap();
    let case = |(source, messages, tools): &(String, _, _)| {
        format!("[{}, {messages}, {tools}]", json!(source))
    };
    let all = Vec::from_iter(cases.iter().map(case)).join(",");
    std::fs::write(&input, format!("[{all}]")).unwrap();
    let output = Command::new(std::env::var_os("ELASTIC_TEST_PYTHON").expect("see `make venv`"))
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../chaos-tests/oracles/chat_templates.py"))
        .stdin(input.reopen().unwrap())
        .env_remove("LD_LIBRARY_PATH")
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let wanted: Vec<Option<String>> = serde_json::from_slice(&output.stdout).unwrap();
    assert!(wanted.len() == cases.len() && wanted.iter().flatten().count() > cases.len() / 2);
    let compare = |((source, messages, tools), wanted): (&(String, &str, &str), Option<String>)| {
        let messages: Vec<Value> = serde_json::from_str(messages).unwrap();
        let tools: Option<Value> = serde_json::from_str(tools).unwrap();
        let found = template(source).and_then(|it| it.render(&messages, tools.as_ref(), false));
        let found = found.map(|rendered| rendered.text).map_err(describe);
        (found.as_ref().ok() != wanted.as_ref())
            .then(|| format!("{source:.300}\n  found  {found:?}\n  wanted {wanted:?}"))
    };
    cases.iter().zip(wanted).filter_map(compare).collect()
}

#[test]
fn templates_render_or_fail_as_in_transformers() {
    let lines = include_str!("constructs.txt").lines().chain(["a\r\nb\rc{{ 'd\r' }}\r\n"]);
    let source =
        |line: &str| format!("{{% set v = messages[1].value %}}{}", line.replace('⏎', "\n"));
    let differences = differences(&Vec::from_iter(lines.map(|it| (source(it), MESSAGES, "null"))));
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// TRL's package has the templates of published models. None may reach a limit.
#[test]
#[ignore = "a campaign"]
fn campaign_published_templates_render_a_long_conversation_as_in_transformers() {
    let find =
        "import importlib.util as u; print(u.find_spec('trl').submodule_search_locations[0])";
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("see `make venv`");
    let package = Command::new(python).args(["-c", find]).output().unwrap().stdout;
    let folder = format!("{}/chat_templates", String::from_utf8(package).unwrap().trim());
    let text = "word ".repeat(300);
    let call = json!({"type": "function", "id": "123456789", "function": {"name": "f", "arguments": {"a": 1}}});
    let round = [
        json!({"role": "user", "content": text}),
        json!({"role": "assistant", "content": "", "tool_calls": [call]}),
        json!({"role": "tool", "name": "f", "tool_call_id": "123456789", "content": text}),
        json!({"role": "assistant", "content": text}),
    ];
    let messages = json!(Vec::from_iter(round.iter().cycle().take(400))).to_string();
    let parameters =
        json!({"type": "object", "properties": {"a": {"type": "integer", "description": "d"}}});
    let tool = json!({"type": "function", "function": {"name": "f", "description": "d", "parameters": parameters}});
    let tools = json!(vec![tool; 50]).to_string();
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let sources = files.filter(|file| file.extension().is_some_and(|it| it == "jinja"));
    // transformers prints today's date.
    let sources = sources
        .map(|file| std::fs::read_to_string(file).unwrap())
        .filter(|it| !it.contains("strftime_now"));
    let differences = differences(&Vec::from_iter(sources.map(|it| (it, &*messages, &*tools))));
    let shown = Vec::from_iter(differences.iter().map(|it| format!("{it:.700}")));
    assert!(shown.is_empty(), "{}", shown.join("\n"));
}

#[test]
fn legacy_rendering_is_that_of_the_released_commits() {
    let source = "{{ tools is iterable }} {% for x in tools %}{% endfor %}{{ 1e-7 }} {{ 1e-7 ~ '' }} \
                  {{ [1e-7, missing, {1: 2}] | tojson }} {{ 'a' is sequence }} \
                  {{ strftime_now('%Y %y') }} [{{ messages[1].thinking }}]";
    let messages: Vec<Value> = serde_json::from_str(MESSAGES).unwrap();
    let current = template(source).unwrap();
    let (stamp, legacy) = (current.stamp.clone(), current.legacy());
    assert_eq!(
        legacy.render(&messages, None, false).unwrap().text,
        "True 0.0000001 0.0000001 [1e-7, null, {1: 2}] False 2024 %y []"
    );
    assert_ne!(stamp, legacy.stamp);
}

#[test]
fn a_template_beyond_a_limit_is_refused_with_that_limit() {
    let repeated = |body: &str| {
        format!("{{% set ns = namespace(x='x') %}}{{% for i in range(9999) %}}{body}{{% endfor %}}")
    };
    let chain = |link: &str, count| format!("{{{{ {}x }}}}", link.repeat(count));
    let names = Vec::from_iter((0..101).map(|n| format!("a{n}=1,")));
    for (source, limit) in [
        (repeated("{% for j in range(9999) %}{% endfor %}"), "steps"),
        (repeated("{{ 'x' * 99999 }}"), "steps"),
        (repeated("{% set ns.x = ns.x ~ ns.x %}"), "steps"),
        (repeated("{% set ns.x = [ns.x, ns.x] %}"), "steps"),
        (repeated("{% set ns.x = [ns.x] %}"), "nested more than 100 deep"),
        (repeated("{% set ns.x = ns %}"), "stored in a namespace"),
        (repeated("{{ 'x' * 200 }}"), "bytes of text"),
        ("{{ ['x' * 999999] * 9999 }}".into(), "steps"),
        ("{{ [[1]] | tojson(indent=10 ** 12) }}".into(), "steps"),
        ("{{ '%9999999999s' | format(1) }}".into(), "steps"),
        ("{{ '{:9999999999}'.format(1) }}".into(), "steps"),
        ("{{ 'a\nb' | indent(10 ** 10) }}".into(), "steps"),
        ("{{ ['x' * 999999] * 9999 in 'a' }}".into(), "steps"),
        ("{{ ('x' * 999999).strip('y' * 999999 ~ 'x') }}".into(), "steps"),
        ("{{ [1] | batch(9999, 'x' * 999999) | first | join }}".into(), "steps"),
        ("{{ '{}'.format([1] | batch(9999, 'x' * 999999)) }}".into(), "steps"),
        ("{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}".into(), "recursion limit"),
        ("{% macro m(x) %}{{ m([[[[[x]]]]]) }}{% endmacro %}{{ m(1) }}".into(), "100 deep"),
        ("{% for x in [1] recursive %}{{ loop([1]) }}{% endfor %}".into(), "recursion limit"),
        ("{% include 'default' %}".into(), "include"),
        (chain("(", 900), "recursion limit"),
        (chain("not ", 9999), "1000 tokens in one tag"),
        (format!("{{% if x %}}{}{{% endif %}}", "{% elif x %}".repeat(1001)), "1000 elif"),
        ("{{ x }}".repeat(20_000), "50000 tokens"),
        (format!("{{{{ {} }}}}", "x".repeat(257)), "256 bytes in a name"),
        ((0..101).map(|n| format!("{{% set ns.a{n} = 1 %}}")).collect(), "100 attributes"),
        (format!("{{{{ namespace({}) }}}}", names.concat()), "100 attributes"),
        ("x".repeat(2 << 20), "1048576 bytes"),
    ] {
        let rendered = template(&source).and_then(|it| it.render(&[], None, false));
        let error = rendered.err().map(describe).unwrap_or_default();
        assert!(error.contains(limit), "{source:.200}: {error}");
    }
    // The deepest that are allowed fit the compiler's stack.
    let branches = "{% elif x %}".repeat(1000);
    let indexes = format!("{{{{ x{} }}}}", " .0".repeat(490));
    for deepest in
        [chain("not ", 990), chain("- ", 990), chain("x ~ ", 490), chain("x + ", 490), indexes]
    {
        template(&format!("{{% if x %}}{branches}{deepest}{{% endif %}}")).unwrap();
    }
}

/// Each expression reads a megabyte or 20,000 items, in one or two of minijinja's instructions.
#[test]
fn every_operation_pays_for_what_it_reads() {
    let values = "{% set s, t, l = 'x' * 999999, 'x' * 999999, range(20000) | list %}\
                  {% set a, b, d = [s], [t], {'k': s, 'l': 1} %}\
                  {% set far = [l[19999:]] %}";
    // This uses up most of the budget in little time.
    let spent = "{% for i in range(30) %}{% if s | bool %}{% endif %}{% endfor %}";
    let render = |body: &str| {
        let source = format!("{values}{spent}{{% for i in range(999) %}}{body}{{% endfor %}}");
        template(&source).and_then(|it| it.render(&[], None, false)).map(drop).map_err(describe)
    };
    assert_eq!(
        render("{% if l[-1] and d.k and d['k'] and s == 'x' and s is sequence %}{% endif %}"),
        Ok(())
    );
    assert_eq!(render("{% for x in far[0] %}{% endfor %}"), Ok(()));
    for expression in include_str!("costly.txt").lines() {
        let error = render(&format!("{{% if {expression} %}}{{% endif %}}")).err();
        assert!(error.as_ref().is_some_and(|it| it.contains("steps")), "{expression}: {error:?}");
    }
    // Sums of empty lists would form a tree with 2³⁰ leaves.
    let doubled =
        "{% with e = e + e %}".repeat(30) + "{{ e | list }}" + &"{% endwith %}".repeat(30);
    let doubled = template(&format!("{{% set e = [] %}}{doubled}")).unwrap();
    assert_eq!(doubled.render(&[], None, false).unwrap().text, "[]");
}

#[test]
fn an_unusable_template_is_refused_with_its_cause() {
    for (source, cause) in [("\n", "is empty"), ("a\n{{\u{a0}x }}", "no-break space")] {
        let error = describe(template(source).err().unwrap());
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn the_limits_grow_with_the_conversation() {
    let source = "{% for m in messages %}{% for later in messages[loop.index:] %}\
                  {% if later.role == 'tool' %}!{% endif %}{% endfor %}{{ m.content }}{% endfor %}";
    let messages = vec![message("user", &"x".repeat(10_000)); 600];
    let rendered = template(source).unwrap().render(&messages, None, false).unwrap();
    assert_eq!(rendered.text.len(), 6_000_000);
}
