//! Runs `tenure demo` as a user would.

use std::{
    io::{BufRead as _, BufReader, Write},
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use tenure_testbed::size::size;

/// Runs the demo, checks that it succeeds and that each fault comes alone, and returns its output. Presses
/// Ctrl-C at a line that contains one of the texts in `interrupt_at`.
fn run_demo(args: &[&str], interrupt_at: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    let mut demo = command.arg("demo").args(args).stdout(Stdio::piped()).spawn().expect("the demo runs");
    let mut text = String::new();
    for line in BufReader::new(demo.stdout.take().expect("a pipe")).lines().map_while(Result::ok) {
        if interrupt_at.iter().any(|event| line.contains(event)) {
            kill_process(Pid::from_child(&demo), Signal::INT).expect("the signal is sent");
        }
        text += &(line + "\n");
    }
    let status = demo.wait().expect("the demo exits");
    let _shown = writeln!(std::io::stderr(), "{text}");
    assert!(status.success(), "{status}");
    assert!(!text.contains("continuing after"), "the demo gave up waiting for the cluster");
    let mut lines = text.lines();
    for event in ["the cluster is ready", "SIGKILL", "standbys are ready again", "blocked the database"] {
        assert!(lines.any(|line| line.contains(event)), "{event:?} is missing or out of order");
    }
    let released = lines.find(|line| line.contains("released the lock")).expect("the block ends");
    assert!(released.ends_with("the database stored 0"), "{released}");
    let filled = lines.find(|line| line.contains("gaps from the server's history")).expect("the feed server hangs up");
    assert!(!filled.contains("filled 0 gaps"), "{filled}");
    text
}

/// Returns the sent, stored, lost and duplicated records of one kind of feed.
fn counts(text: &str, kind: &str) -> Vec<u64> {
    let row = text.lines().find_map(|line| line.trim_start().strip_prefix(kind)).expect("each kind has a row");
    row.split_whitespace().map(|count| count.replace(',', "").parse().expect("a number")).collect()
}

#[test]
fn a_five_second_demo_survives_its_injected_failures_without_losing_records() {
    let text = run_demo(&["--seconds", "5", "--feeds", "12"], &[]);
    let live = counts(&text, "cannot resume");
    assert!(live[0] > 0, "{live:?}");
    assert_eq!(live, [live[0], live[0], 0, 0]);
}

#[test]
fn the_demo_reports_no_lost_or_duplicated_records() {
    let text = run_demo(&["--feeds", &size(30, 300).to_string()], &["rebalanced the flows", "continuing after"]);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0].contains("unoptimised build"), cfg!(debug_assertions), "{}", lines[0]);
    let [sent, stored, lost, duplicated, gap] = lines[lines.len() - 5..] else { panic!("five last lines") };
    let sent: u64 = sent.strip_prefix("sent ").expect("sent").parse().expect("a number");
    let stored: u64 = stored.strip_prefix("stored ").expect("stored").parse().expect("a number");
    assert_eq!(sent, stored);
    assert_eq!((lost, duplicated), ("lost 0", "duplicated 0"));
    let (resuming, live) = (counts(&text, "can resume"), counts(&text, "cannot resume"));
    assert!(resuming[0].min(live[0]) > 0, "{resuming:?} {live:?}");
    assert_eq!(resuming, [sent - live[0], sent - live[0], 0, 0]);
    assert_eq!(live, [live[0], live[0], 0, 0]);
    assert!(text.contains("restarted n"), "the killed node returns");

    let gap = gap.strip_prefix("longest gap ").and_then(|gap| gap.strip_suffix(" s")).expect("longest gap");
    assert!(gap.parse::<f64>().expect("seconds") > 0.0, "a killed node cannot go unnoticed");
}
