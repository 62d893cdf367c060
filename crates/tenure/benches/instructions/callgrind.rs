//! Runs a node under Callgrind, and reads the number of its instructions and allocations.

use std::{fs, os::unix::fs::PermissionsExt, process::Command, time::Duration};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::harness::{contestants::Contestant, nodes::Nodes};

/// Maximum time for Callgrind to write its counts.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

const ALLOCATORS: [&str; 3] = ["__rust_alloc", "__rust_alloc_zeroed", "__rust_realloc"];

/// Runs the binary named in the link next to the script. The harness starts a node through `tenure demo`, which replaces
/// itself with `tenure up`, so Valgrind must follow that `exec`. Valgrind runs one thread at a time, and would starve
/// some threads without its fair scheduler. The session is long, so that the slow node never loses it.
const SCRIPT: &str = r#"#!/bin/sh
dir=$(dirname "$0")
export TENURE_SESSION_TTL=10m
exec valgrind --tool=callgrind --compress-strings=no --trace-children=yes --fair-sched=yes \
    --callgrind-out-file="$dir/counts" "$(readlink "$dir/tenure")" "$@"
"#;

/// A single node whose instructions are being counted.
pub(crate) struct CountedNode {
    pub(crate) nodes: Nodes,
    dir: TempDir,
}

/// What all threads of a node have done outside the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Counts {
    pub(crate) instructions: u64,
    /// The calls that allocate memory or change its size.
    pub(crate) allocations: u64,
}

impl Counts {
    /// Reads Callgrind's output, in which `calls=` follows the `cfn=` that names the called function.
    fn parse(output: &str) -> Option<Counts> {
        let (mut instructions, mut allocations, mut allocates) = (None, 0, false);
        for line in output.lines() {
            if let Some(function) = line.strip_prefix("cfn=") {
                allocates = ALLOCATORS.iter().any(|name| function.ends_with(name));
            } else if let Some(calls) = line.strip_prefix("calls=").filter(|_| allocates) {
                allocations += calls.split(' ').next()?.parse::<u64>().ok()?;
            } else if let Some(total) = line.strip_prefix("totals:") {
                instructions = total.trim().parse().ok();
            }
        }
        (allocations > 0).then_some(Counts { instructions: instructions?, allocations })
    }
}

/// Panics if Valgrind is not installed.
pub(crate) fn require() {
    let is_installed = Command::new("valgrind").arg("--version").output().is_ok_and(|output| output.status.success());
    assert!(is_installed, "cannot run valgrind; install it, for example with `apt-get install valgrind`");
}

impl CountedNode {
    /// Starts the contestant's binary, and waits until the node is ready. `url` is the URL of the sink's database.
    pub(crate) async fn start(contestant: &Contestant, url: &str) -> CountedNode {
        let dir = tempfile::Builder::new().prefix("tenure-callgrind-").tempdir().expect("a temporary directory");
        let program = fs::canonicalize(&contestant.program).expect("the contestant's binary exists");
        std::os::unix::fs::symlink(program, dir.path().join("tenure")).expect("the link is created");
        let mut wrapped = contestant.clone();
        wrapped.program = dir.path().join("run");
        fs::write(&wrapped.program, SCRIPT).expect("the script is written");
        fs::set_permissions(&wrapped.program, fs::Permissions::from_mode(0o700)).expect("the script is executable");
        CountedNode { nodes: Nodes::single(&wrapped, url).await, dir }
    }

    /// Ends the node, and returns its counts.
    pub(crate) async fn finish(mut self) -> Counts {
        // The node does not handle this signal, so it exits without the varying work of a graceful shutdown. Unlike
        // SIGKILL, the signal lets Callgrind write its counts.
        let process = self.nodes.fleet.process(0).expect("the node is running");
        process.signal(Signal::ALARM).expect("the node receives the signal");
        process.end_within(EXIT_TIMEOUT).await.expect("the node's status is readable").expect("the node exits");
        let counts = fs::read_to_string(self.dir.path().join("counts")).unwrap_or_default();
        Counts::parse(&counts).unwrap_or_else(|| {
            panic!(
                "Callgrind wrote no counts; the node's log ends with:\n{}",
                self.nodes.fleet.plan_of(0).last_words(20)
            )
        })
    }
}
