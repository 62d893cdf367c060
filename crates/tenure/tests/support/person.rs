//! Somebody with a terminal and a catalog named `customers`.

use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::{Value, json};

use super::cluster::{Bed, PATIENCE, figure};

/// Every secret has it, and nothing else may.
pub(crate) const MARKER: &str = "MARKER";

/// Runs `tenure` in the cluster's directory. Gives its exit code, and all that it has printed.
pub(crate) fn tenure(bed: &mut Bed, line: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(line.split_whitespace()).env("TENURE_SERVER", bed.api().address().to_string());
    let output = command.env("PG_URL", &bed.url).current_dir(bed.fleet.dir()).output().expect("it runs");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!said.contains(MARKER), "tenure {line}: {said}");
    (output.status.code().expect("an exit code"), said)
}

/// The same, where it has to end so and to say that.
pub(crate) fn says(bed: &mut Bed, line: &str, code: i32, words: &str) {
    let (ended, said) = tenure(bed, line);
    let lines: Vec<&str> = said.lines().collect();
    figure(format!("$ tenure {line}\n{}", lines[lines.len().saturating_sub(12)..].join("\n")));
    assert!(ended == code && said.contains(words), "exit code {ended}, and {words:?} was expected");
}

/// Writes a file into the cluster's directory, at once. Gives its path.
pub(crate) fn write(bed: &Bed, name: &str, text: impl ToString) -> String {
    let path = bed.fleet.dir().join(name);
    fs::write(path.with_extension("new"), text.to_string()).expect("it is written");
    fs::rename(path.with_extension("new"), &path).expect("it is renamed");
    path.display().to_string()
}

/// A catalog for the feed server's feeds, with the columns `feed_id`, `feed`, `host` and `api_key`.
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

/// The rows of such a catalog, from 1 to that number.
pub(crate) fn rows(bed: &Bed, count: usize) -> Vec<Value> {
    let row = |n: usize| json!({ "feed_id": n, "feed": bed.server.name(n - 1), "host": "127.0.0.1", "api_key": format!("{MARKER}{n}") });
    (1..=count).map(row).collect()
}

/// Waits until what the API has at that path has these fields. Gives all of it.
pub(crate) async fn becomes(bed: &mut Bed, path: &str, fields: Value) -> Value {
    let start = Instant::now();
    loop {
        let said = bed.api().call(Method::GET, path, None).await.unwrap_or_default();
        assert!(!said.contains(MARKER), "{said}");
        let view: Value = serde_json::from_str(&said).unwrap_or_default();
        if fields.as_object().expect("fields").iter().all(|(name, value)| view[name] == *value) {
            figure(format!("{path} has {fields} after {:.1?}", start.elapsed()));
            return view;
        }
        // A failed wave is told after a minute.
        assert!(start.elapsed() < PATIENCE * 2, "{path} never had {fields}: {said}");
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// The same of the catalog.
pub(crate) async fn shows(bed: &mut Bed, fields: Value) -> Value {
    becomes(bed, "/v1/catalogs/customers", fields).await
}

/// No node's data directory or log has a secret.
pub(crate) fn assert_sealed(bed: &Bed) {
    let places = bed.fleet.all().map(|node| bed.fleet.plan_of(node)).flat_map(|plan| [&plan.data, &plan.log]);
    let found = Command::new("grep").args(["-rl", MARKER]).args(places).output().expect("grep runs");
    assert!(found.stdout.is_empty() && !found.status.success(), "{found:?}");
    figure(format!("grep -r {MARKER} over data directories and logs: nothing"));
}

/// Runs so many rows out of a file, to which other sources can then be compared.
pub(crate) async fn run_from_a_file(bed: &mut Bed, count: usize) {
    let path = write(bed, "rows.json", json!(rows(bed, count)));
    write(bed, "customers.json", customers(bed, json!({ "file": { "path": path } })));
    says(bed, "apply -f customers.json", 0, &format!("customers created: {count} rows, {count} flows"));
    shows(bed, json!({ "running": count })).await;
}

/// That source would change nothing: it gives the same flows, secrets included.
pub(crate) fn assert_same_rows(bed: &mut Bed, from: Value) {
    write(bed, "other.json", customers(bed, from));
    says(bed, "apply --dry-run -f other.json", 0, " 0 flows to create, 0 to change, 0 to remove, 0 bad rows");
}

/// That source gives no list, and says why.
pub(crate) fn assert_unreadable(bed: &mut Bed, from: Value, why: &str) {
    write(bed, "other.json", customers(bed, from));
    says(bed, "catalog check other.json", 1, why);
}
