use anyhow::Result;

fn deal(stages: u32, parts: &str, more: &[&str]) -> Result<Vec<u32>, String> {
    let mut arguments = vec![
        format!("--parallelism.pipeline_parallel_degree={stages}"),
        format!("--parallelism.module_fqns_per_model_part={parts}"),
    ];
    arguments.extend(more.iter().map(ToString::to_string));
    let config = crate::load(None, &arguments).map_err(|error| error.to_string())?;
    Ok(config.deal().parts)
}

const FIRST: &str = r#"["tok_embeddings", "layers.0"]"#;
const LAST: &str = r#"["layers.1", "layers.2", "layers.3", "norm", "output"]"#;

#[test]
fn parts_are_named_by_their_modules() {
    assert_eq!(deal(2, &format!("[{FIRST}, {LAST}]"), &[]), Ok(vec![1, 3]));
    assert_eq!(deal(2, "[]", &[]), Ok(vec![]));
    let ends = r#"[["tok_embeddings"], ["layers.1", "layers.0"], ["layers.2", "layers.3"],
                   ["output", "norm"]]"#;
    assert_eq!(deal(4, ends, &[]), Ok(vec![0, 2, 2, 0]));
    let interleaved = "--parallelism.pipeline_parallel_schedule=Interleaved1F1B";
    assert_eq!(deal(2, ends, &[interleaved]), Ok(vec![0, 2, 2, 0]));
}

#[test]
fn names_that_do_not_fit_are_told() {
    #[track_caller]
    fn check(stages: u32, parts: &str, expected: &str) {
        let why = deal(stages, parts, &[]).unwrap_err();
        assert_eq!(why.strip_prefix("parallelism: module_fqns_per_model_part: "), Some(expected));
    }
    check(
        2,
        &format!("[{FIRST}, [\"layer.1\"]]"),
        "\"layer.1\": the model has no such module, did you mean layers.1?",
    );
    check(
        3,
        &format!("[{FIRST}, {LAST}]"),
        "2 parts for pipeline_parallel_degree = 3: list one per stage, or a multiple of that \
         with Interleaved1F1B",
    );
    check(2, &format!("[{LAST}, {FIRST}]"), "part 1 has layers.1 before tok_embeddings");
    check(2, &format!("[{FIRST}, [\"layers.1\"]]"), "layers.2 is in no part");
    check(3, &format!("[{FIRST}, [], {LAST}]"), "part 2 is empty");
    check(2, &format!("[{FIRST}, {FIRST}]"), "tok_embeddings is named twice");
    let torn = r#"[["tok_embeddings", "layers.0", "layers.1", "layers.2", "layers.3", "norm"],
                   ["output"]]"#;
    check(2, torn, "norm and output have to be in one part");
    let value = deal(2, "[1]", &[]).unwrap_err();
    assert!(value.ends_with("must be a list of lists of modules"), "{value}");
}
