//! Runs the CLI as a process and checks its output and exit codes.

use std::{
    io::Write,
    net::TcpListener,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use tenure_fleet::fleet::Fleet;

const GOOD: &str = "id: a\nsource: { tcp: { address: \"h:1\" } }\ncodec: { lines: {} }\nsink: { stdout: {} }\n";

fn tenure(args: &[&str], input: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_tenure"))
        .args(args)
        .env_remove("TENURE_SERVER")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Ignore a write error, because a command that does not read its input may already have exited.
    drop(child.stdin.take().unwrap().write_all(input.as_bytes()));
    child.wait_with_output().unwrap()
}

fn code_and_text(output: &Output) -> (i32, String) {
    let text = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

fn run(args: &[&str], input: &str) -> (i32, String) {
    code_and_text(&tenure(args, input))
}

/// Returns a URL at which nothing is listening.
fn unreachable_url() -> String {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    format!("http://127.0.0.1:{port}")
}

#[test]
fn the_check_command_accepts_a_valid_document() {
    assert_eq!(run(&["check", "-"], GOOD), (0, "1 document, no errors\n".to_owned()));
}

#[test]
fn invalid_documents_exit_with_code_1_and_report_the_line_and_column() {
    let table = [
        ("malformed", GOOD.replace("{ lines: {} }", "{ lines: {"), "stdin:3:17: malformed document: unclosed bracket"),
        ("unknown key", GOOD.replace("codec", "codex"), "stdin:3:1: unknown key `codex`; did you mean `codec`?"),
        ("bad id", GOOD.replace("id: a", "id: A b"), "stdin:1:5: \"A b\" is not a valid flow ID"),
        (
            "unknown codec",
            GOOD.replace("lines", "avro"),
            "stdin:3:10: unknown name `avro`; valid names: ndjson, lines, csv, regex, bytes",
        ),
        (
            "negative weight",
            format!("{GOOD}placement: {{ weight: -2 }}\n"),
            "stdin:5:22: placement.weight: -2 is out of range",
        ),
        (
            "given twice",
            format!("{GOOD}---\n{GOOD}"),
            "stdin:6:5: the id a is defined twice; the first definition is at stdin:1:5",
        ),
    ];
    for (case, text, start) in table {
        // `apply` must validate everything before it sends a request, so the unreachable server makes no difference.
        for args in [vec!["check", "-"], vec!["apply", "-f", "-", "--server", &unreachable_url()]] {
            let (code, output) = run(&args, &text);
            assert_eq!(code, 1, "{case}: {output}");
            assert!(output.starts_with(start), "{case}: {output}");
        }
    }
}

#[test]
fn an_unreachable_cluster_gives_exit_code_5() {
    let (code, output) = run(&["flow", "ls", "--server", &unreachable_url()], "");
    assert_eq!(code, 5, "{output}");
    assert!(output.contains("cannot be reached") && output.contains("tenure up"), "{output}");
}

#[test]
fn a_usage_error_exits_with_code_2() {
    for args in [
        vec!["flow"],
        vec!["flow", "lss"],
        vec!["flow", "ls", "--server", "ftp://h"],
        vec!["up", "--api", "0.0.0.0:7070"],
        vec!["up", "--store", "etcd://h"],
        vec!["up", "--session-ttl", "1s"],
        vec!["apply"],
    ] {
        let (code, output) = run(&args, "");
        assert_eq!(code, 2, "{args:?}: {output}");
    }
}

#[test]
fn an_unsafe_address_is_reported_together_with_all_other_invalid_settings() {
    let (_, output) = run(&["up", "--api", "0.0.0.0:7070", "--session-ttl", "1s", "--name", "N!"], "");
    for part in ["--insecure", "T1:", "not a valid node name"] {
        assert!(output.contains(part), "{part}: {output}");
    }
}

#[test]
fn explain_prints_the_delivery_guarantee_of_a_flow() {
    let (code, output) = run(&["explain", "-"], GOOD);
    assert_eq!(code, 0);
    assert!(output.contains("at most once across a handover"), "{output}");
    let (_, json) = run(&["explain", "-", "--output", "json"], GOOD);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json[0]["promise"]["replay"], "fire_and_forget");
}

#[test]
fn explain_with_the_reasons_flag_lists_the_reason_codes() {
    let (code, output) = run(&["explain", "--reasons"], "");
    assert!(code == 0 && output.lines().any(|line| line.starts_with("no_node ")), "{output}");
    let (_, json) = run(&["explain", "--reasons", "--output", "json"], "");
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert!(json.as_array().unwrap().iter().any(|reason| reason["code"] == "COORD_STORE_REGRESSED"), "{json}");
    assert_eq!(run(&["explain"], "").0, 2);
}

#[test]
fn schema_prints_a_json_schema_that_forbids_unknown_fields() {
    let (code, text) = run(&["schema", "flow"], "");
    let schema: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &schema["additionalProperties"]), (0, &false.into()));
    assert!(schema["properties"]["source"].is_object());
}

#[test]
fn output_has_no_colour_when_it_is_not_a_terminal() {
    let output = tenure(&["check", "-"], "id: A\n");
    assert!(!output.stderr.contains(&0x1b) && !output.stdout.contains(&0x1b));
}

#[test]
fn a_closed_stdout_pipe_is_not_an_error() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_tenure"))
        .args(["completions", "bash"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), String::from_utf8(output.stderr).unwrap()), (Some(0), String::new()));
}

#[test]
fn check_warns_if_the_hello_message_ends_with_a_literal_backslash_n() {
    let text = GOOD.replace("\"h:1\"", "\"h:1\", hello: 'SUBSCRIBE x\\n'");
    let (code, output) = run(&["check", "-"], &text);
    assert!(
        code == 0 && output.contains("stdin:1:5: a sends SUBSCRIBE x\\n, which ends with a literal backslash"),
        "{output}"
    );
}

#[test]
fn an_empty_environment_variable_is_treated_as_unset() {
    let mut up = Command::new(env!("CARGO_BIN_EXE_tenure"));
    let up = up.args(["up", "--api", "nowhere"]).env("TENURE_CAPACITY", "").env("TENURE_ROLE", "");
    let (code, output) = code_and_text(&up.output().unwrap());
    assert!(code == 2 && output.contains("api: ") && output.lines().count() == 1, "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_with_prune_leaves_only_the_flows_that_the_files_define() {
    let dir = tempfile::tempdir().unwrap();
    let mut fleet = Fleet::new(Path::new(env!("CARGO_BIN_EXE_tenure")), dir.path());
    let node = fleet.plan(&[], &[]).unwrap();
    fleet.start(node).unwrap();
    fleet.ready(node, Duration::from_secs(90)).await.unwrap();
    let server = format!("http://{}", fleet.api(node).address());
    let run = |args: &[&str]| run(&[args, &["--server", &server]].concat(), "");

    let flows = dir.path().join("flows");
    std::fs::create_dir(&flows).unwrap();
    for id in ["a", "b", "c"] {
        std::fs::write(flows.join(format!("{id}.yaml")), GOOD.replace("id: a", &format!("id: {id}"))).unwrap();
    }
    let apply = ["apply", "--prune", "-f", flows.to_str().unwrap()];
    assert_eq!(run(&apply).0, 0);
    std::fs::remove_file(flows.join("b.yaml")).unwrap();
    std::fs::rename(flows.join("c.yaml"), flows.join("c.yaml.txt")).unwrap();
    let (code, output) = run(&apply);
    assert!(code == 4 && output.contains("c is defined in ") && output.contains("c.yaml.txt"), "{code}: {output}");
    std::fs::remove_file(flows.join("c.yaml.txt")).unwrap();
    std::fs::write(flows.join("README"), "What is here.").unwrap();
    let (code, output) = run(&[&apply[..], &["--dry-run"]].concat());
    assert!(code == 0 && output.contains("2 removed"), "{output}");
    let (code, output) = run(&apply);
    assert!(code == 0 && output.contains("1 unchanged, 2 removed"), "{output}");
    let (_, left) = run(&["flow", "ls", "--output", "json"]);
    let left: serde_json::Value = serde_json::from_str(&left).unwrap();
    let left: Vec<_> = left["flows"].as_array().unwrap().iter().map(|flow| flow["id"].as_str().unwrap()).collect();
    assert_eq!(left, ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deeply_nested_document_is_rejected_without_a_stack_overflow() {
    let dir = tempfile::tempdir().unwrap();
    let mut fleet = Fleet::new(Path::new(env!("CARGO_BIN_EXE_tenure")), dir.path());
    let node = fleet.plan(&[], &[]).unwrap();
    fleet.start(node).unwrap();
    fleet.ready(node, Duration::from_secs(90)).await.unwrap();
    for (open, close) in [("{a: ", "}"), ("[", "]")] {
        let document = format!("{}1{}", open.repeat(250), close.repeat(250));
        let response = fleet.api(node).call(reqwest::Method::PUT, "/v1/flows/a", Some(("application/yaml", document)));
        assert_eq!(response.await.unwrap_err().status(), Some(422), "{}", fleet.plan_of(node).last_words(5));
    }
}

#[test]
fn the_f_flag_is_optional_for_the_check_and_explain_commands() {
    for command in ["check", "explain"] {
        let plain = run(&[command, "-"], GOOD);
        assert_eq!(plain.0, 0, "{}", plain.1);
        assert_eq!(run(&[command, "-f", "-"], GOOD), plain);
        assert_eq!(run(&[command], "").0, 2);
    }
    assert_eq!(run(&["explain", "--reasons", "-f", "-"], "").0, 2);
}

/// Returns a catalog whose flows take their address, table and position from its rows, and write to `url`.
fn catalog_writing_to(url: &str) -> String {
    let flow = r#"{ id: "c.${id}", source: { tcp: { address: "${address}", hello: "{position}" } },
        codec: { ndjson: { position: "${pointer}" } }, sink: { postgres: { url: URL, table: "${table}" } } }"#;
    format!("catalog: c\nfrom: {{ file: {{ path: c.csv }} }}\nflow: {}\n", flow.replace("URL", url))
}

#[test]
fn explain_points_out_the_settings_that_depend_on_each_catalog_row() {
    let catalog = catalog_writing_to(r#"{ value: "${url}" }"#);
    let (code, output) = run(&["explain", "-", "--server", &unreachable_url()], &catalog);
    assert!(code == 0 && output.starts_with("catalog c, flows c.${id}: tcp -> ndjson -> postgres"), "{output}");
    for expected in ["exactly once", "has been missing for 10m", "`codec.ndjson.position` comes from each row"] {
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn verify_suggests_a_fix_if_it_cannot_find_the_flows_or_sinks_of_a_catalog() {
    for (url, exit_code, why) in [
        ("{ env: PG_URL }", 5, "cannot fetch the flows of the catalog c"),
        (r#"{ value: "${url}" }"#, 1, "each row has its own connection string"),
    ] {
        let (code, output) = run(&["verify", "-f", "-", "--server", &unreachable_url()], &catalog_writing_to(url));
        assert!(code == exit_code && output.contains(why) && output.contains("--url-env"), "{output}");
    }
}
