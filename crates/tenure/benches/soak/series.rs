//! Samples the use of resources, and decides whether it levels off.
//!
//! The first third of a run is a warm-up. A series levels off if its peak in the last third is at most [`MAX_GROWTH`]
//! times its peak in the middle third. Peaks are compared because failovers, log compaction and `VACUUM` make most
//! series rise and fall. Steady growth from zero gives a factor of 1.5, but the rule misses a leak that is small beside
//! the series itself, so read the samples too.

use std::{fs, os::unix::fs::MetadataExt, path::Path, time::Duration};

use tenure_flow_rules::gap::MAX_GAPS_PER_FLOW;

use crate::harness::{
    nodes::Nodes,
    postgres::SinkDatabase,
    results::{Spread, rounded},
};

const MAX_GROWTH: f64 = 1.1;
const MIB: f64 = (1 << 20) as f64;
const GAPS: &str = "gaps";

/// The heading and the description of each series.
const COLUMNS: [(&str, &str); 7] = [
    ("memory", "memory of the node that is never killed (MiB)"),
    ("all memory", "memory of all nodes (MiB)"),
    ("files", "open files of the node that is never killed"),
    ("all files", "open files of all nodes"),
    ("data dirs", "data directories of all nodes (MiB)"),
    ("tables", "Tenure's tables except tenure_gaps, with indexes (MiB)"),
    (GAPS, "tenure_gaps, with its index (MiB)"),
];

pub(crate) struct Series {
    /// The node that is never killed.
    survivor: usize,
    samples: Vec<[f64; COLUMNS.len()]>,
}

impl Series {
    /// Prints the head of the table of samples.
    pub(crate) fn start(survivor: usize) -> Series {
        for (heading, description) in COLUMNS {
            println!("{heading}: {description}");
        }
        print_row("seconds", COLUMNS.map(|(heading, _)| heading.to_owned()));
        Series { survivor, samples: Vec::new() }
    }

    /// Takes and prints a sample. All nodes must be running.
    pub(crate) async fn sample(&mut self, at: Duration, nodes: &mut Nodes, database: &SinkDatabase) {
        let memory: Vec<f64> = nodes.fleet.all().map(|node| nodes.memory_kib(node) / 1024.0).collect();
        let files: Vec<f64> = nodes.fleet.all().map(|node| open_files(nodes, node) as f64).collect();
        let data: u64 = nodes.fleet.all().map(|node| disk_bytes(&nodes.fleet.plan_of(node).data)).sum();
        let (gaps, tables) = (database.table_bytes("tenure_gaps").await, database.table_bytes("tenure_").await);
        let sample = [
            memory[self.survivor],
            memory.iter().sum(),
            files[self.survivor],
            files.iter().sum(),
            data as f64 / MIB,
            (tables as f64 - gaps as f64) / MIB,
            gaps as f64 / MIB,
        ];
        print_row(&at.as_secs().to_string(), sample.map(rounded));
        self.samples.push(sample);
    }

    /// Prints whether each series levels off, and how far the gap ledger is from its limit. Returns the headings of the
    /// series that grow, except that of the ledger.
    pub(crate) async fn print_outcome(&self, contestant: &str, database: &SinkDatabase) -> Vec<&'static str> {
        println!(
            "\n{contestant}: a series levels off if its peak in the last third of the run is at most {MAX_GROWTH} \
             times its peak in the middle third"
        );
        let (third, last) = (self.samples.len() / 3, self.samples.len());
        let mut growing = Vec::new();
        for (column, (heading, description)) in COLUMNS.into_iter().enumerate() {
            let values: Vec<f64> = self.samples.iter().map(|sample| sample[column]).collect();
            let [middle, end] =
                [last - 2 * third..last - third, last - third..last].map(|at| Spread::of(&values[at]).max);
            let is_level = end <= middle * MAX_GROWTH;
            growing.extend((!is_level && heading != GAPS).then_some(heading));
            let outcome = if is_level { "levels off" } else { "GROWS" };
            let [factor, middle, end] = [end / middle, middle, end].map(rounded);
            println!("  {description:<56} {middle:>7} to {end:>7}, {factor} x: {outcome}");
        }
        let rows = database.number("SELECT count(*) FROM tenure_gaps").await;
        let most = database.number("SELECT count(*) FROM tenure_gaps GROUP BY flow ORDER BY 1 DESC LIMIT 1").await;
        let flows = database.number("SELECT count(DISTINCT flow) FROM tenure_gaps").await;
        let row_bytes = database.table_bytes("tenure_gaps").await / rows;
        println!(
            "tenure_gaps has a row for each interruption, and grows until a flow has {MAX_GAPS_PER_FLOW} rows. It now \
             has {rows} rows of about {row_bytes} bytes, and at most {most} for one flow. At the limit, it would take \
             {} MiB.",
            rounded((flows * row_bytes) as f64 * MAX_GAPS_PER_FLOW as f64 / MIB)
        );
        growing
    }
}

fn print_row(first: &str, cells: [String; COLUMNS.len()]) {
    println!("{first:>8}{}", cells.map(|cell| format!("{cell:>12}")).concat());
}

fn open_files(nodes: &mut Nodes, node: usize) -> usize {
    let pid = nodes.fleet.process(node).expect("the node is running").id();
    fs::read_dir(format!("/proc/{pid}/fd")).expect("the node's descriptors are listed").count()
}

/// Returns the disk space of a file or a directory tree. A file that a node deletes meanwhile counts as empty.
fn disk_bytes(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let own = fs::symlink_metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + entries.map(|entry| disk_bytes(&entry.path())).sum::<u64>()
}
