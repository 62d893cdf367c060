//! Helpers that act as an operator would: they run commands against a node and check its readiness.

use std::{process::Command, time::Duration};

use reqwest::Method;
use tokio::time::{Instant, sleep};

use crate::support::{
    cluster::{Bed, TIMEOUT, program},
    tokens::secret_variable,
};

/// Runs a command against a node. Returns its exit code and all of its output.
pub(super) fn run(bed: &Bed, node: usize, line: &str) -> (i32, String) {
    let mut command = Command::new(program());
    command.args(line.split_whitespace()).env("TENURE_SERVER", bed.fleet.api(node).address().to_string());
    let output = command.envs(secret_variable(bed.fleet.plan_of(node))).output().expect("the command runs");
    (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

/// Repeats a command until its output contains `text`. Returns the output.
pub(super) async fn shows(bed: &Bed, node: usize, line: &str, text: &str) -> String {
    let start = Instant::now();
    loop {
        let (_, output) = run(bed, node, line);
        if output.contains(text) {
            return output;
        }
        assert!(start.elapsed() < TIMEOUT, "`tenure {line}` does not show {text:?}:\n{output}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the error from `/readyz`, or `None` if the node is ready.
pub(super) async fn why_not_ready(bed: &Bed, node: usize) -> Option<String> {
    bed.fleet.api(node).call(Method::GET, "/readyz", None).await.err().map(|error| error.to_string())
}

/// Waits until `/readyz` fails with a message that contains `cause`, and returns that message. Panics if the node
/// becomes ready in the meantime.
pub(super) async fn stalls(bed: &Bed, node: usize, cause: &str) -> String {
    let (start, name) = (Instant::now(), bed.fleet.name(node));
    loop {
        let why = why_not_ready(bed, node).await.unwrap_or_else(|| panic!("{name} is ready"));
        if why.contains(cause) {
            return why;
        }
        assert!(start.elapsed() < TIMEOUT, "{name} does not name {cause:?}: {why}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Sets or removes an environment variable of a node that is not running.
pub(super) fn set_variable(bed: &mut Bed, node: usize, name: &str, value: Option<&str>) {
    let env = &mut bed.fleet.plan_mut(node).env;
    env.retain(|(variable, _)| variable != name);
    env.extend(value.map(|value| (name.to_owned(), value.to_owned())));
}
