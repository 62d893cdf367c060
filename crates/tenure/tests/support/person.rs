//! Helpers that act as an operator who uses the CLI to manage a catalog named `customers`.

use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::{Value, json};

use super::{
    cluster::{Bed, TIMEOUT, figure, until},
    tokens::secret_variable,
};

/// A string that occurs in every test secret and nowhere else, so that leaks can be detected.
pub(crate) const MARKER: &str = "MARKER";

/// Prepares a `tenure` command that runs in the cluster's directory, and sends its requests to the given node.
pub(crate) fn command(bed: &Bed, node: usize, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(line.split_whitespace()).env("TENURE_SERVER", bed.fleet.api(node).address().to_string());
    command.env("PG_URL", &bed.url).envs(secret_variable(bed.fleet.plan_of(node))).current_dir(bed.fleet.dir());
    command
}

/// Runs `tenure` in the cluster's directory, and returns its exit code and all its output.
pub(crate) fn tenure(bed: &mut Bed, line: &str) -> (i32, String) {
    let node = *bed.fleet.awake().first().expect("a node that is awake");
    let output = command(bed, node, line).output().expect("it runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!text.contains(MARKER), "tenure {line}: {text}");
    (output.status.code().expect("an exit code"), text)
}

/// Runs `tenure` with `--output json`, asserts that it succeeds, and returns the object on its standard output.
pub(crate) fn json_of(bed: &mut Bed, line: &str) -> Value {
    let node = *bed.fleet.awake().first().expect("a node that is awake");
    let output = command(bed, node, line).args(["--output", "json"]).output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && !text.contains(MARKER), "tenure {line}: {output:?}");
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("tenure {line}: {error}: {text}"))
}

/// Runs `tenure` on a pseudo-terminal and types `typed`. Returns the exit code and all output.
pub(crate) fn on_terminal(bed: &mut Bed, line: &str, typed: &str) -> (i32, String) {
    let mut command = Command::new("script");
    command.args(["-qec", &format!("'{}' {line}", env!("CARGO_BIN_EXE_tenure")), "/dev/null"]);
    command.env("TENURE_SERVER", bed.api().address().to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("`script` from util-linux runs");
    child.stdin.take().expect("a pipe").write_all(typed.as_bytes()).expect("the input is written");
    let output = child.wait_with_output().expect("the command exits");
    (output.status.code().expect("an exit code"), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `tenure` and asserts that it exits with `code` and that its output contains `expected`.
pub(crate) fn says(bed: &mut Bed, line: &str, code: i32, expected: &str) {
    let (exit_code, text) = tenure(bed, line);
    let lines: Vec<&str> = text.lines().collect();
    figure(format!("$ tenure {line}\n{}", lines[lines.len().saturating_sub(12)..].join("\n")));
    assert!(
        exit_code == code && text.contains(expected),
        "expected exit code {code} and output containing {expected:?}; the exit code was {exit_code}"
    );
}

/// Atomically writes a file in the cluster's directory, and returns its path.
pub(crate) fn write(bed: &Bed, name: &str, text: impl ToString) -> String {
    let path = bed.fleet.dir().join(name);
    fs::write(path.with_extension("new"), text.to_string()).expect("it is written");
    fs::rename(path.with_extension("new"), &path).expect("it is renamed");
    path.display().to_string()
}

/// Returns a catalog document for the feed server's feeds. Its rows have the columns `feed_id`, `feed`, `host` and
/// `api_key`.
pub(crate) fn customers(bed: &Bed, from: Value) -> Value {
    let address = format!("${{host}}:${{port|{}}}", bed.server.address().port());
    let columns = json!({ "feed": { "param": "feed" }, "seq": { "at": "/seq", "type": "bigint" } });
    json!({
        "catalog": "customers", "from": from, "every": "2s", "secrets": ["api_key"], "removals": { "after": "5s" },
        "flow": {
            "id": "c.${feed_id}",
            "params": { "feed": "${feed}", "key": "${api_key}" },
            "source": { "tcp": { "address": address, "hello": "SUBSCRIBE {feed} FROM {position}\nAUTH {key}\n" } },
            "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
            "sink": { "postgres": { "url": { "env": "PG_URL" }, "table": "trades", "columns": columns } },
        },
    })
}

/// Returns rows 1 to `count` for the `customers` catalog.
pub(crate) fn rows(bed: &Bed, count: usize) -> Vec<Value> {
    let row = |n: usize| json!({ "feed_id": n, "feed": bed.server.name(n - 1), "host": "127.0.0.1", "api_key": format!("{MARKER}{n}") });
    (1..=count).map(row).collect()
}

/// Waits until the API's response for `path` has the given field values, and returns the complete response.
pub(crate) async fn becomes(bed: &mut Bed, path: &str, fields: Value) -> Value {
    let start = Instant::now();
    loop {
        let text = bed.api().call(Method::GET, path, None).await.unwrap_or_default();
        assert!(!text.contains(MARKER), "{text}");
        let view: Value = serde_json::from_str(&text).unwrap_or_default();
        if fields.as_object().expect("fields").iter().all(|(name, value)| view[name] == *value) {
            figure(format!("{path} has {fields} after {:.1?}", start.elapsed()));
            return view;
        }
        // Allow extra time, because a catalog takes a minute to report that a wave of its rollout has failed.
        assert!(start.elapsed() < TIMEOUT * 2, "{path} never had {fields}: {text}");
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// Waits until the `customers` catalog has the given field values, and returns it.
pub(crate) async fn shows(bed: &mut Bed, fields: Value) -> Value {
    becomes(bed, "/v1/catalogs/customers", fields).await
}

/// Asserts that no node's data directory or log contains a secret in plain text.
pub(crate) fn assert_sealed(bed: &Bed) {
    let places = bed.fleet.all().map(|node| bed.fleet.plan_of(node)).flat_map(|plan| [&plan.data, &plan.log]);
    let found = Command::new("grep").args(["-rl", MARKER]).args(places).output().expect("grep runs");
    assert!(found.stdout.is_empty() && !found.status.success(), "{found:?}");
    figure(format!("grep -r {MARKER} over data directories and logs: nothing"));
}

/// Applies a catalog that reads `count` rows from a file, and waits until its flows run. Tests use this catalog as the
/// baseline for other row sources.
pub(crate) async fn run_from_a_file(bed: &mut Bed, count: usize) {
    let path = write(bed, "rows.json", json!(rows(bed, count)));
    write(bed, "customers.json", customers(bed, json!({ "file": { "path": path } })));
    says(bed, "apply -f customers.json", 0, &format!("customers created: {count} rows, {count} flows"));
    shows(bed, json!({ "running": count })).await;
}

/// Asserts that switching the `customers` catalog to the row source `from` would not change any flow or secret.
pub(crate) fn assert_same_rows(bed: &mut Bed, from: Value) {
    write(bed, "other.json", customers(bed, from));
    says(bed, "apply --dry-run -f other.json", 0, " 0 flows to create, 0 to change, 0 to remove, 0 bad rows");
}

/// Asserts that the rows cannot be read from `from`, and that the error contains `why`.
pub(crate) fn assert_unreadable(bed: &mut Bed, from: Value, why: &str) {
    write(bed, "other.json", customers(bed, from));
    says(bed, "catalog check other.json", 1, why);
}

/// Moves the flows until all of them run on `node`. One request is not enough if it coincides with a rebalancing.
pub(crate) async fn move_to(bed: &mut Bed, ids: &str, node: &str) {
    let (api, bed) = (bed.api(), &*bed);
    until(&format!("{ids} run on {node}"), TIMEOUT, || async {
        let mut are_there = true;
        for id in ids.split(' ') {
            let flow = api.flow(id).await.unwrap_or_default();
            if flow["node"] != node {
                command(bed, 0, &format!("flow move {id} --to {node}")).output().expect("the command runs");
            }
            are_there &= flow["node"] == node && flow["state"] == "running";
        }
        are_there
    })
    .await;
}
